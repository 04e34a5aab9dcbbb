//! Builds the cache of allowed flows, a group of nftables sets with which most packets skip the
//! policy rules.
//!
//! A flow consists of everything that the rules look at: both interfaces, the client, the server,
//! the protocol and the server's port. The rules evaluate a flow's first packet, and add the flow
//! to a set if it is allowed. Each further packet costs only one look-up, even if it belongs to a
//! new connection.
//!
//! ```text
//! ct direction original iifname . oifname . ip saddr . ip daddr . tcp dport @cache-ip-tcp accept
//! ct direction reply oifname . iifname . ip daddr . ip saddr . tcp sport @cache-ip-tcp accept
//! ```
//!
//! Two interface names and two IPv6 addresses are too large for the key of a set. So an IPv6 flow
//! is stored as two elements, one for each interface, and a packet must match both.
//!
//! A transaction that may forbid some traffic replaces the sets with new sets. Flushing the sets
//! would not be enough, because packets could add flows under the old rules until the transaction
//! is committed.
//!
//! Left out: marking allowed connections in conntrack. That would be slower for new connections,
//! and other software could no longer use the conntrack mark.

use skiff_util::ip::Family;

use super::TABLE;
use crate::policy::Protocol;

/// The kernel caches allowed connections in nftables sets, so that their packets can skip the
/// NetworkPolicy rules. This is the maximum number of entries in one set. If a set is full, the
/// packets of further connections are checked by the rules.
const MAX_FLOWS_PER_SET: usize = 8192;

/// Returns the name, IP family and protocol of each nftables set that caches allowed connections.
/// Each protocol has its own set, because `nft` cannot list a key with more than five parts.
pub(crate) fn connection_cache_sets() -> impl Iterator<Item = (String, Family, Protocol)> {
    Family::ALL.into_iter().flat_map(|family| {
        [Protocol::Tcp, Protocol::Udp].map(|protocol| {
            (format!("cache-{}-{}", family.nft(), protocol.nft_keyword()), family, protocol)
        })
    })
}

/// Returns the `nft` commands that create an empty cache of allowed connections. Packets that are
/// found in this cache skip the NetworkPolicy rules.
pub(crate) fn plan_connection_cache_creation() -> String {
    let mut script = String::new();
    for (set, family, protocol) in connection_cache_sets() {
        let ip = family.nft();
        let address = family.nft_address();
        let l4 = protocol.nft_keyword();
        // The entries of this nftables set never expire, but the kernel would still scan the set
        // for expired entries every second. To avoid that, set a long garbage collection interval
        // with `gc-interval`. This option requires the `timeout` flag.
        let (links, size) =
            family.pick(("ifname . ifname", MAX_FLOWS_PER_SET), ("ifname", 2 * MAX_FLOWS_PER_SET));
        script += &format!(
            "add set {TABLE} {set} {{ type {links} . {address} . {address} . inet_service; \
             size {size}; flags dynamic, timeout; gc-interval 1d; }}\n"
        );
        for (direction, client, server, flow) in [
            ("original", "iifname", "oifname", format!("{ip} saddr . {ip} daddr . {l4} dport")),
            ("reply", "oifname", "iifname", format!("{ip} daddr . {ip} saddr . {l4} sport")),
        ] {
            let counted_key = family.pick(format!("{client} . {server}"), client.to_owned());
            // For IPv6, one key of the nftables set has no room for both interface names. So the
            // server's interface is stored in a second entry of the set.
            let second_element = (
                format!("{server} . {flow} @{set}"),
                format!("add @{set} {{ {server} . {flow} }}"),
            );
            let (find, add) = family.pick(Default::default(), second_element);
            script += &format!(
                "add rule {TABLE} cache-look-up ct direction {direction} {find} {counted_key} . {flow} @{set} accept\n\
                 add rule {TABLE} cache-add ct direction {direction} add @{set} {{ {counted_key} . {flow} counter }} {add}\n"
            );
        }
    }
    script
}

/// Returns the `nft` commands that delete the cache of allowed connections. This cache lets packets
/// skip the NetworkPolicy rules.
pub(crate) fn plan_connection_cache_deletion() -> String {
    let chains = ["cache-look-up", "cache-add"].map(|name| format!("flush chain {TABLE} {name}\n"));
    chains
        .into_iter()
        .chain(connection_cache_sets().map(|(set, ..)| format!("delete set {TABLE} {set}\n")))
        .collect()
}
