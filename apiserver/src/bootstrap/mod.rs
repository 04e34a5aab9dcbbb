//! Creates the objects that every cluster starts with:
//!
//! - the system namespaces
//! - the Services of the API server and of the cluster DNS
//! - the ServiceCIDR, the system PriorityClasses and the StorageClasses
//! - the objects that aggregated API servers need to authenticate requests
//! - an APIService for each group version
//!
//! These objects are written through the API. An object is only written if it differs from the
//! desired object, so a restart writes nothing unless the server's address has changed.
//!
//! A rejected write neither stops nor delays the start of a master (see `attempt`). The reason is
//! that the administrator can remove the cause only while the master serves requests.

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
use skiff_api::upgrade::VALIDATED_SINCE;

use crate::config::{Config, ServerMode};
use crate::extensions::aggregation;
use crate::pki::Pki;
use crate::request::in_process::send_json_request;

/// The namespace of the Leases that nodes renew as heartbeats. It is the only system namespace that
/// users can delete.
const NODE_LEASE_NAMESPACE: &str = "kube-node-lease";

/// An API object that must exist in the cluster.
struct DesiredObject {
    /// The URL path of the object's collection, such as `/api/v1/namespaces`.
    collection: &'static str,
    object: Value,
    /// If true, the object is created when it is missing, but later changes by users are not
    /// reverted.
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

/// Creates the cluster's initial objects if they are missing, and repairs the objects that were
/// changed.
pub(crate) async fn ensure_initial_objects(
    client: &Client,
    config: &Config,
    pki: &Pki,
    masters: &[SocketAddr],
) -> Result<(), kube::Error> {
    let authentication = aggregation::authentication_objects(pki)
        .into_iter()
        .map(|(collection, object)| DesiredObject::new(collection, object));
    let dns = (config.mode == ServerMode::Cluster).then(|| desired_dns_service(config));
    let objects = plan_initial_kubernetes_objects(config, masters)
        .into_iter()
        .chain(dns)
        .chain(authentication);
    let mut ensured = apply_all_objects(client, objects.collect()).await;
    if config.service_cidr.secondary().is_some() {
        // In a dual-stack cluster, an existing ServiceCIDR may still lack the second range.
        let service_cidr = DesiredObject { create_only: false, ..desired_service_cidr(config) };
        match apply_all_objects(client, vec![service_cidr]).await {
            // The existing ServiceCIDR has different ranges. They are immutable, so ignore the
            // error.
            Err(kube::Error::Api(status)) if status.code == 422 => {}
            other => ensured = ensured.and(other),
        }
    }
    ensured = ensured.and(ensure_validation_start_time_is_recorded(client).await);
    api_services::ensure_api_services(client).await.and(ensured)
}

/// Records the current time in the annotation [`VALIDATED_SINCE`] of the namespace `kube-system`,
/// unless the annotation already exists.
async fn ensure_validation_start_time_is_recorded(client: &Client) -> Result<(), kube::Error> {
    let path = "/api/v1/namespaces/kube-system";
    let system = get_api_object_if_exists(client, path).await?;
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
    // An existing namespace is not updated, so that only a new cluster gets the annotation
    // `NGINX_DEFAULTS`.
    DesiredObject {
        create_only: true,
        ..DesiredObject::new("/api/v1/namespaces", json!({"metadata": metadata}))
    }
}

/// Returns the initial objects that kube-apiserver would also create. Each object comes after the
/// objects that it depends on.
fn plan_initial_kubernetes_objects(config: &Config, masters: &[SocketAddr]) -> Vec<DesiredObject> {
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

/// Returns the Service `default/kubernetes`, its Endpoints and its EndpointSlice. Pods reach the
/// masters through this Service. The endpoints include only the masters that have the same port and
/// IP family as the first master.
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
    // The Service has no selector, so no controller changes its endpoints.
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

/// Returns the ServiceCIDR object with the address ranges for Services. An existing range is
/// immutable, but a second range can be added.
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

/// Returns the Service `kube-system/kube-dns`. This Service reserves a cluster IP. Every node
/// answers DNS queries at that address.
fn desired_dns_service(config: &Config) -> DesiredObject {
    DesiredObject::new(
        "/api/v1/namespaces/kube-system/services",
        json!({
            "metadata": {
                "name": "kube-dns",
                "annotations": {
                    "kubernetes.io/description":
                        "Each node answers DNS at this address itself, so it needs no pods or \
                         endpoints.",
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

/// Creates or repairs each object, and returns the first error. A rejected object does not stop the
/// later objects, but a missing quorum does.
async fn apply_all_objects(
    client: &Client,
    objects: Vec<DesiredObject>,
) -> Result<(), kube::Error> {
    // Each read waits for a quorum, which takes seconds on slow disks. So read all objects
    // concurrently, and wait only once.
    let paths = Vec::from_iter(objects.iter().map(DesiredObject::path));
    let read_results =
        join_all(Vec::from_iter(paths.iter().map(|path| get_api_object_if_exists(client, path))))
            .await;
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
                // Another master has created the object in the meantime.
                Err(kube::Error::Api(status)) if status.code == 409 => {}
                other => {
                    other?;
                }
            }
        }
        Some(_) if desired.create_only => {}
        Some(observed) if has_desired_fields(&observed, &desired.object) => {}
        Some(_) => {
            tracing::info!(path, "repairing a built-in object that differs from its desired state");
            send_json_request(client, Method::PATCH, &path, Some(&desired.object)).await?;
        }
    }
    Ok(())
}

/// Reads the API object at the URL path `path`. Returns `None` if the object does not exist.
async fn get_api_object_if_exists(
    client: &Client,
    path: &str,
) -> Result<Option<Value>, kube::Error> {
    match send_json_request(client, Method::GET, path, None).await {
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(None),
        result => result.map(Some),
    }
}

/// Returns whether `observed` has every field of `desired`, with the same value. Additional fields
/// in `observed` are ignored, but arrays must have the same length.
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
        let mut plan = plan_initial_kubernetes_objects(&config, &[([192, 168, 0, 1], 6443).into()]);
        plan.push(desired_dns_service(&config));
        let addresses: Vec<&str> = plan
            .iter()
            .filter_map(|desired| desired.object["spec"]["clusterIP"].as_str())
            .collect();
        assert_eq!(addresses, ["10.96.0.1", "10.96.0.10"]);
    }
}
