//! Lists the machine's stable addresses, and ranks them by how well other machines can reach them.

use std::net::{IpAddr, Ipv4Addr};

use ipnet::Ipv4Net;
use nix::net::if_::InterfaceFlags;
use skiff_network_host::local;
use skiff_network_pods::HOST_INTERFACE;
use skiff_util::ip::Family;

/// Name prefixes of the interfaces of pods and containers.
const CONTAINER_INTERFACE_PREFIXES: [&str; 7] =
    ["skiff", "docker", "podman", "cni", "flannel", "kube-ipvs", "nodelocaldns"];

/// Name prefixes of the bridges that connect this machine to its own virtual machines and system
/// containers.
const GUEST_BRIDGE_PREFIXES: [&str; 5] = ["virbr", "lxcbr", "lxdbr", "incusbr", "mpqemubr"];

/// Describes from where an address can be reached. The variants are ordered from the best choice
/// for a node's address to the worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Reachability {
    /// The address is on an ordinary network interface.
    Network,
    /// The address is on a point-to-point interface, such as a VPN tunnel.
    Vpn,
    /// A hypervisor's NAT gives this address to each of its virtual machines. See [`is_shared`].
    Shared,
    /// Other machines probably cannot reach the address. Its interface is the loopback interface,
    /// is a bridge for this machine's virtual machines, or is down.
    Machine,
    /// The address is on an interface for pods or containers.
    Containers,
}

/// Returns the machine's stable addresses of both IP families, sorted. Addresses of container
/// networks are left out.
pub fn all() -> Vec<IpAddr> {
    let candidates = Family::ALL.into_iter().flat_map(ranked_addresses);
    let usable = candidates.filter(|(reach, _, _)| *reach < Reachability::Containers);
    let mut all: Vec<_> = usable.map(|(_, _, ip)| ip).collect();
    all.sort();
    all
}

/// Returns the addresses that other machines can probably reach, each with the name of its
/// interface. The best address comes first.
pub fn reachable(family: Family) -> Vec<(String, IpAddr)> {
    let candidates = ranked_addresses(family).into_iter();
    let usable = candidates.filter(|(reach, _, _)| *reach < Reachability::Shared);
    usable.map(|(_, name, ip)| (name, ip)).collect()
}

/// Whether a hypervisor's NAT gives this address to each of its virtual machines.
pub fn is_shared(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(ip) => {
            let listing = std::fs::read_to_string("/proc/thread-self/net/route");
            let routes: Vec<_> =
                listing.unwrap_or_default().lines().filter_map(parse_route).collect();
            is_hypervisor_nat_ipv4(ip, &routes)
        }
        // An IPv6 address with the NAT prefix of QEMU or VirtualBox is the same in all of the
        // hypervisor's virtual machines. Assume the same if the interface has such a NAT address in
        // IPv4.
        IpAddr::V6(ip) => {
            matches!(ip.segments(), [0xfec0, 0, 0, 0, ..] | [0xfd17, 0x625c, 0xf037, ..])
                || beside(address, Family::V4).is_some_and(is_shared)
        }
    }
}

/// Returns whether `ip` is an address that a hypervisor's NAT gives to every virtual machine.
///
/// QEMU uses 10.0.2.15. VirtualBox does too, and uses 10.0.3.15 and so on for further network
/// cards. Lima uses 192.168.5.15. Each of these addresses is in a /24 network whose only router is
/// `.2`. A real network may use the same numbers, so `routes` must match this layout too.
fn is_hypervisor_nat_ipv4(ip: Ipv4Addr, routes: &[Route]) -> bool {
    let [a, b, c, _] = ip.octets();
    let network = Ipv4Net::new_assert(ip, 24);
    let router = Ipv4Addr::new(a, b, c, 2);
    // A hypervisor's NAT router has the address that ends in `.2`. Look for it only in default
    // routes. In a real network, a node may have that address, and routes to its pods lead through
    // it.
    let is_default_router = routes.contains(&(Ipv4Net::default(), router));
    let has_default_router =
        routes.iter().any(|(to, via)| to.prefix_len() == 0 && !via.is_unspecified());
    let is_nat_address = match ip.octets() {
        // A NAT network without access to the outside has no default router.
        [10, 0, 2, 15] => is_default_router || !has_default_router,
        [10, 0, 3..=9, 15] | [192, 168, 5, 15] => is_default_router,
        _ => false,
    };
    let prefixes = routes.iter().filter(|(to, _)| to.contains(&ip)).map(|(to, _)| to.prefix_len());
    is_nat_address
        && matches!(prefixes.max(), None | Some(0 | 24))
        && routes.iter().all(|(_, via)| *via == router || !network.contains(via))
}

/// An IPv4 route, as the destination network and the address of the router.
type Route = (Ipv4Net, Ipv4Addr);

fn parse_route(line: &str) -> Option<Route> {
    let column = |index| {
        let number = u32::from_str_radix(line.split_whitespace().nth(index)?, 16).ok()?;
        Some(Ipv4Addr::from(number.to_ne_bytes()))
    };
    Some((Ipv4Net::with_netmask(column(1)?, column(7)?).ok()?, column(2)?))
}

/// Returns a stable address of `family` from the network interface that has `address`.
pub fn beside(address: IpAddr, family: Family) -> Option<IpAddr> {
    let interface = local::interface_with(address).ok()?.filter(|name| name != HOST_INTERFACE)?;
    stable_addresses(family).into_iter().find(|(name, _)| *name == interface).map(|(_, ip)| ip)
}

/// Returns the machine's long-lived addresses, which could serve as the node's address. The address
/// that other machines can most likely reach comes first. Each address comes with this ranking and
/// with the name of its interface.
pub(super) fn ranked_addresses(family: Family) -> Vec<(Reachability, String, IpAddr)> {
    let links: Vec<_> = nix::ifaddrs::getifaddrs().into_iter().flatten().collect();
    let rank = |(name, ip): (String, IpAddr)| {
        let flags = links.iter().find(|link| link.interface_name == name)?.flags;
        Some((classify_reachability(&name, flags, is_shared(ip)), name, ip))
    };
    let mut all: Vec<_> = stable_addresses(family).into_iter().filter_map(rank).collect();
    all.sort_by_key(|(reach, _, _)| *reach);
    all
}

fn classify_reachability(interface: &str, flags: InterfaceFlags, is_shared: bool) -> Reachability {
    let has_prefix_in =
        |prefixes: &[&str]| prefixes.iter().any(|prefix| interface.starts_with(prefix));
    // Docker calls a bridge `br-` followed by the first 12 hex digits of the network's ID.
    let is_id = |id: &str| id.len() == 12 && id.bytes().all(|digit| digit.is_ascii_hexdigit());
    if has_prefix_in(&CONTAINER_INTERFACE_PREFIXES)
        || interface.strip_prefix("br-").is_some_and(is_id)
    {
        Reachability::Containers
    } else if has_prefix_in(&GUEST_BRIDGE_PREFIXES)
        || flags.contains(InterfaceFlags::IFF_LOOPBACK)
        || !flags.contains(InterfaceFlags::IFF_UP)
    {
        Reachability::Machine
    } else if is_shared {
        Reachability::Shared
    } else if flags.contains(InterfaceFlags::IFF_POINTOPOINT) {
        Reachability::Vpn
    } else {
        Reachability::Network
    }
}

/// Returns the addresses that are stable enough to be a node's address, each with the name of its
/// interface. The best address comes first.
pub(super) fn stable_addresses(family: Family) -> Vec<(String, IpAddr)> {
    if family == Family::V6 {
        // Read `/proc`, because `getifaddrs` does not report flags such as whether an address is
        // temporary.
        let listing = std::fs::read_to_string("/proc/thread-self/net/if_inet6");
        return parse_stable_ipv6_addresses(&listing.unwrap_or_default());
    }
    let mut all = local::addresses().unwrap_or_default();
    all.retain(|(_, ip)| matches!(ip, IpAddr::V4(ip) if !ip.is_link_local() && !ip.is_loopback()));
    all
}

/// Parses `/proc/net/if_inet6`, and returns the global addresses. Skips temporary, deprecated and
/// duplicate addresses. A /128 address comes last, because it may belong to a load balancer.
fn parse_stable_ipv6_addresses(listing: &str) -> Vec<(String, IpAddr)> {
    use nix::libc::{IFA_F_DADFAILED, IFA_F_DEPRECATED, IFA_F_TEMPORARY};
    let parse = |line: &str| {
        let words: Vec<_> = line.split_whitespace().collect();
        let [address, _, length, "00", flags, name] = words[..] else { return None };
        let ip = IpAddr::V6(u128::from_str_radix(address, 16).ok()?.into());
        let unstable_flags = IFA_F_TEMPORARY | IFA_F_DEPRECATED | IFA_F_DADFAILED;
        let is_stable = u32::from_str_radix(flags, 16).ok()? & unstable_flags == 0;
        is_stable.then(|| (length == "80", ip, name.to_owned()))
    };
    let sorted: std::collections::BTreeSet<_> = listing.lines().filter_map(parse).collect();
    sorted.into_iter().map(|(_, ip, name)| (name, ip)).collect()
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
        assert_eq!(parse_stable_ipv6_addresses(listing), expected);
    }

    #[test]
    fn interfaces_are_ranked() {
        let up = InterfaceFlags::IFF_UP;
        for (name, flags, is_shared, expected) in [
            ("eth0", up, true, Reachability::Shared),
            ("eth1", up, false, Reachability::Network),
            ("br-lan", up, false, Reachability::Network),
            ("wg0", up | InterfaceFlags::IFF_POINTOPOINT, false, Reachability::Vpn),
            ("eth2", InterfaceFlags::empty(), false, Reachability::Machine),
            ("lo", up | InterfaceFlags::IFF_LOOPBACK, false, Reachability::Machine),
            ("virbr0", up, false, Reachability::Machine),
            ("br-0123456789ab", up, false, Reachability::Containers),
            ("docker0", up, false, Reachability::Containers),
            ("skiffvx0", up, false, Reachability::Containers),
        ] {
            assert_eq!(classify_reachability(name, flags, is_shared), expected, "{name}");
        }
    }

    #[test]
    fn a_real_network_may_have_the_numbers_of_a_nat() {
        let route = |text: &str| -> Route {
            let (to, via) = text.split_once(" via ").unwrap_or((text, "0.0.0.0"));
            (to.parse().unwrap(), via.parse().unwrap())
        };
        for (ip, routes, expected) in [
            ("10.0.2.15", "10.0.2.0/24", true),
            ("10.0.2.15", "10.0.2.0/24, 0.0.0.0/0 via 10.0.2.2, 10.0.0.0/8 via 10.8.0.1", true),
            ("10.0.2.15", "10.0.2.0/24, 0.0.0.0/0 via 10.0.2.1", false),
            ("10.0.2.15", "10.0.2.0/24, 0.0.0.0/0 via 10.0.2.254", false),
            ("10.0.2.15", "10.0.0.0/20, 0.0.0.0/0 via 10.0.0.1", false),
            ("10.0.2.15", "10.0.2.0/24, 0.0.0.0/0 via 203.0.113.1", false),
            ("10.0.2.15", "10.0.1.0/24, 0.0.0.0/0 via 10.0.1.1", false),
            ("10.0.2.15", "10.0.2.0/24, 0.0.0.0/0 via 203.0.113.1, 0.0.0.0/0 via 10.0.2.2", true),
            ("10.0.3.15", "10.0.3.0/24, 0.0.0.0/0 via 10.0.3.2", true),
            ("192.168.5.15", "192.168.5.0/24, 0.0.0.0/0 via 192.168.5.2", true),
            ("192.168.5.15", "192.168.5.0/24, 10.244.1.0/24 via 192.168.5.2", false),
            ("192.168.56.15", "192.168.56.0/24, 0.0.0.0/0 via 192.168.56.2", false),
        ] {
            let routes: Vec<_> = routes.split(", ").map(route).collect();
            assert_eq!(
                is_hypervisor_nat_ipv4(ip.parse().unwrap(), &routes),
                expected,
                "{ip} {routes:?}"
            );
        }
        let line = "eth0 0001F40A 0205A8C0 0003 0 0 0 00FFFFFF 0 0 0";
        assert_eq!(parse_route(line), Some(route("10.244.1.0/24 via 192.168.5.2")));
        assert!(is_shared("fd17:625c:f037:2:a00:27ff:fe00:1".parse().unwrap()));
    }
}
