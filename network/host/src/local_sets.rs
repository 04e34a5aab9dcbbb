//! Copies this machine's addresses into nftables sets, so that rules can test whether an address is
//! local. The nftables expression `fib` could do the same, but minimal kernels do not have it.
//!
//! ```text
//! set local         { type ipv4_addr; flags interval; elements = { 127.0.0.0/8, 192.0.2.10 } }
//! set local-by-link { type ifname . ipv4_addr; elements = { "eth0" . 192.0.2.10, … } }
//! ```
//!
//! The elements come from the kernel's `local` routing table. That table has a route for each
//! address of the machine, and for the ranges that a cloud's load balancer adds. The component that
//! owns an nftables table must listen to [`crate::notices::RouteNotices`], and refill the sets when
//! the routes change.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::IpNet;
use rtnetlink::packet_route::route::RouteMessage;
use serde_json::{Value as Json, json};
use skiff_util::ip::Family;

use crate::nft::expr::{ip, matches, meta, prefix};
use crate::nft::{self, Table};
use crate::route;

const LOCAL_SET: &str = "local";
const LOCAL_BY_LINK_SET: &str = "local-by-link";

/// Builds the match `ip FIELD OP @local`, which tests whether the packet's source or destination is
/// an address of this machine.
pub fn is_local(family: Family, field: &str, op: &str) -> Json {
    matches(ip(family, field), op, format!("@{LOCAL_SET}"))
}

/// Builds the match `oifname . ip saddr != @local-by-link`. It matches a packet whose source
/// address does not belong to its outgoing interface.
pub fn source_is_off_link(family: Family) -> Json {
    matches(
        json!({"concat": [meta("oifname"), ip(family, "saddr")]}),
        "!=",
        format!("@{LOCAL_BY_LINK_SET}"),
    )
}

/// This machine's own IP addresses of one IP family, as elements for two nftables sets. The set
/// `local` contains the addresses, and `local-by-link` pairs each address with its interface.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LocalSets {
    networks: Vec<IpNet>,
    /// The local addresses, each with the name of its interface.
    on_link: BTreeSet<(String, IpAddr)>,
}

impl LocalSets {
    /// Collects this machine's addresses from `routes`, which must all belong to one IP family.
    pub fn of(routes: &[RouteMessage]) -> Self {
        let mut sets = Self::default();
        for route in routes.iter().filter(|route| route::is_local(route)) {
            let net = route::network(route);
            // Skip link-local addresses. Every container on the host adds such an address, and
            // packets with these addresses are never forwarded.
            if route::is_link_local(net) {
                continue;
            }
            sets.networks.push(net);
            let link = route::output_interface(route).and_then(nft::interface_name);
            sets.on_link.extend(link.map(|link| (link, net.addr())));
        }
        // Merge the networks, because the intervals in an nftables set must not overlap.
        Self { networks: IpNet::aggregate(&sets.networks), ..sets }
    }

    /// Returns the commands that create the empty nftables sets `local` and `local-by-link` in
    /// `table`, unless they exist. These sets are for this machine's own addresses.
    pub fn plan_add(table: Table<'_>, family: Family) -> [Json; 2] {
        let address = family.nft_address();
        [
            json!({"name": LOCAL_SET, "type": address, "flags": ["interval"]}),
            json!({"name": LOCAL_BY_LINK_SET, "type": ["ifname", address]}),
        ]
        .map(|fields| table.command("add", "set", fields))
    }

    /// Returns the commands that add this machine's addresses to the nftables sets `local` and
    /// `local-by-link`. The sets must be empty.
    pub fn plan_fill(&self, table: Table<'_>) -> Vec<Json> {
        let on_link = |(link, ip): &(String, IpAddr)| json!({"concat": [link, ip.to_string()]});
        let sets = [
            (LOCAL_SET, Vec::from_iter(self.networks.iter().copied().map(prefix))),
            (LOCAL_BY_LINK_SET, Vec::from_iter(self.on_link.iter().map(on_link))),
        ];
        let filled = sets.into_iter().filter(|(_, elements)| !elements.is_empty());
        filled.map(|(name, elements)| table.elements("add", name, elements)).collect()
    }

    /// Returns the commands that replace the contents of the nftables sets `local` and
    /// `local-by-link` with this machine's addresses. The commands also create the sets if they are
    /// missing, because the table may have been created without them.
    pub fn plan_refill(&self, table: Table<'_>, family: Family) -> Vec<Json> {
        let mut commands = Vec::from(Self::plan_add(table, family));
        commands
            .extend([LOCAL_SET, LOCAL_BY_LINK_SET].map(|name| table.named("flush", "set", name)));
        commands.extend(self.plan_fill(table));
        commands
    }
}

#[cfg(test)]
mod tests {
    use rtnetlink::packet_route::route::RouteType;

    use super::*;

    #[test]
    fn only_the_local_table_counts() {
        let route = |net: &str, kind, table| {
            let route = route::to(net.parse().unwrap(), None, 2).output_interface(1);
            route.kind(kind).table_id(table).build()
        };
        let sets = LocalSets::of(&[
            route("127.0.0.0/8", RouteType::Local, 255),
            route("127.0.0.1/32", RouteType::Local, 255),
            route("192.0.2.255/32", RouteType::Broadcast, 255),
            route("192.0.2.0/24", RouteType::Unicast, 254),
            // A transparent proxy adds local routes to a separate table. Such a route applies only
            // to marked packets, so it does not count as an address of this machine.
            route("10.0.0.0/8", RouteType::Local, 100),
            route("fe80::1/128", RouteType::Local, 255),
        ]);
        assert_eq!(sets.networks, ["127.0.0.0/8".parse().unwrap()]);
        assert!(sets.on_link.contains(&("lo".into(), [127, 0, 0, 1].into())));
    }
}
