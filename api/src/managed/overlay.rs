//! Merges the changes that a mutating admission policy makes into an object.
//!
//! The changes are merged like the configuration of a server-side apply, but no manager becomes the
//! owner of a field.

use serde_json::Value;

use super::tree::FieldGranularity;
use super::{SchemaMismatch, Type, check, merge};

/// The reason why a policy's configuration cannot be merged. The messages are the same as in
/// Kubernetes.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum OverlayError {
    /// The configuration does not fit the object's type.
    #[error("failed to convert patch object to typed object: {0}")]
    Mismatch(SchemaMismatch),
    /// The configuration sets lists or objects that can only be replaced as a whole.
    #[error(
        "invalid ApplyConfiguration: may not mutate atomic arrays, maps or structs: {}",
        .paths.join(", ")
    )]
    Atomic {
        /// The paths of these lists and objects.
        paths: Vec<String>,
    },
}

/// Merges an admission policy's configuration into an object, without removing any fields.
/// `object_type` is `None` if the object's type is unknown.
pub fn overlay(
    object: Value,
    config: &Value,
    object_type: Option<Type<'_>>,
) -> Result<Value, OverlayError> {
    let Some(object_type) = object_type else {
        return Ok(merge::merge_value(object, config, FieldGranularity::Any));
    };
    check(config, object_type).map_err(OverlayError::Mismatch)?;
    let mut atomic_paths = Vec::new();
    collect_atomic_paths(config, FieldGranularity::of_object(object_type), "", &mut atomic_paths);
    if !atomic_paths.is_empty() {
        return Err(OverlayError::Atomic { paths: atomic_paths });
    }
    Ok(merge::merge_configuration(object, config, object_type))
}

/// Collects the paths of the atomic lists and objects in a configuration. These can only be
/// replaced as a whole, so a policy that sets them could delete existing content by accident.
fn collect_atomic_paths(
    config: &Value,
    tree: FieldGranularity<'_>,
    path: &str,
    paths: &mut Vec<String>,
) {
    match (tree, config) {
        (FieldGranularity::Leaf, Value::Array(_) | Value::Object(_)) => paths.push(path.to_owned()),
        (_, Value::Object(fields)) => {
            for (name, value) in fields {
                if let Some(member) = tree.find_member(name) {
                    collect_atomic_paths(value, member.tree, &format!("{path}.{name}"), paths);
                }
            }
        }
        (FieldGranularity::Any, _) => {}
        (_, Value::Array(items)) => {
            for (index, item) in items.iter().enumerate() {
                collect_atomic_paths(
                    item,
                    tree.list_item_granularity(),
                    &format!("{path}[{index}]"),
                    paths,
                );
            }
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::shape::Struct;

    #[test]
    fn policies_merge_by_key_and_replace_nothing() {
        let object_type = Type::from(Struct::named("apps.v1.Deployment").unwrap());
        let object = json!({"spec": {"replicas": 1, "template": {"spec": {"containers": [
            {"name": "a", "image": "a:1"}, {"name": "b", "env": [{"name": "X", "value": "1"}]},
        ]}}}});
        let template =
            |containers: Value| json!({"spec": {"template": {"spec": {"containers": containers}}}});
        let container = |field: &str, value: Value| template(json!([{"name": "b", field: value}]));
        let merged = overlay(
            object.clone(),
            &container("env", json!([{"name": "Y", "value": "2"}])),
            Some(object_type),
        );
        let containers = &merged.unwrap()["spec"]["template"]["spec"]["containers"];
        assert_eq!(containers[0], json!({"name": "a", "image": "a:1"}));
        let expected = json!([{"name": "X", "value": "1"}, {"name": "Y", "value": "2"}]);
        assert_eq!(containers[1]["env"], expected);

        let atomic = "invalid ApplyConfiguration: may not mutate atomic arrays, maps or structs";
        let untyped = "failed to convert patch object to typed object";
        for (config, error) in [
            (
                json!({"spec": {"selector": {"matchLabels": {"a": "b"}}}}),
                format!("{atomic}: .spec.selector"),
            ),
            (
                container("command", json!(["sh"])),
                format!("{atomic}: .spec.template.spec.containers[0].command"),
            ),
            (
                json!({"spec": {"replicasx": 1}}),
                format!("{untyped}: .spec.replicasx: field not declared in schema"),
            ),
        ] {
            let refusal = overlay(object.clone(), &config, Some(object_type)).unwrap_err();
            assert_eq!(refusal.to_string(), error);
        }
        let any = overlay(json!({"a": {"b": 1}}), &json!({"a": {"c": 2}}), None);
        assert_eq!(any, Ok(json!({"a": {"b": 1, "c": 2}})));
    }
}
