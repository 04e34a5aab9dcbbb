//! Plans the addresses of all load balancers.
//!
//! A Service keeps what it has while that is valid. The rest goes to the oldest Service.

use std::net::IpAddr;
use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, Pod, Service};
use serde_json::{Value, json};
use skiff_api::conditions;
use skiff_api::load_balancer::{
    CONDITION, FROM_NODES, FROM_POOL, Frontend, assigned, condition, frontends, node_addresses,
};
use skiff_api::untyped::Place as _;

use super::nodes::from_nodes;
use super::pool::{from_pool, sharing_key};
use super::settings::{Pool, Settings};
use crate::framework::meta;

/// Skiff's `loadBalancerClass`.
const CLASS: &str = "skiff.dev/load-balancer";

#[derive(Default)]
pub(super) struct Cluster {
    pub(super) services: Vec<Arc<Service>>,
    pub(super) nodes: Vec<Arc<Node>>,
    pub(super) pods: Vec<Arc<Pod>>,
    /// The namespaces of `skiff user`, whose external IPs give way to load balancers.
    pub(super) accounts: Vec<String>,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Assignment {
    pub(super) from_pool: bool,
    pub(super) addresses: Vec<IpAddr>,
    /// One reason why the Service lacks an address that it could have.
    pub(super) obstacle: Option<String>,
}

impl Assignment {
    pub(super) fn has(&self, ipv4: bool) -> bool {
        self.addresses.iter().any(|ip| ip.is_ipv4() == ipv4)
    }

    pub(super) fn message(&self) -> String {
        let state = match (self.addresses.is_empty(), self.from_pool) {
            (true, _) if self.obstacle.is_none() => "Waiting for a ready node to reserve the ports",
            (true, _) => "No address",
            (false, true) => "Assigned from the pool",
            (false, false) => "Assigned the addresses of nodes",
        };
        self.obstacle.as_ref().map_or(state.to_owned(), |obstacle| format!("{state}; {obstacle}"))
    }
}

/// Whether a Service has a ready endpoint on the node with this name.
pub(super) type HasEndpoint<'a> = &'a dyn Fn(&Service, &str) -> bool;

/// Our Services with their addresses, and with `None` those that are no longer ours.
pub(super) fn plan_addresses<'a>(
    cluster: &'a Cluster,
    settings: &Settings,
    has_endpoint: HasEndpoint<'_>,
) -> Vec<(&'a Service, Option<Assignment>)> {
    let (mut ours, others): (Vec<&Service>, Vec<_>) =
        cluster.services.iter().map(Arc::as_ref).partition(|service| is_ours(service, settings));
    ours.sort_by_key(|service| &service.metadata.creation_timestamp);
    let mut assignments = if settings.pools().all(Pool::is_empty) {
        from_nodes(&ours, cluster, has_endpoint)
    } else {
        let nodes = cluster.nodes.iter().flat_map(|node| node_addresses(node));
        let used = nodes.chain(others.iter().flat_map(|service| assigned(service)));
        from_pool(&ours, settings, used.collect())
    };
    for (service, assignment) in ours.iter().zip(&mut assignments) {
        // Clients take the first address, so the primary family leads.
        let primary = families(service).next();
        assignment.addresses.sort_by_key(|ip| (Some(ip.is_ipv4()) != primary, *ip));
    }
    let released = others.into_iter().filter(|service| condition(service).is_some());
    let released = released.map(|service| (service, None));
    released.chain(ours.into_iter().zip(assignments.into_iter().map(Some))).collect()
}

/// The merge patch for a Service's status; `None` if it is up to date.
pub(super) fn plan_status(
    service: &Service,
    desired: Option<&Assignment>,
    now: Timestamp,
) -> Option<Value> {
    let all = service.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let mut all = Vec::from_iter(all.map(|one| json!(one)));
    let Some(desired) = desired else {
        conditions::remove(&mut all, CONDITION);
        return Some(json!({"conditions": all, "loadBalancer": {"ingress": null}}));
    };
    let status = conditions::status(!desired.addresses.is_empty());
    let reason = if desired.from_pool { FROM_POOL } else { FROM_NODES };
    let message = desired.message();
    let old = condition(service).filter(|old| old.status == status);
    let entry = |address: &IpAddr| {
        let mut entry = json!({"ip": address, "ipMode": "VIP"});
        if !desired.from_pool || sharing_key(service).is_some() {
            // Proxies serve a shared address only for ports that were checked.
            let port = |one: Frontend| json!({"port": one.socket.port(), "protocol": one.protocol});
            entry.put(
                &["ports"],
                frontends(service, *address).into_iter().map(port).collect::<Value>(),
            );
        }
        entry
    };
    let ingress: Vec<_> = desired.addresses.iter().map(entry).collect();
    if old.is_some_and(|old| old.reason == reason && old.message == message)
        && entries(service) == ingress
    {
        return None;
    }
    let new = json!({
        "type": CONDITION, "status": status, "reason": reason, "message": message,
        "lastTransitionTime": meta::time(now),
    });
    conditions::set_last(&mut all, new);
    let ingress = (!ingress.is_empty()).then_some(ingress);
    Some(json!({"conditions": all, "loadBalancer": {"ingress": ingress}}))
}

pub(super) fn is_balancer(service: &Service) -> bool {
    service.spec.as_ref().and_then(|spec| spec.type_.as_deref()) == Some("LoadBalancer")
}

fn is_ours(service: &Service, settings: &Settings) -> bool {
    match service.spec.as_ref().and_then(|spec| spec.load_balancer_class.as_deref()) {
        _ if !is_balancer(service) => false,
        Some(class) => class == CLASS,
        // Another program may have assigned an address first.
        None => {
            !settings.require_class && (condition(service).is_some() || entries(service).is_empty())
        }
    }
}

/// The entries of `status.loadBalancer.ingress`.
fn entries(service: &Service) -> Vec<Value> {
    let status = service.status.iter().filter_map(|status| status.load_balancer.as_ref());
    status.flat_map(|status| status.ingress.iter().flatten()).map(|entry| json!(entry)).collect()
}

/// For each of the Service's address families, whether it is IPv4.
pub(super) fn families(service: &Service) -> impl Iterator<Item = bool> {
    let families = service.spec.iter().flat_map(|spec| spec.ip_families.iter().flatten());
    families.map(|family| family == "IPv4")
}
