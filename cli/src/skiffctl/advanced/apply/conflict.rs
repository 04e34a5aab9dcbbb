//! Detects whether the patch of `apply --overwrite=false` would undo a change that another client
//! has made since the last apply.

use serde_json::Value;

/// Returns the path of a field that the two patches set to different values. Returns `None` if the
/// patches do not conflict.
pub(super) fn find_conflicting_field(our_patch: &Value, their_patch: &Value) -> Option<String> {
    let Some((our_fields, their_fields)) = our_patch.as_object().zip(their_patch.as_object())
    else {
        return (our_patch != their_patch).then(String::new);
    };
    // Different `$patch` directives mean that one patch deletes a list item that the other patch
    // changes.
    if our_patch["$patch"] != their_patch["$patch"] {
        return Some(String::new());
    }
    our_fields.iter().filter(|(key, _)| !key.starts_with('$')).find_map(|(key, our_value)| {
        let their_value = their_fields.get(key)?;
        // Only a list that is merged by key has a `$setElementOrder` directive. Each entry of this
        // directive contains only the merge key, so the first entry shows the key's name.
        let order = our_patch[format!("$setElementOrder/{key}")].get(0);
        let nested_path = match (our_value.as_array(), their_value.as_array(), order) {
            (Some(our_items), Some(their_items), Some(entry)) => {
                let merge_key = entry.as_object()?.keys().next()?;
                our_items.iter().find_map(|our_item| {
                    let their_item =
                        their_items.iter().find(|item| item[merge_key] == our_item[merge_key])?;
                    find_conflicting_field(our_item, their_item)
                })
            }
            _ => find_conflicting_field(our_value, their_value),
        };
        Some(format!(".{key}{}", nested_path?))
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_different_values_of_one_field_conflict() {
        let list = |item: Value| json!({"$setElementOrder/l": [{"name": "a"}], "l": [item]});
        let ours = list(json!({"name": "a", "x": 1}));
        let cases = [
            (json!({"a": 1, "b": 1}), json!({"a": 1, "c": 2}), None),
            (json!({"a": {"b": null}}), json!({"a": {"b": 2}}), Some(".a.b")),
            (json!({"l": [1]}), json!({"l": [2]}), Some(".l")),
            (ours.clone(), list(json!({"name": "b", "x": 2})), None),
            (ours.clone(), list(json!({"name": "a", "y": 2})), None),
            (ours.clone(), list(json!({"name": "a", "x": 2})), Some(".l.x")),
            (ours, list(json!({"name": "a", "$patch": "delete"})), Some(".l")),
        ];
        for (ours, theirs, expected) in cases {
            assert_eq!(
                find_conflicting_field(&ours, &theirs).as_deref(),
                expected,
                "{ours} {theirs}"
            );
        }
    }
}
