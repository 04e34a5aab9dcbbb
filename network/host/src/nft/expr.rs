//! Builders for nft's JSON expressions. The comments show IPv4; IPv6 has `ip6` for `ip`.

use std::net::SocketAddr;

use ipnet::IpNet;
use serde_json::{Value as Json, json};
use skiff_ip::Family;

/// The bit of the packet mark for connections to Services that are masqueraded.
pub const SERVICE_MARK: u32 = 0x4000;

/// `MARK & 0x4000 == 0x4000`
pub fn has_service_mark(mark: Json) -> Json {
    matches(json!({"&": [mark, SERVICE_MARK]}), "==", SERVICE_MARK)
}

/// `LEFT OP RIGHT`
pub fn matches(left: Json, op: &str, right: impl Into<Json>) -> Json {
    json!({"match": {"left": left, "op": op, "right": right.into()}})
}

/// `ip FIELD`
pub fn ip(family: Family, field: &str) -> Json {
    header(family.nft(), field)
}

/// `PROTOCOL FIELD`, such as `tcp dport`
pub fn header(protocol: &str, field: &str) -> Json {
    json!({"payload": {"protocol": protocol, "field": field}})
}

/// `meta KEY`
pub fn meta(key: &str) -> Json {
    json!({"meta": {"key": key}})
}

/// `fib FLAGS RESULT`, for the rules of other programs. Small kernels lack it, so ours have none.
pub fn fib(flags: &[&str], result: &str) -> Json {
    json!({"fib": {"flags": flags, "result": result}})
}

/// `ct status dnat`
pub fn translated() -> Json {
    matches(json!({"ct": {"key": "status"}}), "in", "dnat")
}

/// `ct DIRECTION KEY`, such as `ct original proto-dst`
pub(crate) fn conntrack_field(direction: &str, key: &str) -> Json {
    json!({"ct": {"key": key, "dir": direction}})
}

/// `ct DIRECTION ip FIELD`
pub fn ct_ip(direction: &str, family: Family, field: &str) -> Json {
    conntrack_field(direction, &format!("{} {field}", family.nft()))
}

/// `10.96.0.0/16`
pub fn prefix(net: IpNet) -> Json {
    json!({"prefix": {"addr": net.network().to_string(), "len": net.prefix_len()}})
}

/// `ip saddr NETWORK`
pub fn comes_from(net: IpNet) -> Json {
    matches(ip(Family::of(net), "saddr"), "==", prefix(net))
}

/// `jhash meta random mod COUNT vmap { 0 : goto CHAINS[0], … }`
///
/// The hash only scales the random number. Small kernels lack `numgen`, and ranges of
/// `meta random` would slow down every later change, before which `nft` reads them all.
pub fn random(chains: &[String]) -> Json {
    if let [only] = chains {
        return goto(only);
    }
    let number = json!({"jhash": {"expr": meta("random"), "mod": chains.len()}});
    let verdicts: Vec<_> =
        chains.iter().enumerate().map(|(number, chain)| json!([number, goto(chain)])).collect();
    json!({"vmap": {"key": number, "data": {"set": verdicts}}})
}

/// `accept`, `drop` or `return`
pub fn verdict(name: &str) -> Json {
    json!({name: null})
}

/// `goto CHAIN`
pub fn goto(chain: &str) -> Json {
    json!({"goto": {"target": chain}})
}

/// `jump CHAIN`
pub fn jump(chain: &str) -> Json {
    json!({"jump": {"target": chain}})
}

/// `meta l4proto { tcp, udp, sctp }`, which nft requires before `dnat` to a port.
pub fn has_ports() -> Json {
    matches(meta("l4proto"), "==", json!({"set": ["tcp", "udp", "sctp"]}))
}

/// `dnat to ADDRESS:PORT`
pub fn dnat(to: SocketAddr) -> Json {
    json!({"dnat": {"addr": to.ip().to_string(), "port": to.port()}})
}

/// `masquerade fully-random`
pub fn masquerade() -> Json {
    json!({"masquerade": {"flags": "fully-random"}})
}
