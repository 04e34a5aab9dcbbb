//! Computes the nftables sets that contain the addresses of groups of pods, and caches the sets.
//!
//! To find a group's members, every pod of the cluster must be tested. So a group is computed again
//! only if a changed pod was or is one of its members.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use skiff_ip::Family;

use crate::policy::PodGroup;
use crate::view::{View, ViewChanges};

/// The nftables sets of a ruleset, by their names.
pub(crate) type SetsByName = BTreeMap<Arc<str>, Arc<AddressSet>>;

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct AddressSet {
    /// The type of the set's elements in `nft` syntax, such as `ipv4_addr`.
    pub(crate) type_: String,
    /// The addresses of the group's pods. In the set for a named port, each address comes with the
    /// pod's number for that port.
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
    /// The group's nftables sets with their names. There is one set for each IP family in which the
    /// group has addresses.
    sets: Vec<(Family, Arc<str>, Arc<AddressSet>)>,
    is_current: bool,
    is_used: bool,
}

impl PodGroupCache {
    /// Marks the groups that `changes` affect as outdated. Returns whether any group was affected.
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

    /// Returns the IP family and the name of each nftables set for `group`. Computes the sets first
    /// if they are missing or outdated.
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

    /// Returns the sets that the current plan has used, and removes all other groups from the
    /// cache. Call this once at the end of planning a ruleset.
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
