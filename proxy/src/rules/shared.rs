//! Chains that all Services share: selecting one of n endpoints, and translating to the
//! n-th endpoint.
//!
//! The chains and maps of the n-th endpoint grow with the largest Service and stay
//! until the next full load. A chain that selects among many endpoints has a verdict
//! for each, so it is removed with the last Service that uses it; small ones stay,
//! because they will soon be needed again.

use std::collections::HashMap;

use ipnet::IpNet;
use serde_json::Value as Json;
use skiff_hostnet::local_sets::is_local;
use skiff_hostnet::nft::expr::{comes_from, goto, has_ports, matches, meta, random, verdict};
use skiff_ip::Family;

use super::expr::{dnat_to_maps, mark};
use super::{Chain, Fragment, MapName, Rule, Scope, SetType};

/// A range in a frontend's list of endpoints.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Span {
    /// Index of the first one.
    pub from: u16,
    /// Number of endpoints.
    pub count: u16,
}

impl Span {
    fn end(self) -> u16 {
        self.from.saturating_add(self.count)
    }
}

/// The chain for a frontend's packets. Its name is derived from its content.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Target {
    /// Selects any endpoint of the span.
    Pick(Scope, Span),
    /// Also masquerades, so that replies return through this node.
    External(Scope, Span),
    /// `externalTrafficPolicy: Local`: packets from outside the cluster keep their
    /// source address and go to endpoints on this node; pods and the host itself can
    /// use all.
    Local {
        /// Type of the frontend.
        scope: Scope,
        /// Endpoints on this node.
        local: Span,
        /// All endpoints.
        all: Span,
    },
    /// The node's DNS server.
    Dns,
    /// A chain that belongs to one Service.
    Own(String),
}

impl std::fmt::Display for Target {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Pick(scope, Span { from, count }) => {
                write!(f, "{}-pick-{from}-{count}", scope.prefix())
            }
            Self::External(scope, Span { from, count }) => {
                write!(f, "{}-external-{from}-{count}", scope.prefix())
            }
            Self::Local { scope, local, all } => write!(
                f,
                "{}-local-{}-{}-{}-{}",
                scope.prefix(),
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

/// Unused chains for up to this number of endpoints are kept.
const FEW_ENDPOINTS: u16 = 16;

impl Target {
    /// All shared chains that a packet may pass, starting with this one.
    fn with_picks(&self) -> Vec<Self> {
        let pick =
            |scope: &Scope, span: &Span| (span.count > 0).then_some(Self::Pick(*scope, *span));
        match self {
            // Created elsewhere.
            Self::Dns | Self::Own(_) => Vec::new(),
            Self::Pick(scope, span) => pick(scope, span).into_iter().collect(),
            Self::External(scope, span) => {
                pick(scope, span).into_iter().chain([self.clone()]).collect()
            }
            Self::Local { scope, local, all } => {
                let picks = [pick(scope, local), pick(scope, all)];
                picks.into_iter().flatten().chain([self.clone()]).collect()
            }
        }
    }

    fn is_small(&self) -> bool {
        match self {
            Self::Pick(_, span) | Self::External(_, span) => span.count <= FEW_ENDPOINTS,
            Self::Local { all, .. } => all.count <= FEW_ENDPOINTS,
            Self::Dns | Self::Own(_) => true,
        }
    }

    /// Its chain's rules.
    fn rules(&self, cluster_cidr: IpNet) -> Vec<Rule> {
        match self {
            Self::Dns | Self::Own(_) => Vec::new(),
            Self::Pick(scope, span) => {
                // jhash meta random mod 3 vmap { 0 : goto service-endpoint-0, … }
                let names: Vec<_> =
                    (span.from..span.end()).map(|index| endpoint_chain(*scope, index)).collect();
                vec![vec![random(&names)].into()]
            }
            Self::External(scope, span) => {
                // meta mark set meta mark | 0x4000 goto service-pick-0-3
                let pick = Self::Pick(*scope, *span).to_string();
                vec![vec![mark(), goto(&pick)].into()]
            }
            Self::Local { scope, local, all } => {
                let pick = |span: &Span| Self::Pick(*scope, *span).to_string();
                let outside = if local.count == 0 { verdict("drop") } else { goto(&pick(local)) };
                local_rules(cluster_cidr, &pick(all), outside)
            }
        }
    }
}

/// Shared chains that exist.
#[derive(Debug, Default)]
pub struct SharedChains {
    /// Number of elements that lead to each chain, directly or indirectly.
    users: HashMap<Target, usize>,
    /// Number of endpoints that have chains and maps.
    endpoints: HashMap<Scope, u16>,
}

impl SharedChains {
    /// Replaces the targets of some elements. Returns chains that became unused and new
    /// chains, as parts of the old and new ruleset. The cost depends only on the
    /// change.
    pub fn replace<'a>(
        &mut self,
        dropped: impl Iterator<Item = &'a Target>,
        added: impl Iterator<Item = &'a Target>,
        cluster_cidr: IpNet,
    ) -> (Fragment, Fragment) {
        let mut before = Fragment::default();
        let mut after = Fragment::default();
        // Added first, so that chains in both lists stay.
        for target in added.flat_map(Target::with_picks) {
            if let Some(users) = self.users.get_mut(&target) {
                *users += 1;
                continue;
            }
            if let Target::Pick(scope, span) = &target {
                self.add_endpoints(&mut after, Family::of(cluster_cidr), *scope, span.end());
            }
            let chain = Chain::regular(target.rules(cluster_cidr));
            after.chains.insert(target.to_string(), chain);
            self.users.insert(target, 1);
        }
        for target in dropped.flat_map(Target::with_picks) {
            let Some(users) = self.users.get_mut(&target) else { continue };
            *users = users.saturating_sub(1);
            if *users == 0 && !target.is_small() {
                self.users.remove(&target);
                before.chains.insert(target.to_string(), Chain::default());
            }
        }
        (before, after)
    }

    /// Adds missing chains and maps for endpoints up to `count`.
    fn add_endpoints(&mut self, fragment: &mut Fragment, family: Family, scope: Scope, count: u16) {
        let known = self.endpoints.entry(scope).or_default();
        for index in *known..count {
            let address = MapName::EndpointAddress(scope, index);
            let port = MapName::EndpointPort(scope, index);
            // meta l4proto { tcp, udp, sctp } dnat to FRONTEND map @service-address-0 : FRONTEND map @service-port-0
            let rule = vec![has_ports(), dnat_to_maps(family, scope, address, port)].into();
            fragment.chains.insert(endpoint_chain(scope, index), Chain::regular(vec![rule]));
            fragment.sets.insert(address.to_string(), SetType::Addresses(scope));
            fragment.sets.insert(port.to_string(), SetType::Ports(scope));
        }
        *known = count.max(*known);
    }
}

/// The rules for `externalTrafficPolicy: Local`. Pods of this node keep their address, because
/// every reply to them passes this node.
///
/// ```text
/// iifname "skiff*" iifname != "skiffvx0" goto service-pick-0-3
/// ip saddr CLUSTER_CIDR meta mark set meta mark | 0x4000 goto service-pick-0-3
/// ip saddr @local meta mark set meta mark | 0x4000 goto service-pick-0-3
/// goto service-pick-0-1                     # drop, where there is none
/// ```
pub(super) fn local_rules(cluster_cidr: IpNet, pick_all: &str, outside: Json) -> Vec<Rule> {
    let link = |test, name: &str| matches(meta("iifname"), test, name);
    vec![
        vec![link("==", "skiff*"), link("!=", "skiffvx0"), goto(pick_all)].into(),
        vec![comes_from(cluster_cidr), mark(), goto(pick_all)].into(),
        vec![is_local(Family::of(cluster_cidr), "saddr", "=="), mark(), goto(pick_all)].into(),
        vec![outside].into(),
    ]
}

fn endpoint_chain(scope: Scope, index: u16) -> String {
    format!("{}-endpoint-{index}", scope.prefix())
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
            let (_, planned) = replace(&mut SharedChains::default(), &[], &[target]);
            assert_eq!(planned.chains.keys().collect::<Vec<_>>(), chains, "{name}");
            let endpoints = planned.chains.keys().filter(|chain| chain.contains("endpoint"));
            assert_eq!(planned.sets.len(), 2 * endpoints.count());
        }
    }

    fn replace(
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
        replace(&mut shared, &[], &[pick(500)]);
        let (before, after) = replace(&mut shared, &[pick(500)], &[pick(501)]);
        let names = |fragment: &Fragment| fragment.chains.keys().cloned().collect::<Vec<_>>();
        assert_eq!(names(&before), ["service-external-0-500", "service-pick-0-500"]);
        assert_eq!(
            names(&after),
            ["service-endpoint-500", "service-external-0-501", "service-pick-0-501"]
        );
        let same = replace(&mut shared, &[pick(501)], &[pick(501)]);
        assert_eq!(same, (Fragment::default(), Fragment::default()), "nothing changed");

        // Another Service uses the chain as well; and small ones are kept.
        replace(&mut shared, &[], &[pick(501), pick(2)]);
        let (before, _) = replace(&mut shared, &[pick(501), pick(2)], &[]);
        assert_eq!(before, Fragment::default());
    }
}
