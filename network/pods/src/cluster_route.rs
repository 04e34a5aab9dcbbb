//! Routing of the cluster CIDR as a whole, beside the host's own routes.
//!
//! ```text
//! unreachable 10.244.0.0/16 proto 115 metric 1000000
//! 115: from all to 10.244.0.0/16 lookup main suppress_prefixlength 15 proto 115    # ip rule
//! ```
//!
//! The catch-all route stops packets for pods of unknown nodes, which would otherwise leave by
//! the default route. It is left out where it would hide a network or a peer of the host.
//!
//! The rule is added when another routing table covers the pods, as with a Tailscale exit
//! node. The kernel may ask that table before the main one, which has our routes.

use futures::TryStreamExt;
use ipnet::IpNet;
use netlink_packet_route::AddressFamily;
use netlink_packet_route::route::{RouteHeader, RouteMessage, RouteType};
use netlink_packet_route::rule::{RuleAction, RuleAttribute, RuleMessage};
use rtnetlink::{Handle, IpVersion};
use skiff_hostnet::route::{self, destination};
use skiff_hostnet::survey::{self, overlap};
use skiff_ip::Family;

use super::NetworkError;
use super::netlink::{
    ROUTE_PROTOCOL, all_routes, delete_route, ensure_route, failed, is_errno, route_to,
};

/// Lower than the priorities that VPNs give their rules.
const RULE_PRIORITY: u32 = 115;

/// Reconciles the route and the rule. `has_peers` tells that the host had connections with
/// other machines in `cluster`. Returns whether the route was missing.
pub(super) async fn ensure_cluster_route(
    handle: &Handle,
    cluster: IpNet,
    has_peers: bool,
) -> Result<bool, NetworkError> {
    let routes = all_routes(handle, Family::of(cluster)).await?;
    // A narrower route of the main table wins by itself.
    let is_hidden = |one: &RouteMessage| {
        survey::network(one).is_some_and(|used| {
            used.net().contains(&cluster) || !route::is_main(one) && overlap(used.net(), cluster)
        })
    };
    let desired = !has_peers && !routes.iter().any(is_hidden);
    let observed = routes.iter().find(|one| {
        one.header.protocol == ROUTE_PROTOCOL
            && one.header.kind == RouteType::Unreachable
            && destination(one) == Some(cluster.trunc())
    });
    match observed {
        Some(catch_all) if !desired => delete_route(handle, catch_all.clone()).await?,
        None if desired => {
            let catch_all = route_to(cluster, None).kind(RouteType::Unreachable);
            ensure_route(handle, catch_all.priority(route::LAST_RESORT).build()).await?;
        }
        _ => {}
    }
    let diverts = |one: &RouteMessage| {
        one.header.kind == RouteType::Unicast && !route::is_main(one) && route::covers(one, cluster)
    };
    if routes.iter().any(diverts) {
        ensure_rule(handle, cluster).await?;
    }
    Ok(desired && observed.is_none())
}

async fn ensure_rule(handle: &Handle, cluster: IpNet) -> Result<(), NetworkError> {
    let mut request = handle.rule().add();
    let RuleMessage { header, attributes, .. } = request.message_mut();
    header.family = Family::of(cluster).pick(AddressFamily::Inet, AddressFamily::Inet6);
    header.dst_len = cluster.prefix_len();
    header.action = RuleAction::ToTable;
    header.table = RouteHeader::RT_TABLE_MAIN;
    attributes.extend([
        RuleAttribute::Destination(cluster.network()),
        RuleAttribute::Priority(RULE_PRIORITY),
        RuleAttribute::SuppressPrefixLen(cluster.prefix_len().saturating_sub(1).into()),
        RuleAttribute::Protocol(ROUTE_PROTOCOL),
    ]);
    match request.execute().await {
        Err(err) if is_errno(&err, nix::libc::EEXIST) => Ok(()),
        other => other.map_err(failed(&format!("add the routing rule for {cluster}"))),
    }
}

/// Removes our routing rules.
pub(super) async fn remove_routing_rules(
    handle: &Handle,
    family: Family,
) -> Result<(), NetworkError> {
    let listing = handle.rule().get(family.pick(IpVersion::V4, IpVersion::V6)).execute();
    // A kernel without policy routing refuses the request, and has no rules.
    let rules: Vec<RuleMessage> = listing.try_collect().await.unwrap_or_default();
    for rule in rules {
        if rule.attributes.contains(&RuleAttribute::Protocol(ROUTE_PROTOCOL)) {
            handle.rule().del(rule).execute().await.map_err(failed("delete a routing rule"))?;
        }
    }
    Ok(())
}
