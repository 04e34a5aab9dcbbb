//! Derives this node's duties from Services, their endpoints and the Node.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::runtime::watcher::Config;
use kube::{Client, Resource, ResourceExt};
use serde::de::DeserializeOwned;
use skiff_api::load_balancer::{
    FROM_NODES, FROM_POOL, Frontend, accepts, assigned, condition, frontends, is_excluded,
    is_local, node_addresses, reserved,
};
use skiff_client::{Api, Cache, Key, Reflector};
use tokio::sync::watch;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Duties {
    /// Ports to reserve on the node's own addresses.
    pub(crate) frontends: BTreeSet<Frontend>,
    /// The reservations that the Node's annotation shows.
    pub(crate) reported: String,
    /// Addresses of the pool for which this node is a candidate.
    pub(crate) addresses: BTreeSet<IpAddr>,
}

/// Publishes the duties whenever they change. Never returns.
pub(crate) async fn follow(node_name: &str, client: Client, duties_tx: watch::Sender<Duties>) {
    let mut service_watch = follow_all::<Service>(&client, "spec.type=LoadBalancer");
    let mut node_watch = follow_all::<Node>(&client, &format!("metadata.name={node_name}"));
    let mut services = Cache::default();
    let mut nodes = Cache::default();
    let mut slices: Option<(Reflector<EndpointSlice>, Cache<Key>)> = None;
    loop {
        let endpoints = async {
            let (watch, cache) = slices.as_mut()?;
            Some(cache.apply(watch.next().await, |slice| served_here(&slice, node_name)))
        };
        let has_changed = tokio::select! {
            change = service_watch.next() => services.apply(change, Some),
            change = node_watch.next() => nodes.apply(change, Some),
            Some(has_changed) = endpoints => has_changed,
        };
        let (true, Some(services), Some(nodes)) =
            (has_changed, services.objects(), nodes.objects())
        else {
            continue;
        };
        if services.values().any(|service| is_local(service) && uses(service, FROM_POOL)) {
            slices.get_or_insert_with(|| (follow_all(&client, ""), Cache::default()));
        } else {
            slices = None;
        }
        let local = slices.iter().flat_map(|(_, cache)| cache.values());
        let duties =
            nodes.values().next().map(|node| plan_duties(node, services, &local.collect()));
        let duties = duties.unwrap_or_default();
        if *duties_tx.borrow() != duties {
            duties_tx.send_replace(duties);
        }
    }
}

fn plan_duties(node: &Node, services: &BTreeMap<Key, Service>, local: &BTreeSet<&Key>) -> Duties {
    let mut duties = Duties { reported: reserved(node).to_owned(), ..Duties::default() };
    if is_excluded(node) {
        return duties;
    }
    let own = node_addresses(node);
    for (key, service) in services {
        if uses(service, FROM_NODES) {
            let own = own.iter().filter(|address| accepts(service, **address));
            duties.frontends.extend(own.flat_map(|address| frontends(service, *address)));
        } else if uses(service, FROM_POOL) && (!is_local(service) || local.contains(key)) {
            duties.addresses.extend(assigned(service));
        }
    }
    duties
}

fn uses(service: &Service, source: &str) -> bool {
    condition(service).is_some_and(|condition| condition.reason == source)
}

/// The slice's Service, if it has a ready endpoint on this node.
fn served_here(slice: &EndpointSlice, node: &str) -> Option<Key> {
    let is_here = slice.endpoints.iter().any(|endpoint| {
        endpoint.node_name.as_deref() == Some(node)
            && endpoint.conditions.as_ref().and_then(|state| state.ready) != Some(false)
    });
    let service = slice.labels().get("kubernetes.io/service-name").filter(|_| is_here)?;
    Some(Key::new(&slice.namespace().unwrap_or_default(), service))
}

fn follow_all<K>(client: &Client, fields: &str) -> Reflector<K>
where
    K: Resource<DynamicType = ()> + DeserializeOwned + Send + 'static,
{
    Reflector::new(Api::all(client.clone()), Config::default().fields(fields))
}
