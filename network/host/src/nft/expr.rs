//! Builds the expressions and statements of nftables rules in `nft`'s JSON format.
//!
//! Each function's comment shows the result in `nft`'s text syntax, for IPv4. For IPv6, `ip6` takes
//! the place of `ip`.

use std::net::SocketAddr;

use ipnet::IpNet;
use serde_json::{Value as Json, json};
use skiff_util::ip::Family;

/// This bit in the packet mark identifies the Service connections that must be masqueraded.
pub const SERVICE_MARK: u32 = 0x4000;

/// Builds the match `MARK & 0x4000 == 0x4000`, which tests whether `mark` has the `SERVICE_MARK`
/// bit.
pub fn has_service_mark(mark: Json) -> Json {
    matches(json!({"&": [mark, SERVICE_MARK]}), "==", SERVICE_MARK)
}

/// Builds the comparison `LEFT OP RIGHT`, such as `tcp dport == 80`.
pub fn matches(left: Json, op: &str, right: impl Into<Json>) -> Json {
    json!({"match": {"left": left, "op": op, "right": right.into()}})
}

/// Builds the expression `ip FIELD`, which reads a field of the IP header, such as `saddr`.
pub fn ip(family: Family, field: &str) -> Json {
    header(family.nft(), field)
}

/// Builds the expression `PROTOCOL FIELD`, which reads a field of a packet header, such as
/// `tcp dport`.
pub fn header(protocol: &str, field: &str) -> Json {
    json!({"payload": {"protocol": protocol, "field": field}})
}

/// Builds the expression `meta KEY`, which reads metadata of the packet, such as `iifname`.
pub fn meta(key: &str) -> Json {
    json!({"meta": {"key": key}})
}

/// Builds the expression `fib FLAGS RESULT`, which looks up a route. It is used only to describe
/// other software's rules. Skiff's own rules avoid `fib`, because minimal kernels do not have it.
pub fn fib(flags: &[&str], result: &str) -> Json {
    json!({"fib": {"flags": flags, "result": result}})
}

/// Builds the match `ct status dnat`, which matches connections whose destination was translated.
pub fn translated() -> Json {
    matches(json!({"ct": {"key": "status"}}), "in", "dnat")
}

/// Builds the expression `ct DIRECTION KEY`, which reads a field of the packet's conntrack entry,
/// such as `ct original proto-dst`.
pub(crate) fn conntrack_field(direction: &str, key: &str) -> Json {
    json!({"ct": {"key": key, "dir": direction}})
}

/// Builds the expression `ct DIRECTION ip FIELD`, which reads an address from the packet's
/// conntrack entry.
pub fn ct_ip(direction: &str, family: Family, field: &str) -> Json {
    conntrack_field(direction, &format!("{} {field}", family.nft()))
}

/// Builds the expression for a network in CIDR notation, such as `10.96.0.0/16`.
pub fn prefix(net: IpNet) -> Json {
    json!({"prefix": {"addr": net.network().to_string(), "len": net.prefix_len()}})
}

/// Builds the match `ip saddr NETWORK`, which matches packets whose source address is in `net`.
pub fn comes_from(net: IpNet) -> Json {
    matches(ip(Family::of(net), "saddr"), "==", prefix(net))
}

/// Builds an nftables statement that sends the packet to one of `chains`, chosen at random.
///
/// The statement is `jhash meta random mod COUNT vmap { 0 : goto CHAINS[0], … }`. It takes a random
/// number, hashes it only to turn it into an index, and goes to the chain with that index.
///
/// nftables has two simpler ways to choose at random, but both have drawbacks:
/// - The expression `numgen` is missing from minimal kernels.
/// - Comparing the random number with ranges would slow down every later change of the rules,
///   because `nft` reads all ranges before each change.
pub fn random(chains: &[String]) -> Json {
    if let [only] = chains {
        return goto(only);
    }
    let number = json!({"jhash": {"expr": meta("random"), "mod": chains.len()}});
    let verdicts: Vec<_> =
        chains.iter().enumerate().map(|(number, chain)| json!([number, goto(chain)])).collect();
    json!({"vmap": {"key": number, "data": {"set": verdicts}}})
}

/// Builds a verdict that has no argument, such as `accept`, `drop` or `return`.
pub fn verdict(name: &str) -> Json {
    json!({name: null})
}

/// Builds the verdict `goto CHAIN`, which continues in `chain` and does not return to this chain.
pub fn goto(chain: &str) -> Json {
    json!({"goto": {"target": chain}})
}

/// Builds the verdict `jump CHAIN`, which runs `chain` and can then return to the next rule.
pub fn jump(chain: &str) -> Json {
    json!({"jump": {"target": chain}})
}

/// Builds the match `meta l4proto { tcp, udp, sctp }`, for the protocols that have ports. `nft`
/// requires such a match before a `dnat` statement with a port.
pub fn has_ports() -> Json {
    matches(meta("l4proto"), "==", json!({"set": ["tcp", "udp", "sctp"]}))
}

/// Builds the statement `dnat to ADDRESS:PORT`, which rewrites the destination of a connection.
pub fn dnat(to: SocketAddr) -> Json {
    json!({"dnat": {"addr": to.ip().to_string(), "port": to.port()}})
}

/// Builds the statement `masquerade fully-random`, which replaces the source of a connection with
/// an address of this node and a random port.
pub fn masquerade() -> Json {
    json!({"masquerade": {"flags": "fully-random"}})
}
