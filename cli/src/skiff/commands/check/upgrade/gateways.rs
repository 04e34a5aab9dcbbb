//! Finds the Ingresses, Gateways and routes that lose clients in this release, and the metrics
//! ports that it closes.

use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kube::Client;
use kube::api::ListParams;
use skiff_api::gateway::{self, NAMESPACE, POD_LABEL};
use skiff_api::mesh;
use skiff_client::Api;
use skiff_gateway_control::check::{Name, upgrade};

use crate::skiff::commands::check::finding::Finding;

/// The time that a pod gets to serve its metrics. The pod's node may be down.
const METRICS_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) async fn findings(client: &Client) -> anyhow::Result<Vec<Finding>> {
    let mut findings = Vec::new();
    for (object, message) in upgrade::affected_objects(client).await? {
        findings.push(Finding::with_fix(object.to_string(), &message));
    }
    let (gateway, mesh) = tokio::try_join!(
        open_metrics_port(client, gateway::NAME, gateway::ADMIN_PORT, "/metrics/gateway"),
        open_metrics_port(client, mesh::NAME, mesh::METRICS_PORT, "/metrics/mesh"),
    )?;
    findings.extend(gateway.into_iter().chain(mesh));
    Ok(findings)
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
