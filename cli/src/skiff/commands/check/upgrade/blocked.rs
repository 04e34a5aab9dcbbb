//! Finds the backends that a NetworkPolicy closes to the gateway.
//!
//! [`blocked_routes`] decides, as it does for the Events. This module reads the objects, and adds
//! three kinds of backend that no route's `spec` shows: the server of `global-auth-url`, the
//! Service of the annotation `default-backend`, and the pods that `scaleToZero` has removed.

use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::{Node, Pod, PodStatus, Service};
use k8s_openapi::api::networking::v1::IngressClass;
use kube::Client;
use kube::api::ListParams;
use serde_json::{Value, json};
use skiff_api::gateway::{self, NAME, NAMESPACE};
use skiff_api::meta;
use skiff_api::untyped::Place as _;
use skiff_client::Api;
use skiff_gateway_control::check::Name;
use skiff_observability::blocked_routes::{self, Objects, ROUTE_RESOURCES};
use skiff_pod_network::internal_ips;

use crate::skiff::commands::check::finding::Finding;
use crate::skiff::commands::check::list_all_objects;

/// The objects that decide which backends the gateway can reach.
#[derive(Default)]
struct Cluster {
    policies: Vec<Value>,
    routes: Vec<Value>,
    ingress_classes: Vec<IngressClass>,
    services: Vec<Service>,
    pods: Vec<Pod>,
    deployments: Vec<Deployment>,
    gateway_namespace: Value,
    /// The ConfigMap with the gateway's settings, or `null`.
    settings: Value,
    /// The address of any node. A policy may admit the gateway by the nodes' addresses.
    node_address: Option<String>,
}

pub(super) async fn findings(client: &Client, nodes: &[Node]) -> anyhow::Result<Vec<Finding>> {
    let api = |group, version, plural, namespace| {
        Api::<Value>::of_resource(client.clone(), group, version, plural, namespace)
    };
    let all = ListParams::default();
    let policies = api("networking.k8s.io", "v1", "networkpolicies", "").list(&all).await?;
    if policies.is_empty() {
        return Ok(Vec::new());
    }
    let mut routes = Vec::new();
    for (group, preferred, plural) in ROUTE_RESOURCES {
        let versions = gateway::versions(group, preferred).into_iter();
        let apis = Vec::from_iter(versions.map(|version| api(group, version, plural, "")));
        routes.extend(Api::list_any_version(apis).await?);
    }
    let cluster = Cluster {
        policies,
        routes,
        ingress_classes: list_all_objects(client).await?,
        services: list_all_objects(client).await?,
        pods: list_all_objects(client).await?,
        deployments: list_all_objects(client).await?,
        gateway_namespace: api("", "v1", "namespaces", "").get(NAMESPACE).await?,
        settings: api("", "v1", "configmaps", NAMESPACE).get_opt(NAME).await?.unwrap_or_default(),
        node_address: nodes.iter().find_map(internal_ips).map(|ips| ips.primary().to_string()),
    };
    Ok(cluster.find_blocked_backends())
}

impl Cluster {
    fn find_blocked_backends(&self) -> Vec<Finding> {
        let mut routes = self.routes.clone();
        for route in &mut routes {
            // The search for backends covers all fields of the `spec`, whatever their names.
            if let Some(service) = self.default_backend(route) {
                route.put(&["spec", "errorPages", "service"], service);
            }
        }
        let sleeping = Vec::from_iter(routes.iter().filter_map(|route| self.sleeping_pod(route)));
        let services = Vec::from_iter(&self.services);
        let pods = Vec::from_iter(self.pods.iter().chain(&sleeping));
        let objects = Objects {
            routes: &routes,
            ingress_classes: &self.ingress_classes,
            services: &services,
            pods: &pods,
            policies: &self.policies,
            gateway_namespace: &self.gateway_namespace,
        };
        let mut findings = Vec::new();
        for blocked in blocked_routes::find(&objects) {
            let subject = Name::of(blocked.route).to_string();
            findings.push(Finding::warning(subject, blocked.problem, blocked.advice));
        }

        // The setting `global-auth-url` works like a TrafficPolicy for all Ingresses.
        let url = self.settings.pointer("/data/global-auth-url");
        let spec = json!({"targetRefs": [{"kind": "Ingress"}], "externalAuth": {"url": url}});
        let global_auth = [json!({"kind": "TrafficPolicy", "spec": spec})];
        for blocked in blocked_routes::find(&Objects { routes: &global_auth, ..objects }) {
            let subject = Name::new("ConfigMap", NAMESPACE, NAME).to_string();
            let problem = format!("global-auth-url: {}", blocked.problem);
            findings.push(Finding::warning(subject, problem, blocked.advice));
        }
        findings
    }

    /// Returns the Service of an Ingress's annotation `default-backend`, in the form of an
    /// Ingress's backend. The gateway uses the Service's first port.
    fn default_backend(&self, ingress: &Value) -> Option<Value> {
        let annotation = |prefix: &str| {
            meta::annotation(ingress, &format!("{prefix}ingress.kubernetes.io/default-backend"))
        };
        let name = annotation("nginx.").or_else(|| annotation(""))?.trim();
        let service = self.services.iter().find(|service| {
            service.metadata.namespace.as_deref() == Some(meta::namespace(ingress))
                && service.metadata.name.as_deref() == Some(name)
        })?;
        let port = service.spec.as_ref()?.ports.as_ref()?.first()?.port;
        Some(json!({"name": name, "port": {"number": port}}))
    }

    /// If `policy` has `scaleToZero`, returns the pod that the Deployment creates when it wakes up.
    fn sleeping_pod(&self, policy: &Value) -> Option<Pod> {
        let name = policy.pointer("/spec/scaleToZero/deployment")?.as_str()?;
        let deployment = self.deployments.iter().find(|deployment| {
            deployment.metadata.namespace.as_deref() == Some(meta::namespace(policy))
                && deployment.metadata.name.as_deref() == Some(name)
        })?;
        let template = deployment.spec.as_ref()?.template.clone();
        let mut metadata = template.metadata.unwrap_or_default();
        metadata.namespace = deployment.metadata.namespace.clone();
        let status = PodStatus { host_ip: self.node_address.clone(), ..PodStatus::default() };
        Some(Pod { metadata, spec: template.spec, status: Some(status) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses the fields of an object, and names the object `a/web`.
    fn object<T: serde::de::DeserializeOwned>(fields: &str) -> T {
        let mut object: Value = skiff_yaml::read(&format!("{{{fields}}}")).unwrap();
        object.put(&["metadata", "namespace"], "a");
        object.put(&["metadata", "name"], "web");
        serde_json::from_value(object).unwrap()
    }

    /// Creates a cluster with the Service `a/web`, whose pods have a policy with these rules.
    fn cluster_without_pods(rules: &str) -> Cluster {
        let labels = json!({"kubernetes.io/metadata.name": NAMESPACE});
        Cluster {
            policies: vec![object(&format!(
                "spec: {{policyTypes: [Ingress], ingress: [{rules}]}}"
            ))],
            services: vec![object("spec: {selector: {app: web}, ports: [{port: 80}]}")],
            deployments: vec![object(
                "spec: {selector: {}, template: {metadata: {labels: {app: web}}}}",
            )],
            gateway_namespace: json!({"metadata": {"name": NAMESPACE, "labels": labels}}),
            node_address: Some("192.0.2.1".to_owned()),
            ..Cluster::default()
        }
    }

    fn subjects(cluster: &Cluster) -> Vec<String> {
        cluster.find_blocked_backends().into_iter().map(|finding| finding.subject).collect()
    }

    #[test]
    fn the_backends_of_a_setting_and_of_an_annotation_are_checked() {
        let admitting = blocked_routes::rule_for_gateway("TCP", 80);
        let blocked = ["Ingress a/web", "ConfigMap kube-system/skiff-gateway"];
        for (rules, expected) in [("", &blocked[..]), (admitting.as_str(), &[])] {
            let mut cluster = cluster_without_pods(rules);
            cluster.pods =
                vec![object("metadata: {labels: {app: web}}, status: {hostIP: 192.0.2.1}")];
            cluster.settings = json!({"data": {"global-auth-url": "http://web.a.svc/check"}});
            cluster.routes = vec![object(
                "kind: Ingress, \
                 metadata: {annotations: {nginx.ingress.kubernetes.io/default-backend: web}}",
            )];
            assert_eq!(subjects(&cluster), expected, "{rules}");
        }
    }

    #[test]
    fn a_sleeping_backend_is_checked() {
        let mut cluster = cluster_without_pods("");
        cluster.routes = vec![object(
            "kind: Ingress, spec: {defaultBackend: {service: {name: web, port: {number: 80}}}}",
        )];
        assert!(subjects(&cluster).is_empty());
        cluster.routes.push(object("kind: TrafficPolicy, spec: {scaleToZero: {deployment: web}}"));
        assert_eq!(subjects(&cluster), ["Ingress a/web"]);
    }
}
