//! Veth pair between the node and a pod's sandbox.
//!
//! ```text
//!  pod                                node
//!  eth0 10.244.1.7/32  ───────────── skiff0a1b2c3d4e   (no address)
//!  default via 169.254.1.1 onlink     10.244.1.7/32 dev skiff0a1b2c3d4e
//!  169.254.1.1 lladdr <node side>     10.244.1.7 lladdr <pod side>
//! ```
//!
//! There is no bridge: the node routes every packet of a pod, so the proxy's rules see
//! all of them. 169.254.1.1 does not exist; permanent neighbour entries on both sides
//! resolve it, which saves an ARP round trip and needs no `proxy_arp`. IPv6 works in
//! the same way, with a /128 and the gateway fe80::1.
//!
//! Names and MAC addresses are derived from the pod's UID, so a restarted agent
//! recognizes existing pairs without a file. The alias of the node's side stores the
//! pod's address, because other programs may remove the route.

use std::fs::File;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::unix::fs::MetadataExt;

use ipnet::IpNet;
use netlink_packet_route::link::{InfoData, InfoKind, InfoVeth};
use netlink_packet_route::route::RouteScope;
use rtnetlink::{Handle, LinkMessageBuilder, LinkUnspec, LinkVeth};
use sha2::{Digest, Sha256};
use skiff_ip::{Family, Ips};

use super::netlink::{
    Link, connect_in, delete_link, ensure_address, ensure_neighbour, ensure_route, failed, is_gone,
    link_named, route_to,
};
use super::{NetworkError, sysctl};

/// The default gateway of all pods.
const GATEWAY: Ipv4Addr = Ipv4Addr::new(169, 254, 1, 1);
const GATEWAY_V6: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 1);

/// The pod side's name, as in every Kubernetes pod.
const POD_INTERFACE: &str = "eth0";

/// Names and MAC addresses of a pod's veth pair.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct VethPair {
    /// Ten hex digits: the key in the address pool and the suffix of the interface's
    /// name.
    pub(super) key: String,
    /// The node side's name.
    pub(super) name: String,
    node_mac: [u8; 6],
    pod_mac: [u8; 6],
}

impl VethPair {
    /// The veth pair of the pod with this UID.
    pub(super) fn of(pod_uid: &str) -> Self {
        let digest = Sha256::digest(pod_uid.as_bytes());
        Self::with_key([digest[0], digest[1], digest[2], digest[3], digest[4]])
    }

    fn with_key(bytes: [u8; 5]) -> Self {
        let key: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        // 0a and 0e mark locally administered unicast addresses, one for each side.
        let [a, b, c, d, e] = bytes;
        let mac = |first| [first, a, b, c, d, e];
        Self { name: format!("skiff{key}"), key, node_mac: mac(0x0a), pod_mac: mac(0x0e) }
    }

    fn of_key(key: &str) -> Option<Self> {
        let number = u64::from_str_radix(key, 16).ok().filter(|_| key.len() == 10)?;
        let [_, _, _, bytes @ ..] = number.to_be_bytes();
        Some(Self::with_key(bytes))
    }

    /// The key in an interface's name, if it belongs to a pod's veth pair.
    pub(super) fn key_in_name(name: &str) -> Option<&str> {
        let key = name.strip_prefix("skiff")?;
        let is_hex = |byte: u8| byte.is_ascii_digit() || (b'a'..=b'f').contains(&byte);
        (key.len() == 10 && key.bytes().all(is_hex)).then_some(key)
    }
}

/// The network namespace of a pod. No descriptor is kept, which would keep it alive.
#[derive(Debug, Clone, Copy)]
pub(super) struct PodNamespace {
    pid: u32,
    inode: u64,
}

impl PodNamespace {
    /// Opens the namespace of a sandbox's process.
    pub(super) fn open(pid: u32) -> Result<(Self, File), NetworkError> {
        let gone = |source| NetworkError::Sandbox { pid, source };
        let file = File::open(format!("/proc/{pid}/ns/net")).map_err(gone)?;
        Ok((Self { pid, inode: file.metadata().map_err(gone)?.ino() }, file))
    }

    /// Opens it again, unless the sandbox has ended; process ids are reused.
    pub(super) fn reopen(self) -> Option<File> {
        let (now, file) = Self::open(self.pid).ok()?;
        (now.inode == self.inode).then_some(file)
    }
}

/// The pod's addresses in the alias of the node's side.
pub(super) fn addresses_in_alias(alias: &str) -> Option<Ips> {
    alias.strip_prefix("skiff pod ")?.split(' ').nth(1)?.parse().ok()
}

/// Restores the node's side after another program set it down or removed its route. A
/// missing pair is fine.
pub(super) async fn repair_veth_pair(
    node: &Handle,
    key: &str,
    end: &Link,
    ips: Ips,
) -> Result<(), NetworkError> {
    let Some(pair) = VethPair::of_key(key) else { return Ok(()) };
    let up = LinkMessageBuilder::<LinkUnspec>::new().index(end.index).up().build();
    match node.link().set(up).execute().await {
        Err(err) if is_gone(&err) => return Ok(()),
        other => other.map_err(failed(&format!("bring {} up", pair.name)))?,
    }
    lead_to_pod(node, &pair, end, ips).await
}

/// Connects a sandbox's `namespace` and gives the pod its addresses. Safe to
/// repeat; a pair to an earlier sandbox is replaced.
pub(super) async fn ensure_veth_pair(
    node: &Handle,
    pair: &VethPair,
    pod_uid: &str,
    namespace: File,
    ips: Ips,
    mtu: u32,
) -> Result<(), NetworkError> {
    // IPv6 may be off: by the machine's default, or in a sandbox whose network Docker set up.
    let ipv6 = ips.get(Family::V6).map(|_| sysctl::of_interface("all", "disable_ipv6", "0"));
    let copy = namespace.try_clone().map_err(|source| NetworkError::Socket { source })?;
    let pod = connect_in(copy, ipv6).await?;

    let mut node_end = link_named(node, &pair.name).await?;
    let mut pod_end = link_named(&pod, POD_INTERFACE).await?;
    if !is_plugged(pair, node_end.as_ref(), pod_end.as_ref()) {
        if let Some(stale) = &node_end {
            delete_link(node, stale).await?;
        }
        create_pair(node, pair, &namespace, mtu).await?;
        node_end = link_named(node, &pair.name).await?;
        pod_end = link_named(&pod, POD_INTERFACE).await?;
    }
    let (Some(node_end), Some(pod_end)) = (node_end, pod_end) else {
        return Err(NetworkError::Vanished { name: pair.name.clone() });
    };
    configure_node_end(node, pair, pod_uid, &node_end, ips).await?;
    configure_pod_end(&pod, pair, &pod_end, ips).await
}

/// Whether both ends exist and are peers.
fn is_plugged(pair: &VethPair, node_end: Option<&Link>, pod_end: Option<&Link>) -> bool {
    let (Some(node_end), Some(pod_end)) = (node_end, pod_end) else { return false };
    node_end.peer == Some(pod_end.index)
        && pod_end.peer == Some(node_end.index)
        && pod_end.mac == pair.pod_mac
}

/// Creates the pair with its pod side already inside the sandbox:
/// `ip link add NAME type veth peer name eth0 netns FD`.
async fn create_pair(
    node: &Handle,
    pair: &VethPair,
    namespace: &File,
    mtu: u32,
) -> Result<(), NetworkError> {
    use std::os::fd::AsRawFd;
    // Not up yet: that would fail before both ends exist.
    let peer = LinkMessageBuilder::<LinkUnspec>::new()
        .name(POD_INTERFACE)
        .address(pair.pod_mac.to_vec())
        .mtu(mtu)
        .setns_by_fd(namespace.as_raw_fd())
        .build();
    let message = LinkMessageBuilder::<LinkVeth>::new_with_info_kind(InfoKind::Veth)
        .name(pair.name.as_str())
        .address(pair.node_mac.to_vec())
        .mtu(mtu)
        .set_info_data(InfoData::Veth(InfoVeth::Peer(peer)))
        .build();
    let what = format!("create the veth pair {}", pair.name);
    node.link().add(message).execute().await.map_err(failed(&what))
}

async fn configure_node_end(
    node: &Handle,
    pair: &VethPair,
    pod_uid: &str,
    end: &Link,
    ips: Ips,
) -> Result<(), NetworkError> {
    match ips.get(Family::V6) {
        Some(_) => sysctl::enable_ipv6(&pair.name)?,
        None => sysctl::disable_ipv6(&pair.name)?,
    }
    let up = LinkMessageBuilder::<LinkUnspec>::new()
        .index(end.index)
        .alias(format!("skiff pod {pod_uid} {ips}"))
        .up()
        .build();
    let what = format!("bring {} up", pair.name);
    node.link().set(up).execute().await.map_err(failed(&what))?;
    lead_to_pod(node, pair, end, ips).await
}

/// Adds the node's neighbour entry and route for a pod.
async fn lead_to_pod(
    node: &Handle,
    pair: &VethPair,
    end: &Link,
    ips: Ips,
) -> Result<(), NetworkError> {
    for ip in ips.iter() {
        ensure_neighbour(node, end.index, ip, &pair.pod_mac).await?;
        let route = route_to(ip.into(), None).output_interface(end.index).scope(RouteScope::Link);
        ensure_route(node, route.build()).await?;
    }
    Ok(())
}

async fn configure_pod_end(
    pod: &Handle,
    pair: &VethPair,
    end: &Link,
    ips: Ips,
) -> Result<(), NetworkError> {
    // Index 1 is `lo` in every network namespace.
    for index in [1, end.index] {
        let up = LinkMessageBuilder::<LinkUnspec>::new().index(index).up().build();
        pod.link().set(up).execute().await.map_err(failed("bring the pod's interfaces up"))?;
    }
    for ip in ips.iter() {
        let family = Family::of(ip);
        let gateway: IpAddr = family.pick(GATEWAY.into(), GATEWAY_V6.into());
        ensure_address(pod, end.index, ip).await?;
        ensure_neighbour(pod, end.index, gateway, &pair.node_mac).await?;
        let default = route_to(IpNet::new_assert(family.unspecified(), 0), Some(gateway));
        ensure_route(pod, default.output_interface(end.index).onlink().build()).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_derived_from_the_uid() {
        let pair = VethPair::of("0d5a7b2e-27a1-4f0c-b8a5-3c1f8a9f2c11");
        assert_eq!(pair.name.len(), 15, "the kernel's limit");
        assert_eq!(VethPair::key_in_name(&pair.name), Some(pair.key.as_str()));
        assert_ne!(pair.node_mac, pair.pod_mac);
        assert_eq!(pair, VethPair::of("0d5a7b2e-27a1-4f0c-b8a5-3c1f8a9f2c11"));
        assert_eq!(VethPair::of_key(&pair.key), Some(pair.clone()), "the key tells all of it");
        assert_ne!(pair.name, VethPair::of("another").name);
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
            assert_eq!(VethPair::key_in_name(name), key, "{name}");
        }
    }

    #[test]
    fn attached_means_that_both_ends_are_peers() {
        let pair = VethPair::of("a");
        let node = Link {
            index: 7,
            name: pair.name.clone(),
            mac: pair.node_mac.to_vec(),
            mtu: 1500,
            up: true,
            alias: String::new(),
            peer: Some(2),
            tunnel_local: None,
        };
        let pod = Link {
            index: 2,
            name: "eth0".into(),
            mac: pair.pod_mac.to_vec(),
            mtu: 1500,
            up: true,
            alias: String::new(),
            peer: Some(7),
            tunnel_local: None,
        };
        let other = Link { peer: Some(9), ..pod.clone() };
        assert!(is_plugged(&pair, Some(&node), Some(&pod)));
        assert!(!is_plugged(&pair, Some(&node), Some(&other)), "plugged into another sandbox");
        assert!(!is_plugged(&pair, None, Some(&pod)));
        assert!(!is_plugged(&pair, Some(&node), None));
    }
}
