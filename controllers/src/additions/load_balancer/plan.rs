//! Plans the addresses of all Services of type LoadBalancer.
//!
//! A Service keeps its addresses for as long as they are valid. The remaining addresses are
//! assigned to the oldest Service first.

use std::net::IpAddr;
use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, Pod, Service};
use serde_json::{Value, json};
use skiff_api::conditions;
use skiff_api::load_balancer::{
    CONDITION, FROM_NODES, FROM_POOL, Frontend, assigned, condition, frontends,
    has_foreign_controller, node_addresses,
};
use skiff_api::untyped::Place as _;

use super::nodes::plan_node_addresses;
use super::pool::{ip_sharing_key, plan_pool_addresses};
use super::settings::{AddressPool, LoadBalancerSettings};
use crate::framework::meta;

#[derive(Default)]
pub(super) struct ClusterSnapshot {
    pub(super) services: Vec<Arc<Service>>,
    pub(super) nodes: Vec<Arc<Node>>,
    pub(super) pods: Vec<Arc<Pod>>,
    /// The namespaces that `skiff user` created for individual users. Normally, a port on one of a
    /// Service's `externalIPs` is not available to load balancers. Services in these namespaces
    /// cannot block a port in that way.
    pub(super) user_namespaces: Vec<String>,
}

#[derive(Debug, Clone, Default)]
pub(super) struct AddressAssignment {
    pub(super) from_pool: bool,
    pub(super) addresses: Vec<IpAddr>,
    /// Explains to the user why the Service could not get an address, for example because of a port
    /// conflict. If there are several reasons, only one is kept.
    pub(super) obstacle: Option<String>,
}

impl AddressAssignment {
    pub(super) fn has_address_of_family(&self, ipv4: bool) -> bool {
        self.addresses.iter().any(|ip| ip.is_ipv4() == ipv4)
    }

    pub(super) fn status_message(&self) -> String {
        let state = match (self.addresses.is_empty(), self.from_pool) {
            (true, _) if self.obstacle.is_none() => "Waiting for a ready node to reserve the ports",
            (true, _) => "No address",
            (false, true) => "Assigned from the pool",
            (false, false) => "Assigned the addresses of nodes",
        };
        self.obstacle.as_ref().map_or(state.to_owned(), |obstacle| format!("{state}; {obstacle}"))
    }
}

/// A function that returns true if a Service has a ready endpoint on the node with the given name.
pub(super) type HasReadyEndpointFn<'a> = &'a dyn Fn(&Service, &str) -> bool;

/// Returns each Service that Skiff is responsible for, with its addresses. If Skiff is no longer
/// responsible for a Service, that Service is returned with `None`, so that its status is cleared.
pub(super) fn plan_addresses<'a>(
    cluster: &'a ClusterSnapshot,
    settings: &LoadBalancerSettings,
    has_endpoint: HasReadyEndpointFn<'_>,
) -> Vec<(&'a Service, Option<AddressAssignment>)> {
    let (mut managed, others): (Vec<&Service>, Vec<_>) = cluster
        .services
        .iter()
        .map(Arc::as_ref)
        .partition(|service| is_managed_by_skiff(service, settings));
    managed.sort_by_key(|service| &service.metadata.creation_timestamp);
    let mut assignments = if settings.all_pools().all(AddressPool::is_empty) {
        plan_node_addresses(&managed, cluster, has_endpoint)
    } else {
        let nodes = cluster.nodes.iter().flat_map(|node| node_addresses(node));
        let used = nodes.chain(others.iter().flat_map(|service| assigned(service)));
        plan_pool_addresses(&managed, settings, used.collect())
    };
    for (service, assignment) in managed.iter().zip(&mut assignments) {
        // Clients use the first address, so the addresses of the primary IP family come first.
        let primary = is_ipv4_for_each_ip_family(service).next();
        assignment.addresses.sort_by_key(|ip| (Some(ip.is_ipv4()) != primary, *ip));
    }
    let released = others.into_iter().filter(|service| condition(service).is_some());
    let released = released.map(|service| (service, None));
    released.chain(managed.into_iter().zip(assignments.into_iter().map(Some))).collect()
}

/// Returns the merge patch for a Service's status, or `None` if the status is up to date.
pub(super) fn plan_status(
    service: &Service,
    desired: Option<&AddressAssignment>,
    now: Timestamp,
) -> Option<Value> {
    let observed = service.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let mut all_conditions = Vec::from_iter(observed.map(|condition| json!(condition)));
    let Some(desired) = desired else {
        conditions::remove(&mut all_conditions, CONDITION);
        return Some(json!({"conditions": all_conditions, "loadBalancer": {"ingress": null}}));
    };
    let status = conditions::status(!desired.addresses.is_empty());
    let reason = if desired.from_pool { FROM_POOL } else { FROM_NODES };
    let message = desired.status_message();
    let old = condition(service).filter(|old| old.status == status);
    let entry = |address: &IpAddr| {
        let mut entry = json!({"ip": address, "ipMode": "VIP"});
        if !desired.from_pool || ip_sharing_key(service).is_some() {
            // Several Services can share a node's IP or a pool IP, if they use different ports. So
            // list this Service's ports in the status. These ports are known to be free of
            // conflicts, and the Service proxies serve only these ports on the IP.
            let port = |frontend: Frontend| json!({"port": frontend.socket.port(), "protocol": frontend.protocol});
            entry.put(
                &["ports"],
                frontends(service, *address).into_iter().map(port).collect::<Value>(),
            );
        }
        entry
    };
    let ingress: Vec<_> = desired.addresses.iter().map(entry).collect();
    if old.is_some_and(|old| old.reason == reason && old.message == message)
        && ingress_entries(service) == ingress
    {
        return None;
    }
    let new = json!({
        "type": CONDITION, "status": status, "reason": reason, "message": message,
        "lastTransitionTime": meta::time(now),
    });
    conditions::set_last(&mut all_conditions, new);
    let ingress = (!ingress.is_empty()).then_some(ingress);
    Some(json!({"conditions": all_conditions, "loadBalancer": {"ingress": ingress}}))
}

pub(super) fn is_load_balancer(service: &Service) -> bool {
    service.spec.as_ref().and_then(|spec| spec.type_.as_deref()) == Some("LoadBalancer")
}

fn is_managed_by_skiff(service: &Service, settings: &LoadBalancerSettings) -> bool {
    let has_class = service.spec.as_ref().is_some_and(|spec| spec.load_balancer_class.is_some());
    is_load_balancer(service)
        && !has_foreign_controller(service)
        && (has_class || !settings.require_class)
}

/// Returns the entries of the Service's `status.loadBalancer.ingress` as JSON.
fn ingress_entries(service: &Service) -> Vec<Value> {
    let status = service.status.iter().filter_map(|status| status.load_balancer.as_ref());
    status.flat_map(|status| status.ingress.iter().flatten()).map(|entry| json!(entry)).collect()
}

/// Yields one value for each of the Service's IP families: true for IPv4, and false for IPv6.
pub(super) fn is_ipv4_for_each_ip_family(service: &Service) -> impl Iterator<Item = bool> {
    let families = service.spec.iter().flat_map(|spec| spec.ip_families.iter().flatten());
    families.map(|family| family == "IPv4")
}
