//! Keeps the nftables table for NetworkPolicies up to date. Only the difference between the desired
//! and the loaded rules is sent to the kernel, in one transaction.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::net::IpAddr;

use skiff_network_host::nft::{self, NftError};

use crate::reload;
use crate::rules::{
    BASE_TABLE_SCRIPT, DELETE_TABLE_SCRIPT, Node, PodGroupCache, Ruleset, TABLE, TABLE_NAME, cache,
    plan_ruleset,
};
use crate::view::View;

/// Manages the nftables table that enforces NetworkPolicies. The table is in the network namespace
/// of the calling thread.
#[derive(Debug)]
pub struct Table {
    node: Node,
    groups: PodGroupCache,
    observed: ObservedPolicyTable,
}

#[derive(Debug, Default)]
enum ObservedPolicyTable {
    /// The content of the kernel's nftables table for NetworkPolicies is not known. An earlier
    /// agent may have left the table behind, or another process may have changed it.
    #[default]
    Unknown,
    Absent,
    Loaded(Ruleset),
}

impl Table {
    /// Creates the manager without changing the kernel. Rules from an earlier agent still apply
    /// until the first call of `sync`.
    pub fn new(node: Node) -> Self {
        Self { node, groups: PodGroupCache::default(), observed: ObservedPolicyTable::Unknown }
    }

    /// Updates the rules in the kernel so that they match `view`. If this fails, the earlier rules
    /// remain in effect, and the next call loads the whole table.
    pub async fn sync(&mut self, view: &mut View) -> Result<(), NftError> {
        let changes = std::mem::take(&mut view.changes);
        if !view.has_policies() {
            self.groups = PodGroupCache::default();
            if !matches!(std::mem::take(&mut self.observed), ObservedPolicyTable::Absent) {
                teardown().await?;
            }
            self.observed = ObservedPolicyTable::Absent;
            return Ok(());
        }
        let local_pods_changed =
            changes.all_pods || changes.pods.iter().any(|pod| *pod.node == *self.node.name);
        let is_affected = self.groups.invalidate_affected_groups(view, &changes)
            || changes.policies
            || local_pods_changed;
        let is_full_load = !matches!(self.observed, ObservedPolicyTable::Loaded(_));
        let (script, desired) = match std::mem::take(&mut self.observed) {
            ObservedPolicyTable::Loaded(observed) if !is_affected => (String::new(), observed),
            ObservedPolicyTable::Loaded(observed) => {
                let desired = plan_ruleset(view, &self.node, &mut self.groups);
                let cache = match only_adds_set_members(&desired, &observed) {
                    true => String::new(),
                    false => {
                        cache::plan_connection_cache_deletion()
                            + &cache::plan_connection_cache_creation()
                    }
                };
                (plan_ruleset_changes(cache, &desired, &observed), desired)
            }
            _ => {
                let desired = plan_ruleset(view, &self.node, &mut self.groups);
                (
                    plan_ruleset_changes(
                        plan_table_without_policies(),
                        &desired,
                        &Ruleset::default(),
                    ),
                    desired,
                )
            }
        };
        if is_full_load {
            reload::load_table(&script, &desired).await?;
        } else {
            nft::apply_script(&script).await?;
        }
        self.observed = ObservedPolicyTable::Loaded(desired);
        Ok(())
    }

    /// Checks that the kernel supports all nftables features that the policy table needs, without
    /// changing anything.
    pub(crate) async fn check_kernel_support(&self) -> Result<(), NftError> {
        nft::check_script(&[DELETE_TABLE_SCRIPT, &plan_table_without_policies()].concat()).await
    }

    /// Makes the next call of [`Self::sync`] load the whole nftables table for NetworkPolicies,
    /// instead of loading only the changes.
    pub(crate) fn force_full_reload(&mut self) {
        self.observed = ObservedPolicyTable::Unknown;
    }
}

/// Returns the commands that create a table with only the base chains and an empty flow cache.
fn plan_table_without_policies() -> String {
    [BASE_TABLE_SCRIPT, &cache::plan_connection_cache_creation()].concat()
}

/// Removes the nftables table that enforces NetworkPolicies, if it exists.
pub async fn teardown() -> Result<(), NftError> {
    // Do not list all tables, because `nft` would read the sets of other programs too.
    let exists = nft::observe(&["--terse", "list", "table", "inet", TABLE_NAME]).await?.is_some();
    if exists { nft::apply_script(DELETE_TABLE_SCRIPT).await } else { Ok(()) }
}

/// Returns whether the policy table exists and has rules, which means that it was neither deleted
/// nor flushed.
pub(crate) async fn policy_table_has_rules() -> bool {
    let chain = nft::observe(&["list", "chain", "inet", TABLE_NAME, "deny"]).await;
    chain.is_ok_and(|listing| listing.is_some_and(|listing| !listing.rules.is_empty()))
}

/// Returns whether `desired` differs from `observed` only by additional pods in its sets. Such a
/// change forbids nothing that was allowed, so the cache of allowed flows can be kept.
fn only_adds_set_members(desired: &Ruleset, observed: &Ruleset) -> bool {
    desired.chains == observed.chains
        && desired.pods == observed.pods
        && new_or_changed_entries(&observed.sets, &desired.sets).all(|(name, old)| {
            desired.sets.get(name).is_some_and(|new| new.elements.is_superset(&old.elements))
        })
}

/// Appends the commands that turn `observed` into `desired`. Objects are added before
/// anything refers to them, and deleted after the last reference.
fn plan_ruleset_changes(mut script: String, desired: &Ruleset, observed: &Ruleset) -> String {
    macro_rules! command {
        ($($words:tt)+) => {{
            // Writing to a string cannot fail.
            let _ = writeln!(script, $($words)+);
        }};
    }
    let empty = BTreeSet::new();
    for (name, set) in new_or_changed_entries(&desired.sets, &observed.sets) {
        let old = observed.sets.get(name).map_or(&empty, |old| &old.elements);
        command!("add set {TABLE} {name} {{ type {}; }}", set.type_);
        for (verb, from, without) in [("add", &set.elements, old), ("delete", old, &set.elements)] {
            let elements: Vec<_> = from.difference(without).map(format_set_element).collect();
            if !elements.is_empty() {
                command!("{verb} element {TABLE} {name} {{ {} }}", elements.join(", "));
            }
        }
    }
    let chains: Vec<_> = new_or_changed_entries(&desired.chains, &observed.chains).collect();
    for (name, _) in &chains {
        let verb = if observed.chains.contains_key(*name) { "flush" } else { "add" };
        command!("{verb} chain {TABLE} {name}");
    }
    for (name, rules) in chains {
        rules.lines().for_each(|rule| command!("add rule {TABLE} {name} {rule}"));
    }
    for ((direction, interface), chain) in new_or_changed_entries(&desired.pods, &observed.pods) {
        command!("add element {TABLE} {direction}-pods {{ \"{interface}\" : goto {chain} }}");
    }
    for (direction, interface) in removed_keys(&desired.pods, &observed.pods) {
        command!("delete element {TABLE} {direction}-pods {{ \"{interface}\" }}");
    }
    let chains: Vec<_> = removed_keys(&desired.chains, &observed.chains).collect();
    chains.iter().for_each(|name| command!("flush chain {TABLE} {name}"));
    chains.iter().for_each(|name| command!("delete chain {TABLE} {name}"));
    removed_keys(&desired.sets, &observed.sets)
        .for_each(|name| command!("delete set {TABLE} {name}"));
    script
}

fn new_or_changed_entries<'a, K: Ord, V: Eq>(
    desired: &'a BTreeMap<K, V>,
    observed: &BTreeMap<K, V>,
) -> impl Iterator<Item = (&'a K, &'a V)> {
    desired.iter().filter(|(key, value)| observed.get(key) != Some(value))
}

fn removed_keys<'a, K: Ord, V>(
    desired: &BTreeMap<K, V>,
    observed: &'a BTreeMap<K, V>,
) -> impl Iterator<Item = &'a K> {
    observed.keys().filter(|key| !desired.contains_key(key))
}

fn format_set_element((address, port): &(IpAddr, Option<u16>)) -> String {
    port.map_or_else(|| address.to_string(), |port| format!("{address} . {port}"))
}
