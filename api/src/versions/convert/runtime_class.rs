//! Converts RuntimeClasses between `node.k8s.io/v1alpha1` and `v1`. In `v1alpha1`, the fields are
//! inside `spec`. In `v1`, they are at the top level.

use serde_json::{Map, Value};

use super::rename_field;

/// The fields that `v1alpha1` has inside `spec`. Each pair has the name in `v1alpha1` and the name
/// in `v1`.
const MOVED_FIELDS: &[(&str, &str)] =
    &[("runtimeHandler", "handler"), ("overhead", "overhead"), ("scheduling", "scheduling")];

/// Converts a RuntimeClass from `v1alpha1` to `v1`.
pub(crate) fn to_v1(class: &mut Value) {
    let Some(class) = class.as_object_mut() else { return };
    if let Some(Value::Object(mut spec)) = class.remove("spec") {
        for (old, new) in MOVED_FIELDS {
            rename_field(&mut spec, old, new);
        }
        class.extend(spec);
    }
}

/// Converts a RuntimeClass from `v1` to `v1alpha1`.
pub(crate) fn from_v1(class: &mut Value) {
    let Some(class) = class.as_object_mut() else { return };
    let mut spec = Map::new();
    for (old, new) in MOVED_FIELDS {
        if let Some(value) = class.remove(*new) {
            spec.insert((*old).to_owned(), value);
        }
    }
    class.insert("spec".to_owned(), spec.into());
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn converts_in_both_directions() {
        let old = json!({"metadata": {"name": "g"}, "spec": {
            "runtimeHandler": "runsc", "scheduling": {"nodeSelector": {"a": "b"}}}});
        let new = json!({"metadata": {"name": "g"}, "handler": "runsc",
            "scheduling": {"nodeSelector": {"a": "b"}}});
        let mut class = old.clone();
        to_v1(&mut class);
        assert_eq!(class, new);
        from_v1(&mut class);
        assert_eq!(class, old);
    }
}
