//! Finds the Ingresses, Gateways and routes that lose clients in this release, and the metrics
//! ports that it closes.

use std::time::Duration;

use k8s_openapi::api::core::v1::{Pod, Service};
use k8s_openapi::api::networking::v1::IngressClass;
use kube::Client;
use kube::api::ListParams;
use serde_json::Value;
use skiff_api::gateway::{self, NAMESPACE, POD_LABEL};
use skiff_api::mesh;
use skiff_client::Api;
use skiff_gateway_control::check::{Name, upgrade};
use skiff_observability::blocked_routes::{self, Objects, ROUTE_RESOURCES};

use crate::skiff::commands::check::finding::Finding;

/// The time that a pod gets to serve its metrics. The pod's node may be down.
const METRICS_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) async fn findings(client: &Client) -> anyhow::Result<Vec<Finding>> {
    let mut findings = Vec::new();
    for (object, message) in upgrade::affected_objects(client).await? {
        let (problem, fix) = message.split_once("; ").unwrap_or((&message, "correct the object"));
        findings.push(Finding::warning(object.to_string(), problem, fix));
    }
    findings.extend(routes_blocked_by_policies(client).await?);
    let (gateway, mesh) = tokio::try_join!(
        open_metrics_port(client, gateway::NAME, gateway::ADMIN_PORT, "/metrics/gateway"),
        open_metrics_port(client, mesh::NAME, mesh::METRICS_PORT, "/metrics/mesh"),
    )?;
    findings.extend(gateway.into_iter().chain(mesh));
    Ok(findings)
}

async fn routes_blocked_by_policies(client: &Client) -> anyhow::Result<Vec<Finding>> {
    let api = |group, version, plural| {
        Api::<Value>::of_resource(client.clone(), group, version, plural, "")
    };
    let all = ListParams::default();
    let policies = api("networking.k8s.io", "v1", "networkpolicies").list(&all).await?;
    if policies.is_empty() {
        return Ok(Vec::new());
    }
    let mut routes = Vec::new();
    for (group, preferred, plural) in ROUTE_RESOURCES {
        let versions = gateway::versions(group, preferred).into_iter();
        let apis = Vec::from_iter(versions.map(|version| api(group, version, plural)));
        let listed = Api::list_any_version(apis).await?;
        routes.extend(listed);
    }
    let services = Api::<Service>::all(client.clone()).list(&all).await?;
    let pods = Api::<Pod>::all(client.clone()).list(&all).await?;
    let objects = Objects {
        routes: &routes,
        ingress_classes: &Api::<IngressClass>::all(client.clone()).list(&all).await?,
        services: &Vec::from_iter(&services),
        pods: &Vec::from_iter(&pods),
        policies: &policies,
        gateway_namespace: &api("", "v1", "namespaces").get(NAMESPACE).await?,
    };
    let findings = blocked_routes::find(&objects).into_iter().map(|blocked| {
        Finding::warning(Name::of(blocked.route).to_string(), blocked.problem, blocked.advice)
    });
    Ok(findings.collect())
}

/// Returns a warning if a pod of the DaemonSet `name` still serves its metrics at `port` to
/// everyone. This release serves them at the agent's `path` instead.
async fn open_metrics_port(
    client: &Client,
    name: &str,
    port: u16,
    path: &str,
) -> anyhow::Result<Option<Finding>> {
    let running =
        ListParams::default().labels(&format!("{POD_LABEL}={name}")).fields("status.phase=Running");
    let pods = Api::<Pod>::namespaced(client.clone(), NAMESPACE).list(&running).await?;
    let Some(pod) = pods.into_iter().find_map(|pod| pod.metadata.name) else { return Ok(None) };
    let url = format!("/api/v1/namespaces/{NAMESPACE}/pods/{pod}:{port}/proxy/metrics");
    let page = client.request_text(http::Request::get(url).body(Vec::new())?);
    let is_open = matches!(tokio::time::timeout(METRICS_TIMEOUT, page).await, Ok(Ok(_)));
    Ok(is_open.then(|| {
        Finding::warning(
            Name::new("DaemonSet", NAMESPACE, name).to_string(),
            format!("after the upgrade, port {port} no longer serves the metrics to everyone"),
            format!(
                "if Prometheus reads that port, add a job that reads {path} from each node's \
                 agent, in the same way as /metrics/cadvisor, and remove the old job after the \
                 upgrade"
            ),
        )
    }))
}
