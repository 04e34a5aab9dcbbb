//! The catalogue of the kinds that the API server serves, with one [`Resource`] for each kind and
//! version.
//!
//! An entry contains the names of a kind, its verbs and its subresources. It also points to the
//! functions that decode, default, validate and print the kind's objects. The API server works from
//! these entries, and has no separate handler for each kind. The entries themselves are defined in
//! `kinds/`. Clients look up an [`Outline`] instead.

mod behaviour;
mod error;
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
pub use error::DecodeError;
pub use outline::Outline;
pub use prepare::{InitialStatus, Rules};
pub use resource::{Legacy, Resource, ScalePaths, Subresource};
pub use strict::{duplicate_field, duplicate_fields, field_problems, unknown_field};
pub use typed::{Typed, ValidateUpdate};
pub(crate) use typed::{Validate, schema_of};

/// Identifies a catalogue entry by its group, its version, and either its plural name or its kind.
type EntryKey = (&'static str, &'static str, &'static str);

/// The list of all served kinds, with indexes for looking them up.
///
/// A catalogue never changes. To add or remove a kind, the API server replaces the whole catalogue.
/// So a request sees the same kinds from start to finish. Entries are `'static`. The entries of
/// custom kinds are leaked, once for each distinct CRD.
pub struct Catalogue {
    entries: Vec<&'static Resource>,
    by_plural: HashMap<EntryKey, &'static Resource>,
    by_kind: HashMap<EntryKey, &'static Resource>,
    groups: Vec<(&'static str, Vec<&'static str>)>,
    members: OnceLock<GroupVersionIndex>,
}

/// The catalogue's entries, grouped by API group and version. This index serves the documents that
/// describe one group version.
#[derive(Default)]
struct GroupVersionIndex {
    list_positions: HashMap<(&'static str, &'static str), usize>,
    lists: Vec<Vec<&'static Resource>>,
}

impl Catalogue {
    /// Builds a catalogue from the given entries. The entries must be in the order of preference
    /// that API discovery reports.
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

    /// Returns the catalogue of the built-in kinds, without custom kinds.
    ///
    /// Kubernetes has moved some kinds to another API group. The catalogue lists such a kind in its
    /// current group first, and then in its former groups.
    pub fn built_in() -> &'static Self {
        &BUILT_IN
    }

    /// Builds a catalogue of the built-in kinds, followed by the given custom kinds.
    pub fn with_custom(custom: impl IntoIterator<Item = &'static Resource>) -> Self {
        Self::new(BUILT_IN.all().chain(custom))
    }

    /// Returns all entries, in the order of preference that API discovery reports.
    pub fn all(&self) -> impl DoubleEndedIterator<Item = &'static Resource> + '_ {
        self.entries.iter().copied()
    }

    /// The entry of a resource by group, version and plural name.
    pub fn find(&self, group: &str, version: &str, plural: &str) -> Option<&'static Resource> {
        self.by_plural.get(&(group, version, plural)).copied()
    }

    /// Finds the description of a resource by its API group, its version and its kind, such as
    /// `Pod`.
    pub fn find_kind(&self, group: &str, version: &str, kind: &str) -> Option<&'static Resource> {
        self.by_kind.get(&(group, version, kind)).copied()
    }

    /// Returns all entries that belong to the given API group and version.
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
        all.extend(versions::resources_for_removed_api_versions(&all));
        all.extend_from_slice(versions::KEPT);
        all
    });
    Catalogue::new(ALL.iter())
});

/// Returns the descriptions of all built-in API resources, in the order of preference that API
/// discovery reports.
pub fn all() -> impl DoubleEndedIterator<Item = &'static Resource> {
    BUILT_IN.all()
}

/// Finds the description of a built-in API resource by its group, its version and its plural name,
/// such as `pods`.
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

/// The values of the query parameter `fieldValidation`, which says how the API server treats
/// unknown and duplicate fields.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FieldValidation {
    /// Unknown and duplicate fields are dropped silently.
    Ignore,
    /// Unknown and duplicate fields are dropped, and the client gets a warning for each field.
    Warn,
    /// A request with unknown or duplicate fields is rejected.
    Strict,
}
