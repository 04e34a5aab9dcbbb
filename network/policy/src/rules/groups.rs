//! nftables sets for groups of pods, cached between plans.
//!
//! Finding a group's members means testing every pod of the cluster, so it is repeated
//! only when a changed pod was or is a member.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use skiff_ip::Family;

use crate::policy::PodGroup;
use crate::view::{View, ViewChanges};

/// Sets by name.
pub(crate) type SetsByName = BTreeMap<Arc<str>, Arc<AddressSet>>;

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct AddressSet {
    /// The type of its elements in `nft` syntax.
    pub(crate) type_: String,
    /// Addresses, for named ports with their number.
    pub(crate) elements: BTreeSet<(IpAddr, Option<u16>)>,
}

#[derive(Debug, Default)]
pub(crate) struct PodGroupCache {
    entries: HashMap<PodGroup, CachedGroup>,
    last_id: u64,
}

#[derive(Debug, Default)]
struct CachedGroup {
    id: u64,
    /// One set for each family that has members.
    sets: Vec<(Family, Arc<str>, Arc<AddressSet>)>,
    is_current: bool,
    is_used: bool,
}

impl PodGroupCache {
    /// Marks the groups that `changes` affect. Returns whether there are any.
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

    /// The names of a group's sets.
    pub(super) fn set_names_for_group(
        &mut self,
        view: &View,
        group: &PodGroup,
    ) -> impl Iterator<Item = (Family, &str)> {
        let entry = self.entries.entry(group.clone()).or_insert_with(|| {
            self.last_id += 1;
            CachedGroup { id: self.last_id, ..CachedGroup::default() }
        });
        if !entry.is_current {
            entry.recompute_sets(view, group);
        }
        entry.is_used = true;
        entry.sets.iter().map(|(family, name, _)| (*family, &**name))
    }

    /// Ends a plan: returns the sets that it uses and forgets the others.
    pub(super) fn finish_plan(&mut self) -> SetsByName {
        self.entries.retain(|_, entry| std::mem::take(&mut entry.is_used));
        let sets = self.entries.values().flat_map(|entry| &entry.sets);
        sets.map(|(_, name, set)| (Arc::clone(name), Arc::clone(set))).collect()
    }
}

impl CachedGroup {
    fn recompute_sets(&mut self, view: &View, group: &PodGroup) {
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
