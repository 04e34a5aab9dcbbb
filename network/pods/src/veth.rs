//! Connects a pod to its node with a veth pair.
//!
//! A pod has its own network namespace, so it cannot use the node's interfaces. A veth pair is like
//! a virtual cable with an interface at each end. One end is `eth0` in the pod, and the other end
//! is on the node. Each side gets a route that points into the cable:
//!
//! ```text
//!  pod                                node
//!  eth0 10.244.1.7/32  ───────────── skiff0a1b2c3d4e   (no address)
//!  default via 169.254.1.1 onlink     10.244.1.7/32 dev skiff0a1b2c3d4e
//!  169.254.1.1 lladdr <node side>     10.244.1.7 lladdr <pod side>
//! ```
//!
//! There is no bridge. The node routes every packet of a pod, so the proxy's rules see all packets.
//!
//! No interface has the gateway address 169.254.1.1. Instead, each side has a permanent neighbour
//! entry with the MAC address of the other end. This saves an ARP round trip, and needs no
//! `proxy_arp`. IPv6 works in the same way, with a /128 address and the gateway fe80::1.
//!
//! The interface name and the MAC addresses are derived from the pod's UID, so a restarted agent
//! recognizes existing pairs without reading a file. The alias of the node's end stores the pod's
//! addresses, because other software may remove the route.

use std::fs::File;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;

use ipnet::IpNet;
use netlink_packet_route::link::{InfoData, InfoKind, InfoVeth};
use netlink_packet_route::route::RouteScope;
use rtnetlink::{Handle, LinkMessageBuilder, LinkUnspec, LinkVeth};
use sha2::{Digest, Sha256};
use skiff_util::ip::{Family, Ips};

use super::netlink::{
    NetworkInterface, connect_netlink_in_namespace, delete_link, ensure_address, ensure_neighbour,
    ensure_route, find_link, is_no_such_interface, route_to, to_network_error,
};
use super::{NetworkError, sysctl};

/// The IPv4 address of the default gateway in every pod. No interface has this address.
const GATEWAY_V4: Ipv4Addr = Ipv4Addr::new(169, 254, 1, 1);

/// The IPv6 address of the default gateway in every pod.
const GATEWAY_V6: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 1);

/// The name of the network interface inside a pod. Kubernetes uses the same name.
const POD_INTERFACE: &str = "eth0";

/// The index of the loopback interface `lo`, which is the same in every network namespace.
const LOOPBACK_INDEX: u32 = 1;

/// The number of hexadecimal digits in the key that identifies a pod's veth pair.
const KEY_LENGTH: usize = 10;

/// The interface name and the MAC addresses of a pod's veth pair. All are derived from the pod's
/// UID.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct VethPair {
    /// Ten hexadecimal digits from the hash of the pod's UID. This key identifies the pod in the
    /// address pool, and is a part of the interface's name.
    pub(super) key: String,
    /// The name of the veth pair's interface on the node: `skiff`, followed by ten hexadecimal
    /// digits from the hash of the pod's UID.
    pub(super) name: String,
    node_mac: [u8; 6],
    pod_mac: [u8; 6],
}

impl VethPair {
    /// Computes the name and the MAC addresses of the veth pair for the pod with this UID.
    pub(super) fn for_pod(pod_uid: &str) -> Self {
        let digest = Sha256::digest(pod_uid.as_bytes());
        Self::from_key_bytes([digest[0], digest[1], digest[2], digest[3], digest[4]])
    }

    /// Builds the name and the MAC addresses of a pod's veth pair. The input is the first five
    /// bytes of the pod UID's hash.
    fn from_key_bytes(bytes: [u8; 5]) -> Self {
        let key: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        let name = Self::name_for_key(&key);

        // The two MAC addresses differ only in the first byte. Both 0x0a and 0x0e mean that the
        // address is a locally administered unicast address.
        let [a, b, c, d, e] = bytes;
        let node_mac = [0x0a, a, b, c, d, e];
        let pod_mac = [0x0e, a, b, c, d, e];
        Self { key, name, node_mac, pod_mac }
    }

    /// Builds the name and the MAC addresses of a veth pair from its key. Returns `None` if the key
    /// is invalid.
    fn from_key(key: &str) -> Option<Self> {
        if key.len() != KEY_LENGTH {
            return None;
        }
        let number = u64::from_str_radix(key, 16).ok()?;

        // Ten hexadecimal digits were parsed into a `u64`. They make five bytes, so skip the first
        // three bytes, which are zero.
        let [_, _, _, bytes @ ..] = number.to_be_bytes();
        Some(Self::from_key_bytes(bytes))
    }

    /// Returns the name of the node's interface for the veth pair with this key.
    pub(super) fn name_for_key(key: &str) -> String {
        format!("skiff{key}")
    }

    /// Extracts the hash of a pod's UID from the name of the pod's interface. For
    /// `skiff0a1b2c3d4e`, the result is `0a1b2c3d4e`. Returns `None` for the name of any other
    /// interface.
    pub(super) fn key_in_interface_name(name: &str) -> Option<&str> {
        let key = name.strip_prefix("skiff")?;
        let is_lower_case_hex = |byte: u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
        let is_key = key.len() == KEY_LENGTH && key.bytes().all(is_lower_case_hex);
        is_key.then_some(key)
    }
}

/// Identifies the network namespace of a pod. The struct contains no open file, because an open
/// file would keep the namespace alive after the sandbox has exited.
#[derive(Debug, Clone, Copy)]
pub(super) struct PodNamespace {
    /// The process ID of the pod's sandbox.
    pid: u32,
    /// The inode number of the namespace, which distinguishes it from other namespaces.
    inode: u64,
}

impl PodNamespace {
    /// Opens the network namespace of the sandbox process `pid`. Returns the namespace's identity,
    /// and an open file for entering the namespace.
    pub(super) fn open(pid: u32) -> Result<(Self, File), NetworkError> {
        let sandbox_error = |source| NetworkError::Sandbox { pid, source };
        let file = File::open(format!("/proc/{pid}/ns/net")).map_err(sandbox_error)?;
        let inode = file.metadata().map_err(sandbox_error)?.ino();
        Ok((Self { pid, inode }, file))
    }

    /// Opens the pod's network namespace again. Returns `None` if the sandbox has exited.
    pub(super) fn reopen(self) -> Option<File> {
        let (current, file) = Self::open(self.pid).ok()?;

        // The kernel reuses process IDs, so the ID may now belong to a different process.
        if current.inode != self.inode {
            return None;
        }
        Some(file)
    }
}

/// Reads a pod's IP addresses from the alias of its interface on the node. The alias has the form
/// `skiff pod UID ADDRESSES`. Returns `None` for any other alias.
pub(super) fn addresses_in_alias(alias: &str) -> Option<Ips> {
    let uid_and_addresses = alias.strip_prefix("skiff pod ")?;
    let addresses = uid_and_addresses.split(' ').nth(1)?;
    addresses.parse().ok()
}

/// Restores the node's end of a veth pair, after other software has set the interface down or
/// removed its route. Succeeds also if the pair no longer exists.
pub(super) async fn repair_veth_pair(
    node_handle: &Handle,
    key: &str,
    node_end: &NetworkInterface,
    pod_ips: Ips,
) -> Result<(), NetworkError> {
    let Some(pair) = VethPair::from_key(key) else { return Ok(()) };

    let bring_up = LinkUnspec::new_with_ifindex(node_end.index).up().build();
    match node_handle.link().set(bring_up).execute().await {
        Err(err) if is_no_such_interface(&err) => return Ok(()),
        result => result.map_err(to_network_error(&format!("bring {} up", pair.name)))?,
    }

    ensure_routes_to_pod(node_handle, &pair, node_end, pod_ips).await
}

/// Connects the network namespace of a sandbox to the node with a veth pair, and gives the pod its
/// addresses. The call is safe to repeat. A veth pair that leads to an earlier sandbox of the pod
/// is replaced.
pub(super) async fn ensure_veth_pair(
    node_handle: &Handle,
    pair: &VethPair,
    pod_uid: &str,
    namespace: File,
    pod_ips: Ips,
    mtu: u32,
) -> Result<(), NetworkError> {
    // Open a netlink connection inside the pod. If the pod has an IPv6 address, also turn IPv6 on
    // there. It may be off by the machine's default, or because Docker set up the sandbox.
    let mut enable_ipv6 = None;
    if pod_ips.get(Family::V6).is_some() {
        enable_ipv6 = Some(sysctl::ipv6_interface_setting("all", "disable_ipv6", "0"));
    }
    let namespace_copy = namespace.try_clone().map_err(|source| NetworkError::Socket { source })?;
    let pod_handle = connect_netlink_in_namespace(namespace_copy, enable_ipv6).await?;

    // Create the veth pair, unless it already connects the node to this sandbox.
    let mut node_end = find_link(node_handle, &pair.name).await?;
    let mut pod_end = find_link(&pod_handle, POD_INTERFACE).await?;
    if !are_ends_connected(pair, node_end.as_ref(), pod_end.as_ref()) {
        if let Some(stale_end) = &node_end {
            delete_link(node_handle, stale_end).await?;
        }
        create_veth_pair(node_handle, pair, &namespace, mtu).await?;
        node_end = find_link(node_handle, &pair.name).await?;
        pod_end = find_link(&pod_handle, POD_INTERFACE).await?;
    }
    let vanished = || NetworkError::Vanished { name: pair.name.clone() };
    let Some(node_end) = node_end else { return Err(vanished()) };
    let Some(pod_end) = pod_end else { return Err(vanished()) };

    // Bring both ends up, and add the addresses and routes.
    configure_node_side_of_veth(node_handle, pair, pod_uid, &node_end, pod_ips).await?;
    configure_pod_side_of_veth(&pod_handle, pair, &pod_end, pod_ips).await
}

/// Returns whether both interfaces exist, and are the two ends of the veth pair `pair`.
fn are_ends_connected(
    pair: &VethPair,
    node_end: Option<&NetworkInterface>,
    pod_end: Option<&NetworkInterface>,
) -> bool {
    let Some(node_end) = node_end else { return false };
    let Some(pod_end) = pod_end else { return false };
    node_end.peer == Some(pod_end.index)
        && pod_end.peer == Some(node_end.index)
        && pod_end.mac == pair.pod_mac
}

/// Creates a veth pair with one end on the node, and the other end in the pod's `namespace`. The
/// equivalent command is `ip link add NAME type veth peer name eth0 netns FD`.
async fn create_veth_pair(
    node_handle: &Handle,
    pair: &VethPair,
    namespace: &File,
    mtu: u32,
) -> Result<(), NetworkError> {
    // The interfaces are brought up later, because that fails until both ends exist.
    let pod_end = LinkMessageBuilder::<LinkUnspec>::new()
        .name(POD_INTERFACE)
        .address(pair.pod_mac.to_vec())
        .mtu(mtu)
        .setns_by_fd(namespace.as_raw_fd())
        .build();
    let both_ends = LinkMessageBuilder::<LinkVeth>::new_with_info_kind(InfoKind::Veth)
        .name(pair.name.as_str())
        .address(pair.node_mac.to_vec())
        .mtu(mtu)
        .set_info_data(InfoData::Veth(vec![InfoVeth::Peer(pod_end)]))
        .build();

    let action = format!("create the veth pair {}", pair.name);
    node_handle.link().add(both_ends).execute().await.map_err(to_network_error(&action))
}

/// Brings the node's end of a veth pair up, and adds the node's routes to the pod.
async fn configure_node_side_of_veth(
    node_handle: &Handle,
    pair: &VethPair,
    pod_uid: &str,
    node_end: &NetworkInterface,
    pod_ips: Ips,
) -> Result<(), NetworkError> {
    if pod_ips.get(Family::V6).is_some() {
        sysctl::enable_ipv6(&pair.name)?;
    } else {
        sysctl::disable_ipv6(&pair.name)?;
    }

    // Store the pod's addresses in the interface's alias, where a restarted agent can read them.
    let bring_up = LinkUnspec::new_with_ifindex(node_end.index)
        .alias(format!("skiff pod {pod_uid} {pod_ips}"))
        .up()
        .build();
    let action = format!("bring {} up", pair.name);
    node_handle.link().set(bring_up).execute().await.map_err(to_network_error(&action))?;

    ensure_routes_to_pod(node_handle, pair, node_end, pod_ips).await
}

/// Makes the node send the packets for each of the pod's addresses into the pod's veth pair.
async fn ensure_routes_to_pod(
    node_handle: &Handle,
    pair: &VethPair,
    node_end: &NetworkInterface,
    pod_ips: Ips,
) -> Result<(), NetworkError> {
    for ip in pod_ips.iter() {
        // Tell the node the pod's MAC address, so that the node need not ask for it.
        ensure_neighbour(node_handle, node_end.index, ip, &pair.pod_mac).await?;

        // `ip route` shows this route as `10.244.1.7 dev skiff0a1b2c3d4e scope link`.
        let route =
            route_to(ip.into(), None).output_interface(node_end.index).scope(RouteScope::Link);
        ensure_route(node_handle, route.build()).await?;
    }
    Ok(())
}

/// Sets up the network inside the pod: brings the interfaces up, and adds the pod's addresses and
/// default routes.
async fn configure_pod_side_of_veth(
    pod_handle: &Handle,
    pair: &VethPair,
    pod_end: &NetworkInterface,
    pod_ips: Ips,
) -> Result<(), NetworkError> {
    for index in [LOOPBACK_INDEX, pod_end.index] {
        let bring_up = LinkUnspec::new_with_ifindex(index).up().build();
        let request = pod_handle.link().set(bring_up);
        request.execute().await.map_err(to_network_error("bring the pod's interfaces up"))?;
    }

    for ip in pod_ips.iter() {
        ensure_address(pod_handle, pod_end.index, ip).await?;

        // The pod's default route points to a gateway address that no interface really has. Map
        // that address to the MAC address of the node's end of the veth pair, so that the pod sends
        // its packets to the node.
        let family = Family::of(ip);
        let gateway: IpAddr = family.pick(GATEWAY_V4.into(), GATEWAY_V6.into());
        ensure_neighbour(pod_handle, pod_end.index, gateway, &pair.node_mac).await?;

        // Send all packets to the gateway. `onlink` makes the kernel accept a gateway that is
        // outside the pod's subnet.
        let all_addresses = IpNet::new_assert(family.unspecified(), 0);
        let default_route =
            route_to(all_addresses, Some(gateway)).output_interface(pod_end.index).onlink();
        ensure_route(pod_handle, default_route.build()).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_derived_from_the_uid() {
        let pair = VethPair::for_pod("0d5a7b2e-27a1-4f0c-b8a5-3c1f8a9f2c11");
        assert_eq!(
            pair.name.len(),
            15,
            "the kernel allows at most 15 characters in an interface name"
        );
        assert_eq!(VethPair::key_in_interface_name(&pair.name), Some(pair.key.as_str()));
        assert_ne!(pair.node_mac, pair.pod_mac);
        assert_eq!(pair, VethPair::for_pod("0d5a7b2e-27a1-4f0c-b8a5-3c1f8a9f2c11"));
        assert_eq!(
            VethPair::from_key(&pair.key),
            Some(pair.clone()),
            "the key determines the name and the MAC addresses"
        );
        assert_ne!(pair.name, VethPair::for_pod("another").name);
    }

    #[test]
    fn the_alias_stores_the_pods_address() {
        let cases = [
            ("skiff pod 0d5a7b2e 10.244.1.7", Some("10.244.1.7")),
            ("skiff pod 0d5a7b2e 10.244.1.7,fd00::7", Some("10.244.1.7,fd00::7")),
            ("skiff pod 0d5a7b2e", None),
            ("", None),
        ];
        for (alias, ip) in cases {
            assert_eq!(addresses_in_alias(alias), ip.map(|ips| ips.parse().unwrap()), "{alias}");
        }
    }

    #[test]
    fn only_pod_veth_pairs_are_ours() {
        let cases = [
            ("skiff0a1b2c3d4e", Some("0a1b2c3d4e")),
            ("skiffvx0", None),
            ("skiff0a1b2c3d4", None),
            ("skiff0A1B2C3D4E", None),
            ("skifflabswitch0", None),
            ("eth0", None),
        ];
        for (name, key) in cases {
            assert_eq!(VethPair::key_in_interface_name(name), key, "{name}");
        }
    }

    #[test]
    fn attached_means_that_both_ends_are_peers() {
        let pair = VethPair::for_pod("a");
        let node = NetworkInterface {
            index: 7,
            name: pair.name.clone(),
            mac: pair.node_mac.to_vec(),
            mtu: 1500,
            up: true,
            alias: String::new(),
            peer: Some(2),
            tunnel_local: None,
        };
        let pod = NetworkInterface {
            index: 2,
            name: "eth0".into(),
            mac: pair.pod_mac.to_vec(),
            mtu: 1500,
            up: true,
            alias: String::new(),
            peer: Some(7),
            tunnel_local: None,
        };
        let other = NetworkInterface { peer: Some(9), ..pod.clone() };
        assert!(are_ends_connected(&pair, Some(&node), Some(&pod)));
        assert!(
            !are_ends_connected(&pair, Some(&node), Some(&other)),
            "the veth pair leads to another sandbox"
        );
        assert!(!are_ends_connected(&pair, None, Some(&pod)));
        assert!(!are_ends_connected(&pair, Some(&node), None));
    }
}
