//! Recognizes connections from the gateway on another node, so that policies can allow the gateway.
//!
//! The gateway uses its node's address. But the masqueraded clients of node ports have that address
//! too, so the address is not enough. The gateway therefore sends its packets with a time to live
//! (TTL) of 255, which no forwarded packet can have (RFC 5082). Nodes are one hop apart, and this
//! node subtracts 1 before the rules run, so the rules match a TTL of 254.
//!
//! ```text
//! ct state established,related ct mark & 0x8000 != 0
//! ct direction original ip ttl 254 iifname "skiffvx*" ct mark set ct mark | 0x8000
//! ct direction original ip ttl 254 ip saddr { 192.168.56.11, … } ct mark set ct mark | 0x8000
//! ```
//!
//! The rules set a conntrack mark on the gateway's connections. This mark allows the replies, and
//! the packets that the kernel sends for a closed socket. It also keeps the flow out of the cache,
//! which identifies clients only by their address.

use std::collections::BTreeSet;
use std::net::IpAddr;

use skiff_ip::Family;

/// Returns the nftables matches for connections from the gateways on `nodes`. Each packet of such a
/// connection satisfies at least one of the matches.
pub(super) fn plan_gateway_matches(nodes: &BTreeSet<IpAddr>) -> Vec<String> {
    let mut matches = vec!["ct state established,related ct mark & 0x8000 != 0".to_owned()];
    for family in Family::ALL {
        let ip = family.nft();
        let ttl = family.pick("ttl", "hoplimit");
        let nodes = nodes.iter().filter(|node| Family::of(**node) == family);
        let nodes = Vec::from_iter(nodes.map(IpAddr::to_string)).join(", ");
        let direct = (!nodes.is_empty()).then(|| format!("{ip} saddr {{ {nodes} }}"));
        for origin in direct.as_deref().into_iter().chain([r#"iifname "skiffvx*""#]) {
            matches.push(format!(
                "ct direction original {ip} {ttl} 254 {origin} ct mark set ct mark | 0x8000"
            ));
        }
    }
    matches
}
