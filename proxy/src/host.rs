//! Manages the routes that the Service proxy needs on the host, in addition to its nftables rules.
//! `ip route` shows them like this:
//!
//! ```text
//! 10.96.0.0/16 dev lo proto 116 scope link src NODE_IP
//! 10.96.0.10 dev lo proto 116 scope link src 127.0.0.115
//!
//! fd00:10:96::/112 dev eth0 proto 116 src NODE_IP
//! fd00:10:96::a dev skiffhost0 proto 116 src fd73:6b69:6666::2
//! local fd73:6b69:6666::1 dev lo proto 116
//! ```
//!
//! **The route to the service range.** When a local process connects to a cluster IP, the kernel
//! routes the packet twice: before the output hook translates the address, and again afterwards.
//! The first lookup needs a route, but any route is enough, even a default route. Skiff adds its
//! route only while the host has no such route. Otherwise, Skiff's route would capture the replies
//! to clients whose own addresses lie in the service range.
//!
//! The route cannot have the type `unreachable`, because the connection would then fail before any
//! hook sees the packet. IPv6 treats a route over `lo` as `unreachable`. The IPv6 route therefore
//! uses the interface that has the node's address, without a gateway.
//!
//! **The routes to services that this machine serves itself.** These services are cluster DNS, and
//! the API server while the only master is on this machine. Their routes give clients on the host
//! the private address (`Family::private`) as their source address, for two reasons. First, a
//! connection hangs if its source address disappears because the machine leaves a network. Second,
//! wg-quick drops replies to a VPN's address unless the replies come from the VPN. IPv6 needs a
//! source address that is on an interface, so IPv6 uses the offline address (`Family::offline`)
//! instead.
//!
//! The routes can be removed by systemd-networkd, by `ip route flush`, or together with an address
//! that they use. Netlink reports each removal, and the proxy then restores the route.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use anyhow::Context as _;
use ipnet::IpNet;
use nix::net::if_::InterfaceFlags;
use rtnetlink::Handle;
use rtnetlink::packet_route::route::{
    RouteAttribute, RouteMessage, RouteProtocol, RouteScope, RouteType,
};
use skiff_client::chain;
use skiff_network_host::local_sets::LocalSets;
use skiff_network_host::netlink::{self, NetlinkError};
use skiff_network_host::notices::{Interest, RouteNotices};
use skiff_network_host::pace::Pace;
use skiff_network_host::{local, route, survey};
use skiff_util::ip::{Cidrs, Family, Ips};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::warn;

/// The protocol number that marks a route as one of the proxy's routes (`proto` in `ip route`).
const ROUTE_PROTOCOL: u8 = route::SERVICE_PROTOCOL;

/// The index of the loopback interface `lo`, which is the same in every network namespace.
const LOOPBACK_INDEX: u32 = 1;

/// The delay between a notification from the kernel and the check that follows it. Changes often
/// come in bursts, and the delay lets one check cover the whole burst.
pub(crate) const DEBOUNCE_DELAY: Duration = Duration::from_millis(50);

/// The delay before a failed update of the routes is retried. The retry comes earlier if netlink
/// reports a change.
const RETRY_DELAY: Duration = Duration::from_secs(30);

/// An error that occurred while the proxy read or changed the host's routes.
#[derive(Debug, thiserror::Error)]
pub enum HostError {
    /// A netlink socket could not be opened.
    #[error("cannot open a netlink socket")]
    Socket(#[source] io::Error),
    /// The kernel rejected a request to list, add or remove routes.
    #[error("cannot {action} the route to the service range")]
    Route {
        /// The attempted action, as a verb for the error message, such as `add`.
        action: &'static str,
        /// The error that the kernel returned.
        source: NetlinkError,
    },
}

impl HostError {
    fn route(action: &'static str, source: rtnetlink::Error) -> Self {
        Self::Route { action, source: NetlinkError(source) }
    }
}

fn connect_to_netlink() -> Result<Handle, HostError> {
    netlink::connect().map_err(HostError::Socket)
}

/// Adds the missing routes for one service range. Removes the proxy's route to the range if that
/// route is not needed. Returns `true` if a route was missing.
pub async fn ensure_routes(service_cidr: IpNet, node_ips: Ips) -> Result<bool, HostError> {
    let handle = connect_to_netlink()?;
    let routes = observe_routes(&handle, Family::of(service_cidr)).await?;
    let (observed, other_routes): (Vec<_>, Vec<_>) = routes.into_iter().partition(is_proxy_route);
    let needs_range_route = !has_usable_route_to(service_cidr, &other_routes);
    let is_range_route =
        |route: &RouteMessage| route::destination(route) == Some(service_cidr.trunc());
    let already_exists = |desired: &RouteMessage| {
        observed.iter().any(|route| {
            route::destination(route) == route::destination(desired)
                && desired.attributes.iter().all(|attribute| route.attributes.contains(attribute))
        })
    };

    // Add the routes that are needed but do not exist.
    let mut missing = desired_routes(service_cidr, node_ips).map_err(HostError::Socket)?;
    missing.retain(|desired| needs_range_route || !is_range_route(desired));
    missing.retain(|desired| !already_exists(desired));
    for route in &missing {
        let added = handle.route().replace(route.clone()).execute().await;
        added.map_err(|source| HostError::route("add", source))?;
    }

    // Remove the proxy's route to the service range if the route is not needed. Also remove it if
    // its metric (priority) is outdated. A new route replaces only a route with the same metric.
    for route in observed {
        let has_current_metric =
            route.attributes.contains(&RouteAttribute::Priority(route::LAST_RESORT));
        let is_desired = needs_range_route && has_current_metric;
        if is_range_route(&route) && !is_desired {
            remove_route(&handle, route).await?;
        }
    }
    Ok(!missing.is_empty())
}

/// Adds a route to each of the `service_ips` that this machine serves itself, such as the address
/// of cluster DNS. Removes such routes to all other addresses.
pub(crate) async fn ensure_local_service_routes(service_ips: &[IpAddr]) -> Result<(), HostError> {
    ensure_routes_with_source_ip(Family::V4.private(), LOOPBACK_INDEX, service_ips).await?;

    // The IPv6 routes need a source address that is on an interface. They use the fixed address
    // that Skiff gives to a machine without a network. Skip the routes if no interface has that
    // address.
    let offline_ip = Family::V6.offline();
    let interface = local::interface_with(offline_ip).map_err(HostError::Socket)?;
    let Some(interface) = interface else { return Ok(()) };
    let Ok(interface_index) = nix::net::if_::if_nametoindex(interface.as_str()) else {
        return Ok(());
    };
    ensure_routes_with_source_ip(offline_ip, interface_index, service_ips).await
}

/// Ensures that the host has a route to each of the `service_ips`, with `source_ip` as the route's
/// source address. Addresses of the other IP family are skipped.
///
/// Also removes the proxy's outdated routes. A route is outdated if it has this source address, and
/// leads to a single address that is not in `service_ips`.
async fn ensure_routes_with_source_ip(
    source_ip: IpAddr,
    interface_index: u32,
    service_ips: &[IpAddr],
) -> Result<(), HostError> {
    let family = Family::of(source_ip);
    let handle = connect_to_netlink()?;
    let source_attribute = RouteAttribute::PrefSource(source_ip.into());
    let mut missing = BTreeSet::from_iter(service_ips.iter().copied().map(IpNet::from));
    missing.retain(|network| Family::of(*network) == family);

    for route in observe_routes(&handle, family).await? {
        let destination = route::network(&route);
        // Manage only routes to single addresses here. On a machine without a network, the route to
        // the whole service range also uses `source_ip`, and must not be removed.
        let is_single_address = destination.prefix_len() == destination.max_prefix_len();
        let is_managed_here = is_single_address
            && is_proxy_route(&route)
            && route.attributes.contains(&source_attribute);
        if !is_managed_here {
            continue;
        }
        let is_desired = missing.remove(&destination);
        if !is_desired {
            remove_route(&handle, route).await?;
        }
    }
    for address in missing {
        let builder = route::to(address, None, ROUTE_PROTOCOL).output_interface(interface_index);
        let mut route = builder.scope(RouteScope::Link).build();
        route.attributes.push(source_attribute.clone());
        let added = handle.route().add(route).execute().await;
        added.map_err(|source| HostError::route("add", source))?;
    }
    Ok(())
}

/// Returns `true` if the best route to `range` can deliver packets. Only `routes` that cover the
/// whole range count. A route with a type such as `unreachable` or `blackhole` cannot deliver
/// packets.
fn has_usable_route_to(range: IpNet, routes: &[RouteMessage]) -> bool {
    let covering_routes =
        routes.iter().filter(|route| route::is_main(route) && route::covers(route, range));
    // Find the route that the kernel would use, which is the route with the longest prefix. Among
    // equal prefixes, `min_by_key` returns the first route. That route has the lowest metric,
    // because the kernel lists routes in this order.
    let best_route = covering_routes
        .min_by_key(|route| std::cmp::Reverse(route.header.destination_prefix_length));
    best_route.is_some_and(|route| route.header.kind == RouteType::Unicast)
}

/// Reads the host's routes. Returns the host's networks that lie within the service `range`, and
/// the host's local addresses in the IP family of the range.
pub(crate) async fn observe_host_networks(
    range: IpNet,
) -> Result<(Vec<IpNet>, LocalSets), HostError> {
    let handle = connect_to_netlink()?;
    let routes = observe_routes(&handle, Family::of(range)).await?;
    let networks = routes.iter().filter_map(survey::network).map(|used| used.net());
    let networks_in_range: Vec<IpNet> =
        networks.filter(|network| range.contains(network)).collect();
    Ok((IpNet::aggregate(&networks_in_range), LocalSets::of(&routes)))
}

/// Subscribes to the kernel's notifications about changed addresses and routes of the host. Only
/// routes into the service ranges in `networks` count.
pub(crate) fn subscribe_to_route_changes(networks: Vec<IpNet>) -> anyhow::Result<RouteNotices> {
    // Ignore the interfaces of pods and containers, because they do not affect the proxy's routes.
    let interest = Interest {
        protocol: ROUTE_PROTOCOL,
        networks,
        comes_and_goes: |name| name.starts_with("skiff") || name.starts_with("veth"),
    };
    RouteNotices::subscribe(interest)
        .context("cannot subscribe to the kernel's notifications about changed routes")
}

/// Returns the routes that the proxy needs for one service range, if the host has no other route to
/// that range.
fn desired_routes(service_cidr: IpNet, node_ips: Ips) -> io::Result<Vec<RouteMessage>> {
    let family = Family::of(service_cidr);
    let route_to = |network, interface_index| {
        route::to(network, None, ROUTE_PROTOCOL).output_interface(interface_index)
    };
    let mut routes = Vec::new();

    // Choose the interface for the route to the service range. IPv4 uses the loopback interface
    // `lo`, but IPv6 needs a real interface.
    let mut interface_index = LOOPBACK_INDEX;
    if family == Family::V6 {
        // Skiff uses the fixed IPv6 address `fd73:6b69:6666::1` for servers on this node, such as
        // DNS. No interface has that address, so this route tells the kernel that the address is
        // local.
        routes
            .push(route_to(local::loopback(family), LOOPBACK_INDEX).kind(RouteType::Local).build());

        let node_interface = interface_with_node_ip(family, node_ips)?;
        let offline_interface = interface_with_node_ip(family, family.offline().into())?;
        let Some(interface) = node_interface.or(offline_interface) else { return Ok(routes) };
        interface_index = nix::net::if_::if_nametoindex(interface.as_str())?;
    }

    let mut range_route = route_to(service_cidr, interface_index)
        .scope(RouteScope::Link)
        .priority(route::LAST_RESORT)
        .build();

    // Use the node's address as the source if an interface has that address. Otherwise, the kernel
    // picks another source address.
    let is_node_ip_assigned = interface_with_node_ip(family, node_ips)?.is_some();
    if is_node_ip_assigned && let Some(node_ip) = node_ips.get(family) {
        range_route.attributes.push(RouteAttribute::PrefSource(node_ip.into()));
    }
    routes.push(range_route);
    Ok(routes)
}

/// Returns the name of the interface that has the node's address of this IP `family`. If the node
/// has no address of that family, its primary address is used.
pub(crate) fn interface_with_node_ip(family: Family, node_ips: Ips) -> io::Result<Option<String>> {
    local::interface_with(node_ips.get(family).unwrap_or(node_ips.primary()))
}

/// Returns the addresses of this IP `family` on the host's point-to-point interfaces, which are
/// typically VPN tunnels.
pub(crate) fn vpn_addresses(family: Family) -> Vec<IpAddr> {
    let interfaces = nix::ifaddrs::getifaddrs().into_iter().flatten();
    let vpn_names: Vec<String> = interfaces
        .filter(|interface| interface.flags.contains(InterfaceFlags::IFF_POINTOPOINT))
        .map(|interface| interface.interface_name)
        .collect();

    let all_addresses = local::addresses().unwrap_or_default();
    all_addresses
        .into_iter()
        .filter(|(name, ip)| vpn_names.contains(name) && Family::of(*ip) == family)
        .map(|(_, ip)| ip)
        .collect()
}

/// Watches the routes to the service ranges, and restores them whenever they are changed or
/// removed. Runs until `cancel` is cancelled.
pub(crate) async fn keep_routes(
    service_cidr: Cidrs,
    node_ips: Ips,
    cancel: CancellationToken,
) -> anyhow::Result<()> {
    let mut notices = subscribe_to_route_changes(service_cidr.iter().collect())?;
    let mut pace = Pace::new("the route to the service range");
    // Check the routes once at the start, because they may have changed before the subscription
    // began.
    let mut next_check = Some(Instant::now());
    loop {
        // Every branch of this `select!` is cancel-safe. Missing routes are restored after the
        // `select!`, so that work is never interrupted.
        tokio::select! {
            () = cancel.cancelled() => return Ok(()),
            changed = notices.changed() => {
                changed.context("cannot receive the kernel's notifications about changed routes")?;
                // Route changes often come in bursts, so wait a moment before checking the routes.
                // Wait longer if the routes had to be restored recently.
                let back_off_ends = pace.next(Instant::now());
                let burst_ends = skiff_util::clock::after(Instant::now(), DEBOUNCE_DELAY);
                let check_at = back_off_ends.max(burst_ends);
                // If an earlier check of the routes is already planned, keep its time.
                next_check = Some(next_check.map_or(check_at, |planned| planned.min(check_at)));
                continue;
            }
            () = skiff_util::clock::sleep_until(next_check) => next_check = None,
        }
        let mut repaired = false;
        for range in service_cidr.iter() {
            match ensure_routes(range, node_ips).await {
                Ok(was_missing) => repaired |= was_missing,
                Err(err) => {
                    warn!(
                        error = chain(&err),
                        %range,
                        "cannot update the route to the service range, so this host may be unable \
                         to reach service addresses; will retry"
                    );
                    next_check = Some(skiff_util::clock::after(Instant::now(), RETRY_DELAY));
                }
            }
        }
        if repaired {
            pace.repaired(Instant::now());
            if let Some(warning) = pace.conflict_warning() {
                skiff_client::machine_problems::report("NetworkRulesRemoved", warning);
            }
        }
    }
}

async fn observe_routes(handle: &Handle, family: Family) -> Result<Vec<RouteMessage>, HostError> {
    let routes = route::list(handle, family).await;
    routes.map_err(|source| HostError::route("look for", source))
}

/// Returns `true` if the Service proxy added this route.
fn is_proxy_route(route: &RouteMessage) -> bool {
    route.header.protocol == RouteProtocol::Other(ROUTE_PROTOCOL)
}

async fn remove_route(handle: &Handle, route: RouteMessage) -> Result<(), HostError> {
    let removed = handle.route().del(route).execute().await;
    removed.map_err(|source| HostError::route("remove", source))
}

/// Removes all routes that the Service proxy has added, in both IP families.
pub(crate) async fn remove_service_routes() -> Result<(), HostError> {
    let handle = connect_to_netlink()?;
    for family in Family::ALL {
        for route in observe_routes(&handle, family).await?.into_iter().filter(is_proxy_route) {
            remove_route(&handle, route).await?;
        }
    }
    Ok(())
}
