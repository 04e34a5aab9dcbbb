//! Runtime classes of `node.k8s.io/v1alpha1`, which had a `spec`.

use serde_json::{Map, Value};

use super::rename_field;

/// The fields that moved out of `spec`.
const MOVED_FIELDS: &[(&str, &str)] =
    &[("runtimeHandler", "handler"), ("overhead", "overhead"), ("scheduling", "scheduling")];

/// Rewrites a v1alpha1 runtime class into a v1 one.
pub(crate) fn to_v1(class: &mut Value) {
    let Some(class) = class.as_object_mut() else { return };
    if let Some(Value::Object(mut spec)) = class.remove("spec") {
        for (old, new) in MOVED_FIELDS {
            rename_field(&mut spec, old, new);
        }
        class.extend(spec);
    }
}

/// Rewrites a v1 runtime class into a v1alpha1 one.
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
