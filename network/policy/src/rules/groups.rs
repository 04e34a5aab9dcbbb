//! Computes the nftables sets that contain the addresses of groups of pods, and caches the sets.
//!
//! To find a group's members, every pod of the cluster must be tested. So a group is computed again
//! only if a changed pod was or is one of its members.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use skiff_util::ip::Family;

use crate::policy::PodGroup;
use crate::view::{View, ViewChanges};

/// The nftables sets of a ruleset, by their names.
pub(crate) type SetsByName = BTreeMap<Arc<str>, Arc<AddressSet>>;

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct AddressSet {
    /// The data type of the nftables set's elements, as `nft` writes it. An example is `ipv4_addr`.
    pub(crate) type_: String,
    /// The IP addresses of the pods in this nftables set. If the set is for a named port, each
    /// address is paired with that pod's number for the port.
    pub(crate) elements: BTreeSet<(IpAddr, Option<u16>)>,
}

#[derive(Debug, Default)]
pub(crate) struct PodGroupCache {
    entries: HashMap<PodGroup, CachedPodGroup>,
    last_id: u64,
}

#[derive(Debug, Default)]
struct CachedPodGroup {
    id: u64,
    /// The nftables sets with the addresses of the selected pods. Each set comes with its IP family
    /// and its name. If the pods have no address in an IP family, that family has no set.
    sets: Vec<(Family, Arc<str>, Arc<AddressSet>)>,
    is_current: bool,
    is_used: bool,
}

impl PodGroupCache {
    /// This cache stores which pods each NetworkPolicy selector or named port matches. This method
    /// marks a cached result as outdated if `changes` may affect it. Returns whether any result was
    /// marked.
    pub(crate) fn invalidate_affected_groups(
        &mut self,
        view: &View,
        changes: &ViewChanges,
    ) -> bool {
        let mut any_affected = false;
        for (group, entry) in &mut self.entries {
            if changes.all_pods || changes.pods.iter().any(|pod| view.is_group_member(group, pod)) {
                entry.is_current = false;
                any_affected = true;
            }
        }
        any_affected
    }

    /// Returns the IP family and the name of each nftables set for `group`. These sets contain the
    /// addresses of the selected pods. Computes the sets first if they are missing or outdated.
    pub(super) fn nft_set_names_for_pod_group(
        &mut self,
        view: &View,
        group: &PodGroup,
    ) -> impl Iterator<Item = (Family, &str)> {
        let entry = self.entries.entry(group.clone()).or_insert_with(|| {
            self.last_id += 1;
            CachedPodGroup { id: self.last_id, ..CachedPodGroup::default() }
        });
        if !entry.is_current {
            entry.recompute_pod_address_sets(view, group);
        }
        entry.is_used = true;
        entry.sets.iter().map(|(family, name, _)| (*family, &**name))
    }

    /// Returns the nftables sets of pod addresses that have been requested since the previous call,
    /// and removes all other sets from the cache. Call this once after building the NetworkPolicy
    /// rules.
    pub(super) fn collect_used_sets_and_prune_cache(&mut self) -> SetsByName {
        self.entries.retain(|_, entry| std::mem::take(&mut entry.is_used));
        let sets = self.entries.values().flat_map(|entry| &entry.sets);
        sets.map(|(_, name, set)| (Arc::clone(name), Arc::clone(set))).collect()
    }
}

impl CachedPodGroup {
    fn recompute_pod_address_sets(&mut self, view: &View, group: &PodGroup) {
        let mut by_family = BTreeMap::<Family, BTreeSet<_>>::new();
        for pod in view.pods().filter(|pod| view.is_group_member(group, pod)) {
            for &address in &pod.addresses {
                let elements = by_family.entry(Family::of(address)).or_default();
                match group {
                    PodGroup::Selected(_) => elements.extend([(address, None)]),
                    PodGroup::WithPort(protocol, name) => {
                        elements.extend(
                            pod.port_numbers_for_name(*protocol, name)
                                .map(|port| (address, Some(port))),
                        );
                    }
                }
            }
        }
        let (prefix, port_type) = match group {
            PodGroup::Selected(_) => ("pods", ""),
            PodGroup::WithPort(..) => ("ports", " . inet_service"),
        };
        let sets = by_family.into_iter().map(|(family, elements)| {
            let name = format!("{prefix}-{}-{}", self.id, family.nft());
            let type_ = format!("{}{port_type}", family.nft_address());
            (family, name.into(), Arc::new(AddressSet { type_, elements }))
        });
        self.sets = sets.collect();
        self.is_current = true;
    }
}
