//! Derives this node's duties from Services, their endpoints and the Node.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use futures::StreamExt;
use futures::stream::BoxStream;
use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::runtime::watcher::{self, Event};
use kube::{Client, Resource, ResourceExt};
use serde::de::DeserializeOwned;
use skiff_api::load_balancer::{
    FROM_NODES, FROM_POOL, Frontend, accepts, assigned, condition, frontends, is_excluded,
    is_local, node_addresses, reserved,
};
use skiff_client::{Api, chain};
use tokio::sync::watch;
use tracing::debug;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Duties {
    /// Ports to reserve on the node's own addresses.
    pub(crate) frontends: BTreeSet<Frontend>,
    /// The reservations that the Node's annotation shows.
    pub(crate) reported: String,
    /// Addresses of the pool for which this node is a candidate.
    pub(crate) addresses: BTreeSet<IpAddr>,
}

/// Namespace and name.
type Key = (Option<String>, String);

/// Publishes the duties whenever they change. Never returns.
pub(crate) async fn follow(node_name: &str, client: Client, duties_tx: watch::Sender<Duties>) {
    let mut services = Cache::<Service, Service>::new(&client, "spec.type=LoadBalancer");
    let mut nodes = Cache::<Node, Node>::new(&client, &format!("metadata.name={node_name}"));
    let mut slices: Option<Cache<EndpointSlice, Key>> = None;
    loop {
        let endpoints = async {
            slices.as_mut()?.update(|slice| served_here(&slice, node_name)).await;
            Some(())
        };
        tokio::select! {
            () = services.update(Some) => {}
            () = nodes.update(Some) => {}
            Some(()) = endpoints => {}
        }
        let (Some(services), Some(nodes)) = (&services.objects, &nodes.objects) else { continue };
        if services.values().any(|service| is_local(service) && uses(service, FROM_POOL)) {
            slices.get_or_insert_with(|| Cache::new(&client, ""));
        } else {
            slices = None;
        }
        let local = slices.iter().flat_map(|slices| &slices.objects).flat_map(BTreeMap::values);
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
    Some((slice.namespace(), service.clone()))
}

/// Watched objects of kind `K`, reduced to `V`.
struct Cache<K, V> {
    events: BoxStream<'static, watcher::Result<Event<K>>>,
    /// `None` before the first complete list.
    objects: Option<BTreeMap<Key, V>>,
    listing: BTreeMap<Key, V>,
}

impl<K: Resource<DynamicType = ()> + DeserializeOwned + Send + 'static, V> Cache<K, V> {
    fn new(client: &Client, fields: &str) -> Self {
        let config = watcher::Config::default().fields(fields);
        let events = skiff_client::watch(Api::all(client.clone()), config);
        Self { events, objects: None, listing: BTreeMap::new() }
    }

    /// Applies the next event. Cancel-safe.
    async fn update(&mut self, reduce: impl Fn(K) -> Option<V>) {
        let key = |object: &K| (object.namespace(), object.name_any());
        let put = |map: &mut BTreeMap<Key, V>, object: K| match (key(&object), reduce(object)) {
            (key, Some(value)) => drop(map.insert(key, value)),
            (key, None) => drop(map.remove(&key)),
        };
        let Some(event) = self.events.next().await else { return std::future::pending().await };
        match event {
            Ok(Event::Init) => self.listing.clear(),
            Ok(Event::InitApply(object)) => put(&mut self.listing, object),
            Ok(Event::InitDone) => self.objects = Some(std::mem::take(&mut self.listing)),
            Ok(Event::Apply(object)) => put(self.objects.get_or_insert_default(), object),
            Ok(Event::Delete(object)) => {
                drop(self.objects.get_or_insert_default().remove(&key(&object)))
            }
            // The agent warns of an unreachable API server already.
            Err(err) => debug!(error = chain(&err), "a watch broke, will resume"),
        }
    }
}
