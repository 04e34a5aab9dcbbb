//! Builds the store keys of objects from the catalogue entry of their kind.

use skiff_api::catalogue::Resource;
use skiff_store::KeyRange;

use crate::stored::object_keys;

/// The key prefix of a kind's objects in one namespace. The prefix covers all objects of the kind
/// if `namespace` is empty or the kind is cluster-scoped.
pub(crate) fn collection_key_prefix(resource: &Resource, namespace: &str) -> String {
    let namespace = if resource.namespaced { namespace } else { "" };
    object_keys::prefix(resource.group, resource.plural, namespace)
}

/// Returns the range of keys that a list or watch reads. `name` is empty unless the request selects
/// a single object by name.
pub(crate) fn selected_range(resource: &Resource, namespace: &str, name: &str) -> KeyRange {
    let spans_namespaces = resource.namespaced && namespace.is_empty();
    if name.is_empty() || spans_namespaces {
        return KeyRange::prefix(&collection_key_prefix(resource, namespace));
    }
    KeyRange::one(&object_key(resource, namespace, name))
}

pub(crate) fn object_key(resource: &Resource, namespace: &str, name: &str) -> String {
    let namespace = if resource.namespaced { namespace } else { "" };
    object_keys::object(resource.group, resource.plural, namespace, name)
}

pub(crate) fn namespace_key(name: &str) -> String {
    object_keys::object("", "namespaces", "", name)
}
