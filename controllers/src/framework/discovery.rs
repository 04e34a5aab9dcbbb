//! API discovery: finds out which resources the API server serves.
//!
//! Some controllers, such as the garbage collector, work on objects of every kind. They cannot use
//! a fixed list of kinds, because users can add kinds at any time. They request the list from the
//! API server instead. The result is valid only until a CRD or an APIService changes.
//!
//! The versions of an API group may have different resources. For each resource, this file chooses
//! the most preferred version that has the resource.

use kube::Client;
use kube::core::GroupVersionKind;
use kube::core::discovery::v2::{APIGroupDiscovery, APIResourceDiscovery};
use kube::discovery::{ApiResource, verbs};

/// The API groups that discovery skips, because all their objects are also served in a newer group.
const MOVED_GROUPS: [&str; 1] = ["extensions"];

/// The resources that the API server served at the time of one discovery.
#[derive(Debug, Default)]
pub(crate) struct DiscoveredResources {
    /// All resources that can be listed and deleted.
    pub(crate) served: Vec<ServedResource>,
    /// The API groups whose aggregated API server does not respond. These groups may have resources
    /// that are missing from `served`.
    pub(crate) unavailable_groups: Vec<String>,
}

/// A resource that can be listed and deleted.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct ServedResource {
    /// The resource's group, preferred version and plural name.
    pub(crate) resource: ApiResource,
    /// The same resource in the other API versions that serve it.
    pub(crate) other_versions: Vec<ApiResource>,
    /// Whether the resource's objects belong to namespaces.
    pub(crate) namespaced: bool,
    /// Whether the resource supports the verb `watch`.
    pub(crate) watchable: bool,
    /// Whether the resource supports the verb `deletecollection`, which deletes many objects in one
    /// request.
    pub(crate) deletes_collections: bool,
}

/// Requests the list of all resources from the API server.
pub(crate) async fn discover_resources(
    client: &Client,
) -> Result<DiscoveredResources, kube::Error> {
    // The core group (`/api`) and the named groups (`/apis`) have separate discovery documents.
    let core_group = client.list_core_api_versions_aggregated().await?;
    let named_groups = client.list_api_groups_aggregated().await?;

    let mut discovered = DiscoveredResources::default();
    for group in core_group.items.into_iter().chain(named_groups.items) {
        discovered.add_group(group);
    }
    Ok(discovered)
}

impl DiscoveredResources {
    /// Adds the resources of all versions of an API group.
    fn add_group(&mut self, group: APIGroupDiscovery) {
        let group_name = group.metadata.and_then(|metadata| metadata.name).unwrap_or_default();
        if MOVED_GROUPS.contains(&group_name.as_str()) {
            return;
        }

        // A version is stale if its aggregated API server does not respond.
        let has_stale_version =
            group.versions.iter().any(|version| version.freshness.as_deref() == Some("Stale"));
        if has_stale_version {
            self.unavailable_groups.push(group_name.clone());
        }

        // The API server lists a group's versions in the order of preference.
        for version in &group.versions {
            let version_name = version.version.as_deref().unwrap_or_default();
            for entry in &version.resources {
                if let Some(served) =
                    ServedResource::from_discovery(&group_name, version_name, entry)
                {
                    self.add_resource(served);
                }
            }
        }
    }

    /// Adds one version of a resource. The version that is added first is the preferred version.
    fn add_resource(&mut self, served: ServedResource) {
        let group = &served.resource.group;
        let plural = &served.resource.plural;
        let preferred =
            self.served.iter_mut().find(|known| known.has_group_and_plural(group, plural));
        match preferred {
            Some(preferred) => preferred.other_versions.push(served.resource),
            None => self.served.push(served),
        }
    }
}

impl ServedResource {
    /// Returns whether this resource has the given API group and plural name.
    pub(crate) fn has_group_and_plural(&self, group: &str, plural: &str) -> bool {
        self.resource.group == group && self.resource.plural == plural
    }

    /// Converts an entry of the discovery document. Returns `None` if the entry is incomplete, or
    /// if the resource cannot be both listed and deleted.
    fn from_discovery(group: &str, version: &str, entry: &APIResourceDiscovery) -> Option<Self> {
        let kind = entry.response_kind.as_ref()?.kind.as_ref()?;
        let plural = entry.resource.as_ref()?;

        let supports = |verb: &str| entry.verbs.iter().any(|supported| supported == verb);
        if !supports(verbs::LIST) || !supports(verbs::DELETE) {
            return None;
        }

        let group_version_kind = GroupVersionKind::gvk(group, version, kind);
        Some(Self {
            resource: ApiResource::from_gvk_with_plural(&group_version_kind, plural),
            other_versions: Vec::new(),
            namespaced: entry.scope.as_deref() == Some("Namespaced"),
            watchable: supports(verbs::WATCH),
            deletes_collections: supports(verbs::DELETE_COLLECTION),
        })
    }
}
