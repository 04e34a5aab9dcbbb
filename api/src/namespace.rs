//! Finds the annotations of a Namespace that ask for a restriction which Skiff cannot enforce.
//!
//! Kubernetes reads these annotations only in old releases, or with an optional admission plug-in.
//! Skiff refuses them, because their author would believe that the namespace is restricted.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

/// Each entry has an annotation, and what the user can use instead.
const UNSUPPORTED: [(&str, &str); 3] = [
    ("net.beta.kubernetes.io/network-policy", "a NetworkPolicy that selects all pods"),
    (
        "scheduler.alpha.kubernetes.io/node-selector",
        "an admission policy for the pods' nodeSelector",
    ),
    (
        "scheduler.alpha.kubernetes.io/tolerationsWhitelist",
        "an admission policy for the pods' tolerations",
    ),
];

/// An annotation of a Namespace whose restriction Skiff cannot enforce.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UnsupportedRestriction<'a> {
    /// The annotation's key.
    pub key: &'static str,
    /// The annotation's value.
    pub value: &'a str,
    /// What the user can use instead of the annotation.
    pub replacement: &'static str,
}

/// Returns the restrictions of a Namespace that Skiff cannot enforce. An empty annotation restricts
/// nothing, and is left out.
pub fn unsupported_restrictions(namespace: &ObjectMeta) -> Vec<UnsupportedRestriction<'_>> {
    let restriction = |(key, replacement)| {
        let value = namespace.annotations.as_ref()?.get(key)?.trim();
        (!value.is_empty()).then_some(UnsupportedRestriction { key, value, replacement })
    };
    UNSUPPORTED.into_iter().filter_map(restriction).collect()
}
