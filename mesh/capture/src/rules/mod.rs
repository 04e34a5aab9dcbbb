//! Plans the nftables table in a mesh member's network namespace. This module does no I/O.
//!
//! ```text
//!  application ─ outbound ─▶ proxy ═══ eth0 ═══ inbound ─▶ proxy ─ deliver ─▶ application
//! ```
//!
//! A *delivery* is the connection from the mesh proxy to the server's application.
//!
//! Only SYN packets are redirected, so connections that are older than the table continue
//! unchanged. The NAT chains see only the first packet of a conntrack entry, so a SYN that matches
//! an older entry bypasses them. The chains `outbound-guard` and `inbound-guard` stop such a SYN.
//! The module `knock` adds rules that test whether another pod's port is open before a connection
//! is captured.
//!
//! The rules are built as text, because `nft list ruleset` shows them in the same form. The only
//! values that are inserted into the text are addresses and numbers.

mod knock;

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use skiff_util::ip::Family;

use crate::{Guarded, Role, Scope};

pub(crate) const TABLE: &str = "skiff-mesh";
/// The packet mark of the mesh proxy's outbound sockets. Connections with this mark are not
/// redirected to the proxy. If an application sets the mark, it bypasses the proxy and so has no
/// mesh identity.
pub(crate) const PROXY_MARK: u32 = 0x751;
/// The packet mark that routes an application's replies to the mesh proxy.
pub(crate) const REPLY_MARK: u32 = 0x752;
/// The mesh proxy opens mutual TLS connections with this IP time to live (TTL). The value is
/// unusual, so the receiving pod knows from the first packet that it should expect TLS.
pub(crate) const MESH_TTL: u32 = 192;

/// Mutual TLS connections arrive with one of these TTLs. Members send with [`MESH_TTL`], and the
/// gateway sends with 255. Each router on the way subtracts 1.
const MESH_TTLS: &str = "{ 176-192, 252-255 }";
/// The conntrack zone for the proxy's connections to the application. They need their own zone,
/// because such a connection can have the same addresses and ports as the client's connection.
const DELIVERY_ZONE: u16 = 117;
const SYN: &str = "tcp flags & (syn | ack) == syn";
const RESET: &str = "reject with tcp reset";
/// The nftables condition that matches if any local socket would receive the packet.
const HAS_SOCKET: &str = "socket transparent <= 1";
/// The nftables condition that matches the first packet of a new conntrack entry.
///
/// While the rules are being replaced, a SYN can pass the old NAT rules, and so miss its
/// redirection to the mesh proxy. This condition is used to drop such a SYN. The client then sends
/// it again, and the new rules apply.
const IS_FIRST_PACKET: &str = "ct status & confirmed == 0";

/// The name and the hook of each nftables chain. The NAT chains run before any NAT chains that the
/// pod itself may add.
const CHAINS: [(&str, &str); 8] = [
    ("outbound", "type nat hook output priority -110;"),
    ("outbound-guard", "type filter hook output priority 0;"),
    ("inbound", "type nat hook prerouting priority -110;"),
    ("inbound-guard", "type filter hook input priority 0;"),
    ("handshakes", ""),
    ("listeners", ""),
    ("deliver", "type filter hook output priority -300;"),
    ("deliver-replies", "type route hook output priority -150;"),
];

/// The settings for the nftables rules that redirect a pod's connections to the mesh proxy.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct ProxyRedirectSettings {
    pub(crate) listeners: Vec<(Role, SocketAddr)>,
    pub(crate) scope: Scope,
    /// The address and port of each Service port. Connections to any other port of these addresses
    /// are refused.
    pub(crate) service_ports: BTreeSet<SocketAddr>,
    pub(crate) pod_ranges: Vec<IpNet>,
    pub(crate) restricted_ports: Guarded,
}

/// Values that are determined each time the mesh's nftables rules are loaded. They are the pod's
/// listening ports, a kernel feature and a random number.
pub(crate) struct NftRuleRuntimeValues {
    /// The ports on which the pod listens.
    pub(crate) listening_ports: BTreeSet<u16>,
    /// Whether the kernel supports the nftables expression `socket`.
    pub(crate) supports_socket_expression: bool,
    /// A random number other than zero. Some rules let a connection's first SYN reach the
    /// destination, to test whether its port is open. These rules use this value to falsify the
    /// acknowledgement number of the SYN-ACK, and to correct the sequence number of the client's
    /// reset.
    pub(crate) secret: u32,
}

/// Returns a small nftables script for testing what the kernel supports. The script uses the
/// expression `socket` only if `has_socket` is true.
pub(crate) fn kernel_feature_test_script(has_socket: bool) -> String {
    let rule = if has_socket { HAS_SOCKET } else { SYN };
    let chain = format!("chain c {{ type filter hook input priority 0; {rule}; }}");
    format!("table inet skiff-trial {{ {chain}; }}\n")
}

/// Returns an nftables script that replaces all rules of a pod's table `skiff-mesh` in one
/// transaction.
///
/// `capture` says which connections are redirected to the mesh proxy. If it is `None`, no new
/// connections are redirected, and the rules only keep the open connections working.
pub(crate) fn plan_mesh_nftables_script(
    pod_addresses: &[IpAddr],
    capture: Option<&ProxyRedirectSettings>,
    inputs: &NftRuleRuntimeValues,
) -> String {
    // Always add all chains, even if no new connections are redirected to the proxy. Without a NAT
    // chain, the kernel would stop translating the addresses of open connections.
    let mut script = NftScript(format!("add table inet {TABLE}\nflush table inet {TABLE}\n"));
    for (chain, hook) in CHAINS {
        script.0 += &format!("add chain inet {TABLE} {chain} {{ {hook} }}\n");
    }
    script.add_delivery_rules(pod_addresses, inputs);
    if let Some(capture) = capture {
        script.add_outbound_rules(capture, inputs);
        script.add_inbound_rules(capture, inputs);
    }
    script.0
}

struct NftScript(String);

impl NftScript {
    fn add_outbound_rules(
        &mut self,
        ProxyRedirectSettings { listeners, scope, service_ports, pod_ranges, .. }: &ProxyRedirectSettings,
        inputs: &NftRuleRuntimeValues,
    ) {
        // If a pod connects to itself through a Service, treat that connection like an inbound
        // connection from any other client.
        self.add_rule("outbound", format!("meta mark {PROXY_MARK} oif lo {SYN} goto listeners"));
        for chain in ["outbound", "outbound-guard"] {
            self.add_rule(chain, "tcp flags & (syn | ack) != syn accept".into());
            self.add_rule(chain, format!("meta mark {PROXY_MARK} accept"));
            self.add_rule(chain, "oif lo accept".into());
            for address in &scope.exempt {
                self.add_rule(
                    chain,
                    format!("{} daddr {address} accept", Family::of(*address).nft()),
                );
            }
        }
        for (_, listener) in listeners.iter().filter(|(role, _)| *role == Role::Outbound) {
            let family = Family::of(listener.ip());
            let ip = family.nft();
            let closed = [
                destinations_condition(family, &scope.refused),
                unlisted_ports_condition(family, service_ports),
            ];
            for refused in closed.into_iter().flatten() {
                self.add_rule("outbound", format!("{refused} accept"));
                self.add_rule("outbound-guard", format!("{refused} {RESET}"));
            }
            self.add_open_port_test_rules(family, pod_ranges, inputs.secret);
            let ranges = scope.ranges.iter().filter(|range| Family::of(**range) == family);
            let ranges = ranges.map(|range| format!("{ip} daddr {}", range.trunc()));
            for captured in ranges.chain(destinations_condition(family, &scope.captured)) {
                self.add_rule("outbound", format!("{captured} {SYN} dnat {ip} to {listener}"));
                self.add_rule("outbound-guard", format!("{captured} {SYN} {IS_FIRST_PACKET} drop"));
                self.add_rule("outbound-guard", format!("{captured} {SYN} {RESET}"));
            }
        }
    }

    fn add_inbound_rules(
        &mut self,
        ProxyRedirectSettings { listeners, restricted_ports, .. }: &ProxyRedirectSettings,
        inputs: &NftRuleRuntimeValues,
    ) {
        // Redirect an incoming connection to the proxy only if the application listens on its port.
        // For a closed port, the client then gets "connection refused", as without the mesh. Some
        // kernels cannot check for a listener. There, all connections go to the proxy, which
        // accepts them and resets those for closed ports.
        let is_open = if inputs.supports_socket_expression { HAS_SOCKET } else { "" };
        self.add_rule("inbound", format!("{SYN} {is_open} goto listeners"));
        // Refuse connections that are addressed directly to one of the mesh proxy's own listening
        // ports. The proxy would forward such a connection to that same port, in an endless loop.
        for (_, listener) in listeners {
            let address = listener.ip();
            let port = listener.port();
            let to = format!("{} daddr {address} tcp dport {port}", Family::of(address).nft());
            self.add_rule("listeners", format!("{to} accept"));
            self.add_rule("handshakes", format!("{to} ct status dnat accept"));
            self.add_rule("handshakes", format!("{to} {SYN} {RESET}"));
        }
        for (role, listener) in listeners {
            let family = Family::of(listener.ip());
            let ip = family.nft();
            let sender = match role {
                Role::Outbound => continue,
                Role::Mesh => format!("{ip} {} {MESH_TTLS}", family.pick("ttl", "hoplimit")),
                Role::Plain => String::new(),
            };
            let to = format!("{ip} daddr {} meta l4proto tcp", listener.ip());
            self.add_rule("listeners", format!("{to} {sender} dnat {ip} to {listener}"));
        }
        self.add_rule("handshakes", "iif lo accept".into());
        self.add_rule("handshakes", format!("{SYN} {IS_FIRST_PACKET} {is_open} drop"));
        self.add_rule("handshakes", format!("{SYN} {RESET}"));
        // The handshake rules are in a separate chain, so that they do not slow down packets
        // without the SYN flag.
        self.add_rule("inbound-guard", "tcp flags & syn == syn jump handshakes".into());
        self.add_rule("inbound-guard", "iif lo accept".into());
        // Incoming connections from before the pod joined the mesh bypass the proxy and its access
        // rules. Reset them if access rules restrict their port. Conntrack cannot tell which side
        // opened such a connection. So the connection counts as incoming if the pod listens on its
        // local port.
        let is_mesh_listener = |port| listeners.iter().any(|(_, listener)| listener.port() == port);
        let ports = inputs
            .listening_ports
            .iter()
            .filter(|port| restricted_ports.contains(**port) && !is_mesh_listener(**port));
        if let Some(ports) = format_nft_set(ports.map(u16::to_string).collect()) {
            self.add_rule(
                "inbound-guard",
                format!("tcp dport {ports} tcp flags & rst == 0 {RESET}"),
            );
        }
    }

    /// Adds the rules for the proxy's connections to the application. These connections use the
    /// client's address as their source, so the rules must keep the replies from leaving the pod.
    fn add_delivery_rules(&mut self, pod_addresses: &[IpAddr], inputs: &NftRuleRuntimeValues) {
        for pod_ip in pod_addresses {
            let family = Family::of(*pod_ip);
            let ip = family.nft();
            let loopback = family.pick("127.0.0.0/8", "::1");
            let foreign =
                format!("{ip} daddr {pod_ip} {ip} saddr != {pod_ip} {ip} saddr != {loopback}");
            self.add_rule(
                "deliver",
                format!("{foreign} meta l4proto tcp ct original zone set {DELIVERY_ZONE}"),
            );
        }
        let reply = format!("ct direction reply ct original zone {DELIVERY_ZONE}");
        self.add_rule("deliver-replies", format!("{reply} meta mark set {REPLY_MARK}"));
        // The application may send a reply after the proxy has closed its socket. Add a rule that
        // answers such a reply with a TCP reset.
        //
        // For IPv4, the kernel sends no reset itself, because the proxy used the client's address,
        // which is not local. The application would then retransmit the reply for minutes. Each
        // retransmission would renew the conntrack entry that keeps the reply inside the pod.
        if inputs.supports_socket_expression {
            let reply = format!("iif lo meta mark {REPLY_MARK}");
            self.add_rule("inbound-guard", format!("{reply} {HAS_SOCKET} accept"));
            self.add_rule("inbound-guard", format!("{reply} {RESET}"));
        }
    }

    fn add_rule(&mut self, chain: &str, rule: String) {
        self.0 += &format!("add rule inet {TABLE} {chain} {rule}\n");
    }
}

/// Returns the nftables condition that matches the given destinations, such as
/// `ip daddr . tcp dport { 10.96.0.7 . 80, … }`. Returns `None` if no destination has this IP
/// family.
fn destinations_condition(family: Family, destinations: &BTreeSet<SocketAddr>) -> Option<String> {
    Some(format!(
        "{} daddr . tcp dport {}",
        family.nft(),
        address_and_port_set(family, destinations)?
    ))
}

/// Returns an nftables condition for packets to an unlisted port of a listed address. It matches if
/// `listed` has the destination IP address, but not with the packet's port. Returns `None` if
/// `listed` has no address of this IP family.
///
/// For example: `ip daddr { 10.96.0.7, … } ip daddr . tcp dport != { 10.96.0.7 . 80, … }`
fn unlisted_ports_condition(family: Family, listed: &BTreeSet<SocketAddr>) -> Option<String> {
    let mut addresses = Vec::from_iter(listed.iter().map(SocketAddr::ip));
    addresses.retain(|address| Family::of(*address) == family);
    addresses.dedup();
    let ip = family.nft();
    let addresses = format_nft_set(addresses.iter().map(IpAddr::to_string).collect())?;
    Some(format!(
        "{ip} daddr {addresses} {ip} daddr . tcp dport != {}",
        address_and_port_set(family, listed)?
    ))
}

fn address_and_port_set(family: Family, addresses: &BTreeSet<SocketAddr>) -> Option<String> {
    let of_family = addresses.iter().filter(|address| Family::of(address.ip()) == family);
    format_nft_set(
        of_family.map(|address| format!("{} . {}", address.ip(), address.port())).collect(),
    )
}

fn format_nft_set(elements: Vec<String>) -> Option<String> {
    (!elements.is_empty()).then(|| format!("{{ {} }}", elements.join(", ")))
}
