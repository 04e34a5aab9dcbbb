//! The kernel's cache of allowed flows.
//!
//! A flow has everything that the rules look at: both interfaces, client, server, protocol
//! and the server's port. The rules judge its first packet and add it to a set. Further
//! packets, also those of new connections, cost one look-up. A forged address comes from
//! another interface, so it is not found.
//!
//! ```text
//! ct direction original iifname . oifname . ip saddr . ip daddr . tcp dport @cache-ip-tcp accept
//! ct direction reply oifname . iifname . ip daddr . ip saddr . tcp sport @cache-ip-tcp accept
//! ```
//!
//! Two interface names and two IPv6 addresses exceed the size of a key. An IPv6 flow therefore has
//! one element for each interface, and needs both.
//!
//! A transaction that may forbid something replaces the sets. A flush would not do: packets
//! could add flows under the old rules until the transaction is committed.
//!
//! Left out: a mark on allowed connections. It would be slower for new ones, and would take
//! the conntrack mark from other programs.

use skiff_ip::Family;

use super::TABLE;
use crate::policy::Protocol;

/// Flows in each set. Further ones are judged by the rules, packet by packet.
const MAX_FLOWS_PER_SET: usize = 8192;

/// The sets. The protocol is no part of their keys, since `nft` lists at most five parts.
pub(crate) fn flow_sets() -> impl Iterator<Item = (String, Family, Protocol)> {
    Family::ALL.into_iter().flat_map(|family| {
        [Protocol::Tcp, Protocol::Udp].map(|protocol| {
            (format!("cache-{}-{}", family.nft(), protocol.nft_keyword()), family, protocol)
        })
    })
}

/// The commands that add an empty cache.
pub(crate) fn plan_add_cache() -> String {
    let mut script = String::new();
    for (set, family, protocol) in flow_sets() {
        let ip = family.nft();
        let address = family.nft_address();
        let l4 = protocol.nft_keyword();
        // Nothing expires. The time-out flag only allows a long interval, without which
        // the kernel would walk the set every second.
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
            // An IPv6 flow needs a second element, for the server's interface.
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

/// The commands that remove the cache.
pub(crate) fn plan_delete_cache() -> String {
    let chains = ["cache-look-up", "cache-add"].map(|name| format!("flush chain {TABLE} {name}\n"));
    chains
        .into_iter()
        .chain(flow_sets().map(|(set, ..)| format!("delete set {TABLE} {set}\n")))
        .collect()
}
