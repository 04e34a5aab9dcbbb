//! Reads the objects that only advice needs, such as StorageClasses and Roles.
//!
//! To suggest the right value for a wrong one, a trace must know what the cluster has. Most traces
//! find no mistake, so copying these objects for every trace would waste time and memory. Instead,
//! a trace reads an object through an [`ObjectReader`] at the moment when it has found a mistake.
//!
//! The reader returns only what the user may list. A trace without a reader, or without the
//! permission, gives more general advice.

use k8s_openapi::Resource;
use k8s_openapi::api::core::v1::PersistentVolume;
use k8s_openapi::api::networking::v1::IngressClass;
use k8s_openapi::api::node::v1::RuntimeClass;
use k8s_openapi::api::rbac::v1::{ClusterRole, ClusterRoleBinding, Role, RoleBinding};
use k8s_openapi::api::scheduling::v1::PriorityClass;
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::Value;

/// The cluster-scoped resources that advice reads, in addition to the kinds in
/// [`Kind`](crate::kind::Kind).
pub const CLUSTER_RESOURCES: &[ResourceName] = &[
    ResourceName::of::<PersistentVolume>(),
    ResourceName::of::<StorageClass>(),
    ResourceName::of::<PriorityClass>(),
    ResourceName::of::<RuntimeClass>(),
    ResourceName::of::<IngressClass>(),
    ResourceName::of::<ClusterRole>(),
    ResourceName::of::<ClusterRoleBinding>(),
];

/// The namespaced resources that advice reads, in addition to the kinds in
/// [`Kind`](crate::kind::Kind).
pub const NAMESPACED_RESOURCES: &[ResourceName] =
    &[ResourceName::of::<Role>(), ResourceName::of::<RoleBinding>()];

/// Identifies a resource of the API, such as `deployments` in the group `apps`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ResourceName {
    /// The API group, which is empty for the core group.
    pub group: &'static str,
    /// The resource's name in URLs.
    pub plural: &'static str,
}

impl ResourceName {
    pub(crate) const fn of<T: Resource>() -> Self {
        Self { group: T::GROUP, plural: T::URL_PATH_SEGMENT }
    }
}

/// Gives one user's trace access to whole objects. In all methods, `namespace` is empty for a
/// cluster-scoped resource.
pub trait ObjectReader: Send + Sync {
    /// Returns whether the user may list `resource` in `namespace`.
    fn may_list(&self, resource: ResourceName, namespace: &str) -> bool;

    /// Returns one object. Returns `None` if the object does not exist, or if the user may not list
    /// the resource.
    fn get(&self, resource: ResourceName, namespace: &str, name: &str) -> Option<Value>;

    /// Returns all objects of a resource. Returns `None` if the user may not list them, or if there
    /// are too many. A partial list would make existing objects look missing.
    fn list(&self, resource: ResourceName, namespace: &str) -> Option<Vec<Value>>;
}

/// Returns the name in the `metadata` of an object that an [`ObjectReader`] has supplied.
pub(crate) fn name_in(metadata: &ObjectMeta) -> &str {
    metadata.name.as_deref().unwrap_or_default()
}
