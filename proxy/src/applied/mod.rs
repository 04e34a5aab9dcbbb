//! Remembers which rules are in the kernel, and computes the changes that a new view requires.
//!
//! A cluster can have thousands of Services, but a typical change affects only one Service. This
//! module therefore remembers the rules of each Service separately. It plans only the changed
//! Services again, and compares their new rules with their old rules. So the cost depends only on
//! the size of the change.
//!
//! Two Services can request the same *frontend*, which is an address and port, or a node port. This
//! module decides which Service gets the frontend.
//!
//! The code here only plans. [`crate::sync`] applies the changes to the kernel.

use std::cell::Cell;
use std::collections::{BTreeSet, HashMap};
use std::net::SocketAddr;

use serde_json::Value as Json;
use skiff_network_host::flows::ValidEndpoints;
use skiff_util::ip::Family;
use tracing::debug;

use crate::rules::base::{BaseConfig, plan_base};
use crate::rules::reserved::{self, api_service, is_reserved, observe_masters};
use crate::rules::service::{NodeContext, claims, plan_service};
use crate::rules::shared::SharedChains;
use crate::rules::{Fragment, Key, plan_changes};
use crate::view::{ObjectName, Protocol, View};

/// A record of the rules that one nftables table contains for Services.
#[derive(Debug, Default)]
pub(crate) struct AppliedRules {
    /// The rules of each Service that has any rules.
    service_rules: HashMap<ObjectName, Fragment>,
    /// The nftables chains that select an endpoint. The rules of all Services share them.
    shared_chains: SharedChains,
    /// Maps each address and port, and each node port, to the Service that currently uses it.
    frontend_owners: HashMap<Key, ObjectName>,
    /// The Services that did not get a requested address and port, or a requested node port. For
    /// example, an older Service may use it. Every update plans the rules of these Services again,
    /// because the port may have become free.
    contested: BTreeSet<ObjectName>,
    /// The addresses of the API servers, which no Service may use as an external address.
    masters: BTreeSet<SocketAddr>,
}

/// A planned update of the nftables table.
#[derive(Debug, Default)]
pub(crate) struct NftablesUpdatePlan {
    /// The `nft` commands that perform the update.
    pub(crate) commands: Vec<Json>,
    /// The UDP addresses of Services whose conntrack entries may be outdated after the update. Each
    /// address is listed with its valid endpoints.
    pub(crate) flows_to_check: ValidEndpoints,
}

/// The plan for loading a whole nftables table.
pub(crate) struct CompleteRulesetPlan {
    /// The complete nftables ruleset: the rules of all Services, and the rules that exist even
    /// without Services.
    pub(crate) ruleset: Fragment,
    /// Remembers which rules each Service has in `ruleset`, so that later updates can apply only
    /// the differences.
    pub(crate) applied: AppliedRules,
}

/// Plans the complete nftables ruleset for all Services in the cache `view`.
pub(crate) fn plan_rules_for_all_services(
    view: &View,
    base: &BaseConfig,
    node: &NodeContext,
) -> CompleteRulesetPlan {
    let mut applied = AppliedRules { masters: observe_masters(view), ..AppliedRules::default() };

    // Compute the rules of every Service. These rules use shared chains to select an endpoint, so
    // compute those chains too.
    let names: BTreeSet<_> = view.entries().map(|(name, _)| name.clone()).collect();
    let services = applied.plan_services(view, node, &names);
    let (_, shared_chains) =
        applied.shared_chains.replace(std::iter::empty(), services.targets(), node.cluster_cidr);

    // Combine the Services' rules and their shared chains with the rules that exist even without
    // Services.
    let mut ruleset = plan_base(base);
    ruleset.merge(shared_chains);
    ruleset.merge(services);
    CompleteRulesetPlan { ruleset, applied }
}

impl AppliedRules {
    /// Plans the rules of the Services in `names`, and records which addresses and ports each
    /// Service gets. Returns the rules of all these Services together.
    ///
    /// If two Services request the same address and port, the older Service gets them. So the
    /// result is the same on every node and after every restart.
    fn plan_services(
        &mut self,
        view: &View,
        node: &NodeContext,
        names: &BTreeSet<ObjectName>,
    ) -> Fragment {
        let mut queue: Vec<_> =
            names.iter().map(|name| port_conflict_sort_key(view, name)).collect();
        queue.sort_unstable();

        let mut merged = Fragment::default();
        for PortConflictSortKey { name, .. } in queue {
            self.contested.remove(name);
            let Some(entry) = view.entry(name) else { continue };

            // Compute the Service's rules, but leave out the addresses and ports that the Service
            // may not use.
            let was_refused = Cell::new(false);
            let fragment = plan_service(name, entry, node, |key, is_external| {
                let is_allowed = self.may_use_address_and_port(view, node, name, key, is_external);
                if !is_allowed {
                    was_refused.set(true);
                }
                is_allowed
            });

            // If the Service did not get one of its addresses and ports, remember the Service, so
            // that every later update tries again.
            if was_refused.get() {
                debug!(
                    service = %name,
                    "a Service gets no rules for an address and port, because they are reserved \
                     or belong to another Service"
                );
                self.contested.insert(name.clone());
            }

            // Record the Service's rules, and the addresses and ports that the Service now uses.
            for (_, key) in fragment.elements.keys() {
                self.frontend_owners.insert(*key, name.clone());
            }
            merged.merge(fragment.clone());
            if fragment != Fragment::default() {
                self.service_rules.insert(name.clone(), fragment);
            }
        }
        merged
    }

    /// Returns whether the Service `name` may use `key`, which is an address and port or a node
    /// port.
    fn may_use_address_and_port(
        &self,
        view: &View,
        node: &NodeContext,
        name: &ObjectName,
        key: Key,
        is_external: bool,
    ) -> bool {
        let has_other_owner = self.frontend_owners.get(&key).is_some_and(|owner| owner != name);
        !has_other_owner
            && !reserved::is_external_ip_port_unavailable(view, name, &key)
            && !is_reserved(&key, is_external, node, &self.masters)
    }

    /// Plans the update for the changed Services in `dirty`. Afterwards, `self` describes the table
    /// as it will be when the update has been applied.
    pub(crate) fn plan_update(
        &mut self,
        view: &View,
        node: &NodeContext,
        mut dirty: BTreeSet<ObjectName>,
    ) -> NftablesUpdatePlan {
        // When one Service changes, other Services can gain or lose an address and port. Add those
        // Services to `dirty`, so that their rules are computed again too.
        if dirty.contains(&api_service()) {
            self.update_master_addresses(view, &mut dirty);
        }
        dirty.extend(self.contested.iter().cloned());
        self.add_services_that_lose_ports(view, node.family(), &mut dirty);

        // Collect the old rules of these Services, and plan their new rules.
        let mut observed = self.take_service_rules(&dirty);
        let mut desired = self.plan_services(view, node, &dirty);
        let flows_to_check = plan_partial_udp_conntrack_cleanup(&observed, &desired);

        // Services share the chains that select an endpoint. Add the unused chains to the old rules
        // and the new chains to the new rules, so that the update deletes or creates them.
        let (unused_chains, new_chains) =
            self.shared_chains.replace(observed.targets(), desired.targets(), node.cluster_cidr);
        observed.merge(unused_chains);
        desired.merge(new_chains);

        let commands = plan_changes(node.family(), &observed, &desired);
        NftablesUpdatePlan { commands, flows_to_check }
    }

    /// Forgets the rules of the Services in `names`, so that their addresses and ports become free.
    /// Returns the rules that these Services had.
    fn take_service_rules(&mut self, names: &BTreeSet<ObjectName>) -> Fragment {
        let mut merged = Fragment::default();
        for name in names {
            let Some(fragment) = self.service_rules.remove(name) else { continue };
            for (_, key) in fragment.elements.keys() {
                self.frontend_owners.remove(key);
            }
            merged.merge(fragment);
        }
        merged
    }

    /// Updates the addresses of the API servers from the endpoints of the Service `kubernetes`. If
    /// no such endpoints are known, the previous addresses are kept.
    ///
    /// Adds Services to `dirty` if they need new rules. These are the Services that use an API
    /// server's address and port, or that have its port as their node port.
    fn update_master_addresses(&mut self, view: &View, dirty: &mut BTreeSet<ObjectName>) {
        let masters = observe_masters(view);
        if masters.is_empty() {
            return;
        }
        self.masters = masters;

        for master in &self.masters {
            let address = Key::Address(master.ip(), Protocol::Tcp, master.port());
            let node_port = Key::NodePort(Protocol::Tcp, master.port());
            for key in [address, node_port] {
                if let Some(owner) = self.frontend_owners.get(&key) {
                    dirty.insert(owner.clone());
                }
            }
        }
    }

    /// Finds the Services that lose an address and port to a changed Service with a higher
    /// priority. Adds them to `dirty`, the set of changed Services that need new rules.
    fn add_services_that_lose_ports(
        &self,
        view: &View,
        family: Family,
        dirty: &mut BTreeSet<ObjectName>,
    ) {
        let mut displaced = Vec::new();
        for name in dirty.iter() {
            let Some(service) = view.service(name) else { continue };
            for (key, _) in claims(service, family) {
                let Some(owner) = self.frontend_owners.get(&key) else { continue };
                if !dirty.contains(owner)
                    && port_conflict_sort_key(view, name) < port_conflict_sort_key(view, owner)
                {
                    displaced.push(owner.clone());
                }
            }
        }
        dirty.extend(displaced);
    }
}

/// The sort key for resolving port conflicts. If two Services request the same address and port,
/// the one with the smaller key wins. The fields are compared from top to bottom.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct PortConflictSortKey<'a> {
    /// The Service's creation time in seconds. If two Services request the same address and port,
    /// the older Service gets them.
    created_at: i64,
    /// The Service's name, which decides between Services that were created in the same second.
    name: &'a ObjectName,
}

/// Returns a Service's sort key. If several Services request the same address and port, the Service
/// with the smallest key gets them.
fn port_conflict_sort_key<'a>(view: &View, name: &'a ObjectName) -> PortConflictSortKey<'a> {
    PortConflictSortKey {
        created_at: view.service(name).map_or(0, |service| service.created_at),
        name,
    }
}

/// Returns every UDP address and node port in `ruleset`, with its valid endpoints. After the whole
/// nftables table is replaced, the proxy deletes the conntrack entries that lead elsewhere.
///
/// The result includes the service range, so that entries for cluster IPs without a Service are
/// deleted too.
pub(crate) fn plan_full_udp_conntrack_cleanup(
    ruleset: &Fragment,
    node: &NodeContext,
) -> ValidEndpoints {
    let mut flows =
        ValidEndpoints { network: Some(node.service_cidr), ..ValidEndpoints::default() };
    for (key, endpoints) in &ruleset.datagrams {
        record_valid_udp_endpoints(&mut flows, key, endpoints);
    }
    flows
}

/// Returns the UDP addresses and node ports that have lost an endpoint, or have got their first
/// endpoint. Their conntrack entries may be outdated after the update.
fn plan_partial_udp_conntrack_cleanup(observed: &Fragment, desired: &Fragment) -> ValidEndpoints {
    let mut flows = ValidEndpoints::default();
    let no_endpoints = BTreeSet::new();
    let keys: BTreeSet<_> = observed.datagrams.keys().chain(desired.datagrams.keys()).collect();
    for key in keys {
        let old_endpoints = observed.datagrams.get(key).unwrap_or(&no_endpoints);
        let new_endpoints = desired.datagrams.get(key).unwrap_or(&no_endpoints);

        let lost_an_endpoint = !old_endpoints.is_subset(new_endpoints);
        let got_first_endpoint = old_endpoints.is_empty() && !new_endpoints.is_empty();
        if lost_an_endpoint || got_first_endpoint {
            record_valid_udp_endpoints(&mut flows, key, new_endpoints);
        }
    }
    flows
}

/// Records in `flows` that UDP traffic to the Service address or node port `key` may go only to
/// `endpoints`.
fn record_valid_udp_endpoints(
    flows: &mut ValidEndpoints,
    key: &Key,
    endpoints: &BTreeSet<SocketAddr>,
) {
    match key {
        Key::Address(ip, _, port) => {
            flows.addresses.insert(SocketAddr::new(*ip, *port), endpoints.clone());
        }
        Key::NodePort(_, port) => {
            flows.node_ports.insert(*port, endpoints.clone());
        }
    }
}

#[cfg(test)]
mod tests;
