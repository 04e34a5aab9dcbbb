//! Keeps packets for pods from taking the host's other routes.
//!
//! This node has a route to the podCIDR of each other known node (see `routes`). Two problems
//! remain, and this module solves them with one route and one routing rule for the whole cluster
//! CIDR:
//!
//! ```text
//! unreachable 10.244.0.0/16 proto 115 metric 1000000
//! 115: from all to 10.244.0.0/16 lookup main suppress_prefixlength 15 proto 115    # ip rule
//! ```
//!
//! First, a packet for a pod of an unknown node would leave the machine through the default route.
//! The *catch-all route* rejects such packets. It is not added if it would hide a network of the
//! host, or a machine that the host communicates with.
//!
//! Second, another routing table may cover the addresses of pods, for example if the host uses a
//! Tailscale exit node. The kernel may search that table before the main table, which contains the
//! routes to pods. In this case, the *routing rule* makes the kernel search the main table first.

use std::net::IpAddr;

use ipnet::IpNet;
use netlink_packet_route::route::{RouteHeader, RouteMessage, RouteType};
use netlink_packet_route::rule::RuleAttribute;
use rtnetlink::{Handle, RuleMessageBuilder};
use skiff_network_host::netlink::{dump, has_errno};
use skiff_network_host::route::{self, destination};
use skiff_network_host::survey::{self, overlap};
use skiff_util::ip::Family;

use super::NetworkError;
use super::netlink::{
    ROUTE_PROTOCOL, delete_route, ensure_route, list_all_routes, route_to, to_network_error,
};

/// The priority of the routing rule for the cluster CIDR. The kernel tries rules with low numbers
/// first, and this number is lower than the numbers that VPNs use.
const RULE_PRIORITY: u32 = 115;

/// Keeps packets for pods from following the host's other routes.
///
/// Adds an `unreachable` route for `cluster_cidr`, which rejects packets for pods of unknown nodes.
/// That route is deleted if it would cut the host off from other machines. If needed, the function
/// also adds an `ip rule`. With this rule, the kernel searches the main routing table first for pod
/// addresses. Returns whether the `unreachable` route was missing and had to be added.
///
/// `has_conflicting_peers` is true if the host had connections with other machines whose addresses
/// are inside `cluster_cidr`.
pub(super) async fn ensure_cluster_route(
    handle: &Handle,
    cluster_cidr: IpNet,
    has_conflicting_peers: bool,
) -> Result<bool, NetworkError> {
    let routes = list_all_routes(handle, Family::of(cluster_cidr)).await?;

    // An `unreachable` route for the whole cluster CIDR should exist, unless it would cut the host
    // off from other machines in that range.
    let is_desired = !has_conflicting_peers
        && !routes.iter().any(|route| catch_all_would_hide(route, cluster_cidr));
    let observed = routes.iter().find(|route| is_catch_all_route(route, cluster_cidr));
    let is_missing = is_desired && observed.is_none();

    if is_missing {
        let catch_all = route_to(cluster_cidr, None)
            .kind(RouteType::Unreachable)
            .priority(route::LAST_RESORT)
            .build();
        ensure_route(handle, catch_all).await?;
    } else if !is_desired && let Some(catch_all) = observed {
        delete_route(handle, catch_all.clone()).await?;
    }

    // Another routing table, such as a VPN's table, may have a route that matches all pod
    // addresses. Only in that case, add an `ip rule` that makes the kernel search the main table
    // first.
    if routes.iter().any(|route| diverts_pod_traffic(route, cluster_cidr)) {
        ensure_routing_rule(handle, cluster_cidr).await?;
    }
    Ok(is_missing)
}

/// Returns whether `route` is the pod network's `unreachable` route for the whole cluster CIDR.
fn is_catch_all_route(route: &RouteMessage, cluster_cidr: IpNet) -> bool {
    route.header.protocol == ROUTE_PROTOCOL
        && route.header.kind == RouteType::Unreachable
        && destination(route) == Some(cluster_cidr.trunc())
}

/// Returns whether an `unreachable` route for the whole cluster CIDR would break the host's `route`
/// for some addresses.
fn catch_all_would_hide(route: &RouteMessage, cluster_cidr: IpNet) -> bool {
    let Some(host_network) = survey::network(route) else { return false };
    if host_network.net().contains(&cluster_cidr) {
        return true;
    }

    // A more specific route in the main table wins over Skiff's `unreachable` route, so it keeps
    // working. Only an overlapping route in another table could stop working.
    !route::is_main(route) && overlap(host_network.net(), cluster_cidr)
}

/// Returns whether `route` is outside the main table, and matches the whole cluster CIDR.
fn diverts_pod_traffic(route: &RouteMessage, cluster_cidr: IpNet) -> bool {
    route.header.kind == RouteType::Unicast
        && !route::is_main(route)
        && route::covers(route, cluster_cidr)
}

/// Adds the routing rule that makes the kernel search the main table first for addresses of pods.
async fn ensure_routing_rule(handle: &Handle, cluster_cidr: IpNet) -> Result<(), NetworkError> {
    // Make this `ip rule` ignore routes that are wider than the cluster CIDR, such as the default
    // route.
    let longest_ignored_prefix = cluster_cidr.prefix_len().saturating_sub(1);
    let rule = RuleMessageBuilder::<IpAddr>::new()
        .destination_prefix(cluster_cidr.network(), cluster_cidr.prefix_len())
        .table_id(RouteHeader::RT_TABLE_MAIN.into())
        .priority(RULE_PRIORITY)
        .suppress_prefix_len(longest_ignored_prefix.into())
        .protocol(ROUTE_PROTOCOL);

    match handle.rule().add(rule.build()).execute().await {
        Err(err) if has_errno(&err, nix::libc::EEXIST) => Ok(()),
        result => {
            result.map_err(to_network_error(&format!("add the routing rule for {cluster_cidr}")))
        }
    }
}

/// Removes the routing rules (`ip rule`) that the pod network has added for this IP family.
pub(super) async fn remove_routing_rules(
    handle: &Handle,
    family: Family,
) -> Result<(), NetworkError> {
    let family = route::address_family(family);
    let listing = dump(|| handle.rule().dump().match_family(family).execute()).await;
    // A kernel without policy routing rejects the request. Such a kernel has no rules to remove.
    let rules = listing.unwrap_or_default();

    for rule in rules {
        let is_pod_network_rule =
            rule.attributes.contains(&RuleAttribute::Protocol(ROUTE_PROTOCOL));
        if is_pod_network_rule {
            let request = handle.rule().del(rule);
            request.execute().await.map_err(to_network_error("delete a routing rule"))?;
        }
    }
    Ok(())
}
