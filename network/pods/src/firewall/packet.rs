//! Describes a simulated packet, and evaluates the matches of nftables rules for that packet.
//!
//! The result of a match is yes, no or unknown (`None`). If this module does not understand an
//! expression, the result is unknown. So such an expression never makes a firewall look open.

use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use serde_json::Value;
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
    pub fn to_the_web(is_ipv6: bool) -> Self {
        // Choose the IP address for a simulated packet to the internet, which is never really sent.
        // Firewalls often block the ranges that are reserved for documentation, so use an address
        // just outside them.
        let ip: IpAddr = if is_ipv6 {
            [0x2001, 0xdb9, 0, 0, 0, 0, 0, 1].into()
        } else {
            [203, 0, 114, 1].into()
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
    pub(super) fn evaluate_match(&self, left: &Value, op: &str, right: &Value) -> Option<bool> {
        // The nftables matches `fib … exists` and `fib … missing` ask whether the routing table has
        // a route for the packet. Skiff simulates only packets that have a route, so evaluate these
        // matches as if the route exists.
        let expects_route = right.as_bool().or((right == "0").then_some(false));
        if left.get("fib").is_some()
            && let Some(expects_route) = expects_route
        {
            let is_negated = op == "!=";
            return Some(expects_route != is_negated);
        }
        Some(match (self.evaluate_expression(left)?, op) {
            (FieldValue::Absent, _) => false,
            (FieldValue::Number(bits), "in") if !right.is_object() => {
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
    pub(super) fn evaluate_expression(&self, expression: &Value) -> Option<FieldValue<'_>> {
        let (kind, body) = expression.as_object()?.iter().next()?;
        let state = protocol_or_flag_number(match self.protocol {
            "icmpv6" => "untracked",
            _ if self.is_reply => "established",
            _ => "new",
        });
        let status = if self.is_translated { protocol_or_flag_number("dnat") } else { 0 };
        Some(match (kind.as_str(), body["key"].as_str().unwrap_or_default()) {
            ("meta", "iifname" | "iif") => {
                FieldValue::Name(self.input.as_deref().unwrap_or_default())
            }
            ("meta", "oifname" | "oif") => {
                FieldValue::Name(self.output.as_deref().unwrap_or_default())
            }
            ("meta", "l4proto") => FieldValue::Number(protocol_or_flag_number(self.protocol)),
            ("meta", "nfproto") => FieldValue::Name(self.family().pick("ipv4", "ipv6")),
            ("meta", "protocol") => FieldValue::Name(self.family().nft()),
            ("meta", "pkttype") => FieldValue::Name("host"),
            ("ct", "state") => FieldValue::Number(state),
            ("ct", "status") => FieldValue::Number(status),
            ("ct", "ctstate") => FieldValue::Number(state | status),
            ("payload", _) => {
                self.header_field(body["protocol"].as_str()?, body["field"].as_str()?)?
            }
            ("fib", _) if body["result"] == "type" => {
                let of_source = body["flags"].to_string().contains("saddr");
                let side = if of_source { &self.input } else { &self.output };
                let is_local = side.as_deref().is_none_or(|name| name == "lo");
                FieldValue::Name(if is_local { "local" } else { "unicast" })
            }
            ("concat", _) => {
                let parts = body.as_array()?.iter().map(|part| self.evaluate_expression(part));
                FieldValue::Tuple(parts.collect::<Option<_>>()?)
            }
            ("&", _) => match self.evaluate_expression(&body[0])? {
                FieldValue::Number(bits) => {
                    FieldValue::Number(bits & parse_number_or_flags(&body[1])?)
                }
                FieldValue::Absent => FieldValue::Absent,
                _ => return None,
            },
            _ => return None,
        })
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
    pub(super) fn matches_value(&self, value: &Value) -> Option<bool> {
        if let Some(set) = value["set"].as_array() {
            return any_true_or_unknown(set.iter().map(|element| self.matches_value(element)));
        }
        if let Some(element) = value.get("elem") {
            return self.matches_value(&element["val"]);
        }
        let (first, last) = value.get("range").map_or((value, value), |ends| (&ends[0], &ends[1]));
        let address = |value: &Value| value.as_str()?.parse::<IpAddr>().ok();
        Some(match (self, value.get("prefix")) {
            _ if value == "*" => true,
            (Self::Absent, _) => false,
            (Self::Number(actual), _) => {
                (parse_number_or_flags(first)?..=parse_number_or_flags(last)?).contains(actual)
            }
            (Self::Address(actual), None) => (address(first)?..=address(last)?).contains(actual),
            (Self::Address(actual), Some(prefix)) => {
                let length = prefix["len"].as_u64()?.try_into().ok()?;
                IpNet::new(address(&prefix["addr"])?, length).ok()?.contains(actual)
            }
            (Self::Name(actual), _) => {
                let name = value.as_str()?;
                name.strip_suffix('*').map_or(*actual == name, |start| actual.starts_with(start))
            }
            (Self::Tuple(fields), _) => {
                // The rule compares several packet fields at once, as in `ip daddr . tcp dport`.
                // The comparison is true unless one of the fields differs from the rule's value for
                // that field.
                let pairs = fields.iter().zip(value["concat"].as_array()?);
                let differences =
                    pairs.map(|(field, value)| field.matches_value(value).map(|same| !same));
                !any_true_or_unknown(differences)?
            }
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

fn parse_number_or_flags(value: &Value) -> Option<u64> {
    match value.get("|").unwrap_or(value) {
        Value::String(name) => Some(name.parse().unwrap_or_else(|_| protocol_or_flag_number(name))),
        Value::Array(flags) => {
            flags.iter().try_fold(0, |all, flag| Some(all | parse_number_or_flags(flag)?))
        }
        other => other.as_u64(),
    }
}
