//! Object metadata: keys, owners, timestamps. Small helpers without I/O.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::LazyLock;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::ObjectReference;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{
    LabelSelector, ObjectMeta, OwnerReference, Time,
};
use kube::Resource;
use kube::api::Preconditions;
use kube::core::{Selector, SelectorExt};
pub(crate) use skiff_client::Key;

use crate::framework::error::Error;

/// Length limit of the names of most kinds.
pub(crate) const LONGEST_NAME: usize = 253;
/// Length limit of label values and host names.
pub(crate) const LONGEST_LABEL: usize = 63;

/// `STEM-SUFFIX`, with the stem cut so that the whole has at most `limit` bytes.
pub(crate) fn derived_name(stem: &str, suffix: &str, limit: usize) -> String {
    // The suffix and the dash before the suffix are never shortened.
    let max_stem_length = limit.saturating_sub(suffix.len()).saturating_sub(1);
    let stem = stem.get(..max_stem_length).unwrap_or(stem);

    // A name is invalid if a dash follows a dot.
    let stem = stem.trim_end_matches('.');
    format!("{stem}-{suffix}")
}

/// The object's name, empty when it has none.
pub(crate) fn name(meta: &ObjectMeta) -> &str {
    meta.name.as_deref().unwrap_or_default()
}

/// The object's namespace, empty when it is cluster-scoped.
pub(crate) fn namespace(meta: &ObjectMeta) -> &str {
    meta.namespace.as_deref().unwrap_or_default()
}

/// The object's uid, empty when it has none.
pub(crate) fn uid(meta: &ObjectMeta) -> &str {
    meta.uid.as_deref().unwrap_or_default()
}

pub(crate) fn labels(meta: &ObjectMeta) -> &BTreeMap<String, String> {
    static NO_LABELS: LazyLock<BTreeMap<String, String>> = LazyLock::new(BTreeMap::new);
    meta.labels.as_ref().unwrap_or(&NO_LABELS)
}

pub(crate) fn label<'a>(meta: &'a ObjectMeta, name: &str) -> Option<&'a str> {
    meta.labels.as_ref()?.get(name).map(String::as_str)
}

pub(crate) fn annotation<'a>(meta: &'a ObjectMeta, name: &str) -> Option<&'a str> {
    meta.annotations.as_ref()?.get(name).map(String::as_str)
}

pub(crate) fn is_deleting(meta: &ObjectMeta) -> bool {
    meta.deletion_timestamp.is_some()
}

pub(crate) fn has_finalizer(meta: &ObjectMeta, finalizer: &str) -> bool {
    meta.finalizers.iter().flatten().any(|name| name == finalizer)
}

/// The object's revision as a number. Revisions of one server are comparable.
pub(crate) fn revision(meta: &ObjectMeta) -> u64 {
    meta.resource_version.as_deref().and_then(|version| version.parse().ok()).unwrap_or(0)
}

pub(crate) fn controller_of(meta: &ObjectMeta) -> Option<&OwnerReference> {
    meta.owner_references.iter().flatten().find(|owner| owner.controller == Some(true))
}

/// Whether the object's controller has this uid.
pub(crate) fn is_controlled_by(meta: &ObjectMeta, uid: &str) -> bool {
    controller_of(meta).is_some_and(|owner| owner.uid == uid)
}

/// Key of the object's controller, if that is of kind `O`.
pub(crate) fn controller_key<O: Resource<DynamicType = ()>>(meta: &ObjectMeta) -> Option<Key> {
    let owner = controller_of(meta).filter(|owner| owner.kind == O::kind(&()))?;
    Some(Key::new(namespace(meta), &owner.name))
}

/// The owner reference that makes `owner` the controller of an object.
pub(crate) fn controller_reference<K: Resource<DynamicType = ()>>(owner: &K) -> OwnerReference {
    OwnerReference {
        api_version: K::api_version(&()).into_owned(),
        kind: K::kind(&()).into_owned(),
        name: name(owner.meta()).to_owned(),
        uid: uid(owner.meta()).to_owned(),
        controller: Some(true),
        block_owner_deletion: Some(true),
    }
}

/// Whether a name that a user wrote is one segment of a URL. The client does not escape it,
/// so another one would be any request with the controllers' rights.
pub(crate) fn is_path_segment(name: &str) -> bool {
    !matches!(name, "." | "..") && !name.contains(['/', '%', '?', '#'])
}

/// Preconditions of a deletion, so that it never hits another object that has
/// taken the name meanwhile.
pub(crate) fn same_uid_preconditions(meta: &ObjectMeta) -> Preconditions {
    Preconditions { uid: meta.uid.clone(), resource_version: None }
}

/// Preconditions of a deletion that was decided by the object's content: it fails if the
/// cache has missed a change.
pub(crate) fn unchanged_preconditions(meta: &ObjectMeta) -> Preconditions {
    Preconditions {
        resource_version: meta.resource_version.clone(),
        ..same_uid_preconditions(meta)
    }
}

/// A reference to `object`, as events carry it.
pub(crate) fn object_reference<K: Resource<DynamicType = ()>>(object: &K) -> ObjectReference {
    reference_from_metadata(K::api_version(&()), K::kind(&()), object.meta())
}

/// A reference to an object whose kind is known only at run time.
pub(crate) fn reference_from_metadata(
    api_version: Cow<'_, str>,
    kind: Cow<'_, str>,
    meta: &ObjectMeta,
) -> ObjectReference {
    ObjectReference {
        api_version: Some(api_version.into_owned()),
        kind: Some(kind.into_owned()),
        namespace: meta.namespace.clone(),
        name: meta.name.clone(),
        uid: meta.uid.clone(),
        resource_version: meta.resource_version.clone(),
        field_path: None,
    }
}

/// Reads a label selector; an unknown operator is an error.
pub(crate) fn selector(selector: &LabelSelector) -> Result<Selector, Error> {
    Selector::try_from(selector.clone())
        .map_err(|err| Error::Invalid(format!("label selector: {err}")))
}

/// Whether a workload's selector matches the object's labels. An empty selector
/// matches nothing here, since it would match every object.
pub(crate) fn selects(selector: &Selector, meta: &ObjectMeta) -> bool {
    !selector.selects_all() && selector.matches(labels(meta))
}

/// The present moment, cut to the whole seconds that API objects keep.
pub(crate) fn now() -> Timestamp {
    truncate_to_seconds(skiff_clock::now())
}

/// Drops the fraction of a second.
pub(crate) fn truncate_to_seconds(timestamp: Timestamp) -> Timestamp {
    Timestamp::from_second(timestamp.as_second()).unwrap_or(timestamp)
}

/// A number of seconds from an object; negative numbers count as zero.
pub(crate) fn seconds(number: impl Into<i64>) -> Duration {
    Duration::from_secs(u64::try_from(number.into()).unwrap_or(0))
}

/// An API time.
pub(crate) fn time(timestamp: Timestamp) -> Time {
    Time(timestamp)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn derived_names_keep_their_suffix() {
        for (stem, expected) in
            [("a", "a-12"), ("abc", "abc-12"), ("abcd", "abc-12"), ("ab.d", "ab-12")]
        {
            assert_eq!(derived_name(stem, "12", 6), expected);
        }
    }
}
