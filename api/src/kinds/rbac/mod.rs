//! The API group `rbac.authorization.k8s.io`, which contains the roles and role bindings for
//! role-based access control (RBAC).

mod cluster_role;
mod cluster_role_binding;
mod role;
mod role_binding;

use crate::catalogue::Resource;
use crate::validation::{MetaRules, names};

const GROUP: &str = "rbac.authorization.k8s.io";
const META: MetaRules = MetaRules::namespaced(names::path_segment_name);
const CLUSTER_META: MetaRules = MetaRules::cluster(names::path_segment_name);

/// Where a role or a binding applies.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Scope {
    Namespace,
    Cluster,
}

/// The base for the catalogue entries of this API group. It contains the fields that they share.
const RBAC: Resource = Resource { group: GROUP, ..Resource::BASE };

pub(crate) const ENTRIES: &[Resource] =
    &[cluster_role_binding::ENTRY, cluster_role::ENTRY, role_binding::ENTRY, role::ENTRY];
