//! Describes a simulated packet, and evaluates the matches of nftables rules for that packet.
//!
//! The result of a match is yes, no or unknown (`None`). If this module does not understand an
//! expression, the result is unknown. So such an expression never makes a firewall look open.

use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use skiff_network_host::nft::statement::Expr;
use skiff_util::ip::Family;

/// The numeric values of the names that rules use for protocols, ICMPv6 types, TCP flags and
/// conntrack states. As in iptables, conntrack's states and its `dnat` status share one bit mask.
const NAMED_NUMBERS: [(&str, u64); 18] = [
    ("tcp", 6),
    ("udp", 17),
    ("icmpv6", 58),
    ("ipv6-icmp", 58),
    ("nd-neighbor-solicit", 135),
    ("nd-neighbor-advert", 136),
    ("fin", 1),
    ("syn", 2),
    ("rst", 4),
    ("psh", 8),
    ("ack", 16),
    ("urg", 32),
    ("invalid", 1),
    ("established", 2),
    ("related", 4),
    ("new", 8),
    ("dnat", 16),
    ("untracked", 64),
];

/// A simulated packet for testing the host's firewall. It is either the first packet of a
/// connection, or the reply to that packet.
#[derive(Debug, Clone)]
pub struct Packet {
    /// The packet's input interface, or `None` if this machine sends the packet.
    pub input: Option<String>,
    /// The packet's output interface, or `None` if the packet is for this machine.
    pub output: Option<String>,
    /// The protocol, which is `tcp`, `udp` or `icmpv6`. `icmpv6` is used for neighbour discovery,
    /// and the destination port then contains the ICMPv6 message type.
    pub protocol: &'static str,
    /// Address and port of the sender.
    pub source: SocketAddr,
    /// The address and port of the receiver. If the destination is translated (DNAT), this is the
    /// destination after the translation.
    pub destination: SocketAddr,
    /// Whether the service proxy has translated the destination of the packet's connection (DNAT).
    pub is_translated: bool,
    /// Whether the packet is a reply, so that conntrack treats its connection as established.
    pub is_reply: bool,
}

/// The value that an nftables expression, such as `tcp dport`, has for one packet.
#[derive(Debug)]
pub(super) enum FieldValue<'a> {
    Number(u64),
    Name(&'a str),
    Address(IpAddr),
    Tuple(Vec<FieldValue<'a>>),
    /// The expression reads the header of a protocol that the packet does not have. No comparison
    /// matches in this case, not even `!=`.
    Absent,
}

impl Packet {
    /// Creates a packet that this machine sends to a web server on the internet, without using a
    /// VPN tunnel.
    pub fn to_the_web(family: Family) -> Self {
        // Choose the IP address for a simulated packet to the internet, which is never really sent.
        // Firewalls often block the ranges that are reserved for documentation, so use an address
        // just outside them.
        let ip: IpAddr = match family {
            Family::V4 => [203, 0, 114, 1].into(),
            Family::V6 => [0x2001, 0xdb9, 0, 0, 0, 0, 0, 1].into(),
        };
        let source = (ip, 45678).into();
        let destination = (ip, 443).into();
        let input = None;
        let output = Some("eth0".into());
        let protocol = "tcp";
        Self { input, output, protocol, source, destination, is_translated: false, is_reply: false }
    }

    /// Returns the reply to this packet, which travels in the opposite direction.
    pub fn reply(&self) -> Self {
        let input = self.output.clone();
        let output = self.input.clone();
        let source = self.destination;
        let destination = self.source;
        Self { input, output, source, destination, is_reply: true, ..*self }
    }

    /// Returns the IP family of the packet.
    pub fn family(&self) -> Family {
        Family::of(self.source.ip())
    }

    /// Evaluates the nftables match `LEFT OP RIGHT` for this packet. Returns `None` if the result
    /// is unknown.
    pub(super) fn evaluate_match(&self, left: &Expr, op: &str, right: &Expr) -> Option<bool> {
        // The nftables matches `fib … exists` and `fib … missing` ask whether the routing table has
        // a route for the packet. Skiff simulates only packets that have a route, so evaluate these
        // matches as if the route exists.
        let expects_route = match right {
            Expr::Bool(exists) => Some(*exists),
            Expr::Text(text) if text == "0" => Some(false),
            _ => None,
        };
        if matches!(left, Expr::Fib { .. })
            && let Some(expects_route) = expects_route
        {
            let is_negated = op == "!=";
            return Some(expects_route != is_negated);
        }
        let is_bit_mask = matches!(right, Expr::Number(_) | Expr::Text(_) | Expr::List(_));
        Some(match (self.evaluate_expression(left)?, op) {
            (FieldValue::Absent, _) => false,
            (FieldValue::Number(bits), "in") if is_bit_mask => {
                bits & parse_number_or_flags(right)? != 0
            }
            (FieldValue::Number(bits), "!") => bits & parse_number_or_flags(right)? == 0,
            (FieldValue::Number(actual), "<") => actual < parse_number_or_flags(right)?,
            (FieldValue::Number(actual), "<=") => actual <= parse_number_or_flags(right)?,
            (FieldValue::Number(actual), ">") => actual > parse_number_or_flags(right)?,
            (FieldValue::Number(actual), ">=") => actual >= parse_number_or_flags(right)?,
            (field, "==" | "in") => field.matches_value(right)?,
            (field, "!=") => !field.matches_value(right)?,
            _ => return None,
        })
    }

    /// Returns the value of an nftables expression for this packet, or `None` if it is unknown.
    pub(super) fn evaluate_expression(&self, expression: &Expr) -> Option<FieldValue<'_>> {
        match expression {
            Expr::Meta { key } => self.meta_field(key),
            Expr::Ct { key } => self.conntrack_field(key),
            Expr::Payload { protocol, field } => self.header_field(protocol, field),
            Expr::Fib { flags, result } if result == "type" => {
                let of_source = flags.as_ref().is_some_and(|flags| flags.mentions("saddr"));
                let side = if of_source { &self.input } else { &self.output };
                let is_local = side.as_deref().is_none_or(|name| name == "lo");
                Some(FieldValue::Name(if is_local { "local" } else { "unicast" }))
            }
            Expr::Concat(parts) => {
                let parts = parts.iter().map(|part| self.evaluate_expression(part));
                Some(FieldValue::Tuple(parts.collect::<Option<_>>()?))
            }
            Expr::And(operands) => {
                let [field, mask, ..] = operands.as_slice() else { return None };
                match self.evaluate_expression(field)? {
                    FieldValue::Number(bits) => {
                        Some(FieldValue::Number(bits & parse_number_or_flags(mask)?))
                    }
                    FieldValue::Absent => Some(FieldValue::Absent),
                    _ => None,
                }
            }
            _ => None,
        }
    }

    fn meta_field(&self, key: &str) -> Option<FieldValue<'_>> {
        Some(match key {
            "iifname" | "iif" => FieldValue::Name(self.input.as_deref().unwrap_or_default()),
            "oifname" | "oif" => FieldValue::Name(self.output.as_deref().unwrap_or_default()),
            "l4proto" => FieldValue::Number(protocol_or_flag_number(self.protocol)),
            "nfproto" => FieldValue::Name(self.family().pick("ipv4", "ipv6")),
            "protocol" => FieldValue::Name(self.family().nft()),
            "pkttype" => FieldValue::Name("host"),
            _ => return None,
        })
    }

    fn conntrack_field(&self, key: &str) -> Option<FieldValue<'_>> {
        let state = protocol_or_flag_number(match self.protocol {
            "icmpv6" => "untracked",
            _ if self.is_reply => "established",
            _ => "new",
        });
        let status = if self.is_translated { protocol_or_flag_number("dnat") } else { 0 };
        Some(FieldValue::Number(match key {
            "state" => state,
            "status" => status,
            "ctstate" => state | status,
            _ => return None,
        }))
    }

    fn header_field(&self, protocol: &str, field: &str) -> Option<FieldValue<'_>> {
        if ["ether", "vlan"].contains(&protocol) {
            return None;
        }
        if !["th", self.protocol, self.family().nft()].contains(&protocol) {
            return Some(FieldValue::Absent);
        }
        Some(match field {
            "saddr" => FieldValue::Address(self.source.ip()),
            "daddr" => FieldValue::Address(self.destination.ip()),
            "sport" => FieldValue::Number(self.source.port().into()),
            "dport" | "type" => FieldValue::Number(self.destination.port().into()),
            "protocol" | "nexthdr" => FieldValue::Number(protocol_or_flag_number(self.protocol)),
            "frag-off" | "code" => FieldValue::Number(0),
            "hoplimit" if self.protocol == "icmpv6" => FieldValue::Number(255),
            "flags" if self.is_reply => {
                FieldValue::Number(protocol_or_flag_number("syn") | protocol_or_flag_number("ack"))
            }
            "flags" => FieldValue::Number(protocol_or_flag_number("syn")),
            _ => return None,
        })
    }
}

impl FieldValue<'_> {
    /// Returns whether this field equals `value`, or is contained in `value` if that is a set, a
    /// range or a prefix. Returns `None` if the result is unknown.
    pub(super) fn matches_value(&self, value: &Expr) -> Option<bool> {
        let (first, last) = match value {
            Expr::Range(ends) => (&ends[0], &ends[1]),
            _ => (value, value),
        };
        let address = |value: &Expr| value.as_text()?.parse::<IpAddr>().ok();
        Some(match (self, value) {
            (_, Expr::Set(elements)) => {
                any_true_or_unknown(elements.iter().map(|element| self.matches_value(element)))?
            }
            (_, Expr::Elem { val, .. }) => self.matches_value(val)?,
            (_, Expr::Text(text)) if text == "*" => true,
            (Self::Absent, _) => false,
            (Self::Number(actual), _) => {
                (parse_number_or_flags(first)?..=parse_number_or_flags(last)?).contains(actual)
            }
            (Self::Address(actual), Expr::Prefix { addr, len }) => {
                IpNet::new(addr.parse().ok()?, *len).ok()?.contains(actual)
            }
            (Self::Address(actual), _) => (address(first)?..=address(last)?).contains(actual),
            (Self::Name(actual), Expr::Text(name)) => match name.strip_suffix('*') {
                Some(start) => actual.starts_with(start),
                None => *actual == name.as_str(),
            },
            (Self::Tuple(fields), Expr::Concat(values)) => {
                // The rule compares several packet fields at once, as in `ip daddr . tcp dport`.
                // The comparison is true unless one of the fields differs from the rule's value for
                // that field.
                let pairs = fields.iter().zip(values);
                let differences =
                    pairs.map(|(field, value)| field.matches_value(value).map(|same| !same));
                !any_true_or_unknown(differences)?
            }
            (Self::Name(_) | Self::Tuple(_), _) => return None,
        })
    }
}

/// Returns `Some(true)` if any result is true. Otherwise returns `None` if any result is unknown,
/// and `Some(false)` if all results are false.
fn any_true_or_unknown(results: impl Iterator<Item = Option<bool>>) -> Option<bool> {
    let results: Vec<_> = results.collect();
    if results.contains(&Some(true)) {
        Some(true)
    } else if results.contains(&None) {
        None
    } else {
        Some(false)
    }
}

/// Returns the number for a name such as `tcp` or `syn`. Returns 0 for the names of protocols and
/// flags that a simulated packet never has.
fn protocol_or_flag_number(name: &str) -> u64 {
    NAMED_NUMBERS.iter().find(|(known, _)| *known == name).map_or(0, |(_, number)| *number)
}

fn parse_number_or_flags(value: &Expr) -> Option<u64> {
    match value {
        Expr::Number(number) => Some(*number),
        Expr::Text(name) => Some(name.parse().unwrap_or_else(|_| protocol_or_flag_number(name))),
        Expr::List(flags) | Expr::Or(flags) => {
            flags.iter().try_fold(0, |all, flag| Some(all | parse_number_or_flags(flag)?))
        }
        _ => None,
    }
}
