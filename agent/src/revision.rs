//! Parses resource versions, so that the agent can tell which of two copies of an object is newer.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

/// An object's `resourceVersion` as a number. Of two copies of the same object, the newer copy has
/// the higher revision.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Revision(pub(crate) u64);

/// Returns the object's `resourceVersion` as a number, or `None` if it is missing or not a number.
pub(crate) fn revision_of(meta: &ObjectMeta) -> Option<Revision> {
    meta.resource_version.as_deref()?.parse().ok().map(Revision)
}
