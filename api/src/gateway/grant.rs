//! Decides whether a ReferenceGrant permits a reference to an object in another namespace.
//!
//! A field from a newer CRD may narrow a grant. So a spec or an entry permits nothing if it has an
//! unknown field, or if it cannot be decoded for another reason.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer};
use serde_json::Value;

use crate::untyped::view;

/// Identifies the source object or the target object of a reference.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Object {
    /// API group; empty for the core group.
    pub group: &'static str,
    /// Kind, such as `Secret`.
    pub kind: &'static str,
    /// The object's namespace.
    pub namespace: String,
    /// The object's name.
    pub name: String,
}

/// The spec of a ReferenceGrant. The default value permits nothing.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Grant {
    #[serde(deserialize_with = "decodable_entries")]
    from: Vec<Source>,
    #[serde(deserialize_with = "decodable_entries")]
    to: Vec<Target>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
struct Source {
    group: Option<String>,
    kind: String,
    namespace: String,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
struct Target {
    group: Option<String>,
    kind: String,
    /// An entry without a name permits references to all objects of its kind.
    name: Option<String>,
}

impl Grant {
    /// Decodes the `spec` of a ReferenceGrant.
    pub fn from_spec(spec: &Value) -> Self {
        view(spec).unwrap_or_default()
    }

    /// Whether the grant permits the reference from the object `from` to the object `to`. The
    /// caller must check that the grant is in the namespace of `to`.
    pub fn permits(&self, from: &Object, to: &Object) -> bool {
        let matches_source = |entry: &Source| {
            entry.group.as_deref().unwrap_or_default() == from.group
                && entry.kind == from.kind
                && entry.namespace == from.namespace
        };
        let matches_target = |entry: &Target| {
            entry.group.as_deref().unwrap_or_default() == to.group
                && entry.kind == to.kind
                && entry.name.as_ref().is_none_or(|name| *name == to.name)
        };
        self.from.iter().any(matches_source) && self.to.iter().any(matches_target)
    }
}

fn decodable_entries<'de, D, T>(list: D) -> Result<Vec<T>, D::Error>
where
    D: Deserializer<'de>,
    T: DeserializeOwned + Default,
{
    let entries = Vec::<Value>::deserialize(list)?;
    Ok(entries.iter().filter_map(view::<T>).collect())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_entry_that_cannot_be_decoded_permits_nothing() {
        let from = Object { group: "g", kind: "Gateway", namespace: "a".into(), name: "x".into() };
        let to = Object { group: "", kind: "Secret", namespace: "b".into(), name: "tls".into() };
        let sources = json!([{"group": "g", "kind": "Gateway", "namespace": "a"}]);
        for (targets, expected) in [
            (json!([{"group": "", "kind": "Secret"}]), true),
            (json!([{"kind": "Secret", "name": "tls"}]), true),
            (json!([{"kind": "Secret", "name": "other"}]), false),
            (json!([{"kind": "Secret", "name": 1}]), false),
            (json!([{"kind": "Secret", "selector": {}}]), false),
            (json!([{"kind": "Secret", "selector": {}}, {"kind": "Secret"}]), true),
            (json!([["", "Secret", "tls"], null]), false),
            (json!("Secret"), false),
        ] {
            let grant = Grant::from_spec(&json!({"from": sources, "to": targets}));
            assert_eq!(grant.permits(&from, &to), expected, "{targets}");
        }
        let narrowed = json!({"from": sources, "to": [{"kind": "Secret"}], "until": "2030"});
        assert!(!Grant::from_spec(&narrowed).permits(&from, &to));
    }
}
