//! A user may write the IP addresses of pods into a Service or its endpoints. This module finds
//! these pods, and tells the gateway their namespaces.
//!
//! The gateway must keep a route from reaching pods of another namespace, but it does not read
//! those pods. It already knows the pods that a Service selects. Other pods can be reached only
//! through manually created endpoints or an `externalName`. This controller lists their addresses
//! in an annotation of the gateway's pods. The list is short and rarely changes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use parking_lot::Mutex;
use serde_json::json;
use skiff_api::gateway::{NAME, SLICE_MANAGED_BY};
use skiff_api::pod::{is_terminal, spec};

use crate::framework::cache::Cache;
use crate::framework::context::Caches;
use crate::framework::indexes::{has_selector, service_of};
use crate::framework::meta;
use crate::framework::queue::Queue;

/// The maximum number of addresses in the annotation `POD_ADDRESSES` of the gateway's pods. There
/// is a maximum because the size of annotations is limited. The gateway refuses to use pod
/// addresses that did not fit.
const MAX_ADDRESSES: usize = 1500;

/// The IP addresses that users have written into manually created endpoints or into a Service's
/// `externalName`. These are the addresses as the gateway controller last saw them. When a pod
/// changes, the controller must check them again only if the pod has one of them.
#[derive(Clone, Default)]
pub(super) struct ManualEndpointAddresses(Arc<Mutex<BTreeSet<IpAddr>>>);

impl ManualEndpointAddresses {
    /// Creates an empty set of addresses. Also makes `queue` wake the controller after each change
    /// that can affect the annotation `POD_ADDRESSES` of the gateway's pods.
    pub(super) fn new_with_watches(queue: &Queue<&'static str>, caches: &Caches) -> Self {
        let referenced = Self::default();
        queue.watches(&caches.services, |old, new| {
            let view =
                |service: &Arc<Service>| (external_name_address(service), has_selector(service));
            let [old, new] = [old, new].map(|service| service.map_or((None, true), view));
            (old != new).then_some(NAME)
        });
        let addresses = referenced.clone();
        let services = caches.services.clone();
        queue.watches(&caches.slices, move |old, new| {
            let needs_pass = old.into_iter().chain(new).any(|slice| {
                !is_generated_from_selector(slice, &services)
                    || addresses.contains_any(slice_addresses(slice))
            });
            needs_pass.then_some(NAME)
        });
        let addresses = referenced.clone();
        queue.watches(&caches.pods, move |old, new| {
            old.into_iter()
                .chain(new)
                .any(|pod| addresses.contains_any(pod_addresses(pod)))
                .then_some(NAME)
        });
        referenced
    }

    /// Returns the desired value of the annotation `POD_ADDRESSES`, which is a JSON map from
    /// namespaces to pod IPs. The map lists a pod if no Service selects it, but its IP appears in
    /// manually created endpoints or in an `externalName`. Returns `None` if there are no such
    /// pods.
    pub(super) fn desired_pod_addresses_annotation(&self, caches: &Caches) -> Option<String> {
        let addresses = |generated: bool| -> BTreeSet<IpAddr> {
            let mut slices = caches.slices.all();
            slices.retain(|slice| is_generated_from_selector(slice, &caches.services) == generated);
            slices.iter().flat_map(|slice| slice_addresses(slice)).collect()
        };
        let mut referenced = addresses(false);
        referenced.extend(
            caches.services.all().iter().filter_map(|service| external_name_address(service)),
        );
        // The watches use the saved `referenced` addresses to decide which changes wake the
        // controller. Save these addresses before reading the pods and the generated
        // EndpointSlices, so that no later change is missed.
        self.0.lock().clone_from(&referenced);
        let selected = addresses(true);
        let pods = caches.pods.all();
        let pods_with_addresses =
            pods.iter().flat_map(|pod| pod_addresses(pod).map(move |ip| (pod, ip)));
        let unknown =
            pods_with_addresses.filter(|(_, ip)| referenced.contains(ip) && !selected.contains(ip));
        let mut by_namespace = BTreeMap::<&str, BTreeSet<IpAddr>>::new();
        for (pod, ip) in unknown.take(MAX_ADDRESSES) {
            by_namespace.entry(meta::namespace(&pod.metadata)).or_default().insert(ip);
        }
        (!by_namespace.is_empty()).then(|| json!(by_namespace).to_string())
    }

    fn contains_any(&self, mut addresses: impl Iterator<Item = IpAddr>) -> bool {
        addresses.any(|ip| self.0.lock().contains(&ip))
    }
}

fn is_generated_from_selector(slice: &EndpointSlice, services: &Cache<Service>) -> bool {
    meta::label(&slice.metadata, SLICE_MANAGED_BY) == Some("endpointslice-controller.k8s.io")
        && service_of(slice)
            .and_then(|key| services.get(&key))
            .is_some_and(|service| has_selector(&service))
}

/// Returns the IP address in a Service's `externalName`, such as `10.244.0.7` or
/// `10-244-0-7.shop.pod.cluster.local`.
fn external_name_address(service: &Service) -> Option<IpAddr> {
    let name = service.spec.as_ref()?.external_name.as_deref()?;
    let label = name.split('.').next()?;
    [name.to_owned(), label.replace('-', "."), label.replace('-', ":")]
        .iter()
        .find_map(|text| text.parse().ok())
}

fn slice_addresses(slice: &EndpointSlice) -> impl Iterator<Item = IpAddr> {
    slice
        .endpoints
        .iter()
        .flat_map(|endpoint| &endpoint.addresses)
        .filter_map(|text| text.parse().ok())
}

/// Returns the addresses that belong to the pod alone. A pod in the host's network has none. A
/// terminated pod has none either: its status still shows addresses, but another pod may be using
/// them.
fn pod_addresses(pod: &Pod) -> impl Iterator<Item = IpAddr> {
    let has_own_addresses = !is_terminal(pod) && spec(pod).host_network != Some(true);
    let pod_ips = pod
        .status
        .as_ref()
        .filter(|_| has_own_addresses)
        .and_then(|status| status.pod_ips.as_ref());
    pod_ips.into_iter().flatten().filter_map(|pod_ip| pod_ip.ip.parse().ok())
}

#[cfg(test)]
mod tests {
    use serde_json::from_value;

    use super::*;

    #[test]
    fn named_pods_are_listed_under_their_own_namespace() {
        let caches = Caches::new();
        let metadata = |namespace: &str, name: &str| json!({"namespace": namespace, "name": name});
        for (name, spec) in [
            ("web", json!({"selector": {"a": "b"}})),
            ("ip", json!({"externalName": "10.0.0.1"})),
            ("dns", json!({"externalName": "10-0-0-2.a.pod.cluster.local"})),
        ] {
            let service = json!({"metadata": metadata("a", name), "spec": spec});
            caches.services.apply(from_value(service).unwrap());
        }
        for (manager, addresses) in [
            ("me", json!(["10.0.0.3", "10.0.0.4"])),
            ("endpointslice-controller.k8s.io", json!(["10.0.0.4"])),
        ] {
            let labels = json!({SLICE_MANAGED_BY: manager, "kubernetes.io/service-name": "web"});
            let slice = json!({
                "metadata": {"namespace": "a", "name": manager, "labels": labels},
                "addressType": "IPv4",
                "endpoints": [{"addresses": addresses}],
            });
            caches.slices.apply(from_value(slice).unwrap());
        }
        assert_eq!(
            ManualEndpointAddresses::default().desired_pod_addresses_annotation(&caches),
            None
        );
        for (namespace, ip, phase) in [
            ("a", "10.0.0.1", "Running"),
            ("b", "10.0.0.2", "Running"),
            ("a", "10.0.0.3", "Failed"),
            ("b", "10.0.0.3", "Running"),
            ("a", "10.0.0.4", "Running"),
            ("a", "10.0.0.5", "Running"),
        ] {
            let status = json!({"phase": phase, "podIPs": [{"ip": ip}]});
            let pod = json!({"metadata": metadata(namespace, ip), "status": status});
            caches.pods.apply(from_value(pod).unwrap());
        }
        let expected = r#"{"a":["10.0.0.1"],"b":["10.0.0.2","10.0.0.3"]}"#;
        assert_eq!(
            ManualEndpointAddresses::default().desired_pod_addresses_annotation(&caches).unwrap(),
            expected
        );
    }
}
