//! Small helpers for the metadata of objects, such as names, labels, owners and timestamps.
//!
//! Almost every field of `ObjectMeta` is optional, so reading the fields directly would fill the
//! controllers with checks for `None`. These helpers do the checks in one place. They perform no
//! I/O.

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

/// The maximum length of an object's name, for most kinds.
pub(crate) const LONGEST_NAME: usize = 253;
/// The maximum length of a label value or a host name.
pub(crate) const LONGEST_LABEL: usize = 63;

/// Builds the name `STEM-SUFFIX`. The stem is shortened if the name would be longer than `limit`
/// bytes.
pub(crate) fn name_with_suffix(stem: &str, suffix: &str, limit: usize) -> String {
    // The suffix and the dash before the suffix are never shortened.
    let max_stem_length = limit.saturating_sub(suffix.len()).saturating_sub(1);
    let stem = stem.get(..max_stem_length).unwrap_or(stem);

    // Remove dots from the end of the stem. A dash is appended next, and a name that contains `.-`
    // is invalid.
    let stem = stem.trim_end_matches('.');
    format!("{stem}-{suffix}")
}

/// Returns the object's name, or an empty string if the object has no name.
pub(crate) fn name(meta: &ObjectMeta) -> &str {
    meta.name.as_deref().unwrap_or_default()
}

/// Returns the object's namespace, or an empty string if the object is cluster-scoped.
pub(crate) fn namespace(meta: &ObjectMeta) -> &str {
    meta.namespace.as_deref().unwrap_or_default()
}

/// Returns the object's uid, or an empty string if the object has no uid.
pub(crate) fn uid(meta: &ObjectMeta) -> &str {
    meta.uid.as_deref().unwrap_or_default()
}

/// Returns the object's labels, or an empty map if the object has no labels.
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

/// Returns whether the object is terminating: its deletion was requested, but it still exists.
pub(crate) fn is_deleting(meta: &ObjectMeta) -> bool {
    meta.deletion_timestamp.is_some()
}

pub(crate) fn has_finalizer(meta: &ObjectMeta, finalizer: &str) -> bool {
    meta.finalizers.iter().flatten().any(|name| name == finalizer)
}

/// Returns the object's `resourceVersion` as a number, or 0 if it is missing or not a number.
/// Revisions from the same server can be compared.
pub(crate) fn revision(meta: &ObjectMeta) -> u64 {
    meta.resource_version.as_deref().and_then(|version| version.parse().ok()).unwrap_or(0)
}

/// Returns the owner reference that has `controller: true`. An object without such a reference is
/// an orphan.
pub(crate) fn controller_of(meta: &ObjectMeta) -> Option<&OwnerReference> {
    meta.owner_references.iter().flatten().find(|owner| owner.controller == Some(true))
}

/// Returns whether the owner that controls the object has this uid.
pub(crate) fn is_controlled_by(meta: &ObjectMeta, uid: &str) -> bool {
    controller_of(meta).is_some_and(|owner| owner.uid == uid)
}

/// Returns the key of the owner that controls the object, or `None` if the object has no
/// controlling owner of kind `O`.
pub(crate) fn controller_key<O: Resource<DynamicType = ()>>(meta: &ObjectMeta) -> Option<Key> {
    let owner = controller_of(meta).filter(|owner| owner.kind == O::kind(&()))?;
    Some(Key::new(namespace(meta), &owner.name))
}

/// Builds the owner reference that makes `owner` the controller of another object.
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

/// Returns whether a name from a user is safe to use as one segment of a URL path.
///
/// The client does not escape names. With a name that contains `/` or `?`, a user could make a
/// controller send an arbitrary request with the controllers' permissions.
pub(crate) fn is_path_segment(name: &str) -> bool {
    !matches!(name, "." | "..") && !name.contains(['/', '%', '?', '#'])
}

/// Returns preconditions that let a deletion succeed only if the object still has the same uid.
/// They protect a newer object that has reused the name.
pub(crate) fn same_uid_preconditions(meta: &ObjectMeta) -> Preconditions {
    Preconditions { uid: meta.uid.clone(), resource_version: None }
}

/// Returns preconditions that let a deletion succeed only if the object has not changed at all.
///
/// Use these preconditions if the decision to delete depends on the object's content, because the
/// cache may have missed a change.
pub(crate) fn same_version_preconditions(meta: &ObjectMeta) -> Preconditions {
    Preconditions {
        resource_version: meta.resource_version.clone(),
        ..same_uid_preconditions(meta)
    }
}

/// Builds an Event's reference to `object`.
pub(crate) fn reference_to_object<K: Resource<DynamicType = ()>>(object: &K) -> ObjectReference {
    reference_from_metadata(K::api_version(&()), K::kind(&()), object.meta())
}

/// Builds a reference to an object from its API version, kind and metadata. The kind does not have
/// to be known at compile time.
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

/// Converts a label selector from the API into a `Selector` that can match labels. Fails if the
/// selector has an unknown operator.
pub(crate) fn selector(selector: &LabelSelector) -> Result<Selector, Error> {
    Selector::try_from(selector.clone())
        .map_err(|err| Error::Invalid(format!("invalid label selector: {err}")))
}

/// Returns whether a workload's selector matches the object's labels. An empty selector matches
/// nothing here, because the workload would otherwise select every object.
pub(crate) fn selects(selector: &Selector, meta: &ObjectMeta) -> bool {
    !selector.selects_all() && selector.matches(labels(meta))
}

/// Returns the current time in whole seconds, which is the precision of timestamps in API objects.
pub(crate) fn now() -> Timestamp {
    truncate_to_seconds(skiff_util::clock::now())
}

/// Removes the fraction of a second from a timestamp.
pub(crate) fn truncate_to_seconds(timestamp: Timestamp) -> Timestamp {
    Timestamp::from_second(timestamp.as_second()).unwrap_or(timestamp)
}

/// Converts a number of seconds from a field of an object into a `Duration`. A negative number
/// counts as zero.
pub(crate) fn seconds(number: impl Into<i64>) -> Duration {
    Duration::from_secs(u64::try_from(number.into()).unwrap_or(0))
}

/// Wraps a timestamp in the type `Time`, which API objects use.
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
            assert_eq!(name_with_suffix(stem, "12", 6), expected);
        }
    }
}
