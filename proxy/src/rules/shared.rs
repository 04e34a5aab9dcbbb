//! Plans the chains that all Services share.
//!
//! A separate chain for each Service would make every change slow. But the steps are the same for
//! all Services with the same number of endpoints, so these Services can use the same chains:
//!
//! 1. A *pick chain*, such as `service-pick-0-3`, selects a random endpoint index.
//! 2. An *endpoint chain*, such as `service-endpoint-0`, looks up the frontend's endpoint with that
//!    index in two maps, and redirects the connection to that endpoint.
//!
//! The number of endpoint chains and their maps grows with the largest Service. They are kept until
//! the whole table is loaded again. A pick chain has one verdict for each endpoint, so a large pick
//! chain is deleted when no Service uses it any more. Small pick chains are kept, because they will
//! probably be needed again soon.

use std::collections::HashMap;

use ipnet::IpNet;
use serde_json::Value as Json;
use skiff_network_host::local_sets::is_local;
use skiff_network_host::nft::expr::{comes_from, goto, has_ports, matches, meta, verdict};
use skiff_util::ip::Family;

use super::expr::{dnat_to_endpoint_from_maps, mark_packet, rules_for_random_choice};
use super::{Chain, Fragment, MapName, Rule, Scope, SetType};

/// A range of indexes in the list of endpoints of a Service port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Span {
    /// The index in the list of endpoints at which this `Span` begins.
    pub from: u16,
    /// The number of consecutive endpoints that this `Span` covers.
    pub count: u16,
}

impl Span {
    /// Returns the first index after the range.
    fn end(self) -> u16 {
        self.from.saturating_add(self.count)
    }
}

/// The nftables chain that handles the packets for a Service address or node port. Most of these
/// chains are named after their rules, so Services that need the same rules share one chain.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Target {
    /// A chain that selects a random endpoint from the given range of endpoint indexes.
    Pick(Scope, Span),
    /// A chain that selects a random endpoint, and also masquerades the connection, so that replies
    /// return through this node.
    External(Scope, Span),
    /// A chain for `externalTrafficPolicy: Local`. Connections from outside the cluster keep their
    /// source address, and go only to endpoints on this node. Pods and the host itself can use all
    /// endpoints.
    Local {
        /// Whether the chain handles packets for Service addresses or for node ports.
        scope: Scope,
        /// The endpoints on this node, which clients outside the cluster use.
        local: Span,
        /// The endpoints on all nodes, which pods and the host use.
        all: Span,
    },
    /// The chain that redirects queries to this node's DNS server.
    Dns,
    /// A chain with the given name, which the calling code creates itself. It usually belongs to
    /// only one Service.
    Own(String),
}

impl std::fmt::Display for Target {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Pick(scope, Span { from, count }) => {
                write!(f, "{}-pick-{from}-{count}", scope.name_prefix())
            }
            Self::External(scope, Span { from, count }) => {
                write!(f, "{}-external-{from}-{count}", scope.name_prefix())
            }
            Self::Local { scope, local, all } => write!(
                f,
                "{}-local-{}-{}-{}-{}",
                scope.name_prefix(),
                local.from,
                local.count,
                all.from,
                all.count
            ),
            Self::Dns => f.write_str("dns"),
            Self::Own(name) => f.write_str(name),
        }
    }
}

/// Services with the same number of endpoints share an nftables chain. If such a chain has at most
/// this number of endpoints, it is kept even when no Service uses it.
const SMALL_CHAIN_MAX_ENDPOINTS: u16 = 16;

impl Target {
    /// Returns the nftables chains that must exist before packets can be sent to this chain. These
    /// are this chain itself, and the chains that select a random endpoint for it.
    ///
    /// Only chains that several Services can share are returned. The chains that do the final
    /// redirection to one endpoint are not included.
    fn required_endpoint_selection_chains(&self) -> Vec<Self> {
        let mut chains = Vec::new();
        let mut add_pick_chain = |scope: Scope, span: Span| {
            // If there are no endpoints to choose from, no chain is needed to select one.
            if span.count > 0 {
                chains.push(Self::Pick(scope, span));
            }
        };
        match *self {
            // Other modules create the chain for DNS and the chains of individual Services.
            Self::Dns | Self::Own(_) => {}
            Self::Pick(scope, span) => add_pick_chain(scope, span),
            Self::External(scope, span) => {
                add_pick_chain(scope, span);
                chains.push(self.clone());
            }
            Self::Local { scope, local, all } => {
                add_pick_chain(scope, local);
                add_pick_chain(scope, all);
                chains.push(self.clone());
            }
        }
        chains
    }

    /// Returns whether the chain is kept when no Service uses it. A chain for few endpoints is
    /// kept, because it is small and will probably be needed again soon.
    fn is_kept_when_unused(&self) -> bool {
        match self {
            Self::Pick(_, span) | Self::External(_, span) => {
                span.count <= SMALL_CHAIN_MAX_ENDPOINTS
            }
            Self::Local { all, .. } => all.count <= SMALL_CHAIN_MAX_ENDPOINTS,
            Self::Dns | Self::Own(_) => true,
        }
    }

    /// Returns the nftables rules of this chain. The result is empty for `Dns` and `Own`, because
    /// other modules create those chains.
    fn chain_rules(&self, cluster_cidr: IpNet) -> Vec<Rule> {
        match self {
            Self::Dns | Self::Own(_) => Vec::new(),
            Self::Pick(scope, span) => {
                // Pick a random endpoint index, and go to the chain that redirects the connection
                // to that endpoint.
                let indexes = span.from..span.end();
                let chains: Vec<_> =
                    indexes.map(|index| endpoint_chain_name(*scope, index)).collect();
                rules_for_random_choice(&chains)
            }
            Self::External(scope, span) => {
                // Mark the packet for masquerading, and go to the chain that selects a random
                // endpoint: `meta mark set meta mark | 0x4000 goto service-pick-0-3`.
                let pick_chain = Self::Pick(*scope, *span).to_string();
                vec![Rule::from(vec![mark_packet(), goto(&pick_chain)])]
            }
            Self::Local { scope, local, all } => {
                // Packets from outside the cluster are dropped if this node has no endpoint.
                let outside_verdict = if local.count == 0 {
                    verdict("drop")
                } else {
                    goto(&Self::Pick(*scope, *local).to_string())
                };
                let pick_all = Self::Pick(*scope, *all).to_string();
                rules_for_local_external_traffic_policy(cluster_cidr, &pick_all, outside_verdict)
            }
        }
    }
}

/// Tracks the chains in the proxy's nftables table that several Services can share. Each chain has
/// a reference count, which shows when the chain becomes unused.
#[derive(Debug, Default)]
pub(crate) struct SharedChains {
    /// For each shared chain, the number of map elements that lead to the chain, directly or
    /// through another chain.
    reference_counts: HashMap<Target, usize>,
    /// Each position in a list of endpoints needs its own chain and maps. This field counts the
    /// positions that have them, separately for Service addresses and for node ports.
    endpoint_chain_counts: HashMap<Scope, u16>,
}

impl SharedChains {
    /// Updates the reference counts of the chains after the rules of Services have changed.
    /// `dropped` lists the target chains of the old rules, and `added` lists those of the new
    /// rules.
    ///
    /// Returns two parts of a ruleset: first the chains to delete, and then the chains and maps to
    /// create. The cost depends only on the size of the change.
    pub(crate) fn replace<'a>(
        &mut self,
        dropped: impl Iterator<Item = &'a Target>,
        added: impl Iterator<Item = &'a Target>,
        cluster_cidr: IpNet,
    ) -> (Fragment, Fragment) {
        // Increase the reference counts before decreasing any. Otherwise, a chain in both `added`
        // and `dropped` could be deleted.
        let mut to_create = Fragment::default();
        for target in added.flat_map(Target::required_endpoint_selection_chains) {
            self.add_reference(target, cluster_cidr, &mut to_create);
        }

        let mut to_delete = Fragment::default();
        for target in dropped.flat_map(Target::required_endpoint_selection_chains) {
            self.remove_reference(&target, &mut to_delete);
        }
        (to_delete, to_create)
    }

    /// Counts a new reference to a chain. If the chain does not exist yet, adds it to `to_create`.
    fn add_reference(&mut self, target: Target, cluster_cidr: IpNet, to_create: &mut Fragment) {
        if let Some(count) = self.reference_counts.get_mut(&target) {
            *count += 1;
            return;
        }

        // A chain that selects a random endpoint index continues with a separate chain for each
        // index. Ensure that those chains exist.
        if let Target::Pick(scope, span) = &target {
            self.ensure_endpoint_chains(to_create, Family::of(cluster_cidr), *scope, span.end());
        }
        let chain = Chain::regular(target.chain_rules(cluster_cidr));
        to_create.chains.insert(target.to_string(), chain);
        self.reference_counts.insert(target, 1);
    }

    /// Removes a reference to a chain. If the chain becomes unused and has many endpoints, adds it
    /// to `to_delete`. A chain with few endpoints is kept, because it will probably be needed again
    /// soon.
    fn remove_reference(&mut self, target: &Target, to_delete: &mut Fragment) {
        let Some(count) = self.reference_counts.get_mut(target) else { return };
        *count = count.saturating_sub(1);
        if *count == 0 && !target.is_kept_when_unused() {
            self.reference_counts.remove(target);
            to_delete.chains.insert(target.to_string(), Chain::default());
        }
    }

    /// Ensures that the nftables objects for the first `count` positions in a list of endpoints
    /// exist. Each position needs a map of endpoint addresses, a map of endpoint ports, and a chain
    /// that redirects connections by these maps. Missing objects are added to the partial ruleset
    /// `fragment`.
    fn ensure_endpoint_chains(
        &mut self,
        fragment: &mut Fragment,
        family: Family,
        scope: Scope,
        count: u16,
    ) {
        let existing_count = self.endpoint_chain_counts.entry(scope).or_default();
        for index in *existing_count..count {
            let address_map = MapName::EndpointAddress(scope, index);
            let port_map = MapName::EndpointPort(scope, index);

            // Look up the packet's destination in both maps to get the address and port of the
            // endpoint with this index. Then redirect the connection there. `nft` shows the rule
            // as:
            //
            // ```text
            // meta l4proto { tcp, udp, sctp } dnat to
            //     DESTINATION map @service-address-0 : DESTINATION map @service-port-0
            // ```
            let redirect = dnat_to_endpoint_from_maps(family, scope, address_map, port_map);
            let chain = Chain::regular(vec![Rule::from(vec![has_ports(), redirect])]);

            fragment.chains.insert(endpoint_chain_name(scope, index), chain);
            fragment.sets.insert(address_map.to_string(), SetType::Addresses(scope));
            fragment.sets.insert(port_map.to_string(), SetType::Ports(scope));
        }
        *existing_count = count.max(*existing_count);
    }
}

/// Returns the nftables rules for a Service with `externalTrafficPolicy: Local`.
///
/// Pods and the host may use any endpoint, so their packets go to the chain `pick_all`, which
/// selects from all endpoints. Packets from outside the cluster get the action `outside_verdict`.
/// Pods on this node are not masqueraded, because every reply to them passes through this node
/// anyway. For example:
///
/// ```text
/// iifname "skiff*" iifname != "skiffvx0" goto service-pick-0-3
/// ip saddr CLUSTER_CIDR meta mark set meta mark | 0x4000 goto service-pick-0-3
/// ip saddr @local meta mark set meta mark | 0x4000 goto service-pick-0-3
/// goto service-pick-0-1                     # or drop, if this node has no endpoint
/// ```
pub(super) fn rules_for_local_external_traffic_policy(
    cluster_cidr: IpNet,
    pick_all: &str,
    outside_verdict: Json,
) -> Vec<Rule> {
    // The interfaces of pods begin with `skiff`, but `skiffvx0` is the tunnel to other nodes.
    let from_pod_network = matches(meta("iifname"), "==", "skiff*");
    let not_from_tunnel = matches(meta("iifname"), "!=", "skiffvx0");
    let from_this_host = is_local(Family::of(cluster_cidr), "saddr", "==");
    vec![
        Rule::from(vec![from_pod_network, not_from_tunnel, goto(pick_all)]),
        Rule::from(vec![comes_from(cluster_cidr), mark_packet(), goto(pick_all)]),
        Rule::from(vec![from_this_host, mark_packet(), goto(pick_all)]),
        Rule::from(vec![outside_verdict]),
    ]
}

/// Returns the name of the chain that redirects a connection to the endpoint with this index.
fn endpoint_chain_name(scope: Scope, index: u16) -> String {
    format!("{}-endpoint-{index}", scope.name_prefix())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn targets_include_the_chains_they_use() {
        let span = |from, count| Span { from, count };
        let scope = Scope::NodePort;
        let cases = [
            (Target::Dns, vec![]),
            (
                Target::Pick(scope, span(0, 2)),
                vec!["node-port-endpoint-0", "node-port-endpoint-1", "node-port-pick-0-2"],
            ),
            (
                Target::External(scope, span(1, 1)),
                vec![
                    "node-port-endpoint-0",
                    "node-port-endpoint-1",
                    "node-port-external-1-1",
                    "node-port-pick-1-1",
                ],
            ),
            (
                Target::Local { scope, local: span(0, 0), all: span(0, 1) },
                vec!["node-port-endpoint-0", "node-port-local-0-0-0-1", "node-port-pick-0-1"],
            ),
        ];
        for (target, chains) in cases {
            let name = target.to_string();
            let (_, planned) = replace_targets(&mut SharedChains::default(), &[], &[target]);
            assert_eq!(planned.chains.keys().collect::<Vec<_>>(), chains, "{name}");
            let endpoints = planned.chains.keys().filter(|chain| chain.contains("endpoint"));
            assert_eq!(planned.sets.len(), 2 * endpoints.count());
        }
    }

    fn replace_targets(
        shared: &mut SharedChains,
        dropped: &[Target],
        added: &[Target],
    ) -> (Fragment, Fragment) {
        shared.replace(dropped.iter(), added.iter(), "10.244.0.0/16".parse().unwrap())
    }

    #[test]
    fn large_services_only_update_what_changed() {
        let pick = |count| Target::External(Scope::Address, Span { from: 0, count });
        let mut shared = SharedChains::default();
        replace_targets(&mut shared, &[], &[pick(500)]);
        let (before, after) = replace_targets(&mut shared, &[pick(500)], &[pick(501)]);
        let names = |fragment: &Fragment| fragment.chains.keys().cloned().collect::<Vec<_>>();
        assert_eq!(names(&before), ["service-external-0-500", "service-pick-0-500"]);
        assert_eq!(
            names(&after),
            ["service-endpoint-500", "service-external-0-501", "service-pick-0-501"]
        );
        let same = replace_targets(&mut shared, &[pick(501)], &[pick(501)]);
        assert_eq!(same, (Fragment::default(), Fragment::default()), "nothing changed");

        // The large chain is kept because another Service still uses it. The small chain is kept
        // although it is unused.
        replace_targets(&mut shared, &[], &[pick(501), pick(2)]);
        let (before, _) = replace_targets(&mut shared, &[pick(501), pick(2)], &[]);
        assert_eq!(before, Fragment::default());
    }
}
