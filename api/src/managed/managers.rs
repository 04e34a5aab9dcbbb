//! Tracks the field managers of an object (`metadata.managedFields`), and updates the list on each
//! write.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;

use serde::ser::SerializeMap as _;
use serde::{Serialize, Serializer};
use serde_json::Value;

use super::fields::fields;
use super::tree::FieldGranularity;
use super::{Changes, FieldSet, Type, compare, merge, renamed};
use crate::shape::{Shape, Struct, canonicalize, repair, spelled_like};

/// Maximum number of `managedFields` entries with the operation `Update`. If there are more, the
/// oldest entries are merged.
const MAX_UPDATERS: usize = 10;
const ANCIENT_CHANGES_MANAGER: &str = "ancient-changes";

/// The name of a placeholder field manager. It is used in the first server-side apply to an object
/// without `managedFields`. This manager becomes the owner of the object's existing fields.
const BEFORE_FIRST_APPLY: &str = "before-first-apply";

/// The type of request that wrote a field manager's fields: a server-side apply or any other write.
/// The entries of `managedFields` are sorted in the order of these variants.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Operation {
    /// Server-side apply.
    Apply,
    /// Any write other than a server-side apply, such as a create, update or patch.
    Update,
}

/// Describes the field manager that makes a write, and the subresource, version and time of the
/// write.
#[derive(Debug, Clone, Copy)]
pub struct Writer<'a> {
    /// The name of the field manager that makes the write, such as `kubectl`.
    pub manager: &'a str,
    /// The subresource that is written, or an empty string for the object itself.
    pub subresource: &'a str,
    /// The API version that `managedFields` records for the written fields.
    pub api_version: &'a str,
    /// The current time in RFC 3339.
    pub now: &'a str,
}

/// One entry of `metadata.managedFields`: a field manager and the fields that it owns.
#[derive(Debug, Clone, PartialEq, Eq)]
struct ManagedFieldsEntry {
    manager: String,
    operation: Operation,
    api_version: String,
    time: Option<String>,
    subresource: String,
    fields: FieldSet,
}

/// What a server-side apply does if it changes a field that another manager owns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OnConflict {
    /// The apply fails.
    Fail,
    /// The field's ownership is taken from the other manager, as with `--force-conflicts`.
    Force,
}

/// The fields that a server-side apply would change although another manager owns them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Conflict {
    /// The manager that owns the fields, as it is shown in error messages.
    pub manager: String,
    /// The conflicting fields that this manager owns.
    pub fields: FieldSet,
}

/// All field managers of an object, parsed from `metadata.managedFields`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Managers(Vec<ManagedFieldsEntry>);

impl Managers {
    /// Parses `metadata.managedFields`. Returns `None` if any entry is malformed.
    pub fn parse(list: &Value) -> Option<Self> {
        list.as_array()?.iter().map(ManagedFieldsEntry::parse).collect::<Option<Vec<_>>>().map(Self)
    }

    /// Chooses the initial `managedFields` of an update: the request's list (`given`) or the stored
    /// object's list (`live`).
    ///
    /// If the request's list is missing or malformed, the stored list is used. If the request has
    /// an empty list or a single empty entry, all managers are cleared.
    pub fn given_or_live(given: Option<&Value>, live: Option<&Value>) -> Self {
        let given = given.filter(|given| live != Some(given));
        match given.and_then(Value::as_array).map(Vec::as_slice) {
            Some([]) => return Self::default(),
            Some([Value::Object(only)])
                if only.values().all(|value| value.is_null() || value == "") =>
            {
                return Self::default();
            }
            _ => {}
        }
        let given = given.and_then(Self::parse);
        given.or_else(|| live.and_then(Self::parse)).unwrap_or_default()
    }

    /// Whether the object has no field managers.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether both lists have the same managers with the same fields. Timestamps are ignored.
    pub fn same_but_for_time(&self, other: &Self) -> bool {
        let others: BTreeMap<_, _> =
            other.0.iter().map(|entry| (entry.identity(), &entry.fields)).collect();
        self.0.len() == other.0.len()
            && self.0.iter().all(|entry| others.get(&entry.identity()) == Some(&&entry.fields))
    }

    /// Makes `writer` the owner of the fields of an object that is created without server-side
    /// apply. `adjust_fields` can remove fields that the writer must not own, such as `status`.
    pub fn create<'a>(
        &mut self,
        object: &Value,
        object_type: impl Into<Type<'a>>,
        writer: &Writer<'_>,
        adjust_fields: impl FnOnce(&mut FieldSet),
    ) {
        let mut changes = compare(&Value::Object(serde_json::Map::new()), object, object_type);
        adjust_fields(&mut changes.written);
        self.transfer_ownership(changes, writer, writer.manager);
    }

    /// Makes `writer` the owner of the fields that an update has changed. If the object has no
    /// managers, ownership is not tracked until the first server-side apply.
    pub fn update(&mut self, changes: Changes, writer: &Writer<'_>) {
        if !self.is_empty() && !changes.is_empty() {
            self.transfer_ownership(changes, writer, writer.manager);
        }
    }

    fn transfer_ownership(&mut self, changes: Changes, writer: &Writer<'_>, manager: &str) {
        let Changes { mut written, removed } = changes;
        self.revoke_ownership(&written, &removed);
        written.remove_unownable_fields();
        if !written.is_empty() {
            let entry = ManagedFieldsEntry {
                manager: manager.to_owned(),
                operation: Operation::Update,
                api_version: writer.api_version.to_owned(),
                time: Some(writer.now.to_owned()),
                subresource: writer.subresource.to_owned(),
                fields: FieldSet::default(),
            };
            self.grant_ownership(entry, written);
        }
        self.prune_and_sort_managed_fields();
    }

    /// Performs a server-side apply, and returns the new object without defaults.
    ///
    /// Changing a field of another manager is a conflict. With [`OnConflict::Fail`], the conflicts
    /// are returned, and the managers are not modified.
    pub fn apply<'a>(
        &mut self,
        live: &Value,
        config: &Value,
        object_type: impl Into<Type<'a>>,
        writer: &Writer<'_>,
        on_conflict: OnConflict,
    ) -> Result<Value, Vec<Conflict>> {
        let object_type = object_type.into();
        let mut managers = self.clone();
        if managers.is_empty() {
            let existing_fields =
                compare(&Value::Object(serde_json::Map::new()), live, object_type);
            let main_writer = Writer { subresource: "", ..*writer };
            managers.transfer_ownership(existing_fields, &main_writer, BEFORE_FIRST_APPLY);
        }
        let mut entry = ManagedFieldsEntry {
            manager: writer.manager.to_owned(),
            operation: Operation::Apply,
            api_version: writer.api_version.to_owned(),
            time: None,
            subresource: writer.subresource.to_owned(),
            fields: fields(config, object_type),
        };
        // If this field manager has applied the object before, take its old entry out of
        // `managedFields`.
        let previous_index = managers.0.iter().position(|other| other.is_same_manager(&entry));
        let previous = previous_index.map(|index| managers.0.remove(index));

        // Merge the configuration, and remove the fields that no manager wants any more.
        let mut object = merge::merge_configuration(live.clone(), config, object_type);
        if let Some(previous) = &previous {
            let all_entries = managers.0.iter().chain([&entry]);
            let owned = FieldSet::union_of(all_entries.map(|entry| entry.fields.clone()).collect());
            let dropped = dropped_fields(&previous.fields, &owned, object_type);
            merge::remove_fields(&mut object, &dropped, object_type);
        }
        // Normalize both objects. A different notation of the same value, such as `1000m` for `1`,
        // then does not count as a change.
        let canonical_object = canonical_copy(&object, object_type);
        let live = canonical_copy(live, object_type);
        let live = match object_type {
            Type::BuiltIn(shape) => spelled_like(&live, &canonical_object, Shape::Struct(shape)),
            // In built-in kinds, the same quantity can be written in different ways. Custom
            // resources have no quantity fields, so they need no adjustment.
            Type::Custom(_) => Cow::Borrowed(&live),
        };
        let Changes { written, removed } = compare(&live, &canonical_object, object_type);
        if on_conflict == OnConflict::Fail {
            // An explicit empty value can remove a value that another manager has set, so such a
            // removal is a conflict too.
            let mut changed = removed.intersection(&entry.fields);
            changed.union(written.clone());
            let conflicts = managers.find_conflicts(&changed);
            if !conflicts.is_empty() {
                return Err(conflicts);
            }
        }
        managers.revoke_ownership(&written, &removed);
        entry.fields.remove_unownable_fields();
        // Find out whether the apply changed anything. Ignore the fields that `managedFields` never
        // lists, such as `uid` and `resourceVersion`. Otherwise an empty `uid` in the request would
        // count as a change.
        let changed = [&written, &removed].into_iter().any(|fields| {
            let mut fields = fields.clone();
            fields.remove_unownable_fields();
            !fields.is_empty()
        });
        // A request can contain empty values, such as `""`, that have no effect on the stored
        // object. This request may differ from the same field manager's previous apply only in such
        // values. In that case, keep the set of fields that the manager owned before.
        let present_fields = fields(&canonical_object, object_type);
        let previous_fields =
            previous.as_ref().map(|previous| previous.fields.clone()).unwrap_or_default();
        let has_removed_field = |owned: &FieldSet| !removed.intersection(owned).is_empty();
        if !has_removed_field(&previous_fields)
            && !has_removed_field(&entry.fields)
            && previous_fields.intersection(&present_fields)
                == entry.fields.intersection(&present_fields)
        {
            entry.fields = previous_fields;
        }
        entry.time = match previous {
            Some(previous) if !changed && previous.fields == entry.fields => previous.time,
            _ => Some(writer.now.to_owned()),
        };
        managers.0.push(entry);
        managers.prune_and_sort_managed_fields();
        *self = managers;
        Ok(object)
    }

    fn find_conflicts(&self, written: &FieldSet) -> Vec<Conflict> {
        let per_manager = self.0.iter().map(|entry| {
            let fields = entry.fields.intersection(written);
            Conflict { manager: entry.to_string(), fields }
        });
        let mut conflicts: Vec<_> =
            per_manager.filter(|conflict| !conflict.fields.is_empty()).collect();
        conflicts.sort_by(|a, b| a.manager.cmp(&b.manager));
        conflicts
    }

    /// Removes the written and the removed fields from the entries of all managers.
    fn revoke_ownership(&mut self, written: &FieldSet, removed: &FieldSet) {
        for entry in &mut self.0 {
            entry.fields.subtract(written);
            entry.fields.subtract(removed);
        }
    }

    /// Adds `fields` to the manager that `entry` describes. Adds the entry if that manager is new.
    fn grant_ownership(&mut self, mut entry: ManagedFieldsEntry, fields: FieldSet) {
        match self.0.iter_mut().find(|other| other.is_same_manager(&entry)) {
            Some(existing) => {
                existing.time = entry.time;
                existing.fields.union(fields);
            }
            None => {
                entry.fields = fields;
                self.0.push(entry);
            }
        }
    }

    /// Removes the managers that own no fields, limits the number of `Update` entries, and sorts
    /// the list.
    fn prune_and_sort_managed_fields(&mut self) {
        self.0.retain(|entry| !entry.fields.is_empty());
        self.merge_oldest_update_entries();
        self.0.sort_by(|a, b| a.sort_key().cmp(&b.sort_key()));
    }

    /// If there are more than `MAX_UPDATERS` entries with the operation `Update`, merges the oldest
    /// of them into one entry per API version.
    fn merge_oldest_update_entries(&mut self) {
        let is_updater = |entry: &ManagedFieldsEntry| entry.operation == Operation::Update;
        let updaters = self.0.iter().filter(|entry| is_updater(entry)).count();
        let mut excess = updaters.saturating_sub(MAX_UPDATERS);
        if excess == 0 {
            return;
        }
        // Old `managedFields` entries are merged into an entry with the manager name
        // `ancient-changes`. Sort any existing entries with that name to the front, so that they
        // are included in this merge. Otherwise an API version could get a second `ancient-changes`
        // entry.
        self.0.sort_by_cached_key(|entry| {
            (entry.manager != ANCIENT_CHANGES_MANAGER, entry.time.clone(), entry.manager.clone())
        });
        let mut oldest: BTreeMap<String, Vec<ManagedFieldsEntry>> = BTreeMap::new();
        for entry in std::mem::take(&mut self.0) {
            if excess > 0 && is_updater(&entry) {
                let of_version = oldest.entry(entry.api_version.clone()).or_default();
                excess -= usize::from(!of_version.is_empty());
                of_version.push(entry);
            } else {
                self.0.push(entry);
            }
        }
        for mut older in oldest.into_values() {
            let Some(mut newest) = older.pop() else { continue };
            if !older.is_empty() {
                let fields = older.into_iter().map(|entry| entry.fields).collect();
                newest.fields.union(FieldSet::union_of(fields));
                ANCIENT_CHANGES_MANAGER.clone_into(&mut newest.manager);
                newest.subresource.clear();
            }
            self.0.push(newest);
        }
    }
}

fn canonical_copy(object: &Value, object_type: Type<'_>) -> Value {
    let mut object = object.clone();
    let (part, shape) = match object_type {
        Type::BuiltIn(shape) => (Some(&mut object), Some(shape)),
        // In a custom resource, only the metadata has a built-in type that can be normalized.
        Type::Custom(_) => (object.get_mut("metadata"), Struct::named("meta.v1.ObjectMeta")),
    };
    if let Some(part) = part
        && let Some(shape) = shape
    {
        repair(part, Shape::Struct(shape));
        // Ignore it if a malformed value cannot be normalized, because validation rejects such an
        // object later.
        let _ = canonicalize(part, shape);
    }
    object
}

/// Returns the fields of a manager's previous configuration that no manager owns any more. A
/// declared field still counts as owned if anything below that field has an owner.
fn dropped_fields(previous: &FieldSet, owned: &FieldSet, object_type: Type<'_>) -> FieldSet {
    fn collect_fields_no_longer_owned(
        previous: &FieldSet,
        owned: Option<&FieldSet>,
        tree: FieldGranularity<'_>,
    ) -> FieldSet {
        let children = previous.children.iter().map(|(element, previous)| {
            let owned = owned.and_then(|owned| owned.child(element));
            let is_declared_field = match element {
                super::Element::Field(name) => {
                    tree.find_member(name).is_some_and(|member| member.is_declared)
                }
                _ => false,
            };
            let is_owned_in =
                |set: &FieldSet| set.is_member || (is_declared_field && !set.children.is_empty());
            let dropped = if is_owned_in(previous) && !owned.is_some_and(is_owned_in) {
                FieldSet::LEAF
            } else {
                collect_fields_no_longer_owned(previous, owned, tree.child_granularity(element))
            };
            (element.clone(), dropped)
        });
        FieldSet::from_children(false, children)
    }
    collect_fields_no_longer_owned(previous, Some(owned), FieldGranularity::of_object(object_type))
}

impl ManagedFieldsEntry {
    fn parse(entry: &Value) -> Option<Self> {
        let text = |key: &str| entry.get(key).and_then(Value::as_str).unwrap_or_default();
        if text("fieldsType") != "FieldsV1" || text("apiVersion").is_empty() {
            return None;
        }
        let fields = match entry.get("fieldsV1") {
            // A missing or empty `fieldsV1` means that the manager owns no fields. Deeper inside
            // `fieldsV1`, `{}` marks an owned field, but the whole object is never owned.
            None | Some(Value::Null) => FieldSet::default(),
            Some(fields) => FieldSet { is_member: false, ..FieldSet::parse(fields)? },
        };
        Some(Self {
            manager: text("manager").to_owned(),
            operation: match text("operation") {
                "Apply" => Operation::Apply,
                "Update" => Operation::Update,
                _ => return None,
            },
            api_version: text("apiVersion").to_owned(),
            time: Some(text("time")).filter(|time| !time.is_empty()).map(str::to_owned),
            subresource: text("subresource").to_owned(),
            fields: renamed::rename_fields_to_storage_version(fields, text("apiVersion")),
        })
    }

    /// Returns the sort key for the entries of `managedFields`.
    fn sort_key(&self) -> (Operation, Option<&str>, &str, &str, &str) {
        (self.operation, self.time.as_deref(), &self.manager, &self.api_version, &self.subresource)
    }

    /// Whether two entries of `managedFields` describe the same field manager.
    fn is_same_manager(&self, other: &Self) -> bool {
        self.identity() == other.identity()
    }

    /// Returns the manager name, subresource and API version that identify an entry. The version is
    /// `None` for `Apply`, because a manager has one `Apply` entry for all versions. In contrast,
    /// it has a separate `Update` entry for each version.
    fn identity(&self) -> (&str, &str, Option<&str>) {
        let version = (self.operation == Operation::Update).then_some(&*self.api_version);
        (&self.manager, &self.subresource, version)
    }
}

/// Formats the field manager of this entry for the error message about an apply conflict. An
/// example is `"kubectl-edit" using apps/v1`.
impl fmt::Display for ManagedFieldsEntry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.manager)?;
        if !self.subresource.is_empty() {
            write!(f, " with subresource {:?}", self.subresource)?;
        }
        if self.operation == Operation::Update {
            write!(f, " using {}", self.api_version)?;
        }
        Ok(())
    }
}

impl Serialize for Managers {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(&self.0)
    }
}

impl Serialize for ManagedFieldsEntry {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        if !self.manager.is_empty() {
            map.serialize_entry("manager", &self.manager)?;
        }
        let operation = match self.operation {
            Operation::Apply => "Apply",
            Operation::Update => "Update",
        };
        map.serialize_entry("operation", operation)?;
        map.serialize_entry("apiVersion", &self.api_version)?;
        if let Some(time) = &self.time {
            map.serialize_entry("time", time)?;
        }
        map.serialize_entry("fieldsType", "FieldsV1")?;
        map.serialize_entry(
            "fieldsV1",
            &renamed::rename_fields_to_api_version(&self.fields, &self.api_version),
        )?;
        if !self.subresource.is_empty() {
            map.serialize_entry("subresource", &self.subresource)?;
        }
        map.end()
    }
}
