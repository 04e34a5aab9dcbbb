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
pub(crate) const OWN_MARK: u32 = 0x751;
/// Packet mark that routes an application's replies to the process.
pub(crate) const REPLY_MARK: u32 = 0x752;
/// Time to live of connections that begin with the mesh's ClientHello.
pub(crate) const MESH_TTL: u32 = 192;

/// [`MESH_TTL`] and the gateway's 255, less a few hops.
const MESH_TTLS: &str = "{ 176-192, 252-255 }";
/// Conntrack zone of deliveries. One may have the addresses and ports of the client's connection.
const ZONE: u16 = 117;
const SYN: &str = "tcp flags & (syn | ack) == syn";
const RESET: &str = "reject with tcp reset";
/// Holds if any socket would take the packet.
const HAS_SOCKET: &str = "socket transparent <= 1";
/// Holds for a SYN that met the NAT chains just before they changed. It is sent again.
const IS_FIRST: &str = "ct status & confirmed == 0";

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
pub(crate) struct Capture {
    pub(crate) listeners: Vec<(Role, SocketAddr)>,
    pub(crate) scope: Scope,
    /// Ports of Services. The other ports of these addresses lead nowhere.
    pub(crate) listed: BTreeSet<SocketAddr>,
    pub(crate) pod_ranges: Vec<IpNet>,
    pub(crate) guarded: Guarded,
}

/// The inputs that are gathered for each load.
pub(crate) struct Facts {
    /// The ports on which the pod listens.
    pub(crate) listening: BTreeSet<u16>,
    /// Whether the kernel has the expression `socket`.
    pub(crate) finds_sockets: bool,
    /// A random number other than zero.
    pub(crate) secret: u32,
}

/// A script with or without the expression `socket`.
pub(crate) fn trial(has_socket: bool) -> String {
    let rule = if has_socket { HAS_SOCKET } else { SYN };
    let chain = format!("chain c {{ type filter hook input priority 0; {rule}; }}");
    format!("table inet skiff-trial {{ {chain}; }}\n")
}

/// One transaction that replaces all rules. Without `capture` the table only carries open
/// connections.
pub(crate) fn plan(own: &[IpAddr], capture: Option<&Capture>, facts: &Facts) -> String {
    // The chains stay: without a NAT chain the kernel stops translating open connections.
    let mut script = Script(format!("add table inet {TABLE}\nflush table inet {TABLE}\n"));
    for (chain, hook) in CHAINS {
        script.0 += &format!("add chain inet {TABLE} {chain} {{ {hook} }}\n");
    }
    script.deliver(own, facts);
    if let Some(capture) = capture {
        script.outbound(capture, facts);
        script.inbound(capture, facts);
    }
    script.0
}

struct Script(String);

impl Script {
    fn outbound(
        &mut self,
        Capture { listeners, scope, listed, pod_ranges, .. }: &Capture,
        facts: &Facts,
    ) {
        // A pod that reaches itself through a Service is a client like any other.
        self.rule("outbound", format!("meta mark {OWN_MARK} oif lo {SYN} goto listeners"));
        for chain in ["outbound", "outbound-guard"] {
            self.rule(chain, "tcp flags & (syn | ack) != syn accept".into());
            self.rule(chain, format!("meta mark {OWN_MARK} accept"));
            self.rule(chain, "oif lo accept".into());
            for address in &scope.exempt {
                self.rule(chain, format!("{} daddr {address} accept", Family::of(*address).nft()));
            }
        }
        for (_, listener) in listeners.iter().filter(|(role, _)| *role == Role::Outbound) {
            let family = Family::of(listener.ip());
            let ip = family.nft();
            let closed = [destinations(family, &scope.refused), unlisted(family, listed)];
            for refused in closed.into_iter().flatten() {
                self.rule("outbound", format!("{refused} accept"));
                self.rule("outbound-guard", format!("{refused} {RESET}"));
            }
            self.knock(family, pod_ranges, facts.secret);
            let ranges = scope.ranges.iter().filter(|range| Family::of(**range) == family);
            let ranges = ranges.map(|range| format!("{ip} daddr {}", range.trunc()));
            for captured in ranges.chain(destinations(family, &scope.captured)) {
                self.rule("outbound", format!("{captured} {SYN} dnat {ip} to {listener}"));
                self.rule("outbound-guard", format!("{captured} {SYN} {IS_FIRST} drop"));
                self.rule("outbound-guard", format!("{captured} {SYN} {RESET}"));
            }
        }
    }

    fn inbound(&mut self, Capture { listeners, guarded, .. }: &Capture, facts: &Facts) {
        // A closed port is not redirected, so that the client is refused. Where the kernel cannot
        // tell, the process accepts the connection and resets it.
        let is_open = if facts.finds_sockets { HAS_SOCKET } else { "" };
        self.rule("inbound", format!("{SYN} {is_open} goto listeners"));
        // Nobody may dial a listener itself: the process would deliver to it for ever.
        for (_, listener) in listeners {
            let address = listener.ip();
            let port = listener.port();
            let to = format!("{} daddr {address} tcp dport {port}", Family::of(address).nft());
            self.rule("listeners", format!("{to} accept"));
            self.rule("handshakes", format!("{to} ct status dnat accept"));
            self.rule("handshakes", format!("{to} {SYN} {RESET}"));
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
            self.rule("listeners", format!("{to} {sender} dnat {ip} to {listener}"));
        }
        self.rule("handshakes", "iif lo accept".into());
        self.rule("handshakes", format!("{SYN} {IS_FIRST} {is_open} drop"));
        self.rule("handshakes", format!("{SYN} {RESET}"));
        // A chain of their own, so that no other packet pays for these rules.
        self.rule("inbound-guard", "tcp flags & syn == syn jump handshakes".into());
        self.rule("inbound-guard", "iif lo accept".into());
        // Conntrack cannot tell who opened a connection from before the table; its port can.
        let is_ours = |port| listeners.iter().any(|(_, listener)| listener.port() == port);
        let ports =
            facts.listening.iter().filter(|port| guarded.contains(**port) && !is_ours(**port));
        if let Some(ports) = set(ports.map(u16::to_string).collect()) {
            self.rule("inbound-guard", format!("tcp dport {ports} tcp flags & rst == 0 {RESET}"));
        }
    }

    /// The process dials the application from the client's address. Replies must not leave.
    fn deliver(&mut self, own: &[IpAddr], facts: &Facts) {
        for own in own {
            let family = Family::of(*own);
            let ip = family.nft();
            let loopback = family.pick("127.0.0.0/8", "::1");
            let foreign = format!("{ip} daddr {own} {ip} saddr != {own} {ip} saddr != {loopback}");
            self.rule("deliver", format!("{foreign} meta l4proto tcp ct original zone set {ZONE}"));
        }
        let reply = format!("ct direction reply ct original zone {ZONE}");
        self.rule("deliver-replies", format!("{reply} meta mark set {REPLY_MARK}"));
        // IPv4 sends no reset from a foreign address, so the application would repeat a late reply
        // for minutes. Each repetition renews the conntrack entry that keeps it inside the pod.
        if facts.finds_sockets {
            let reply = format!("iif lo meta mark {REPLY_MARK}");
            self.rule("inbound-guard", format!("{reply} {HAS_SOCKET} accept"));
            self.rule("inbound-guard", format!("{reply} {RESET}"));
        }
    }

    fn rule(&mut self, chain: &str, rule: String) {
        self.0 += &format!("add rule inet {TABLE} {chain} {rule}\n");
    }
}

/// `ip daddr . tcp dport { 10.96.0.7 . 80, … }`
fn destinations(family: Family, all: &BTreeSet<SocketAddr>) -> Option<String> {
    Some(format!("{} daddr . tcp dport {}", family.nft(), ports(family, all)?))
}

/// `ip daddr { 10.96.0.7, … } ip daddr . tcp dport != { 10.96.0.7 . 80, … }`
fn unlisted(family: Family, listed: &BTreeSet<SocketAddr>) -> Option<String> {
    let mut addresses = Vec::from_iter(listed.iter().map(SocketAddr::ip));
    addresses.retain(|address| Family::of(*address) == family);
    addresses.dedup();
    let ip = family.nft();
    let addresses = set(addresses.iter().map(IpAddr::to_string).collect())?;
    Some(format!("{ip} daddr {addresses} {ip} daddr . tcp dport != {}", ports(family, listed)?))
}

fn ports(family: Family, all: &BTreeSet<SocketAddr>) -> Option<String> {
    let own = all.iter().filter(|one| Family::of(one.ip()) == family);
    set(own.map(|one| format!("{} . {}", one.ip(), one.port())).collect())
}

fn set(elements: Vec<String>) -> Option<String> {
    (!elements.is_empty()).then(|| format!("{{ {} }}", elements.join(", ")))
}
