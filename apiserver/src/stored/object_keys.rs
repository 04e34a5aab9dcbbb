//! Builds and splits the keys under which objects are stored.
//!
//! The key of an object is `/{group or "core"}/{plural}/{namespace}/{name}`. The keys of
//! cluster-scoped objects have no namespace part. Validation allows no `/` in names and namespaces.
//! So a collection consists of exactly the keys that start with the collection's prefix.

use skiff_store::KeyRange;

/// The key prefix of a kind's objects in one namespace, or in all namespaces if
/// `namespace` is empty.
pub fn prefix(group: &str, resource: &str, namespace: &str) -> String {
    let group = if group.is_empty() { "core" } else { group };
    let mut key = String::with_capacity(group.len() + resource.len() + namespace.len() + 64);
    for part in [group, resource, namespace] {
        if !part.is_empty() {
            key.push('/');
            key.push_str(part);
        }
    }
    key.push('/');
    key
}

/// Returns the store key of one object. `namespace` is empty for cluster-scoped kinds.
pub fn object(group: &str, resource: &str, namespace: &str, name: &str) -> String {
    let mut key = prefix(group, resource, namespace);
    key.push_str(name);
    key
}

/// Returns the range of keys of a kind's objects in `namespace`, or in all namespaces if
/// `namespace` is empty.
pub fn range(group: &str, resource: &str, namespace: &str) -> KeyRange {
    KeyRange::prefix(&prefix(group, resource, namespace))
}

/// Splits an object's key into group, resource, namespace and name.
pub fn split(key: &str) -> Option<(&str, &str, &str, &str)> {
    let mut parts = key.strip_prefix('/')?.split('/');
    let group = match parts.next()? {
        "core" => "",
        group => group,
    };
    match (parts.next()?, parts.next()?, parts.next(), parts.next()) {
        (resource, name, None, None) => Some((group, resource, "", name)),
        (resource, namespace, Some(name), None) => Some((group, resource, namespace, name)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_as_documented() {
        assert_eq!(object("", "pods", "default", "a"), "/core/pods/default/a");
        assert_eq!(object("apps", "deployments", "x", "y"), "/apps/deployments/x/y");
        assert_eq!(object("", "nodes", "", "n"), "/core/nodes/n");
        assert_eq!(prefix("", "pods", ""), "/core/pods/");
        assert!(range("", "pods", "a").contains("/core/pods/a/x"));
        assert!(!range("", "pods", "a").contains("/core/pods/ab/x"));
    }

    #[test]
    fn split_reverses_object() {
        for parts in [
            ("", "pods", "a", "b"),
            ("", "nodes", "", "n"),
            ("rbac.authorization.k8s.io", "roles", "a", "r"),
        ] {
            assert_eq!(split(&object(parts.0, parts.1, parts.2, parts.3)), Some(parts));
        }
        assert_eq!(split("/core/pods"), None);
        assert_eq!(split("pods"), None);
    }
}
