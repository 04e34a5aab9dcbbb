//! Applies and creates JSON merge patches (RFC 7386).

use serde_json::{Map, Value};

/// Applies a JSON merge patch. Objects are merged field by field, a `null` removes a field, and any
/// other value replaces the old value.
pub fn apply_merge(object: &mut Value, patch: &Value) {
    match (object, patch) {
        (Value::Object(object), Value::Object(patch)) => {
            for (key, value) in patch {
                match value {
                    Value::Null => _ = object.remove(key),
                    _ => apply_merge(object.entry(key).or_insert(Value::Null), value),
                }
            }
        }
        (object, _) => *object = without_nulls(patch),
    }
}

/// Returns a copy of a value without the fields that are `null`. Unlike the RFC, Kubernetes also
/// removes these fields from objects inside lists.
fn without_nulls(value: &Value) -> Value {
    match value {
        Value::Object(map) => {
            let fields = map.iter().filter(|(_, value)| !value.is_null());
            let fields = fields.map(|(key, value)| (key.clone(), without_nulls(value)));
            Value::Object(fields.collect())
        }
        Value::Array(items) => items.iter().map(without_nulls).collect(),
        scalar => scalar.clone(),
    }
}

/// Creates the merge patch that turns `from` into `to`. The patch is an empty object if the two
/// objects are equal.
pub fn create_merge(from: &Value, to: &Value) -> Value {
    let Value::Object(from) = from else { return to.clone() };
    let Value::Object(to) = to else { return to.clone() };
    let mut patch = Map::new();
    for key in from.keys().filter(|key| !to.contains_key(*key)) {
        patch.insert(key.clone(), Value::Null);
    }
    for (key, wanted) in to {
        match from.get(key) {
            Some(old) if old == wanted => {}
            Some(old) => _ = patch.insert(key.clone(), create_merge(old, wanted)),
            None => _ = patch.insert(key.clone(), wanted.clone()),
        }
    }
    Value::Object(patch)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    #[test]
    fn examples_of_the_rfc() {
        let cases = [
            (json!({"a": "b"}), json!({"a": "c"}), json!({"a": "c"})),
            (json!({"a": "b"}), json!({"b": "c"}), json!({"a": "b", "b": "c"})),
            (json!({"a": "b"}), json!({"a": null}), json!({})),
            (json!({"a": ["b"]}), json!({"a": "c"}), json!({"a": "c"})),
            (json!({"a": "c"}), json!({"a": ["b"]}), json!({"a": ["b"]})),
            (
                json!({"a": {"b": "c"}}),
                json!({"a": {"b": "d", "c": null}}),
                json!({"a": {"b": "d"}}),
            ),
            (json!({"a": [{"b": "c"}]}), json!({"a": [1]}), json!({"a": [1]})),
            (json!({"e": null}), json!({"a": 1}), json!({"e": null, "a": 1})),
            (json!([1, 2]), json!({"a": "b", "c": null}), json!({"a": "b"})),
            (json!({}), json!({"a": {"bb": {"ccc": null}}}), json!({"a": {"bb": {}}})),
        ];
        for (mut object, patch, expected) in cases {
            apply_merge(&mut object, &patch);
            assert_eq!(object, expected, "{patch}");
        }
    }

    #[test]
    fn null_fields_are_dropped_in_lists() {
        let mut object = json!({});
        apply_merge(&mut object, &json!({"a": [null, {"b": null}]}));
        assert_eq!(object, json!({"a": [null, {}]}));
    }

    /// Generates random objects. They contain no `null`, because a merge patch cannot set a field
    /// to `null`.
    pub(in crate::patch) fn any_object() -> impl Strategy<Value = Value> {
        let leaf = prop_oneof![
            any::<bool>().prop_map(Value::from),
            (0..3).prop_map(Value::from),
            "[a-c]".prop_map(Value::from)
        ];
        let value = leaf.prop_recursive(3, 16, 3, |inner| {
            prop_oneof![
                prop::collection::vec(inner.clone(), 0..3).prop_map(Value::from),
                prop::collection::btree_map("[a-c]", inner, 0..3)
                    .prop_map(|map| map.into_iter().collect()),
            ]
        });
        prop::collection::btree_map("[a-d]", value, 0..4).prop_map(|map| map.into_iter().collect())
    }

    proptest! {
        #[test]
        fn created_patch_turns_one_object_into_the_other(from in any_object(), to in any_object()) {
            let mut patched = from.clone();
            apply_merge(&mut patched, &create_merge(&from, &to));
            prop_assert_eq!(patched, to);
        }
    }
}
