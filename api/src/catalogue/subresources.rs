//! Subresources that several kinds share.

use super::{ScalePaths, Subresource};

/// The verbs of a subresource through which clients read and update a part of an object, such as
/// `status` or `scale`.
pub(crate) const STATUS_VERBS: &[&str] = &["get", "patch", "update"];
/// The verbs of a proxy subresource, which forwards requests with any HTTP method.
pub(crate) const PROXY_VERBS: &[&str] = &["create", "delete", "get", "patch", "update"];
/// The verbs of a subresource that upgrades the connection to a stream, such as `pods/exec`.
pub(crate) const STREAM_VERBS: &[&str] = &["create", "get"];

/// The `scale` subresource, which is the same for every kind that has a number of replicas.
pub(crate) const SCALE: Subresource =
    new_subresource("scale", "Scale", "autoscaling", "v1", STATUS_VERBS);

/// The fields that the `scale` subresource reads and writes in most kinds.
pub(crate) const SCALE_PATHS: ScalePaths = ScalePaths {
    spec_replicas: "/spec/replicas",
    status_replicas: "/status/replicas",
    selector: "/spec/selector",
};

/// Builds the catalogue's description of a subresource.
pub(crate) const fn new_subresource(
    name: &'static str,
    kind: &'static str,
    group: &'static str,
    version: &'static str,
    verbs: &'static [&'static str],
) -> Subresource {
    Subresource { name, kind, group, version, verbs }
}

/// Builds the description of the `status` subresource for the given kind.
pub(crate) const fn status_subresource(
    kind: &'static str,
    group: &'static str,
    version: &'static str,
) -> Subresource {
    new_subresource("status", kind, group, version, STATUS_VERBS)
}
