//! Plans the nftables table in a member's network namespace. Pure.
//!
//! ```text
//!  application ─ outbound ─▶ process ═══ eth0 ═══ inbound ─▶ process ─ deliver ─▶ application
//! ```
//!
//! Only a SYN is redirected, so connections from before the table go on. The NAT chains see
//! only the first packet of a conntrack entry; the two `guard` chains stop a SYN that an older
//! entry carries past them. `knock` first tries the port of another pod.
//!
//! The rules are text because that is the form in which `nft list ruleset` shows them. They
//! contain only addresses and numbers.

mod knock;

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use skiff_ip::Family;

use crate::{Guarded, Role, Scope};

pub(crate) const TABLE: &str = "skiff-mesh";
/// Packet mark of the process's outbound sockets. A pod that sets it loses its identity.
pub(crate) const PROXY_MARK: u32 = 0x751;
/// Packet mark that routes an application's replies to the process.
pub(crate) const REPLY_MARK: u32 = 0x752;
/// Time to live of connections that begin with the mesh's ClientHello.
pub(crate) const MESH_TTL: u32 = 192;

/// [`MESH_TTL`] and the gateway's 255, less a few hops.
const MESH_TTLS: &str = "{ 176-192, 252-255 }";
/// Conntrack zone of deliveries. One may have the addresses and ports of the client's connection.
const DELIVERY_ZONE: u16 = 117;
const SYN: &str = "tcp flags & (syn | ack) == syn";
const RESET: &str = "reject with tcp reset";
/// Holds if any socket would take the packet.
const HAS_SOCKET: &str = "socket transparent <= 1";
/// Holds for a SYN that met the NAT chains just before they changed. It is sent again.
const IS_FIRST_PACKET: &str = "ct status & confirmed == 0";

/// Name and hook of each chain. The NAT chains come before those that a pod may add.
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

/// The inputs of the rules that redirect.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct CaptureSettings {
    pub(crate) listeners: Vec<(Role, SocketAddr)>,
    pub(crate) scope: Scope,
    /// Ports of Services. The other ports of these addresses lead nowhere.
    pub(crate) service_ports: BTreeSet<SocketAddr>,
    pub(crate) pod_ranges: Vec<IpNet>,
    pub(crate) restricted_ports: Guarded,
}

/// The inputs that are gathered for each load.
pub(crate) struct LoadTimeInputs {
    /// The ports on which the pod listens.
    pub(crate) listening_ports: BTreeSet<u16>,
    /// Whether the kernel has the expression `socket`.
    pub(crate) supports_socket_expression: bool,
    /// A random number other than zero.
    pub(crate) secret: u32,
}

/// A script with or without the expression `socket`.
pub(crate) fn support_test_script(has_socket: bool) -> String {
    let rule = if has_socket { HAS_SOCKET } else { SYN };
    let chain = format!("chain c {{ type filter hook input priority 0; {rule}; }}");
    format!("table inet skiff-trial {{ {chain}; }}\n")
}

/// One transaction that replaces all rules. Without `capture` the table only carries open
/// connections.
pub(crate) fn plan_script(
    pod_addresses: &[IpAddr],
    capture: Option<&CaptureSettings>,
    inputs: &LoadTimeInputs,
) -> String {
    // The chains stay: without a NAT chain the kernel stops translating open connections.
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
        CaptureSettings { listeners, scope, service_ports, pod_ranges, .. }: &CaptureSettings,
        inputs: &LoadTimeInputs,
    ) {
        // A pod that reaches itself through a Service is a client like any other.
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
            self.add_knock_rules(family, pod_ranges, inputs.secret);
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
        CaptureSettings { listeners, restricted_ports, .. }: &CaptureSettings,
        inputs: &LoadTimeInputs,
    ) {
        // A closed port is not redirected, so that the client is refused. Where the kernel cannot
        // tell, the process accepts the connection and resets it.
        let is_open = if inputs.supports_socket_expression { HAS_SOCKET } else { "" };
        self.add_rule("inbound", format!("{SYN} {is_open} goto listeners"));
        // Nobody may dial a listener itself: the process would deliver to it for ever.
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
        // A chain of their own, so that no other packet pays for these rules.
        self.add_rule("inbound-guard", "tcp flags & syn == syn jump handshakes".into());
        self.add_rule("inbound-guard", "iif lo accept".into());
        // Conntrack cannot tell who opened a connection from before the table; its port can.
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

    /// The process dials the application from the client's address. Replies must not leave.
    fn add_delivery_rules(&mut self, pod_addresses: &[IpAddr], inputs: &LoadTimeInputs) {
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
        // IPv4 sends no reset from a foreign address, so the application would repeat a late reply
        // for minutes. Each repetition renews the conntrack entry that keeps it inside the pod.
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

/// `ip daddr . tcp dport { 10.96.0.7 . 80, … }`
fn destinations_condition(family: Family, destinations: &BTreeSet<SocketAddr>) -> Option<String> {
    Some(format!(
        "{} daddr . tcp dport {}",
        family.nft(),
        address_and_port_set(family, destinations)?
    ))
}

/// `ip daddr { 10.96.0.7, … } ip daddr . tcp dport != { 10.96.0.7 . 80, … }`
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
