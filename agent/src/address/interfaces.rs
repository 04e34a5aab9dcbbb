//! Lists the machine's lasting addresses, and tells how far each of them reaches.

use std::net::{IpAddr, Ipv4Addr};

use ipnet::Ipv4Net;
use nix::net::if_::InterfaceFlags;
use skiff_hostnet::local;
use skiff_ip::Family;
use skiff_pod_network::HOST_INTERFACE;

/// Name prefixes of the interfaces of pods and containers.
const OF_CONTAINERS: [&str; 7] =
    ["skiff", "docker", "podman", "cni", "flannel", "kube-ipvs", "nodelocaldns"];

/// Name prefixes of the bridges between this machine and its own guests.
const OF_GUESTS: [&str; 5] = ["virbr", "lxcbr", "lxdbr", "incusbr", "mpqemubr"];

/// The use of an address for other machines, the best first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Reach {
    Network,
    Vpn,
    /// See [`is_shared`].
    Shared,
    /// On the loopback, a bridge for guests, or an interface that is down.
    Machine,
    Containers,
}

/// The lasting addresses of both families, sorted, without those of container networks.
pub fn all() -> Vec<IpAddr> {
    let own = Family::ALL.into_iter().flat_map(ranked).filter(|one| one.0 < Reach::Containers);
    let mut all: Vec<_> = own.map(|(_, _, ip)| ip).collect();
    all.sort();
    all
}

/// The addresses that other machines may reach, with their interfaces, the best first.
pub fn reachable(family: Family) -> Vec<(String, IpAddr)> {
    let good = ranked(family).into_iter().filter(|one| one.0 < Reach::Shared);
    good.map(|(_, name, ip)| (name, ip)).collect()
}

/// Whether a hypervisor's NAT gives this address to each of its virtual machines.
pub fn is_shared(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(ip) => {
            let listing = std::fs::read_to_string("/proc/thread-self/net/route");
            let routes: Vec<_> =
                listing.unwrap_or_default().lines().filter_map(parse_route).collect();
            is_shared_ipv4(ip, &routes)
        }
        // The prefixes of QEMU and VirtualBox, or any other on the NAT's interface.
        IpAddr::V6(ip) => {
            matches!(ip.segments(), [0xfec0, 0, 0, 0, ..] | [0xfd17, 0x625c, 0xf037, ..])
                || beside(address, Family::V4).is_some_and(is_shared)
        }
    }
}

/// QEMU has 10.0.2.15, VirtualBox also the next networks for further cards, and Lima 192.168.5.15.
/// Each is in a /24 whose only router is `.2`. The routes give away a real network with these numbers.
fn is_shared_ipv4(ip: Ipv4Addr, routes: &[Route]) -> bool {
    let [a, b, c, _] = ip.octets();
    let network = Ipv4Net::new_assert(ip, 24);
    let router = Ipv4Addr::new(a, b, c, 2);
    // Only default routes count: one to pods leads through any node.
    let is_way_out = routes.contains(&(Ipv4Net::default(), router));
    let has_way_out = routes.iter().any(|(to, via)| to.prefix_len() == 0 && !via.is_unspecified());
    let is_known = match ip.octets() {
        // A NAT without a way out names no router.
        [10, 0, 2, 15] => is_way_out || !has_way_out,
        [10, 0, 3..=9, 15] | [192, 168, 5, 15] => is_way_out,
        _ => false,
    };
    let prefixes = routes.iter().filter(|(to, _)| to.contains(&ip)).map(|(to, _)| to.prefix_len());
    is_known
        && matches!(prefixes.max(), None | Some(0 | 24))
        && routes.iter().all(|(_, via)| *via == router || !network.contains(via))
}

/// Destination and router.
type Route = (Ipv4Net, Ipv4Addr);

fn parse_route(line: &str) -> Option<Route> {
    let column = |at| {
        let number = u32::from_str_radix(line.split_whitespace().nth(at)?, 16).ok()?;
        Some(Ipv4Addr::from(number.to_ne_bytes()))
    };
    Some((Ipv4Net::with_netmask(column(1)?, column(7)?).ok()?, column(2)?))
}

/// An address of `family` on the interface that has `address`.
pub fn beside(address: IpAddr, family: Family) -> Option<IpAddr> {
    let interface = local::interface_with(address).ok()?.filter(|name| name != HOST_INTERFACE)?;
    lasting(family).into_iter().find(|(name, _)| *name == interface).map(|(_, ip)| ip)
}

/// The lasting addresses with their interfaces, the best first.
pub(super) fn ranked(family: Family) -> Vec<(Reach, String, IpAddr)> {
    let links: Vec<_> = nix::ifaddrs::getifaddrs().into_iter().flatten().collect();
    let rank = |(name, ip): (String, IpAddr)| {
        let flags = links.iter().find(|link| link.interface_name == name)?.flags;
        Some((reach(&name, flags, is_shared(ip)), name, ip))
    };
    let mut all: Vec<_> = lasting(family).into_iter().filter_map(rank).collect();
    all.sort_by_key(|one| one.0);
    all
}

fn reach(interface: &str, flags: InterfaceFlags, is_shared: bool) -> Reach {
    let is_among = |prefixes: &[&str]| prefixes.iter().any(|prefix| interface.starts_with(prefix));
    // Docker names a bridge after the id of its network.
    let is_id = |id: &str| id.len() == 12 && id.bytes().all(|digit| digit.is_ascii_hexdigit());
    if is_among(&OF_CONTAINERS) || interface.strip_prefix("br-").is_some_and(is_id) {
        Reach::Containers
    } else if is_among(&OF_GUESTS)
        || flags.contains(InterfaceFlags::IFF_LOOPBACK)
        || !flags.contains(InterfaceFlags::IFF_UP)
    {
        Reach::Machine
    } else if is_shared {
        Reach::Shared
    } else if flags.contains(InterfaceFlags::IFF_POINTOPOINT) {
        Reach::Vpn
    } else {
        Reach::Network
    }
}

/// The addresses that can be a node's, with their interfaces, the best first.
pub(super) fn lasting(family: Family) -> Vec<(String, IpAddr)> {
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
    fn interfaces_are_ranked() {
        let up = InterfaceFlags::IFF_UP;
        for (name, flags, is_shared, expected) in [
            ("eth0", up, true, Reach::Shared),
            ("eth1", up, false, Reach::Network),
            ("br-lan", up, false, Reach::Network),
            ("wg0", up | InterfaceFlags::IFF_POINTOPOINT, false, Reach::Vpn),
            ("eth2", InterfaceFlags::empty(), false, Reach::Machine),
            ("lo", up | InterfaceFlags::IFF_LOOPBACK, false, Reach::Machine),
            ("virbr0", up, false, Reach::Machine),
            ("br-0123456789ab", up, false, Reach::Containers),
            ("docker0", up, false, Reach::Containers),
            ("skiffvx0", up, false, Reach::Containers),
        ] {
            assert_eq!(reach(name, flags, is_shared), expected, "{name}");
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
            assert_eq!(is_shared_ipv4(ip.parse().unwrap(), &routes), expected, "{ip} {routes:?}");
        }
        let line = "eth0 0001F40A 0205A8C0 0003 0 0 0 00FFFFFF 0 0 0";
        assert_eq!(parse_route(line), Some(route("10.244.1.0/24 via 192.168.5.2")));
        assert!(is_shared("fd17:625c:f037:2:a00:27ff:fe00:1".parse().unwrap()));
    }
}
