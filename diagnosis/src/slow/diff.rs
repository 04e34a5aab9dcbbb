//! Computes the difference between two versions of an object, as lines of YAML.
//!
//! The comparison follows the structure of the object, so each changed line appears below its
//! parent keys. The result omits fields that change with every write, and hides the values of
//! Secrets.

use std::collections::BTreeSet;

use serde_json::{Value, json};

/// Bookkeeping fields that a diff omits, because they would distract from the important changes.
const BOOKKEEPING_FIELDS: [&str; 8] = [
    "managedFields",
    "resourceVersion",
    "creationTimestamp",
    "uid",
    "lastTransitionTime",
    "lastUpdateTime",
    "lastHeartbeatTime",
    "endpoints.kubernetes.io/last-change-trigger-time",
];
/// The fields that can identify an item of a list, so that its old and its new version can be
/// matched.
const LIST_ITEM_KEYS: [&str; 4] = ["type", "name", "ip", "addresses"];

/// Returns the lines of YAML that differ between `old` and `new`, each below its parent keys. Pass
/// `Null` as `old` for a created object, or as `new` for a deleted object.
pub fn between(old: &Value, new: &Value) -> Vec<String> {
    if new.is_null() {
        let name = json!({"kind": old["kind"], "metadata": {"name": old["metadata"]["name"]}});
        return prefixed_yaml_lines('-', "", &name);
    }
    let [old, new] = [(old, &Value::Null), (new, old)].map(|(object, before)| {
        let mut shown = without_bookkeeping_fields(object);
        if object["kind"] == "Secret" {
            hide_secret_values(&mut shown, before);
        }
        shown
    });
    diff_fields("", &old, &new)
}

fn without_bookkeeping_fields(value: &Value) -> Value {
    match value {
        Value::Array(items) => items.iter().map(without_bookkeeping_fields).collect(),
        Value::Object(fields) => Value::Object(
            (fields.iter())
                .filter(|(key, value)| {
                    !BOOKKEEPING_FIELDS.contains(&key.as_str()) && !value.is_null()
                })
                .map(|(key, value)| (key.clone(), without_bookkeeping_fields(value)))
                .collect(),
        ),
        scalar => scalar.clone(),
    }
}

/// Replaces the values of a Secret by a placeholder. The placeholder shows whether the value
/// differs from the value in `before`, the Secret's previous version.
fn hide_secret_values(secret: &mut Value, before: &Value) {
    for path in ["/data", "/stringData", "/metadata/annotations"] {
        if let Some(Value::Object(values)) = secret.pointer_mut(path) {
            for (key, value) in values {
                let old = before.pointer(path).and_then(|values| values.get(key));
                let is_changed = old.is_some_and(|old| old != value);
                *value = json!(if is_changed { "(hidden and changed)" } else { "(hidden)" });
            }
        }
    }
}

fn diff_fields(indent: &str, old: &Value, new: &Value) -> Vec<String> {
    let keys = [old, new].into_iter().filter_map(Value::as_object).flat_map(|map| map.keys());
    let mut diff = Vec::new();
    for key in BTreeSet::from_iter(keys).into_iter().filter(|key| old[key] != new[key]) {
        let nested_diff = match (&old[key], &new[key]) {
            (old @ Value::Object(_), new @ Value::Object(_)) => {
                diff_fields(&format!("{indent}  "), old, new)
            }
            (Value::Array(old), Value::Array(new)) => diff_list_items(indent, old, new),
            (old, new) => {
                for (sign, value) in [('-', old), ('+', new)] {
                    if !value.is_null() {
                        diff.extend(prefixed_yaml_lines(sign, indent, &json!({key: value})));
                    }
                }
                continue;
            }
        };
        if !nested_diff.is_empty() {
            diff.push(format!("  {indent}{key}:"));
            diff.extend(nested_diff);
        }
    }
    diff
}

/// Compares two lists without regard to their order, and returns the lines of the diff.
fn diff_list_items(indent: &str, old: &[Value], new: &[Value]) -> Vec<String> {
    let mut removed = Vec::from_iter(old.iter().filter(|item| !new.contains(item)));
    let mut diff = Vec::new();
    for item in new.iter().filter(|item| !old.contains(item)) {
        // If a removed item has the same identifying field, show this item as changed instead of
        // added.
        let key = LIST_ITEM_KEYS.into_iter().find(|key| item.get(key).is_some());
        let old_index = key.and_then(|key| removed.iter().position(|old| old[key] == item[key]));
        if let Some((key, index)) = key.zip(old_index) {
            diff.extend(prefixed_yaml_lines(' ', indent, &json!([{key: item[key]}])));
            diff.extend(diff_fields(&format!("{indent}  "), removed.remove(index), item));
        } else {
            diff.extend(prefixed_yaml_lines('+', indent, &json!([item])));
        }
    }
    removed
        .iter()
        .flat_map(|item| prefixed_yaml_lines('-', indent, &json!([item])))
        .chain(diff)
        .collect()
}

/// Formats `value` as YAML, and puts `sign` and `indent` in front of each line.
fn prefixed_yaml_lines(sign: char, indent: &str, value: &Value) -> Vec<String> {
    let text = skiff_text::yaml::write(value).unwrap_or_else(|_| value.to_string());
    text.lines().map(|line| format!("{sign} {indent}{line}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_stand_below_their_keys() {
        let ready = |value| json!({"all": [{"type": "Other"}, {"type": "Ready", "is": value}]});
        let secret = json!({"kind": "Secret", "data": {"token": "c2VjcmV0"}});
        let renewed = |key| json!({"kind": "Secret", "data": {"ca": "YQ==", "key": key}});
        let pod = json!({"kind": "Pod", "metadata": {"name": "web"}, "spec": {}});
        let cases = [
            (json!({"a": {"b": 1, "c": 1}}), json!({"a": {"c": 1}}), "  a:|-   b: 1"),
            (ready(0), ready(1), "  all:|  - type: Ready|-   is: 0|+   is: 1"),
            (json!({"a": [1, 2]}), json!({"a": [2, 3]}), "  a:|- - 1|+ - 3"),
            (json!({"resourceVersion": 1}), json!({"resourceVersion": 2}), ""),
            (Value::Null, secret, "+ data:|+   token: (hidden)|+ kind: Secret"),
            (
                renewed("Yg=="),
                renewed("Yw=="),
                "  data:|-   key: (hidden)|+   key: (hidden and changed)",
            ),
            (pod, Value::Null, "- kind: Pod|- metadata:|-   name: web"),
        ];
        for (old, new, expected) in cases {
            assert_eq!(between(&old, &new).join("|"), expected);
        }
    }
}
