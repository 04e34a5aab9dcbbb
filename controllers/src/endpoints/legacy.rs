//! Endpoints controller: writes the pods behind each service to the older Endpoints
//! object, which `kubectl get endpoints` and some clients read.
//!
//! Reads Services, pods and nodes. Writes Endpoints of services that have a
//! selector, nothing else. One object holds all addresses, so it is cut at a
//! thousand; an annotation marks that.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{
    EndpointAddress, EndpointPort, EndpointSubset, Endpoints, ObjectReference, Service,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::PostParams;
use skiff_api::shape::equal;

use super::backend::{Backend, Port, families, is_headless, publishes_not_ready};
use super::{HEADLESS, backends_of, trigger_time};
use crate::framework::context::Context;
use crate::framework::error::{Doing, Error, is_namespace_terminating};
use crate::framework::expectations::Expectations;
use crate::framework::meta::{self, Key};
use crate::framework::queue::Queue;
use crate::framework::runner::{Controller, Next};

/// Label that names the writer of the object.
const MANAGED_BY: &str = "endpoints.kubernetes.io/managed-by";
/// Our value of it.
const MANAGER: &str = "endpoint-controller";
/// Annotation of an object that lacks some addresses.
const OVER_CAPACITY: &str = "endpoints.kubernetes.io/over-capacity";
/// Largest number of addresses in one object.
const CAPACITY: usize = 1000;

pub(crate) struct LegacyEndpoints {
    context: Context,
    /// Writes to the Endpoints, so that no pass works on an older state.
    own: Expectations<Key>,
}

impl LegacyEndpoints {
    /// The controller and the queue that the caches feed.
    pub(crate) fn new(context: &Context) -> (Arc<Self>, Queue<Key>) {
        let queue = super::queue(context);
        // Endpoints have the name of their service.
        queue.reconciles(&context.caches.endpoints);
        (Arc::new(Self { context: context.clone(), own: Expectations::new() }), queue)
    }
}

impl Controller for LegacyEndpoints {
    type Key = Key;
    const NAME: &'static str = "endpoints";

    async fn pass(&self, key: &Key) -> Result<Next, Error> {
        let caches = &self.context.caches;
        let revision = caches.endpoints.revision();
        let observed = caches.endpoints.get(key);
        if let Some(wait) = self.own.wait(key, revision, |_| false) {
            return Ok(Next::After(wait));
        }
        let api = self.context.api_in::<Endpoints>(&key.namespace);
        let Some(service) = caches.services.get(key) else {
            // Hand-made Endpoints may have no service.
            let ours = |one: &Endpoints| meta::label(&one.metadata, MANAGED_BY) == Some(MANAGER);
            if let Some(observed) = observed.filter(|observed| ours(observed)) {
                let deleted = self.context.delete(&*observed, meta::unchanged).await;
                deleted.doing(|| format!("delete endpoints {key}"))?;
            }
            return Ok(Next::OnChange);
        };
        let Some(backends) = backends_of(caches, &service) else { return Ok(Next::OnChange) };
        let mut desired = plan_endpoints(&service, &backends, observed.as_deref());
        if observed.as_deref().is_some_and(|observed| equal(observed, &desired)) {
            return Ok(Next::OnChange);
        }
        let time = trigger_time::plan(&service, &backends, observed.as_deref().map(readiness));
        trigger_time::annotate(&mut desired.metadata, time);
        match observed {
            Some(_) => {
                let written = api.replace(&key.name, &PostParams::default(), &desired).await;
                let written = written.doing(|| format!("update endpoints {key}"))?;
                self.own.wrote(key, &written.metadata);
            }
            None => match api.create(&PostParams::default(), &desired).await {
                Ok(written) => self.own.wrote(key, &written.metadata),
                Err(err) if is_namespace_terminating(&err) => {}
                Err(err) => return Err(err).doing(|| format!("create endpoints {key}")),
            },
        }
        Ok(Next::OnChange)
    }
}

/// The pods in the object, and whether each is listed as ready.
fn readiness(endpoints: &Endpoints) -> impl Iterator<Item = (&Option<ObjectReference>, bool)> {
    (endpoints.subsets.iter().flatten())
        .flat_map(|subset| [(&subset.addresses, true), (&subset.not_ready_addresses, false)])
        .flat_map(|(list, ready)| list.iter().flatten().map(move |one| (&one.target_ref, ready)))
}

/// The desired object, based on the observed one.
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
    labels.remove(HEADLESS);
    if is_headless(service) {
        labels.insert(HEADLESS.into(), String::new());
    }
    labels.insert(MANAGED_BY.into(), MANAGER.into());
    desired.metadata.labels = Some(labels);

    // Endpoints hold one address family. They list pods being deleted only if the
    // service publishes unready addresses.
    let family = families(service).first().copied();
    let all =
        backends.iter().filter(|backend| !backend.terminating || publishes_not_ready(service));
    let mut usable: Vec<(&Backend, &str)> =
        all.filter_map(|backend| Some((backend, backend.address(family?)?))).collect();
    if usable.len() > CAPACITY {
        // Ready ones first, since they serve.
        usable.sort_by_key(|(backend, _)| !backend.is_ready(service));
        usable.truncate(CAPACITY);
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
    desired.subsets = subsets(service, usable);
    desired
}

fn subsets(service: &Service, backends: Vec<(&Backend, &str)>) -> Option<Vec<EndpointSubset>> {
    #[derive(Default)]
    struct Group {
        ready: Vec<EndpointAddress>,
        not_ready: Vec<EndpointAddress>,
    }
    let mut groups: BTreeMap<Vec<Port>, Group> = BTreeMap::new();
    let has_ports = service.spec.iter().flat_map(|spec| &spec.ports).any(|all| !all.is_empty());
    for (backend, ip) in backends {
        // Without a port, only the DNS name of a headless service is of use.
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
    let subset = |(ports, mut group): (Vec<Port>, Group)| {
        group.ready.sort_by(|one, two| one.ip.cmp(&two.ip));
        group.not_ready.sort_by(|one, two| one.ip.cmp(&two.ip));
        let filled = |list: Vec<EndpointAddress>| (!list.is_empty()).then_some(list);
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
            addresses: filled(group.ready),
            not_ready_addresses: filled(group.not_ready),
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
