//! Catalogue of the served kinds, with one [`Resource`] per kind and version.
//!
//! An entry names a kind, lists its verbs and subresources, and points to the
//! functions that decode, default, validate and print its objects. The API
//! server works from these entries and has no handlers for single kinds. The
//! entries themselves are in `kinds/`. Clients look up an [`Outline`] instead.

mod behaviour;
mod outline;
pub(crate) mod prepare;
mod resource;
pub(crate) mod shaped;
mod strategy;
mod strict;
pub(crate) mod subresources;
pub(crate) mod typed;
pub mod version;

use std::collections::HashMap;
use std::sync::{LazyLock, OnceLock};

use crate::{kinds, versions};

pub use crate::field::{FieldError, FieldReason};
pub use crate::table::Column;
pub use behaviour::{Behaviour, Part};
pub use outline::Outline;
pub use prepare::{InitialStatus, Rules};
pub use resource::{ALL_VERBS, Legacy, Resource, ScalePaths, Subresource};
pub use strict::{duplicate_field, duplicate_fields, field_problems, unknown_field};
pub use typed::{Typed, ValidateUpdate};
pub(crate) use typed::{Validate, schema_of};

/// Group, version, and plural name or kind.
type EntryKey = (&'static str, &'static str, &'static str);

/// The served kinds and the indexes that find them.
///
/// Kinds come and go by replacing the whole value, so that a request sees one
/// state from its beginning to its end. Entries are `'static`: those of custom
/// kinds are leaked, once for each distinct definition.
pub struct Catalogue {
    entries: Vec<&'static Resource>,
    by_plural: HashMap<EntryKey, &'static Resource>,
    by_kind: HashMap<EntryKey, &'static Resource>,
    groups: Vec<(&'static str, Vec<&'static str>)>,
    members: OnceLock<GroupVersionIndex>,
}

/// Entries by group and version, for documents about them.
#[derive(Default)]
struct GroupVersionIndex {
    list_positions: HashMap<(&'static str, &'static str), usize>,
    lists: Vec<Vec<&'static Resource>>,
}

impl Catalogue {
    /// The catalogue of these entries, in discovery's order of preference.
    pub fn new(entries: impl IntoIterator<Item = &'static Resource>) -> Self {
        let entries: Vec<&'static Resource> = entries.into_iter().collect();
        let index_by = |name: fn(&Resource) -> &'static str| {
            let named =
                entries.iter().map(|entry| ((entry.group, entry.version, name(entry)), *entry));
            // Insert in reverse order, so that the first of two entries with the same key wins.
            named.rev().collect()
        };
        let mut group_positions = HashMap::new();
        let mut groups: Vec<(&'static str, Vec<&'static str>)> = Vec::new();
        for resource in &entries {
            let position = *group_positions.entry(resource.group).or_insert(groups.len());
            if position == groups.len() {
                groups.push((resource.group, Vec::new()));
            }
            let versions = &mut groups[position].1;
            if !versions.contains(&resource.version) {
                versions.push(resource.version);
            }
        }
        groups.iter_mut().for_each(|(_, versions)| versions.sort_by(|a, b| version::compare(a, b)));
        let by_plural = index_by(|entry| entry.plural);
        let by_kind = index_by(|entry| entry.kind);
        Self { by_plural, by_kind, entries, groups, members: OnceLock::new() }
    }

    /// The kinds of this program, without custom ones. A kind's current group comes
    /// before its dropped ones.
    pub fn built_in() -> &'static Self {
        &BUILT_IN
    }

    /// The built-in kinds and these custom ones, which come last.
    pub fn with_custom(custom: impl IntoIterator<Item = &'static Resource>) -> Self {
        Self::new(BUILT_IN.all().chain(custom))
    }

    /// Every entry, in discovery's order of preference.
    pub fn all(&self) -> impl DoubleEndedIterator<Item = &'static Resource> + '_ {
        self.entries.iter().copied()
    }

    /// The entry of a resource by group, version and plural name.
    pub fn find(&self, group: &str, version: &str, plural: &str) -> Option<&'static Resource> {
        self.by_plural.get(&(group, version, plural)).copied()
    }

    /// The entry of a kind by group, version and kind.
    pub fn find_kind(&self, group: &str, version: &str, kind: &str) -> Option<&'static Resource> {
        self.by_kind.get(&(group, version, kind)).copied()
    }

    /// The entries of a group version.
    pub fn members(&self, group: &str, version: &str) -> &[&'static Resource] {
        let members = self.members.get_or_init(|| {
            let mut members = GroupVersionIndex::default();
            for resource in &self.entries {
                let next = members.lists.len();
                let name = (resource.group, resource.version);
                let position = *members.list_positions.entry(name).or_insert(next);
                if position == next {
                    members.lists.push(Vec::new());
                }
                members.lists[position].push(*resource);
            }
            members
        });
        match members.list_positions.get(&(group, version)) {
            Some(&position) => &members.lists[position],
            None => &[],
        }
    }

    /// The served groups with their versions, both in order of preference.
    pub fn groups(&self) -> &[(&'static str, Vec<&'static str>)] {
        &self.groups
    }
}

static BUILT_IN: LazyLock<Catalogue> = LazyLock::new(|| {
    static ALL: LazyLock<Vec<Resource>> = LazyLock::new(|| {
        let mut all = kinds::ALL.concat();
        all.extend(versions::dropped_version_entries(&all));
        all.extend_from_slice(versions::KEPT);
        all
    });
    Catalogue::new(ALL.iter())
});

/// Every built-in entry, in discovery's order of preference.
pub fn all() -> impl DoubleEndedIterator<Item = &'static Resource> {
    BUILT_IN.all()
}

/// The built-in entry of a resource by group, version and plural name.
pub fn find(group: &str, version: &str, plural: &str) -> Option<&'static Resource> {
    BUILT_IN.find(group, version, plural)
}

/// The built-in entry of a kind by group, version and kind.
pub fn find_kind(group: &str, version: &str, kind: &str) -> Option<&'static Resource> {
    BUILT_IN.find_kind(group, version, kind)
}

/// The groups of built-in kinds with their versions, both in order of preference.
pub fn groups() -> &'static [(&'static str, Vec<&'static str>)] {
    BUILT_IN.groups()
}

#[cfg(test)]
mod tests;

/// Treatment of unknown and duplicate fields: the `fieldValidation` parameter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FieldValidation {
    /// Unknown and duplicate fields are dropped silently.
    Ignore,
    /// They are dropped, and each gives a warning.
    Warn,
    /// They refuse the request.
    Strict,
}
