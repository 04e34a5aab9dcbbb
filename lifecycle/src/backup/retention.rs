//! Decides which volumes stay in an old generation although newer generations have copies of them.
//!
//! - If a database loses its files, it initializes itself again, and the next generations save the
//!   new, empty database. So a copy stays for a while if all newer copies are much smaller.
//! - A database may keep its tables and its log in two claims, and their files fit together only if
//!   they show the same instant. So a kept copy also keeps the other claims of its pods.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use crate::backup::catalog::{Catalog, volume_name_of_claim};
use crate::backup::volumes;

/// A copy from before a volume has shrunk stays until it is this old.
pub(crate) const LARGER_COPY_LIFETIME: Duration = Duration::from_secs(14 * 24 * 3600);
/// A volume counts as shrunken if its archive has lost half of its size, and at least this many
/// bytes.
const MIN_LOST_BYTES: u64 = 1 << 20;

/// Whether a volume has become much smaller, given the sizes of two of its archives.
pub(crate) fn has_shrunk(older_bytes: u64, newer_bytes: u64) -> bool {
    older_bytes.saturating_sub(newer_bytes) >= MIN_LOST_BYTES.max(newer_bytes)
}

/// The copies in the generations that remain. The caller visits the newest generation first.
#[derive(Default)]
pub(crate) struct NewerCopies {
    /// The size of the largest archive of each claim. The key is the claim's name, because a claim
    /// that is created again gets another volume.
    largest: HashMap<String, u64>,
}

impl NewerCopies {
    /// Lists the volumes whose copy in `backup` is much larger than all newer copies.
    pub(crate) fn find_larger_copies(&self, backup: &Catalog) -> BTreeSet<String> {
        let mut larger = BTreeSet::new();
        for (volume, member) in &backup.archive.volumes {
            let Some(newer) = self.largest.get(&name_of_claim(backup, volume)) else { continue };
            if has_shrunk(member.length, *newer) {
                larger.insert(volume.clone());
            }
        }
        larger
    }

    /// Lists the volumes that must stay in `backup` together with its `last_copies` and its
    /// `larger_copies`.
    ///
    /// The last copy of an emptied volume needs no other volumes, because the newer generations
    /// have all claims of its pods.
    pub(crate) fn find_related_copies(
        &self,
        backup: &Catalog,
        last_copies: &BTreeSet<String>,
        larger_copies: &BTreeSet<String>,
    ) -> BTreeSet<String> {
        let has_newer_copy =
            |volume: &str| self.largest.contains_key(&name_of_claim(backup, volume));
        let unsaved = last_copies.iter().filter(|volume| !has_newer_copy(volume.as_str()));
        let claims = unsaved.chain(larger_copies).flat_map(|name| backup.claims_of_same_pods(name));
        claims.filter_map(volume_name_of_claim).map(str::to_owned).collect()
    }

    /// Records the copies that remain in `backup`: the volumes in `kept`, or all with `None`.
    pub(crate) fn record(&mut self, backup: &Catalog, kept: Option<&BTreeSet<String>>) {
        for (volume, member) in &backup.archive.volumes {
            if kept.is_none_or(|kept| kept.contains(volume)) {
                let largest = self.largest.entry(name_of_claim(backup, volume)).or_default();
                *largest = member.length.max(*largest);
            }
        }
    }
}

/// Returns the name that `skiff restore --volume` takes for a volume in this backup:
/// `NAMESPACE/CLAIM` or `pv/NAME`.
pub(crate) fn name_of_claim(backup: &Catalog, volume: &str) -> String {
    backup.volume_named(volume).map_or_else(|| format!("pv/{volume}"), volumes::argument)
}
