//! Selects the machine's address on the network between nodes.
//!
//! The address is the one that routes to a control-plane node, or, without one to
//! connect to, that of the default route. An address that every virtual machine has, such as
//! 10.0.2.15, gives way to any other. In a dual-stack cluster the address of the other family
//! comes from the same interface.
//!
//! Left out: applying a new address. Too many components have the old one, so the
//! daemon restarts.

mod interfaces;
mod watch;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

use anyhow::Context;
use skiff_ip::{Cidrs, Family, Ips};

use interfaces::{Reachability, ranked_addresses, stable_addresses};
pub use interfaces::{all, beside, is_shared, reachable};
pub use watch::{all_changed, gained, moved, moved_alone, own_moved, rerouted, wait_towards};

/// Address of the documentation range (RFC 5737). It selects the default route in the
/// kernel; no packet is sent to it.
const DOCUMENTATION_ADDRESS: SocketAddr =
    SocketAddr::new(IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)), 9);
/// The same for IPv6 (RFC 3849).
const DOCUMENTATION_ADDRESS_V6: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1);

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
    if source.is_ipv6() && !stable_addresses(Family::V6).iter().any(|(_, ip)| *ip == source) {
        return Ok(beside(source, Family::V6).unwrap_or(source));
    }
    Ok(source)
}

/// The address of a node of `master`: the one that routes there, unless it is useless to other
/// nodes and the machine has a better one.
pub fn for_node(master: SocketAddr) -> anyhow::Result<IpAddr> {
    let routed = towards(master)?;
    // A NAT's network has no other machine than its router.
    let is_neighbour = match (routed, master.ip()) {
        (IpAddr::V4(local), IpAddr::V4(remote)) => {
            local != remote
                && local.octets()[..3] == remote.octets()[..3]
                && remote.octets()[3] != 2
        }
        _ => false,
    };
    if routed.is_loopback() || (is_shared(routed) && !is_neighbour) {
        return Ok(own_in(Family::of(routed)).unwrap_or(routed));
    }
    Ok(routed)
}

/// The machine's address when there is no peer: that of the default route, else the
/// best other one, else loopback.
pub fn own() -> anyhow::Result<IpAddr> {
    Ok(best_address(Family::V4).unwrap_or(IpAddr::V4(Ipv4Addr::LOCALHOST)))
}

/// Like [`own`], for either family. IPv6 has no fallback to the loopback.
pub fn own_in(family: Family) -> anyhow::Result<IpAddr> {
    if family == Family::V4 {
        return own();
    }
    best_address(family).context("the cluster's primary family is IPv6, but this machine has no IPv6 address; add one, or name the IPv4 range first")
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

fn best_address(family: Family) -> Option<IpAddr> {
    choose_address(default_route_address(family), &ranked_addresses(family))
}

fn choose_address(
    routed: Option<IpAddr>,
    ranked: &[(Reachability, String, IpAddr)],
) -> Option<IpAddr> {
    let first_with_reach = |worst_allowed: Reachability| {
        ranked.iter().find(|(reach, _, _)| *reach <= worst_allowed).map(|(_, _, ip)| *ip)
    };
    let is_unique = |ip: &IpAddr| {
        !ranked.iter().any(|(reach, _, listed)| *reach == Reachability::Shared && listed == ip)
    };
    // A NAT address that every virtual machine has is the last choice.
    let unique = routed.filter(is_unique).or(first_with_reach(Reachability::Vpn));
    unique.or(routed).or(first_with_reach(Reachability::Shared))
}

fn default_route_address(family: Family) -> Option<IpAddr> {
    let routed =
        towards(family.pick(DOCUMENTATION_ADDRESS, (DOCUMENTATION_ADDRESS_V6, 9).into())).ok()?;
    let is_stable =
        routed.is_ipv4() || stable_addresses(family).iter().any(|(_, ip)| *ip == routed);
    (is_stable && routed != family.offline()).then_some(routed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loopback_peers_are_reached_from_loopback() {
        let address = towards(([127, 0, 0, 1], 1).into()).unwrap();
        assert_eq!(address, IpAddr::V4(Ipv4Addr::LOCALHOST));
    }

    #[test]
    fn the_default_route_decides_unless_every_vm_has_its_address() {
        use Reachability::{Containers, Machine, Network, Shared, Vpn};
        let ip = |reach: Reachability| IpAddr::from([192, 0, 2, reach as u8]);
        for (routed, present, expected) in [
            (Some(Shared), &[Network, Vpn, Shared][..], Some(Network)),
            (Some(Shared), &[Vpn, Shared], Some(Vpn)),
            (Some(Shared), &[Shared, Machine, Containers], Some(Shared)),
            (Some(Vpn), &[Network, Vpn], Some(Vpn)),
            (None, &[Shared, Containers], Some(Shared)),
            (None, &[Machine, Containers], None),
        ] {
            let ranked: Vec<_> =
                present.iter().map(|reach| (*reach, String::new(), ip(*reach))).collect();
            assert_eq!(
                choose_address(routed.map(ip), &ranked),
                expected.map(ip),
                "{routed:?} {present:?}"
            );
        }
    }
}
