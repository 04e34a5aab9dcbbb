//! Selects the machine's address on the network between nodes, and watches for changes.
//!
//! The address is the one that routes to a control-plane node, or, without one to
//! connect to, that of the default route. The machine's first address would be wrong:
//! in a Vagrant VM it is 10.0.2.15 on every node. In a dual-stack cluster the address of
//! the other family comes from the same interface.
//!
//! Left out: applying a new address. Too many components have the old one, so the
//! daemon restarts.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::Duration;

use anyhow::Context;
use futures::StreamExt;
use rtnetlink::{MulticastGroup, new_multicast_connection};
use skiff_hostnet::local;
use skiff_ip::{Cidrs, Family, Ips};

/// Address of the documentation range (RFC 5737). It selects the default route in the
/// kernel; no packet is sent to it.
const ELSEWHERE: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)), 9);
/// The same for IPv6 (RFC 3849).
const ELSEWHERE_V6: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1);

/// Name prefixes of interfaces that belong to containers, pods and bridges.
const NOT_OURS: [&str; 6] = ["skiff", "docker", "veth", "br-", "virbr", "lo"];

/// Time for addresses and routes to settle after a change: DHCP renews a lease in
/// several steps.
const SETTLE: Duration = Duration::from_secs(2);

/// Time after a start in which the default route may still arrive. A later one, such as that of
/// a tethered phone, must not take a master out of a network without a router.
const LATE_ROUTE: Duration = Duration::from_secs(600);

/// The local address that routes to `peer`.
pub fn towards(peer: SocketAddr) -> anyhow::Result<IpAddr> {
    let any = match peer {
        SocketAddr::V4(_) => "0.0.0.0:0",
        SocketAddr::V6(_) => "[::]:0",
    };
    // Connecting a UDP socket sends nothing; it looks up the route.
    let socket = UdpSocket::bind(any)?;
    socket.connect(peer).with_context(|| {
        format!("there is no route to {peer}; give this machine's address with --node-ip")
    })?;
    let source = socket.local_addr()?.ip();
    // The kernel prefers temporary IPv6 addresses, which last about a day.
    if source.is_ipv6() && !lasting(Family::V6).iter().any(|(_, ip)| *ip == source) {
        return Ok(beside(source, Family::V6).unwrap_or(source));
    }
    Ok(source)
}

/// The machine's address when there is no peer: that of the default route, else the
/// first non-loopback address, else loopback.
pub fn own() -> anyhow::Result<IpAddr> {
    if let Ok(address) = towards(ELSEWHERE) {
        return Ok(address);
    }
    let addresses = nix::ifaddrs::getifaddrs().context("cannot list the machine's addresses")?;
    let first = addresses
        .filter(|one| !NOT_OURS.iter().any(|prefix| one.interface_name.starts_with(prefix)))
        .find_map(|one| Some(IpAddr::V4(one.address?.as_sockaddr_in()?.ip())));
    Ok(first.unwrap_or(IpAddr::V4(Ipv4Addr::LOCALHOST)))
}

/// Like [`own`], for either family. IPv6 has no fallback to the loopback.
pub fn own_in(family: Family) -> anyhow::Result<IpAddr> {
    if family == Family::V4 {
        return own();
    }
    let routed = towards((ELSEWHERE_V6, 9).into()).ok();
    let mut all = lasting(family);
    all.retain(|(name, ip)| {
        Some(*ip) == routed || !NOT_OURS.iter().any(|prefix| name.starts_with(prefix))
    });
    let best = all.into_iter().map(|(_, ip)| ip).min_by_key(|ip| Some(*ip) != routed);
    best.context("the cluster's primary family is IPv6, but this machine has no IPv6 address; add one, or name the IPv4 range first")
}

/// The InternalIPs of a node, that of the cluster's primary family first. A family that
/// `known` lacks comes from the same interface; the secondary one may stay missing.
pub fn of_node(known: Ips, cluster_cidr: Cidrs) -> anyhow::Result<Ips> {
    let find = |family| known.get(family).or_else(|| beside(known.primary(), family));
    let family = cluster_cidr.family();
    let primary = find(family).with_context(|| {
        format!("the cluster needs an {family} address beside {known}; give one with --node-ip")
    })?;
    Ok(Ips::from(primary).with(cluster_cidr.families().filter_map(find)))
}

/// An address of `family` on the interface that has `address`.
pub fn beside(address: IpAddr, family: Family) -> Option<IpAddr> {
    let interface = local::interface_with(address).ok()??;
    lasting(family).into_iter().find(|(name, _)| *name == interface).map(|(_, ip)| ip)
}

/// The addresses that can be a node's, with their interfaces, the best first.
fn lasting(family: Family) -> Vec<(String, IpAddr)> {
    if family == Family::V6 {
        // `getifaddrs` does not show the flags of addresses.
        let listing = std::fs::read_to_string("/proc/thread-self/net/if_inet6");
        return parse_lasting_ipv6(&listing.unwrap_or_default());
    }
    let mut all = local::addresses().unwrap_or_default();
    all.retain(|(_, ip)| matches!(ip, IpAddr::V4(ip) if !ip.is_link_local() && !ip.is_loopback()));
    all
}

/// Global addresses that are not temporary, deprecated or duplicates. A /128 comes last,
/// because it may be a load balancer's.
fn parse_lasting_ipv6(listing: &str) -> Vec<(String, IpAddr)> {
    use nix::libc::{IFA_F_DADFAILED, IFA_F_DEPRECATED, IFA_F_TEMPORARY};
    let parse = |line: &str| {
        let words: Vec<_> = line.split_whitespace().collect();
        let [address, _, length, "00", flags, name] = words[..] else { return None };
        let ip = IpAddr::V6(u128::from_str_radix(address, 16).ok()?.into());
        let passing = IFA_F_TEMPORARY | IFA_F_DEPRECATED | IFA_F_DADFAILED;
        let lasts = u32::from_str_radix(flags, 16).ok()? & passing == 0;
        lasts.then(|| (length == "80", ip, name.to_owned()))
    };
    let sorted: std::collections::BTreeSet<_> = listing.lines().filter_map(parse).collect();
    sorted.into_iter().map(|(_, ip, name)| (name, ip)).collect()
}

/// Like [`towards`], but waits for a route.
pub async fn wait_towards(peer: SocketAddr) -> anyhow::Result<IpAddr> {
    if let Ok(address) = towards(peer) {
        return Ok(address);
    }
    tracing::warn!(%peer, "there is no route to the master, waiting for the network");
    wait_for(Family::of(peer.ip()), || Ok(towards(peer).ok())).await
}

/// Waits until another address than `current` routes to `peer`, as when a VPN comes up after
/// the start.
pub fn rerouted(current: IpAddr, peer: SocketAddr) -> impl Future<Output = anyhow::Result<IpAddr>> {
    let family = Family::of(current);
    let default = own_in(family).ok();
    wait_for(family, move || {
        Ok(towards(peer).ok().filter(|found| is_better(*found, current, default, peer.ip())))
    })
}

/// A fall back to the default route's address means that the route to this one peer is lost.
/// The peer's own address is a floating one that has moved here.
fn is_better(found: IpAddr, current: IpAddr, default: Option<IpAddr>, peer: IpAddr) -> bool {
    found != current && Some(found) != default && found != peer && !found.is_loopback()
}

/// Waits for a better result of [`own_in`] than `current`. Without a default route that was a
/// guess, such as a VPN's address on a machine that waits for DHCP.
pub async fn own_moved(current: IpAddr) -> anyhow::Result<IpAddr> {
    let family = Family::of(current);
    let routed = || {
        towards(family.pick(ELSEWHERE, (ELSEWHERE_V6, 9).into())).and_then(|_| own_in(family)).ok()
    };
    let lost = || replacement(current, || own_in(family));
    let first = wait_for(family, || Ok(lost()?.or_else(routed)));
    if let Some(address) = tokio::time::timeout(LATE_ROUTE, first).await.ok().transpose()?
        && address != current
    {
        return Ok(address);
    }
    wait_for(family, lost).await
}

/// Waits until the machine has lost `current` and `pick` finds another address. Keeps
/// waiting while the machine has no network. The loopback counts as lost.
pub async fn moved(
    current: IpAddr,
    pick: impl Fn() -> anyhow::Result<IpAddr>,
) -> anyhow::Result<IpAddr> {
    wait_for(Family::of(current), || replacement(current, &pick)).await
}

fn replacement(
    current: IpAddr,
    pick: impl Fn() -> anyhow::Result<IpAddr>,
) -> anyhow::Result<Option<IpAddr>> {
    if !current.is_loopback() && has(current)? {
        return Ok(None);
    }
    Ok(pick().ok().filter(|address| !address.is_loopback()))
}

/// Calls `find` at once and after changes of addresses or routes, until it has a result.
async fn wait_for(
    family: Family,
    find: impl Fn() -> anyhow::Result<Option<IpAddr>>,
) -> anyhow::Result<IpAddr> {
    let groups = family.pick(
        [MulticastGroup::Ipv4Ifaddr, MulticastGroup::Ipv4Route],
        [MulticastGroup::Ipv6Ifaddr, MulticastGroup::Ipv6Route],
    );
    let (connection, _handle, mut notices) =
        new_multicast_connection(&groups).context("cannot listen for changes of addresses")?;
    let found = async {
        loop {
            if let Some(address) = find()? {
                return Ok(address);
            }
            notices.next().await.context("the kernel no longer reports address changes")?;
            tokio::time::sleep(SETTLE).await;
            // One check covers all notifications so far.
            while notices.try_recv().is_ok() {}
        }
    };
    tokio::select! {
        found = found => found,
        () = connection => anyhow::bail!("the kernel no longer reports address changes"),
    }
}

fn has(address: IpAddr) -> anyhow::Result<bool> {
    Ok(local::interface_with(address).context("cannot list the machine's addresses")?.is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_lasting_ipv6_addresses_are_chosen() {
        let listing = "\
            00000000000000000000000000000001 01 80 10 80 lo
            fe800000000000000000000000000001 02 40 20 80 eth0
            fd000000000000000000000000000001 02 40 00 01 eth0
            fd000000000000000000000000000002 02 40 00 20 eth0
            fd000000000000000000000000000003 02 80 00 80 eth0
            fd000000000000000000000000000004 02 40 00 00 eth0";
        let expected = ["fd00::4", "fd00::3"].map(|ip| ("eth0".to_owned(), ip.parse().unwrap()));
        assert_eq!(parse_lasting_ipv6(listing), expected);
    }

    #[test]
    fn loopback_peers_are_reached_from_loopback() {
        let address = towards(([127, 0, 0, 1], 1).into()).unwrap();
        assert_eq!(address, IpAddr::V4(Ipv4Addr::LOCALHOST));
    }

    #[test]
    fn the_machine_has_its_own_addresses_only() {
        assert!(has(IpAddr::V4(Ipv4Addr::LOCALHOST)).unwrap());
        assert!(has(own().unwrap()).unwrap());
        assert!(!has(ELSEWHERE.ip()).unwrap());
    }

    #[test]
    fn a_node_follows_a_late_vpn_but_no_lost_route() {
        let [lan, vpn, master] = [[192, 0, 2, 7], [10, 8, 0, 2], [10, 8, 0, 1]].map(IpAddr::from);
        let cases = [(lan, vpn, true), (vpn, vpn, false), (vpn, lan, false), (vpn, master, false)];
        for (current, found, moves) in cases {
            assert_eq!(is_better(found, current, Some(lan), master), moves, "{current} to {found}");
        }
    }

    #[tokio::test]
    async fn a_lost_address_is_replaced() {
        let lost = ELSEWHERE.ip();
        let found = IpAddr::from([192, 0, 2, 7]);
        assert_eq!(moved(lost, || Ok(found)).await.unwrap(), found);
        let fallback = Ipv4Addr::LOCALHOST.into();
        assert_eq!(replacement(fallback, || Ok(found)).unwrap(), Some(found));
        assert_eq!(replacement(fallback, || Ok(fallback)).unwrap(), None);
    }
}
