//! Routes that the proxy needs in addition to its rules.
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
//! **The range.** When a local process connects to a VIP, the kernel routes the packet
//! before the output hook translates its address, and again afterwards. Any route will do,
//! so ours exists only while the host has none, such as a default route. Beside one it would
//! swallow the replies to clients whose addresses lie in the range. (`unreachable` would fail
//! the connection before any hook sees the packet.) IPv6 treats a route over `lo` as
//! `unreachable`, so its route uses the interface with the node's address, without a gateway.
//!
//! **Own services.** A connection hangs when its source address goes away with a network, and
//! wg-quick drops answers to a VPN's address that are not from the VPN. So routes give the host's
//! clients the private address as their source: those of DNS, and those of the API while the only
//! master is on this machine. IPv6 needs a source on an interface, so it takes the offline address.
//!
//! Other programs can remove them: systemd-networkd, `ip route flush`, or the removal
//! of an address with its routes. Netlink reports that, and the route is restored.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use anyhow::Context as _;
use futures::FutureExt;
use ipnet::IpNet;
use nix::net::if_::InterfaceFlags;
use rtnetlink::Handle;
use rtnetlink::packet_route::route::{
    RouteAttribute, RouteMessage, RouteProtocol, RouteScope, RouteType,
};
use skiff_client::chain;
use skiff_hostnet::local_sets::LocalSets;
use skiff_hostnet::notices::{Interest, RouteNotices};
use skiff_hostnet::pace::Pace;
use skiff_hostnet::{local, route, survey};
use skiff_ip::{Cidrs, Family, Ips};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::warn;

pub use crate::loopback::{close_loopback, former_settings, open_loopback, restore_settings};

/// Protocol number of our route.
const ROUTE_PROTOCOL: u8 = route::SERVICE_PROTOCOL;

/// `lo` has this index in every network namespace.
const LOOPBACK: u32 = 1;

/// Delay between the first change of a burst and the check.
pub(crate) const QUIET: Duration = Duration::from_millis(50);

/// Retry delay after a failure, unless netlink reports a change before.
const RETRY_DELAY: Duration = Duration::from_secs(30);

/// The route could not be changed.
#[derive(Debug, thiserror::Error)]
pub enum HostError {
    /// A netlink socket could not be opened.
    #[error("cannot open a netlink socket")]
    Socket(#[source] io::Error),
    /// The kernel refused a change to its routes.
    #[error("cannot {action} the route to the service range")]
    Route {
        /// The attempted change.
        action: &'static str,
        /// The kernel's answer.
        source: rtnetlink::Error,
    },
}

fn connect() -> Result<Handle, HostError> {
    let (connection, handle, _) = rtnetlink::new_connection().map_err(HostError::Socket)?;
    tokio::spawn(connection.boxed());
    Ok(handle)
}

/// Reconciles the routes for one service range. Returns whether any was missing.
pub async fn ensure_routes(service_cidr: IpNet, node_ips: Ips) -> Result<bool, HostError> {
    let handle = connect()?;
    let routes = observe_routes(&handle, Family::of(service_cidr)).await?;
    let (observed, foreign): (Vec<_>, Vec<_>) = routes.into_iter().partition(is_ours);
    let mut missing = desired_routes(service_cidr, node_ips).map_err(HostError::Socket)?;
    let is_needed = !is_routed(service_cidr, &foreign);
    let is_range = |route: &RouteMessage| route::destination(route) == Some(service_cidr.trunc());
    missing.retain(|desired| is_needed || !is_range(desired));
    missing.retain(|desired| {
        !observed.iter().any(|route| {
            route::destination(route) == route::destination(desired)
                && desired.attributes.iter().all(|wanted| route.attributes.contains(wanted))
        })
    });
    for route in &missing {
        let added = handle.route().add(route.clone()).replace().execute().await;
        added.map_err(|source| HostError::Route { action: "add", source })?;
    }
    for route in observed {
        // One with another metric was not replaced above.
        let is_current = route.attributes.contains(&RouteAttribute::Priority(route::LAST_RESORT));
        if is_range(&route) && !(is_needed && is_current) {
            remove_route(&handle, route).await?;
        }
    }
    Ok(!missing.is_empty())
}

/// Reconciles the routes to the service addresses that this machine serves itself.
pub(crate) async fn ensure_own_routes(own: &[IpAddr]) -> Result<(), HostError> {
    ensure_routes_from(Family::V4.private(), LOOPBACK, own).await?;
    let offline = Family::V6.offline();
    let name = local::interface_with(offline).map_err(HostError::Socket)?;
    let link = name.and_then(|name| nix::net::if_::if_nametoindex(name.as_str()).ok());
    let Some(link) = link else { return Ok(()) };
    ensure_routes_from(offline, link, own).await
}

async fn ensure_routes_from(source: IpAddr, link: u32, own: &[IpAddr]) -> Result<(), HostError> {
    let family = Family::of(source);
    let handle = connect()?;
    let source = RouteAttribute::PrefSource(source.into());
    let mut missing = BTreeSet::from_iter(own.iter().copied().map(IpNet::from));
    missing.retain(|net| Family::of(*net) == family);
    for route in observe_routes(&handle, family).await? {
        let net = route::network(&route);
        // Offline, the route to the range has this source too.
        let is_single = net.prefix_len() == net.max_prefix_len();
        let is_own = is_single && is_ours(&route) && route.attributes.contains(&source);
        if is_own && !missing.remove(&net) {
            remove_route(&handle, route).await?;
        }
    }
    for address in missing {
        let route = route::to(address, None, ROUTE_PROTOCOL).output_interface(link);
        let mut route = route.scope(RouteScope::Link).build();
        route.attributes.push(source.clone());
        let added = handle.route().add(route).execute().await;
        added.map_err(|source| HostError::Route { action: "add", source })?;
    }
    Ok(())
}

/// Whether the best of the host's routes for the whole range leads somewhere.
fn is_routed(range: IpNet, routes: &[RouteMessage]) -> bool {
    let covering = routes.iter().filter(|one| route::is_main(one) && route::covers(one, range));
    // The kernel lists routes to one destination by their metric.
    let best = covering.min_by_key(|one| std::cmp::Reverse(one.header.destination_prefix_length));
    best.is_some_and(|one| one.header.kind == RouteType::Unicast)
}

/// The networks of the host that lie within a service range, and its addresses of that family.
pub(crate) async fn observe(range: IpNet) -> Result<(Vec<IpNet>, LocalSets), HostError> {
    let routes = observe_routes(&connect()?, Family::of(range)).await?;
    let networks = routes.iter().filter_map(survey::network).map(|used| used.net());
    let within = IpNet::aggregate(&networks.filter(|net| range.contains(net)).collect());
    Ok((within, LocalSets::of(&routes)))
}

/// Subscribes to changes of the host's addresses and of the routes into the service ranges.
pub(crate) fn route_notices(networks: Vec<IpNet>) -> anyhow::Result<RouteNotices> {
    // The interfaces of pods and containers are irrelevant.
    let interest = Interest {
        protocol: ROUTE_PROTOCOL,
        networks,
        comes_and_goes: |name| name.starts_with("skiff") || name.starts_with("veth"),
    };
    RouteNotices::subscribe(interest).context("cannot listen for routes")
}

fn desired_routes(service_cidr: IpNet, node_ips: Ips) -> io::Result<Vec<RouteMessage>> {
    let family = Family::of(service_cidr);
    let to = |network, link| route::to(network, None, ROUTE_PROTOCOL).output_interface(link);
    let mut routes = Vec::new();
    let mut link = LOOPBACK;
    if family == Family::V6 {
        routes.push(to(local::loopback(family), LOOPBACK).kind(RouteType::Local).build());
        let uplink = uplink(family, node_ips)?.or(uplink(family, family.offline().into())?);
        let Some(uplink) = uplink else { return Ok(routes) };
        link = nix::net::if_::if_nametoindex(uplink.as_str())?;
    }
    let mut route =
        to(service_cidr, link).scope(RouteScope::Link).priority(route::LAST_RESORT).build();
    // Without the node's address the kernel picks another source.
    let source = uplink(family, node_ips)?.and(node_ips.get(family));
    route.attributes.extend(source.map(|ip| RouteAttribute::PrefSource(ip.into())));
    routes.push(route);
    Ok(routes)
}

/// The interface with the node's address of this family, or else with its only one.
pub(crate) fn uplink(family: Family, node_ips: Ips) -> io::Result<Option<String>> {
    local::interface_with(node_ips.get(family).unwrap_or(node_ips.primary()))
}

/// The addresses of the host's point-to-point interfaces.
pub(crate) fn vpn_addresses(family: Family) -> Vec<IpAddr> {
    let links = nix::ifaddrs::getifaddrs().into_iter().flatten();
    let vpns = links.filter(|link| link.flags.contains(InterfaceFlags::IFF_POINTOPOINT));
    let vpns = Vec::from_iter(vpns.map(|link| link.interface_name));
    let all = local::addresses().unwrap_or_default().into_iter();
    all.filter(|(name, ip)| vpns.contains(name) && Family::of(*ip) == family)
        .map(|it| it.1)
        .collect()
}

/// Restores the routes of the service ranges until cancelled.
pub async fn keep_routes(
    service_cidr: Cidrs,
    node_ips: Ips,
    cancel: CancellationToken,
) -> anyhow::Result<()> {
    let mut notices = route_notices(service_cidr.iter().collect())?;
    let mut pace = Pace::new("the route to the service range");
    // The route may have changed before the subscription.
    let mut due = Some(Instant::now());
    loop {
        // Every arm is cancel-safe. A pass, once begun, finishes.
        tokio::select! {
            () = cancel.cancelled() => return Ok(()),
            changed = notices.changed() => {
                changed.context("the kernel no longer tells of routes")?;
                let next = pace.next(Instant::now()).max(skiff_clock::after(Instant::now(), QUIET));
                due = Some(due.map_or(next, |at| at.min(next)));
                continue;
            }
            () = skiff_clock::sleep_until(due) => due = None,
        }
        let mut repaired = false;
        for range in service_cidr.iter() {
            match ensure_routes(range, node_ips).await {
                Ok(missing) => repaired |= missing,
                Err(err) => {
                    warn!(error = chain(&err), %range, "this host has no way to service addresses");
                    due = Some(skiff_clock::after(Instant::now(), RETRY_DELAY));
                }
            }
        }
        if repaired {
            pace.repaired(Instant::now());
        }
    }
}

async fn observe_routes(handle: &Handle, family: Family) -> Result<Vec<RouteMessage>, HostError> {
    let routes = route::list(handle, family).await;
    routes.map_err(|source| HostError::Route { action: "look for", source })
}

fn is_ours(route: &RouteMessage) -> bool {
    route.header.protocol == RouteProtocol::Other(ROUTE_PROTOCOL)
}

async fn remove_route(handle: &Handle, route: RouteMessage) -> Result<(), HostError> {
    let removed = handle.route().del(route).execute().await;
    removed.map_err(|source| HostError::Route { action: "remove", source })
}

/// Removes our routes.
pub async fn remove_service_routes() -> Result<(), HostError> {
    let handle = connect()?;
    for family in Family::ALL {
        for route in observe_routes(&handle, family).await?.into_iter().filter(is_ours) {
            remove_route(&handle, route).await?;
        }
    }
    Ok(())
}
