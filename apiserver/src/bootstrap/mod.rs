//! Creates the objects that every cluster starts with: namespaces, the Services of
//! the API and of DNS, the ServiceCIDR, the system PriorityClasses, the StorageClasses,
//! the trust of aggregated API servers, and an APIService for each group version.
//!
//! All writes go through the API. An object is only written if it differs from the
//! desired one, so a restart writes nothing unless the server's address has changed.
//!
//! No refusal ends or holds up a master's start (`attempt`): only a master that serves lets
//! its administrator remove the cause.

mod api_services;
pub(crate) mod attempt;
pub(crate) mod bundled;
pub(crate) mod kubeadm;
pub(crate) mod kubernetes_service;
pub(crate) mod restore;
pub(crate) mod storage_classes;

use std::net::SocketAddr;

use futures::future::join_all;
use http::Method;
use kube::Client;
use serde_json::{Value, json};
use skiff_api::gateway::NGINX_DEFAULTS;
use skiff_api::meta;

use crate::config::{Config, ServerMode};
use crate::extensions::aggregation;
use crate::pki::Pki;
use crate::request::in_process::send_json_request;
use crate::stored::workload::VALIDATED_SINCE;

/// Namespace of the nodes' heartbeats, the only one of the system that users can delete.
const NODE_LEASE_NAMESPACE: &str = "kube-node-lease";

/// One object that must exist.
struct DesiredObject {
    /// Path of its collection.
    collection: &'static str,
    object: Value,
    /// Whether it is only created, and then left to the user.
    create_only: bool,
}

impl DesiredObject {
    fn new(collection: &'static str, object: Value) -> Self {
        Self { collection, object, create_only: false }
    }

    fn path(&self) -> String {
        format!("{}/{}", self.collection, meta::name(&self.object))
    }
}

/// Creates missing objects and repairs changed ones.
pub(crate) async fn ensure_initial_objects(
    client: &Client,
    config: &Config,
    pki: &Pki,
    masters: &[SocketAddr],
    mode: ServerMode,
) -> Result<(), kube::Error> {
    let authentication = aggregation::authentication_objects(pki)
        .into_iter()
        .map(|(collection, object)| DesiredObject::new(collection, object));
    let dns = (mode == ServerMode::Cluster).then(|| desired_dns_service(config));
    let objects =
        plan_standard_objects(config, masters).into_iter().chain(dns).chain(authentication);
    let mut ensured = apply_all_objects(client, objects.collect()).await;
    if config.service_cidr.secondary().is_some() {
        // In a dual-stack cluster, an existing ServiceCIDR may still lack the second range.
        let service_cidr = DesiredObject { create_only: false, ..desired_service_cidr(config) };
        match apply_all_objects(client, vec![service_cidr]).await {
            // The object has other ranges, which cannot change.
            Err(kube::Error::Api(status)) if status.code == 422 => {}
            other => ensured = ensured.and(other),
        }
    }
    ensured = ensured.and(ensure_validated_since_annotation(client).await);
    api_services::ensure_api_services(client).await.and(ensured)
}

/// Sets [`VALIDATED_SINCE`] once.
async fn ensure_validated_since_annotation(client: &Client) -> Result<(), kube::Error> {
    let path = "/api/v1/namespaces/kube-system";
    let system = get_object_if_exists(client, path).await?;
    if system.is_some_and(|system| meta::annotation(&system, VALIDATED_SINCE).is_none()) {
        let now = meta::rfc3339(jiff::Timestamp::now());
        let patch = json!({"metadata": {"annotations": {VALIDATED_SINCE: now}}});
        send_json_request(client, Method::PATCH, path, Some(&patch)).await?;
    }
    Ok(())
}

async fn ensure_lease_namespace(client: &Client) -> Result<(), kube::Error> {
    apply_all_objects(client, vec![desired_namespace(NODE_LEASE_NAMESPACE)]).await
}

fn desired_namespace(name: &str) -> DesiredObject {
    let metadata = match name {
        "kube-system" => json!({"name": name, "annotations": {NGINX_DEFAULTS: "true"}}),
        _ => json!({"name": name}),
    };
    // Only a new cluster gets the annotation.
    DesiredObject {
        create_only: true,
        ..DesiredObject::new("/api/v1/namespaces", json!({"metadata": metadata}))
    }
}

/// The objects that kube-apiserver creates, each after those that it depends on.
fn plan_standard_objects(config: &Config, masters: &[SocketAddr]) -> Vec<DesiredObject> {
    let mut plan = Vec::from(
        ["default", "kube-system", "kube-public", NODE_LEASE_NAMESPACE].map(desired_namespace),
    );
    for (name, value, scope) in [
        ("system-cluster-critical", 2_000_000_000, "cluster"),
        ("system-node-critical", 2_000_001_000, "node"),
    ] {
        plan.push(DesiredObject::new(
            "/apis/scheduling.k8s.io/v1/priorityclasses",
            json!({
                "metadata": {"name": name},
                "value": value,
                "description": format!("Used for system critical pods that must run in the cluster, and must not be moved from their {scope}."),
            }),
        ));
    }
    plan.extend(desired_kubernetes_service_objects(config, masters));
    plan.push(desired_service_cidr(config));
    plan
}

/// Creates or repairs the Service `default/kubernetes` and its endpoints.
pub(crate) async fn ensure_kubernetes_service(
    client: &Client,
    config: &Config,
    masters: &[SocketAddr],
) -> Result<(), kube::Error> {
    apply_all_objects(client, desired_kubernetes_service_objects(config, masters)).await
}

/// The Service `default/kubernetes`, through which pods reach the masters, and its
/// endpoints. These only have the masters with the same port as the first.
fn desired_kubernetes_service_objects(
    config: &Config,
    masters: &[SocketAddr],
) -> Vec<DesiredObject> {
    let Some((address, port)) = masters.first().map(|first| (first.ip(), first.port())) else {
        return Vec::new();
    };
    let endpoint_ips: Vec<String> = masters
        .iter()
        .filter(|master| master.port() == port && master.is_ipv4() == address.is_ipv4())
        .map(|master| master.ip().to_string())
        .collect();
    let labels = json!({"component": "apiserver", "provider": "kubernetes"});
    // Without a selector no controller changes these endpoints.
    let service = json!({
        "metadata": {"name": "kubernetes", "labels": labels},
        "spec": {
            "type": "ClusterIP",
            "clusterIP": config.api_service_ip().to_string(),
            "ports": [{"name": "https", "protocol": "TCP", "port": 443, "targetPort": port}],
        },
    });
    let service = DesiredObject::new("/api/v1/namespaces/default/services", service);
    if address.is_loopback() {
        // Pods cannot reach a loopback address, and the API refuses it in endpoints.
        return vec![service];
    }
    let endpoints = json!({
        "metadata": {"name": "kubernetes", "labels": {"endpointslice.kubernetes.io/skip-mirror": "true"}},
        "subsets": [{
            "addresses": endpoint_ips.iter().map(|ip| json!({"ip": ip})).collect::<Vec<_>>(),
            "ports": [{"name": "https", "port": port, "protocol": "TCP"}],
        }],
    });
    let slice = json!({
        "metadata": {"name": "kubernetes", "labels": {"kubernetes.io/service-name": "kubernetes"}},
        "addressType": if address.is_ipv4() { "IPv4" } else { "IPv6" },
        "endpoints": endpoint_ips
            .iter()
            .map(|ip| json!({"addresses": [ip], "conditions": {"ready": true}}))
            .collect::<Vec<_>>(),
        "ports": [{"name": "https", "port": port, "protocol": "TCP"}],
    });
    vec![
        service,
        DesiredObject::new("/api/v1/namespaces/default/endpoints", endpoints),
        DesiredObject::new("/apis/discovery.k8s.io/v1/namespaces/default/endpointslices", slice),
    ]
}

/// The range of service addresses. Ranges are immutable; only a second one can be added.
fn desired_service_cidr(config: &Config) -> DesiredObject {
    let range = json!({
        "metadata": {"name": "kubernetes"},
        "spec": {"cidrs": Vec::from_iter(config.service_cidr.iter())},
    });
    DesiredObject {
        create_only: true,
        ..DesiredObject::new("/apis/networking.k8s.io/v1/servicecidrs", range)
    }
}

/// The Service `kube-system/kube-dns`. It reserves the address at which every node
/// answers DNS.
fn desired_dns_service(config: &Config) -> DesiredObject {
    DesiredObject::new(
        "/api/v1/namespaces/kube-system/services",
        json!({
            "metadata": {
                "name": "kube-dns",
                "annotations": {
                    "kubernetes.io/description":
                        "Each node answers DNS at this address itself, so it needs no pods or endpoints.",
                },
                "labels": {
                    "k8s-app": "kube-dns",
                    "kubernetes.io/cluster-service": "true",
                    "kubernetes.io/name": "CoreDNS",
                },
            },
            "spec": {
                "type": "ClusterIP",
                "clusterIP": config.dns_service_ip().to_string(),
                "ports": [
                    {"name": "dns", "protocol": "UDP", "port": 53, "targetPort": 53},
                    {"name": "dns-tcp", "protocol": "TCP", "port": 53, "targetPort": 53},
                ],
            },
        }),
    )
}

/// Applies all objects, also those after one that is refused.
async fn apply_all_objects(
    client: &Client,
    objects: Vec<DesiredObject>,
) -> Result<(), kube::Error> {
    // Each read waits for a quorum, which takes seconds on slow disks. These share one wait.
    let paths = Vec::from_iter(objects.iter().map(DesiredObject::path));
    let read_results =
        join_all(Vec::from_iter(paths.iter().map(|path| get_object_if_exists(client, path)))).await;
    let mut ensured = Ok(());
    for (desired, observed) in objects.iter().zip(read_results) {
        let result = match observed {
            Ok(observed) => create_or_repair_object(client, desired, observed).await,
            Err(error) => Err(error),
        };
        match result {
            Err(error) if attempt::lacks_quorum(&error) => return Err(error),
            applied => ensured = ensured.and(applied),
        }
    }
    ensured
}

async fn create_or_repair_object(
    client: &Client,
    desired: &DesiredObject,
    observed: Option<Value>,
) -> Result<(), kube::Error> {
    let path = desired.path();
    match observed {
        None => {
            match send_json_request(client, Method::POST, desired.collection, Some(&desired.object))
                .await
            {
                // Another master has created it.
                Err(kube::Error::Api(status)) if status.code == 409 => {}
                other => {
                    other?;
                }
            }
        }
        Some(_) if desired.create_only => {}
        Some(observed) if has_desired_fields(&observed, &desired.object) => {}
        Some(_) => {
            tracing::info!(path, "repairing an object that was changed");
            send_json_request(client, Method::PATCH, &path, Some(&desired.object)).await?;
        }
    }
    Ok(())
}

async fn get_object_if_exists(client: &Client, path: &str) -> Result<Option<Value>, kube::Error> {
    match send_json_request(client, Method::GET, path, None).await {
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(None),
        result => result.map(Some),
    }
}

/// Whether `observed` has all fields of `desired`.
fn has_desired_fields(observed: &Value, desired: &Value) -> bool {
    match (observed, desired) {
        (Value::Object(observed), Value::Object(desired)) => desired.iter().all(|(key, value)| {
            observed
                .get(key)
                .is_some_and(|observed_value| has_desired_fields(observed_value, value))
        }),
        (Value::Array(observed), Value::Array(desired)) => {
            observed.len() == desired.len()
                && observed.iter().zip(desired).all(|(observed_item, desired_item)| {
                    has_desired_fields(observed_item, desired_item)
                })
        }
        (observed, desired) => observed == desired,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn additional_fields_are_no_difference() {
        let desired = json!({"spec": {"ports": [{"port": 443}]}});
        let cases = [
            (json!({"spec": {"ports": [{"port": 443, "name": "x"}], "y": 1}}), true),
            (json!({"spec": {"ports": [{"port": 444}]}}), false),
            (json!({"spec": {"ports": [{"port": 443}, {"port": 444}]}}), false),
            (json!({}), false),
        ];
        for (observed, expected) in cases {
            assert_eq!(has_desired_fields(&observed, &desired), expected, "{observed}");
        }
    }

    #[test]
    fn services_have_their_reserved_addresses() {
        let config = Config::new("/x", ([0, 0, 0, 0], 6443).into(), [192, 168, 0, 1].into());
        let mut plan = plan_standard_objects(&config, &[([192, 168, 0, 1], 6443).into()]);
        plan.push(desired_dns_service(&config));
        let addresses: Vec<&str> = plan
            .iter()
            .filter_map(|desired| desired.object["spec"]["clusterIP"].as_str())
            .collect();
        assert_eq!(addresses, ["10.96.0.1", "10.96.0.10"]);
    }
}
