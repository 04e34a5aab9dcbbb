//! EndpointSlice mirroring controller, which copies manually created Endpoints to EndpointSlices.
//!
//! For a Service without a selector, a user creates an Endpoints object of the same name. The
//! Service sends its traffic to the addresses in that object. An example is a database outside the
//! cluster. Proxies and DNS read only EndpointSlices, so this controller writes one EndpointSlice
//! for each list of ports.
//!
//! The controller reads Endpoints and Services. It writes only the EndpointSlices that have its
//! `managed-by` label. Endpoints with the label `skip-mirror` are ignored, because their author
//! also writes the EndpointSlices.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{EndpointAddress, Endpoints, Service};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointConditions, EndpointSlice};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use super::backend::BackendPort;
use super::slices::{MANAGED_BY, SlicePlan, apply_slice_plan, to_endpoint_ports};
use crate::framework::context::Context;
use crate::framework::error::Error;
use crate::framework::expectations::Expectations;
use crate::framework::indexes::{SERVICE_NAME_LABEL, has_selector};
use crate::framework::meta::{self, Key};
use crate::framework::queue::Queue;
use crate::framework::runner::{Controller, NextReconcile};

/// This controller's value for the `managed-by` label of EndpointSlices.
const MANAGER: &str = "endpointslicemirroring-controller.k8s.io";
/// The label that marks Endpoints that must not be mirrored.
const SKIP_MIRROR_LABEL: &str = "endpointslice.kubernetes.io/skip-mirror";
/// The annotation of Endpoints that are used only as a lock for leader election. Such Endpoints are
/// not copied to EndpointSlices.
const LEADER_ANNOTATION: &str = "control-plane.alpha.kubernetes.io/leader";
/// The annotation that `kubectl apply` sets. It describes the Endpoints object, so it is not copied
/// to the EndpointSlice.
const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";
/// The maximum number of addresses that are copied from an Endpoints object to one EndpointSlice.
/// Further addresses with the same IP family and the same ports are left out.
const MAX_ADDRESSES: usize = 1000;

pub(crate) struct EndpointSliceMirroringController {
    context: Context,
    expectations: Expectations<Key>,
}

impl EndpointSliceMirroringController {
    /// Creates the controller and its work queue, and subscribes the queue to the caches.
    pub(crate) fn new(context: &Context) -> (Arc<Self>, Queue<Key>) {
        let queue = Queue::new();
        let caches = &context.caches;
        // An Endpoints object has the same name as its Service, so both have the same key.
        queue.reconciles(&caches.endpoints);
        queue.watches(&caches.services, |old, new| {
            let selects = |service: &Arc<Service>| super::pod_selector(service).is_some();
            let needs_pass = old.map(selects) != new.map(selects);
            new.or(old).filter(|_| needs_pass).map(|service| Key::of(&service.metadata))
        });
        super::watch_managed_slices(&queue, context, is_mirror_slice);
        (Arc::new(Self { context: context.clone(), expectations: Expectations::new() }), queue)
    }
}

impl Controller for EndpointSliceMirroringController {
    type Key = Key;
    const NAME: &'static str = "endpointslice-mirroring";

    async fn pass(&self, key: &Key) -> Result<NextReconcile, Error> {
        let caches = &self.context.caches;
        let revision = caches.slices.revision();
        let mut observed = caches.slices.find_by_index_key(&key.to_string());
        observed.retain(|slice| is_mirror_slice(slice));
        let is_still_cached =
            |uid: &str| observed.iter().any(|slice| meta::uid(&slice.metadata) == uid);
        if let Some(wait) = self.expectations.time_to_wait(key, revision, is_still_cached) {
            return Ok(NextReconcile::After(wait));
        }
        let endpoints = caches.endpoints.get(key);
        let endpoints = endpoints
            .filter(|endpoints| should_mirror(endpoints, caches.services.get(key).as_deref()));
        let desired = endpoints.as_deref().map_or_else(Vec::new, desired_slices);
        let mut plan = plan_mirrored_endpoint_slices(desired, observed);
        if endpoints.is_some_and(|endpoints| meta::is_deleting(&endpoints.metadata)) {
            plan.create.clear();
        }
        apply_slice_plan(&self.context, &self.expectations, key, plan).await?;
        Ok(NextReconcile::OnChange)
    }
}

fn is_mirror_slice(slice: &EndpointSlice) -> bool {
    meta::label(&slice.metadata, MANAGED_BY) == Some(MANAGER)
}

/// Returns true if the Endpoints must be mirrored. This requires that their Service exists and has
/// no selector.
fn should_mirror(endpoints: &Endpoints, service: Option<&Service>) -> bool {
    let metadata = &endpoints.metadata;
    let skipped = meta::label(metadata, SKIP_MIRROR_LABEL) == Some("true");
    !skipped
        && meta::annotation(metadata, LEADER_ANNOTATION).is_none()
        && service.is_some_and(|service| !has_selector(service))
}

/// Converts Endpoints into EndpointSlices, one for each combination of IP family and list of ports.
fn desired_slices(endpoints: &Endpoints) -> Vec<EndpointSlice> {
    let mut groups: BTreeMap<(&str, Vec<BackendPort>), BTreeMap<&str, Endpoint>> = BTreeMap::new();
    for subset in endpoints.subsets.iter().flatten() {
        let ports = subset.ports.iter().flatten().map(|port| BackendPort {
            name: port.name.clone().unwrap_or_default(),
            protocol: port.protocol.clone().unwrap_or_else(|| "TCP".into()),
            number: port.port,
            app_protocol: port.app_protocol.clone(),
        });
        let mut ports: Vec<BackendPort> = ports.collect();
        ports.sort();
        let ready = subset.addresses.iter().flatten().map(|address| (address, true));
        let unready = subset.not_ready_addresses.iter().flatten().map(|address| (address, false));
        for (address, ready) in ready.chain(unready) {
            let family = match address.ip.parse() {
                Ok(IpAddr::V4(_)) => "IPv4",
                Ok(IpAddr::V6(_)) => "IPv6",
                Err(_) => continue,
            };
            let group = groups.entry((family, ports.clone())).or_default();
            if group.len() < MAX_ADDRESSES {
                group.entry(&address.ip).or_insert_with(|| to_slice_endpoint(address, ready));
            }
        }
    }
    let slice = |((family, ports), group): ((&str, Vec<BackendPort>), BTreeMap<&str, Endpoint>)| {
        EndpointSlice {
            metadata: slice_metadata(endpoints),
            address_type: family.to_owned(),
            endpoints: group.into_values().collect(),
            ports: Some(to_endpoint_ports(&ports)),
        }
    };
    groups.into_iter().map(slice).collect()
}

fn to_slice_endpoint(address: &EndpointAddress, ready: bool) -> Endpoint {
    Endpoint {
        addresses: vec![address.ip.clone()],
        conditions: Some(EndpointConditions {
            ready: Some(ready),
            ..EndpointConditions::default()
        }),
        hostname: address.hostname.clone().filter(|name| !name.is_empty()),
        node_name: address.node_name.clone(),
        target_ref: address.target_ref.clone(),
        ..Endpoint::default()
    }
}

fn slice_metadata(endpoints: &Endpoints) -> ObjectMeta {
    let mut labels = meta::labels(&endpoints.metadata).clone();
    labels.insert(SERVICE_NAME_LABEL.into(), meta::name(&endpoints.metadata).to_owned());
    labels.insert(MANAGED_BY.into(), MANAGER.into());
    let mut annotations = endpoints.metadata.annotations.clone().unwrap_or_default();
    annotations.remove(LAST_APPLIED);
    annotations.remove(super::trigger_time::TRIGGER_TIME);
    ObjectMeta {
        generate_name: Some(format!("{}-", meta::name(&endpoints.metadata))),
        namespace: endpoints.metadata.namespace.clone(),
        labels: Some(labels),
        annotations: (!annotations.is_empty()).then_some(annotations),
        owner_references: Some(vec![meta::controller_reference(endpoints)]),
        ..ObjectMeta::default()
    }
}

/// Compares the desired with the observed EndpointSlices, and plans the writes. An observed slice
/// with the same ports and IP family is updated instead of replaced.
fn plan_mirrored_endpoint_slices(
    desired: Vec<EndpointSlice>,
    mut observed: Vec<Arc<EndpointSlice>>,
) -> SlicePlan {
    let mut plan = SlicePlan::default();
    for desired in desired {
        let has_same_family_and_ports = |slice: &Arc<EndpointSlice>| {
            slice.address_type == desired.address_type
                && slice.ports.as_deref().unwrap_or_default()
                    == desired.ports.as_deref().unwrap_or_default()
        };
        let Some(index) = observed.iter().position(has_same_family_and_ports) else {
            plan.create.push(desired);
            continue;
        };
        let existing = observed.swap_remove(index);
        let mut slice = (*existing).clone();
        slice.endpoints = desired.endpoints;
        slice.metadata.labels = desired.metadata.labels;
        slice.metadata.annotations = desired.metadata.annotations;
        slice.metadata.owner_references = desired.metadata.owner_references;
        if slice != *existing {
            plan.update.push(slice);
        }
    }
    plan.delete = observed;
    plan
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::endpoints::fixtures;

    fn endpoints_with_subsets(subsets: Value) -> Endpoints {
        let subsets = serde_json::from_value(subsets).unwrap();
        Endpoints { metadata: crate::testing::meta("web"), subsets }
    }

    fn addresses(ips: &[&str]) -> Vec<Value> {
        ips.iter().map(|ip| json!({ "ip": ip })).collect()
    }

    #[test]
    fn hand_made_endpoints_are_mirrored_for_services_without_a_selector() {
        let mut database = fixtures::service(5432, None);
        assert!(
            !should_mirror(&endpoints_with_subsets(Value::Null), Some(&database)),
            "it selects pods"
        );
        database.spec.as_mut().unwrap().selector = None;
        let mut written = endpoints_with_subsets(json!([
            { "addresses": addresses(&["192.0.2.7", "2001:db8::7"]),
                "notReadyAddresses": addresses(&["192.0.2.8"]), "ports": [{ "port": 5432 }] },
            { "addresses": addresses(&["192.0.2.9"]), "ports": [{ "name": "admin", "port": 80 }] },
        ]));
        assert!(should_mirror(&written, Some(&database)));
        let slices = desired_slices(&written);
        let seen: Vec<_> = slices
            .iter()
            .map(|slice| {
                let ready = |endpoint: &Endpoint| {
                    (endpoint.addresses[0].clone(), endpoint.conditions.as_ref().unwrap().ready)
                };
                let port = slice.ports.as_ref().unwrap()[0].port;
                (slice.address_type.as_str(), port, slice.endpoints.iter().map(ready).collect())
            })
            .collect();
        let entry = |ip: &str, ready| (ip.to_owned(), Some(ready));
        let expected: Vec<(&str, Option<i32>, Vec<_>)> = vec![
            ("IPv4", Some(5432), vec![entry("192.0.2.7", true), entry("192.0.2.8", false)]),
            ("IPv4", Some(80), vec![entry("192.0.2.9", true)]),
            ("IPv6", Some(5432), vec![entry("2001:db8::7", true)]),
        ];
        assert_eq!(seen, expected);
        assert_eq!(meta::labels(&slices[0].metadata)[SERVICE_NAME_LABEL], "web");

        written.metadata.labels = crate::testing::labels(&[(SKIP_MIRROR_LABEL, "true")]);
        assert!(!should_mirror(&written, Some(&database)), "its author asks not to");
        assert!(!should_mirror(&endpoints_with_subsets(Value::Null), None), "there is no service");
    }

    #[test]
    fn slices_are_changed_in_place() {
        let slices_for = |ips: &[&str], port: i32| {
            desired_slices(&endpoints_with_subsets(
                json!([{ "addresses": addresses(ips), "ports": [{ "port": port }] }]),
            ))
        };
        let observed = |slices: Vec<EndpointSlice>| slices.into_iter().map(Arc::new).collect();
        let one_address = slices_for(&["192.0.2.7"], 80);
        assert_eq!(
            plan_mirrored_endpoint_slices(one_address.clone(), Vec::new()).create,
            one_address
        );
        assert_eq!(
            plan_mirrored_endpoint_slices(one_address.clone(), observed(one_address.clone())),
            SlicePlan::default()
        );
        let two_addresses = slices_for(&["192.0.2.7", "192.0.2.8"], 80);
        assert_eq!(
            plan_mirrored_endpoint_slices(two_addresses.clone(), observed(one_address.clone()))
                .update,
            two_addresses
        );
        let plan = plan_mirrored_endpoint_slices(
            slices_for(&["192.0.2.7"], 81),
            observed(one_address.clone()),
        );
        assert_eq!((plan.create.len(), plan.delete.len()), (1, 1));
        assert_eq!(
            plan_mirrored_endpoint_slices(Vec::new(), observed(one_address)).delete.len(),
            1
        );
        let many: Vec<String> =
            (0..2000).map(|n| format!("10.0.{}.{}", n / 250, n % 250)).collect();
        let many: Vec<&str> = many.iter().map(String::as_str).collect();
        assert_eq!(slices_for(&many, 80)[0].endpoints.len(), MAX_ADDRESSES);
    }
}
