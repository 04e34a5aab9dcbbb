//! An imagined packet, and the evaluation of nftables matches for it.
//!
//! Every answer is yes, no or unknown (`None`). An expression that this module cannot read
//! is unknown, so it never makes a firewall look open.

use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use serde_json::Value;
use skiff_ip::Family;

/// Names for numbers in rules. States and status of conntrack share one word, as in iptables.
const SYMBOLS: [(&str, u64); 18] = [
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

/// The first packet of a connection, or the reply to it.
#[derive(Debug, Clone)]
pub struct Packet {
    /// Input interface; `None` if this machine sends it.
    pub input: Option<String>,
    /// Output interface; `None` if this machine receives it.
    pub output: Option<String>,
    /// `tcp`, `udp`, or `icmpv6` for neighbour discovery, with its type as the destination port.
    pub protocol: &'static str,
    /// Address and port of the sender.
    pub source: SocketAddr,
    /// Address and port of the receiver, after any translation.
    pub destination: SocketAddr,
    /// Whether the proxy has translated the destination of its connection.
    pub is_translated: bool,
    /// Whether conntrack knows its connection.
    pub is_reply: bool,
}

/// The value of an expression for one packet.
#[derive(Debug)]
pub(super) enum Field<'a> {
    Number(u64),
    Name(&'a str),
    Address(IpAddr),
    Tuple(Vec<Field<'a>>),
    /// A field of another protocol's header. Even `!=` does not match it.
    Absent,
}

impl Packet {
    /// A packet from this machine to a web server, outside any tunnel.
    pub fn to_the_web(is_ipv6: bool) -> Self {
        // Firewalls block the ranges for documentation. The packet is never sent.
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

    /// The packet that answers this one.
    pub fn reply(&self) -> Self {
        let input = self.output.clone();
        let output = self.input.clone();
        let source = self.destination;
        let destination = self.source;
        Self { input, output, source, destination, is_reply: true, ..*self }
    }

    /// Its IP family.
    pub fn family(&self) -> Family {
        Family::of(self.source.ip())
    }

    /// Evaluates `LEFT OP RIGHT`.
    pub(super) fn satisfies(&self, left: &Value, op: &str, right: &Value) -> Option<bool> {
        let exists = right.as_bool().or((right == "0").then_some(false));
        if let (Some(_), Some(exists)) = (left.get("fib"), exists) {
            // The packet takes the way that the routes give.
            return Some(exists == (op != "!="));
        }
        Some(match (self.field(left)?, op) {
            (Field::Absent, _) => false,
            (Field::Number(bits), "in") if !right.is_object() => bits & number(right)? != 0,
            (Field::Number(bits), "!") => bits & number(right)? == 0,
            (Field::Number(own), "<") => own < number(right)?,
            (Field::Number(own), "<=") => own <= number(right)?,
            (Field::Number(own), ">") => own > number(right)?,
            (Field::Number(own), ">=") => own >= number(right)?,
            (field, "==" | "in") => field.is(right)?,
            (field, "!=") => !field.is(right)?,
            _ => return None,
        })
    }

    pub(super) fn field(&self, expression: &Value) -> Option<Field<'_>> {
        let (kind, body) = expression.as_object()?.iter().next()?;
        let state = symbol(match self.protocol {
            "icmpv6" => "untracked",
            _ if self.is_reply => "established",
            _ => "new",
        });
        let status = if self.is_translated { symbol("dnat") } else { 0 };
        Some(match (kind.as_str(), body["key"].as_str().unwrap_or_default()) {
            ("meta", "iifname" | "iif") => Field::Name(self.input.as_deref().unwrap_or_default()),
            ("meta", "oifname" | "oif") => Field::Name(self.output.as_deref().unwrap_or_default()),
            ("meta", "l4proto") => Field::Number(symbol(self.protocol)),
            ("meta", "nfproto") => Field::Name(self.family().pick("ipv4", "ipv6")),
            ("meta", "protocol") => Field::Name(self.family().nft()),
            ("meta", "pkttype") => Field::Name("host"),
            ("ct", "state") => Field::Number(state),
            ("ct", "status") => Field::Number(status),
            ("ct", "ctstate") => Field::Number(state | status),
            ("payload", _) => self.header(body["protocol"].as_str()?, body["field"].as_str()?)?,
            ("fib", _) if body["result"] == "type" => {
                let of_source = body["flags"].to_string().contains("saddr");
                let side = if of_source { &self.input } else { &self.output };
                let is_local = side.as_deref().is_none_or(|name| name == "lo");
                Field::Name(if is_local { "local" } else { "unicast" })
            }
            ("concat", _) => {
                let parts = body.as_array()?.iter().map(|part| self.field(part));
                Field::Tuple(parts.collect::<Option<_>>()?)
            }
            ("&", _) => match self.field(&body[0])? {
                Field::Number(bits) => Field::Number(bits & number(&body[1])?),
                Field::Absent => Field::Absent,
                _ => return None,
            },
            _ => return None,
        })
    }

    fn header(&self, protocol: &str, field: &str) -> Option<Field<'_>> {
        if ["ether", "vlan"].contains(&protocol) {
            return None;
        }
        if !["th", self.protocol, self.family().nft()].contains(&protocol) {
            return Some(Field::Absent);
        }
        Some(match field {
            "saddr" => Field::Address(self.source.ip()),
            "daddr" => Field::Address(self.destination.ip()),
            "sport" => Field::Number(self.source.port().into()),
            "dport" | "type" => Field::Number(self.destination.port().into()),
            "protocol" | "nexthdr" => Field::Number(symbol(self.protocol)),
            "frag-off" | "code" => Field::Number(0),
            "hoplimit" if self.protocol == "icmpv6" => Field::Number(255),
            "flags" if self.is_reply => Field::Number(symbol("syn") | symbol("ack")),
            "flags" => Field::Number(symbol("syn")),
            _ => return None,
        })
    }
}

impl Field<'_> {
    /// Whether the field equals a value, or lies in a set, range or prefix.
    pub(super) fn is(&self, value: &Value) -> Option<bool> {
        if let Some(set) = value["set"].as_array() {
            return any(set.iter().map(|element| self.is(element)));
        }
        if let Some(element) = value.get("elem") {
            return self.is(&element["val"]);
        }
        let (first, last) = value.get("range").map_or((value, value), |ends| (&ends[0], &ends[1]));
        let address = |value: &Value| value.as_str()?.parse::<IpAddr>().ok();
        Some(match (self, value.get("prefix")) {
            _ if value == "*" => true,
            (Self::Absent, _) => false,
            (Self::Number(own), _) => (number(first)?..=number(last)?).contains(own),
            (Self::Address(own), None) => (address(first)?..=address(last)?).contains(own),
            (Self::Address(own), Some(prefix)) => {
                let length = prefix["len"].as_u64()?.try_into().ok()?;
                IpNet::new(address(&prefix["addr"])?, length).ok()?.contains(own)
            }
            (Self::Name(own), _) => {
                let name = value.as_str()?;
                name.strip_suffix('*').map_or(*own == name, |start| own.starts_with(start))
            }
            (Self::Tuple(fields), _) => {
                let pairs = fields.iter().zip(value["concat"].as_array()?);
                !any(pairs.map(|(field, value)| field.is(value).map(|same| !same)))?
            }
        })
    }
}

fn any(answers: impl Iterator<Item = Option<bool>>) -> Option<bool> {
    let answers: Vec<_> = answers.collect();
    let found = answers.contains(&Some(true));
    (found || !answers.contains(&None)).then_some(found)
}

/// The number of a name; 0 for protocols and flags that our packets never have.
fn symbol(name: &str) -> u64 {
    SYMBOLS.iter().find(|(known, _)| *known == name).map_or(0, |(_, number)| *number)
}

fn number(value: &Value) -> Option<u64> {
    match value.get("|").unwrap_or(value) {
        Value::String(name) => Some(name.parse().unwrap_or_else(|_| symbol(name))),
        Value::Array(flags) => flags.iter().try_fold(0, |all, flag| Some(all | number(flag)?)),
        other => other.as_u64(),
    }
}
