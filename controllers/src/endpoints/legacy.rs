//! Endpoints controller, which lists the pods behind each Service in an Endpoints object. This kind
//! is older than EndpointSlice, but `kubectl get endpoints` and some clients still read it.
//!
//! The controller reads Services, pods and Nodes. It writes only the Endpoints of Services that
//! have a selector. One object must contain all addresses, so the list is truncated at 1,000
//! addresses. An annotation records the truncation.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{
    EndpointAddress, EndpointPort, EndpointSubset, Endpoints, ObjectReference, Service,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::PostParams;
use skiff_api::shape::equal;

use super::backend::{
    Backend, BackendPort, is_headless, publishes_not_ready_addresses, service_ip_families,
};
use super::{HEADLESS_LABEL, find_backends, trigger_time};
use crate::framework::context::Context;
use crate::framework::error::{ApiErrorContext, Error, is_namespace_terminating};
use crate::framework::expectations::Expectations;
use crate::framework::meta::{self, Key};
use crate::framework::queue::Queue;
use crate::framework::runner::{Controller, NextReconcile};

/// This label identifies the controller that writes an Endpoints object.
const MANAGED_BY: &str = "endpoints.kubernetes.io/managed-by";
/// This controller's value for the label `endpoints.kubernetes.io/managed-by`.
const MANAGER: &str = "endpoint-controller";
/// The annotation that marks an Endpoints object whose address list was truncated.
const OVER_CAPACITY: &str = "endpoints.kubernetes.io/over-capacity";
/// The maximum number of addresses in one Endpoints object.
const MAX_ADDRESSES: usize = 1000;

pub(crate) struct LegacyEndpointsController {
    context: Context,
    /// Remembers the Endpoints that this controller has written, until the cache shows these
    /// writes. Until then, the controller does not reconcile the Service again, so that it does not
    /// act on stale data.
    expectations: Expectations<Key>,
}

impl LegacyEndpointsController {
    /// Creates the controller and its work queue, and subscribes the queue to the caches.
    pub(crate) fn new(context: &Context) -> (Arc<Self>, Queue<Key>) {
        let queue = super::new_service_queue(context);
        // An Endpoints object has the same name as its Service, so both have the same key.
        queue.reconciles(&context.caches.endpoints);
        (Arc::new(Self { context: context.clone(), expectations: Expectations::new() }), queue)
    }
}

impl Controller for LegacyEndpointsController {
    type Key = Key;
    const NAME: &'static str = "endpoints";

    async fn pass(&self, key: &Key) -> Result<NextReconcile, Error> {
        let caches = &self.context.caches;
        let revision = caches.endpoints.revision();
        let observed = caches.endpoints.get(key);
        if let Some(wait) = self.expectations.time_to_wait(key, revision, |_| false) {
            return Ok(NextReconcile::After(wait));
        }
        let api = self.context.api_in::<Endpoints>(&key.namespace);
        let Some(service) = caches.services.get(key) else {
            // Endpoints that a user created may exist without a Service. So delete only the
            // Endpoints that this controller wrote.
            let is_managed = |endpoints: &Endpoints| {
                meta::label(&endpoints.metadata, MANAGED_BY) == Some(MANAGER)
            };
            if let Some(observed) = observed.filter(|observed| is_managed(observed)) {
                let deleted =
                    self.context.delete(&*observed, meta::same_version_preconditions).await;
                deleted.with_action_context(|| format!("delete endpoints {key}"))?;
            }
            return Ok(NextReconcile::OnChange);
        };
        let Some(backends) = find_backends(caches, &service) else {
            return Ok(NextReconcile::OnChange);
        };
        let mut desired = plan_endpoints(&service, &backends, observed.as_deref());
        if observed.as_deref().is_some_and(|observed| equal(observed, &desired)) {
            return Ok(NextReconcile::OnChange);
        }
        let time = trigger_time::plan_trigger_time(
            &service,
            &backends,
            observed.as_deref().map(pod_readiness_in_endpoints),
        );
        trigger_time::set_trigger_time_annotation(&mut desired.metadata, time);
        match observed {
            Some(_) => {
                let written = api.replace(&key.name, &PostParams::default(), &desired).await;
                let written = written.with_action_context(|| format!("update endpoints {key}"))?;
                self.expectations.expect_write(key, &written.metadata);
            }
            None => match api.create(&PostParams::default(), &desired).await {
                Ok(written) => self.expectations.expect_write(key, &written.metadata),
                Err(err) if is_namespace_terminating(&err) => {}
                Err(err) => {
                    return Err(err).with_action_context(|| format!("create endpoints {key}"));
                }
            },
        }
        Ok(NextReconcile::OnChange)
    }
}

/// Yields the reference to each pod in the Endpoints object, and whether the pod is listed as
/// ready.
fn pod_readiness_in_endpoints(
    endpoints: &Endpoints,
) -> impl Iterator<Item = (&Option<ObjectReference>, bool)> {
    (endpoints.subsets.iter().flatten())
        .flat_map(|subset| [(&subset.addresses, true), (&subset.not_ready_addresses, false)])
        .flat_map(|(list, ready)| {
            list.iter().flatten().map(move |address| (&address.target_ref, ready))
        })
}

/// Returns the desired Endpoints of a Service. If the object exists, the result is an updated copy
/// of `observed`.
fn plan_endpoints(
    service: &Service,
    backends: &[Backend],
    observed: Option<&Endpoints>,
) -> Endpoints {
    let mut desired = observed.cloned().unwrap_or_else(|| Endpoints {
        metadata: ObjectMeta {
            name: service.metadata.name.clone(),
            namespace: service.metadata.namespace.clone(),
            ..ObjectMeta::default()
        },
        ..Endpoints::default()
    });
    let mut labels = meta::labels(&service.metadata).clone();
    labels.remove(HEADLESS_LABEL);
    if is_headless(service) {
        labels.insert(HEADLESS_LABEL.into(), String::new());
    }
    labels.insert(MANAGED_BY.into(), MANAGER.into());
    desired.metadata.labels = Some(labels);

    // An Endpoints object contains only one IP family. It lists terminating pods only if the
    // Service sets `publishNotReadyAddresses`.
    let family = service_ip_families(service).first().copied();
    let listed = backends
        .iter()
        .filter(|backend| !backend.terminating || publishes_not_ready_addresses(service));
    let mut usable: Vec<(&Backend, &str)> =
        listed.filter_map(|backend| Some((backend, backend.address(family?)?))).collect();
    if usable.len() > MAX_ADDRESSES {
        // There are too many addresses for one Endpoints object, so the list must be truncated.
        // Sort the ready pods to the front, because only they receive traffic.
        usable.sort_by_key(|(backend, _)| !backend.is_ready(service));
        usable.truncate(MAX_ADDRESSES);
        desired
            .metadata
            .annotations
            .get_or_insert_default()
            .insert(OVER_CAPACITY.into(), "truncated".into());
    } else if let Some(annotations) = &mut desired.metadata.annotations {
        annotations.remove(OVER_CAPACITY);
        if annotations.is_empty() {
            desired.metadata.annotations = None;
        }
    }
    desired.subsets = group_into_subsets(service, usable);
    desired
}

fn group_into_subsets(
    service: &Service,
    backends: Vec<(&Backend, &str)>,
) -> Option<Vec<EndpointSubset>> {
    #[derive(Default)]
    struct AddressesByReadiness {
        ready: Vec<EndpointAddress>,
        not_ready: Vec<EndpointAddress>,
    }
    let mut groups: BTreeMap<Vec<BackendPort>, AddressesByReadiness> = BTreeMap::new();
    let has_ports = service.spec.iter().flat_map(|spec| &spec.ports).any(|ports| !ports.is_empty());
    for (backend, ip) in backends {
        // A backend without ports is useful only for the DNS records of a headless Service that has
        // no ports. Skip it in all other cases.
        if backend.ports.is_empty() && (has_ports || !is_headless(service)) {
            continue;
        }
        let address = EndpointAddress {
            ip: ip.to_owned(),
            hostname: backend.hostname.clone(),
            node_name: backend.node.clone(),
            target_ref: Some(backend.target.clone()),
        };
        let group = groups.entry(backend.ports.clone()).or_default();
        if backend.is_ready(service) {
            group.ready.push(address)
        } else {
            group.not_ready.push(address)
        }
    }
    let subset = |(ports, mut group): (Vec<BackendPort>, AddressesByReadiness)| {
        group.ready.sort_by(|left, right| left.ip.cmp(&right.ip));
        group.not_ready.sort_by(|left, right| left.ip.cmp(&right.ip));
        let non_empty = |list: Vec<EndpointAddress>| (!list.is_empty()).then_some(list);
        let ports: Vec<EndpointPort> = ports
            .into_iter()
            .map(|port| EndpointPort {
                name: (!port.name.is_empty()).then_some(port.name),
                port: port.number,
                protocol: Some(port.protocol),
                app_protocol: port.app_protocol,
            })
            .collect();
        EndpointSubset {
            addresses: non_empty(group.ready),
            not_ready_addresses: non_empty(group.not_ready),
            ports: (!ports.is_empty()).then_some(ports),
        }
    };
    let subsets: Vec<EndpointSubset> = groups.into_iter().map(subset).collect();
    (!subsets.is_empty()).then_some(subsets)
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Pod;

    use super::*;
    use crate::endpoints::backend::plan_backends;
    use crate::endpoints::fixtures::{pod, service};

    #[test]
    fn a_headless_service_with_ports_lists_only_pods_with_one() {
        let mut service = service(80, serde_json::from_value("metrics".into()).unwrap());
        service.spec.as_mut().unwrap().cluster_ip = Some("None".into());
        let backends = plan_backends(&service, &[Arc::new(pod("a", "10.0.0.1"))], |_| None);
        assert_eq!(plan_endpoints(&service, &backends, None).subsets, None);
        service.spec.as_mut().unwrap().ports = None;
        assert!(plan_endpoints(&service, &backends, None).subsets.is_some());
    }

    #[test]
    fn ready_and_not_ready_are_told_apart() {
        let mut service = service(80, None);
        let mut unready = pod("b", "10.0.0.2");
        unready.status.as_mut().unwrap().conditions = None;
        let mut deleting = pod("c", "10.0.0.3");
        deleting.metadata.deletion_timestamp = Some(meta::time(meta::now()));
        let pods: Vec<Arc<Pod>> =
            [pod("a", "10.0.0.1"), unready, deleting].into_iter().map(Arc::new).collect();
        let ips = |addresses: &Option<Vec<EndpointAddress>>| -> Vec<String> {
            addresses.iter().flatten().map(|address| address.ip.clone()).collect()
        };
        let cases = [
            ("usual", false, vec!["10.0.0.1"], vec!["10.0.0.2"]),
            ("publish all", true, vec!["10.0.0.1", "10.0.0.2", "10.0.0.3"], vec![]),
        ];
        for (name, publish, ready, not_ready) in cases {
            service.spec.as_mut().unwrap().publish_not_ready_addresses = Some(publish);
            let backends = plan_backends(&service, &pods, |_| None);
            let endpoints = plan_endpoints(&service, &backends, None);
            let subset = &endpoints.subsets.as_ref().unwrap()[0];
            assert_eq!(ips(&subset.addresses), ready, "{name}");
            assert_eq!(ips(&subset.not_ready_addresses), not_ready, "{name}");
            assert_eq!(
                plan_endpoints(&service, &backends, Some(&endpoints)),
                endpoints,
                "{name}: stable"
            );
        }
    }
}
