//! Subresources that several kinds share.

use super::{ScalePaths, Subresource};

/// Verbs of a subresource that shows and edits a part of the object.
pub(crate) const STATUS_VERBS: &[&str] = &["get", "patch", "update"];
/// Verbs of a subresource that forwards any request.
pub(crate) const PROXY_VERBS: &[&str] = &["create", "delete", "get", "patch", "update"];
/// Verbs of a subresource that upgrades to a stream.
pub(crate) const STREAM_VERBS: &[&str] = &["create", "get"];

/// `scale`, the same for every kind that counts replicas.
pub(crate) const SCALE: Subresource =
    new_subresource("scale", "Scale", "autoscaling", "v1", STATUS_VERBS);

/// Fields behind `scale` in most kinds.
pub(crate) const SCALE_PATHS: ScalePaths = ScalePaths {
    spec_replicas: "/spec/replicas",
    status_replicas: "/status/replicas",
    selector: "/spec/selector",
};

/// A subresource.
pub(crate) const fn new_subresource(
    name: &'static str,
    kind: &'static str,
    group: &'static str,
    version: &'static str,
    verbs: &'static [&'static str],
) -> Subresource {
    Subresource { name, kind, group, version, verbs }
}

/// The `status` subresource of a kind.
pub(crate) const fn status(
    kind: &'static str,
    group: &'static str,
    version: &'static str,
) -> Subresource {
    new_subresource("status", kind, group, version, STATUS_VERBS)
}
