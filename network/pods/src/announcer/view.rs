//! Works out which ports this node must reserve and which addresses it may announce. The inputs are
//! the LoadBalancer Services, their endpoints and this node's Node object.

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

/// The ports that this node must reserve, and the addresses that it may announce.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct LoadBalancerPortsAndAddresses {
    /// Ports to reserve on the node's own addresses.
    pub(crate) frontends: BTreeSet<Frontend>,
    /// The current value of the Node's annotation that lists the reserved ports.
    pub(crate) reported_ports: String,
    /// The load balancer addresses from the cluster's address pool that this node may announce. The
    /// nodes elect one node to announce each address.
    pub(crate) addresses: BTreeSet<IpAddr>,
}

/// Watches the LoadBalancer Services, their endpoints and this node's Node object. From them, it
/// works out which ports this node must reserve and which addresses it may announce. Sends each new
/// result to the given channel. Never returns.
pub(crate) async fn watch_load_balancer_services(
    node_name: &str,
    client: Client,
    duties_tx: watch::Sender<LoadBalancerPortsAndAddresses>,
) {
    let mut service_watch = watch_by_field_selector::<Service>(&client, "spec.type=LoadBalancer");
    let mut node_watch =
        watch_by_field_selector::<Node>(&client, &format!("metadata.name={node_name}"));
    let mut services = Cache::default();
    let mut nodes = Cache::default();
    let mut slices: Option<(Reflector<EndpointSlice>, Cache<Key>)> = None;
    loop {
        let endpoints =
            async {
                let (watch, cache) = slices.as_mut()?;
                Some(cache.apply(watch.next().await, |slice| {
                    service_with_local_endpoint(&slice, node_name)
                }))
            };
        let has_changed = tokio::select! {
            change = service_watch.next() => services.apply(change, Some),
            change = node_watch.next() => nodes.apply(change, Some),
            Some(has_changed) = endpoints => has_changed,
        };
        if !has_changed {
            continue;
        }
        // Wait until the first lists of both the Services and the Node have arrived.
        let Some(services) = services.objects() else { continue };
        let Some(nodes) = nodes.objects() else { continue };
        if services
            .values()
            .any(|service| is_local(service) && gets_load_balancer_address_from(service, FROM_POOL))
        {
            slices.get_or_insert_with(|| (watch_by_field_selector(&client, ""), Cache::default()));
        } else {
            slices = None;
        }
        let local_services = slices.iter().flat_map(|(_, cache)| cache.values());
        let duties = nodes.values().next().map(|node| {
            plan_load_balancer_ports_and_addresses(node, services, &local_services.collect())
        });
        let duties = duties.unwrap_or_default();
        if *duties_tx.borrow() != duties {
            duties_tx.send_replace(duties);
        }
    }
}

/// Decides which load balancer ports `node` must reserve, and which load balancer addresses it may
/// announce. `local_services` are the Services that have a ready endpoint on the node.
fn plan_load_balancer_ports_and_addresses(
    node: &Node,
    services: &BTreeMap<Key, Service>,
    local_services: &BTreeSet<&Key>,
) -> LoadBalancerPortsAndAddresses {
    let mut duties = LoadBalancerPortsAndAddresses {
        reported_ports: reserved(node).to_owned(),
        ..LoadBalancerPortsAndAddresses::default()
    };
    if is_excluded(node) {
        return duties;
    }
    let node_ips = node_addresses(node);
    for (key, service) in services {
        if gets_load_balancer_address_from(service, FROM_NODES) {
            let accepted_ips = node_ips.iter().filter(|address| accepts(service, **address));
            duties.frontends.extend(accepted_ips.flat_map(|address| frontends(service, *address)));
        } else if gets_load_balancer_address_from(service, FROM_POOL)
            && (!is_local(service) || local_services.contains(key))
        {
            duties.addresses.extend(assigned(service));
        }
    }
    duties
}

fn gets_load_balancer_address_from(service: &Service, source: &str) -> bool {
    condition(service).is_some_and(|condition| condition.reason == source)
}

/// Returns the key of the Service that `slice` belongs to, if the slice has a ready endpoint on
/// `node`.
fn service_with_local_endpoint(slice: &EndpointSlice, node: &str) -> Option<Key> {
    let is_here = slice.endpoints.iter().any(|endpoint| {
        endpoint.node_name.as_deref() == Some(node)
            && endpoint.conditions.as_ref().and_then(|state| state.ready) != Some(false)
    });
    let service = slice.labels().get("kubernetes.io/service-name").filter(|_| is_here)?;
    Some(Key::new(&slice.namespace().unwrap_or_default(), service))
}

fn watch_by_field_selector<K>(client: &Client, field_selector: &str) -> Reflector<K>
where
    K: Resource<DynamicType = ()> + DeserializeOwned + Send + 'static,
{
    Reflector::new(Api::all(client.clone()), Config::default().fields(field_selector))
}
