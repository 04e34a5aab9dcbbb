//! Creates unnamed network namespaces for the tests, and connects them like pods and nodes.

use std::fs::File;
use std::io::Write;
use std::net::{IpAddr, Ipv6Addr};
use std::os::fd::AsRawFd;
use std::process::{Command, Stdio};

use nix::sched::{CloneFlags, setns, unshare};

/// The MAC address of every test interface. All interfaces share it, so that no test has to wait
/// for ARP or neighbour discovery.
const MAC: &str = "02:00:00:00:00:01";

/// The IPv4 and IPv6 address of the host with this number.
pub(crate) fn host_addresses(host: usize) -> [IpAddr; 2] {
    let host = u16::try_from(host + 1).unwrap();
    let [high, low] = host.to_be_bytes();
    [[10, 244, high, low].into(), Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, host).into()]
}

/// Describes a test node. The UID of each test pod is its host number, so the interface of host 1
/// is `skiff1`.
pub(crate) fn test_node(name: &str) -> skiff_network_policy::Node {
    skiff_network_policy::Node {
        name: name.to_owned(),
        addresses: vec![[192, 0, 2, 1].into()],
        cluster_dns: [10, 96, 0, 10].into(),
        interface: |uid| format!("skiff{uid}"),
    }
}

/// Asserts that the ruleset of this thread's namespace can be saved and loaded again at boot. To
/// imitate a boot, the rules are loaded in a new namespace that has no interfaces.
pub(crate) fn assert_rules_load_at_boot() {
    let boot =
        Command::new("sh").args(["-c", "nft list ruleset | unshare --net nft -f -"]).status();
    assert!(boot.unwrap().success());
}

pub(crate) struct Namespace(File);

impl Namespace {
    /// Creates a namespace and moves this thread into it.
    pub(crate) fn new() -> Self {
        unshare(CloneFlags::CLONE_NEWNET).unwrap();
        Self(File::open("/proc/thread-self/ns/net").unwrap())
    }

    pub(crate) fn router() -> Self {
        let namespace = Self::new();
        for (setting, value) in [
            ("ipv4/ip_forward", "1"),
            ("ipv4/conf/all/rp_filter", "0"),
            ("ipv4/conf/default/rp_filter", "0"),
            ("ipv6/conf/all/forwarding", "1"),
            // Do not verify checksums, because the tests send SCTP packets without a checksum.
            ("netfilter/nf_conntrack_checksum", "0"),
            ("netfilter/nf_conntrack_tcp_timeout_close", "0"),
        ] {
            std::fs::write(format!("/proc/sys/net/{setting}"), value).unwrap();
        }
        namespace
    }

    /// Moves this thread into the namespace.
    pub(crate) fn enter(&self) {
        setns(&self.0, CloneFlags::CLONE_NEWNET).unwrap();
    }

    /// Connects the namespace `below` to this namespace with a veth pair. This namespace gets
    /// routes to `hosts`, and `below` gets routes to all test addresses.
    ///
    /// If there is only one host, `below` gets that host's addresses. The calling thread is left in
    /// `below`.
    pub(crate) fn connect(&self, interface: &str, below: &Self, hosts: &[usize]) {
        let path = format!("/proc/{}/fd/{}", std::process::id(), below.0.as_raw_fd());
        let mut upper = format!(
            "link add {interface} address {MAC} type veth peer name eth0 address {MAC} netns {path}\n\
             link set {interface} arp off up\n"
        );
        let mut lower = "link set eth0 arp off up\n".to_owned();
        for address in hosts.iter().flat_map(|host| host_addresses(*host)) {
            upper += &format!("route add {address} dev {interface}\n");
            if hosts.len() == 1 {
                let flag = if address.is_ipv6() { "nodad" } else { "" };
                lower += &format!("address add {address} dev eth0 {flag}\n");
            }
        }
        self.ip(&upper);
        below.ip(&(lower + "route add 10.244.0.0/16 dev eth0\nroute add fd00::/64 dev eth0\n"));
    }

    /// Runs `ip` commands, one per line.
    pub(crate) fn ip(&self, commands: &str) {
        self.enter();
        let mut ip =
            Command::new("ip").args(["-batch", "-"]).stdin(Stdio::piped()).spawn().unwrap();
        ip.stdin.take().unwrap().write_all(commands.as_bytes()).unwrap();
        assert!(ip.wait().unwrap().success(), "{commands}");
    }
}
