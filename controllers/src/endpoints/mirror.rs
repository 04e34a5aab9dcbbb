//! EndpointSlice mirroring controller: copies hand-made Endpoints to EndpointSlices.
//!
//! A Service without a selector leads to the addresses in a user's Endpoints of the
//! same name, for example to a database outside of the cluster. Proxies and DNS read
//! only EndpointSlices, so this controller writes one for each list of ports.
//!
//! Reads Endpoints and Services. Writes EndpointSlices that carry its label,
//! nothing else. Endpoints with the label `skip-mirror` are left alone; their
//! author writes EndpointSlices, too.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{EndpointAddress, Endpoints, Service};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointConditions, EndpointSlice};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use super::backend::Port;
use super::slices::{MANAGED_BY, SlicePlan, apply, slice_ports};
use crate::framework::context::Context;
use crate::framework::error::Error;
use crate::framework::expectations::Expectations;
use crate::framework::indexes::{SERVICE_NAME, has_selector};
use crate::framework::meta::{self, Key};
use crate::framework::queue::Queue;
use crate::framework::runner::{Controller, Next};

/// Our value of the `managed-by` label.
const MANAGER: &str = "endpointslicemirroring-controller.k8s.io";
/// Label of Endpoints that are not to be mirrored.
const SKIP: &str = "endpointslice.kubernetes.io/skip-mirror";
/// Annotation of Endpoints that only hold a lock.
const LEADER: &str = "control-plane.alpha.kubernetes.io/leader";
/// Annotation of `kubectl apply`, which describes the Endpoints and not the slice.
const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";
/// Largest number of addresses per list of ports; the rest is left out.
const CAPACITY: usize = 1000;

pub(crate) struct Mirror {
    context: Context,
    expectations: Expectations<Key>,
}

impl Mirror {
    /// The controller and the queue that the caches feed.
    pub(crate) fn new(context: &Context) -> (Arc<Self>, Queue<Key>) {
        let queue = Queue::new();
        let caches = &context.caches;
        // Endpoints have the name of their service.
        queue.reconciles(&caches.endpoints);
        queue.watches(&caches.services, |old, new| {
            let selects = |service: &Arc<Service>| super::selector(service).is_some();
            let concerned = old.map(selects) != new.map(selects);
            new.or(old).filter(|_| concerned).map(|service| Key::of(&service.metadata))
        });
        super::owns_slices(&queue, context, is_ours);
        (Arc::new(Self { context: context.clone(), expectations: Expectations::new() }), queue)
    }
}

impl Controller for Mirror {
    type Key = Key;
    const NAME: &'static str = "endpointslice-mirroring";

    async fn pass(&self, key: &Key) -> Result<Next, Error> {
        let caches = &self.context.caches;
        let revision = caches.slices.revision();
        let mut observed = caches.slices.indexed(&key.to_string());
        observed.retain(|slice| is_ours(slice));
        let stays = |uid: &str| observed.iter().any(|slice| meta::uid(&slice.metadata) == uid);
        if let Some(wait) = self.expectations.wait(key, revision, stays) {
            return Ok(Next::After(wait));
        }
        let endpoints = caches.endpoints.get(key);
        let endpoints = endpoints
            .filter(|endpoints| is_mirrored(endpoints, caches.services.get(key).as_deref()));
        let desired = endpoints.as_deref().map_or_else(Vec::new, slices_of);
        let mut plan = plan_mirror(desired, observed);
        if endpoints.is_some_and(|endpoints| meta::is_deleting(&endpoints.metadata)) {
            plan.create.clear();
        }
        apply(&self.context, &self.expectations, key, plan).await?;
        Ok(Next::OnChange)
    }
}

fn is_ours(slice: &EndpointSlice) -> bool {
    meta::label(&slice.metadata, MANAGED_BY) == Some(MANAGER)
}

/// Whether the Endpoints are hand-made, for a service without a selector.
fn is_mirrored(endpoints: &Endpoints, service: Option<&Service>) -> bool {
    let metadata = &endpoints.metadata;
    let skipped = meta::label(metadata, SKIP) == Some("true");
    !skipped
        && meta::annotation(metadata, LEADER).is_none()
        && service.is_some_and(|service| !has_selector(service))
}

/// The slices with the content of the Endpoints.
fn slices_of(endpoints: &Endpoints) -> Vec<EndpointSlice> {
    let mut groups: BTreeMap<(&str, Vec<Port>), BTreeMap<&str, Endpoint>> = BTreeMap::new();
    for subset in endpoints.subsets.iter().flatten() {
        let ports = subset.ports.iter().flatten().map(|port| Port {
            name: port.name.clone().unwrap_or_default(),
            protocol: port.protocol.clone().unwrap_or_else(|| "TCP".into()),
            number: port.port,
            app_protocol: port.app_protocol.clone(),
        });
        let mut ports: Vec<Port> = ports.collect();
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
            if group.len() < CAPACITY {
                group.entry(&address.ip).or_insert_with(|| endpoint(address, ready));
            }
        }
    }
    let slice =
        |((family, ports), group): ((&str, Vec<Port>), BTreeMap<&str, Endpoint>)| EndpointSlice {
            metadata: metadata(endpoints),
            address_type: family.to_owned(),
            endpoints: group.into_values().collect(),
            ports: Some(slice_ports(&ports)),
        };
    groups.into_iter().map(slice).collect()
}

fn endpoint(address: &EndpointAddress, ready: bool) -> Endpoint {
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

fn metadata(endpoints: &Endpoints) -> ObjectMeta {
    let mut labels = meta::labels(&endpoints.metadata).clone();
    labels.insert(SERVICE_NAME.into(), meta::name(&endpoints.metadata).to_owned());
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

/// Compares the desired with the observed slices. One for the same ports and address
/// family is changed in place.
fn plan_mirror(desired: Vec<EndpointSlice>, mut observed: Vec<Arc<EndpointSlice>>) -> SlicePlan {
    let mut plan = SlicePlan::default();
    for desired in desired {
        let same = |slice: &Arc<EndpointSlice>| {
            slice.address_type == desired.address_type
                && slice.ports.as_deref().unwrap_or_default()
                    == desired.ports.as_deref().unwrap_or_default()
        };
        let Some(at) = observed.iter().position(same) else {
            plan.create.push(desired);
            continue;
        };
        let known = observed.swap_remove(at);
        let mut slice = (*known).clone();
        slice.endpoints = desired.endpoints;
        slice.metadata.labels = desired.metadata.labels;
        slice.metadata.annotations = desired.metadata.annotations;
        slice.metadata.owner_references = desired.metadata.owner_references;
        if slice != *known {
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

    fn endpoints(subsets: Value) -> Endpoints {
        let subsets = serde_json::from_value(subsets).unwrap();
        Endpoints { metadata: crate::testing::meta("web"), subsets }
    }

    fn addresses(ips: &[&str]) -> Vec<Value> {
        ips.iter().map(|ip| json!({ "ip": ip })).collect()
    }

    #[test]
    fn hand_made_endpoints_are_mirrored_for_services_without_a_selector() {
        let mut database = fixtures::service(5432, None);
        assert!(!is_mirrored(&endpoints(Value::Null), Some(&database)), "it selects pods");
        database.spec.as_mut().unwrap().selector = None;
        let mut written = endpoints(json!([
            { "addresses": addresses(&["192.0.2.7", "2001:db8::7"]),
                "notReadyAddresses": addresses(&["192.0.2.8"]), "ports": [{ "port": 5432 }] },
            { "addresses": addresses(&["192.0.2.9"]), "ports": [{ "name": "admin", "port": 80 }] },
        ]));
        assert!(is_mirrored(&written, Some(&database)));
        let slices = slices_of(&written);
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
        let of = |ip: &str, ready| (ip.to_owned(), Some(ready));
        let expected: Vec<(&str, Option<i32>, Vec<_>)> = vec![
            ("IPv4", Some(5432), vec![of("192.0.2.7", true), of("192.0.2.8", false)]),
            ("IPv4", Some(80), vec![of("192.0.2.9", true)]),
            ("IPv6", Some(5432), vec![of("2001:db8::7", true)]),
        ];
        assert_eq!(seen, expected);
        assert_eq!(meta::labels(&slices[0].metadata)[SERVICE_NAME], "web");

        written.metadata.labels = crate::testing::labels(&[(SKIP, "true")]);
        assert!(!is_mirrored(&written, Some(&database)), "its author asks not to");
        assert!(!is_mirrored(&endpoints(Value::Null), None), "there is no service");
    }

    #[test]
    fn slices_are_changed_in_place() {
        let of = |ips: &[&str], port: i32| {
            slices_of(&endpoints(
                json!([{ "addresses": addresses(ips), "ports": [{ "port": port }] }]),
            ))
        };
        let there = |slices: Vec<EndpointSlice>| slices.into_iter().map(Arc::new).collect();
        let one = of(&["192.0.2.7"], 80);
        assert_eq!(plan_mirror(one.clone(), Vec::new()).create, one);
        assert_eq!(plan_mirror(one.clone(), there(one.clone())), SlicePlan::default());
        let two = of(&["192.0.2.7", "192.0.2.8"], 80);
        assert_eq!(plan_mirror(two.clone(), there(one.clone())).update, two);
        let plan = plan_mirror(of(&["192.0.2.7"], 81), there(one.clone()));
        assert_eq!((plan.create.len(), plan.delete.len()), (1, 1));
        assert_eq!(plan_mirror(Vec::new(), there(one)).delete.len(), 1);
        let many: Vec<String> =
            (0..2000).map(|n| format!("10.0.{}.{}", n / 250, n % 250)).collect();
        let many: Vec<&str> = many.iter().map(String::as_str).collect();
        assert_eq!(of(&many, 80)[0].endpoints.len(), CAPACITY);
    }
}
