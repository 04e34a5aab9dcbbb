//! Recognizes the gateway's connections, so that policies can treat the gateway as a pod.
//!
//! The gateway uses its node's address. But probes and the masqueraded clients of node ports have
//! that address too, so the address is not enough. The gateway therefore sends its packets with a
//! time to live (TTL) of 255, which no forwarded packet can have (RFC 5082).
//!
//! The packets of this node's gateway still have the TTL 255 when the rules run. The packets of
//! another node's gateway have 254, because nodes are one hop apart and this node subtracts 1.
//!
//! ```text
//! ct state established,related ct mark & 0x8000 != 0
//! ct direction original ip ttl 255
//! ct direction original ip ttl 254 iifname "skiffvx*" ct mark set ct mark | 0x8000
//! ct direction original ip ttl 254 ip saddr { 192.168.56.11, … } ct mark set ct mark | 0x8000
//! ```
//!
//! The rules set a conntrack mark on the connections from other nodes' gateways. This mark allows
//! the replies, and the packets that the kernel sends for a closed socket. It also keeps the flow
//! out of the cache, which identifies clients only by their address. A connection from this node's
//! gateway needs no mark, because `base.nft` checks only its packets with the TTL 255.

use std::collections::BTreeSet;
use std::net::IpAddr;

use skiff_util::ip::Family;

/// The chain of `base.nft` that gets the rules from [`plan_jumps_by_address`].
pub(super) const REDIRECTED_CHAIN: &str = "redirected-gateway";

/// Returns the nftables matches for connections from the gateways on this node and on `nodes`. Each
/// checked packet of such a connection satisfies at least one of the matches.
pub(super) fn plan_gateway_matches(nodes: &BTreeSet<IpAddr>) -> Vec<String> {
    let mut matches = vec!["ct state established,related ct mark & 0x8000 != 0".to_owned()];
    for family in Family::ALL {
        matches.push(match_local_gateway(family));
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

/// Returns the nftables match for the packets that this node's gateway sends.
pub(super) fn match_local_gateway(family: Family) -> String {
    format!("ct direction original {} {} 255", family.nft(), family.pick("ttl", "hoplimit"))
}

/// Returns the rules that send a packet to the ingress chain of the pod with its destination
/// address. `chains` has that chain for the address of each isolated pod.
///
/// The other rules find a pod's chain by the interface. That fails if this node's gateway connects
/// to a Service's address, because the hook `output` sees the interface that the kernel had chosen
/// before the packet was redirected to a pod.
///
/// ```text
/// ip daddr 10.244.1.7 jump ingress-pod/skiff0a1b2c3d4e
/// ```
///
/// A deleted pod and its successor can have the same address for a moment. A packet must then pass
/// the chains of both pods.
pub(super) fn plan_jumps_by_address(chains: &[(IpAddr, String)]) -> String {
    let jumps = chains.iter().map(|(address, chain)| {
        format!("{} daddr {address} jump {chain}", Family::of(*address).nft())
    });
    Vec::from_iter(jumps).join("\n")
}
