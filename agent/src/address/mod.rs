//! Selects the address at which other nodes reach this machine.
//!
//! The address is the source address of the route to a master. If there is no master to connect to,
//! it is the source address of the default route. Some hypervisors give the same NAT address, such
//! as 10.0.2.15, to every virtual machine. Any other usable address is preferred to such an
//! address. In a dual-stack cluster, the address of the second IP family comes from the same
//! interface.
//!
//! Left out: switching to a new address at run time. Too many components use the old address, so
//! the daemon restarts instead.

mod interfaces;
mod watch;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

use anyhow::Context;
use skiff_util::ip::{Cidrs, Family, Ips};

use interfaces::{Reachability, ranked_addresses, stable_addresses};
pub use interfaces::{all, beside, is_shared, reachable};
pub use watch::{all_changed, gained, moved, moved_alone, own_moved, rerouted, wait_towards};

/// An address from the range for documentation (RFC 5737). A route lookup for this address finds
/// the default route. No packet is sent to it.
const DOCUMENTATION_ADDRESS: SocketAddr =
    SocketAddr::new(IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)), 9);
/// An IPv6 address from the range for documentation (RFC 3849). A route lookup for this address
/// finds the default route.
const DOCUMENTATION_ADDRESS_V6: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1);

/// Returns the local address from which this machine sends packets to `peer`.
pub fn towards(peer: SocketAddr) -> anyhow::Result<IpAddr> {
    let any = match peer {
        SocketAddr::V4(_) => "0.0.0.0:0",
        SocketAddr::V6(_) => "[::]:0",
    };
    // Connecting a UDP socket sends no packet. It only makes the kernel look up the route.
    let socket = UdpSocket::bind(any)?;
    socket.connect(peer).with_context(|| {
        format!("there is no route to {peer}; specify this machine's address with --node-ip")
    })?;
    let source = socket.local_addr()?.ip();
    // The kernel prefers temporary IPv6 addresses, which last only about a day. Use a stable
    // address of the same interface instead.
    if source.is_ipv6() && !stable_addresses(Family::V6).iter().any(|(_, ip)| *ip == source) {
        return Ok(beside(source, Family::V6).unwrap_or(source));
    }
    Ok(source)
}

/// Returns the address for a node that connects to `master`. This is normally the source address of
/// the route to `master`. If other nodes cannot reach that address and the machine has a better
/// one, returns the better one.
pub fn for_node(master: SocketAddr) -> anyhow::Result<IpAddr> {
    let routed = towards(master)?;
    // Some hypervisors put each virtual machine into its own NAT network, and give all of them the
    // same address. The only other machine in such a network is the router, whose address ends in
    // `.2`. So if the master has another address in the same /24, the network is a real one.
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

/// Chooses this machine's own IPv4 address, for a node that has no master to connect to. The first
/// choice is the source address of the default route. The second choice is the best other address,
/// and the last choice is the loopback address.
pub fn own() -> anyhow::Result<IpAddr> {
    Ok(best_address(Family::V4).unwrap_or(IpAddr::V4(Ipv4Addr::LOCALHOST)))
}

/// Returns the machine's address in `family`, chosen as in [`own`]. For IPv6, there is no fallback
/// to the loopback address.
pub fn own_in(family: Family) -> anyhow::Result<IpAddr> {
    if family == Family::V4 {
        return own();
    }
    best_address(family).context(
        "the cluster's primary family is IPv6, but this machine has no IPv6 address; add an \
         IPv6 address, or list the cluster's IPv4 range first",
    )
}

/// Returns the InternalIPs of a node, with the address of the cluster's primary IP family first.
///
/// `known` contains the node's addresses that are already chosen. It may lack one of the cluster's
/// IP families. That family's address then comes from the same network interface as the first
/// address in `known`. The result may lack an address of the secondary family.
pub fn of_node(known: Ips, cluster_cidr: Cidrs) -> anyhow::Result<Ips> {
    let find = |family| known.get(family).or_else(|| beside(known.primary(), family));
    let family = cluster_cidr.family();
    let primary = find(family).with_context(|| {
        format!(
            "the cluster needs an {family} address in addition to {known}; specify one with \
             --node-ip"
        )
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
    // Some hypervisors give the same NAT address to every virtual machine. Use such an address as
    // the node's address only if there is no other usable address.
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
