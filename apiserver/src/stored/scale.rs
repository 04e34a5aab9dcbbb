//! Converts between a workload and its Scale.

use serde_json::{Map, Value, json};
use skiff_api::catalogue::{Resource, ScalePaths};
use skiff_api::untyped::{Place as _, items};

use super::object;
use crate::error::{ApiError, invalid_field};

/// Returns the paths of the fields that a kind's `scale` subresource reads and writes. Returns
/// `None` if the kind cannot be scaled.
pub(crate) fn scale_paths(resource: &'static Resource) -> Option<&'static ScalePaths> {
    resource.scale.or(resource.stored().scale)
}

/// Writes the replicas of a Scale into the object that it scales.
pub(crate) fn apply_scale_to(
    scale: &Value,
    paths: &ScalePaths,
    object: &mut Value,
) -> Result<(), ApiError> {
    let replicas = read_replicas(scale, object::meta(object, "name"))?;
    set_at_pointer(object, paths.spec_replicas, json!(replicas))
}

/// Returns whether `object` is a custom resource that has no replicas field. The Scale of such an
/// object can be written, but cannot be read.
pub(crate) fn is_replicas_unset(resource: &Resource, paths: &ScalePaths, object: &Value) -> bool {
    resource.behaviour.custom().is_some()
        && object.pointer(paths.spec_replicas).is_none_or(Value::is_null)
}

/// Builds the Scale object that represents a stored workload.
pub(crate) fn scale_of(resource: &Resource, paths: &ScalePaths, object: &Value) -> Value {
    let desired = object.pointer(paths.spec_replicas).filter(|replicas| !replicas.is_null());
    let number = |path: &str| object.pointer(path).and_then(Value::as_i64).unwrap_or(0);
    let mut metadata = Map::new();
    for field in ["name", "namespace", "uid", "resourceVersion", "creationTimestamp"] {
        if let Some(value) = object.get("metadata").and_then(|m| m.get(field)) {
            metadata.insert(field.to_owned(), value.clone());
        }
    }
    if let Some(list) = managers_of_replicas(object, paths.spec_replicas) {
        metadata.insert("managedFields".into(), list);
    }
    let mut spec = json!({});
    // If the replicas are not set, use 1, which is the default of all built-in kinds.
    let replicas = desired.map_or(1, |replicas| replicas.as_i64().unwrap_or(0));
    if replicas != 0 && !is_replicas_unset(resource, paths, object) {
        spec.put(&["replicas"], json!(replicas));
    }
    let mut status = json!({"replicas": number(paths.status_replicas)});
    let selector = Some(paths.selector).filter(|path| !path.is_empty());
    let selector = selector.and_then(|path| object.pointer(path));
    let selector = selector.map(selector_text).unwrap_or_default();
    if !selector.is_empty() {
        status.put(&["selector"], json!(selector));
    }
    json!({"kind": "Scale", "apiVersion": "autoscaling/v1", "metadata": metadata, "spec": spec, "status": status})
}

/// Returns the `managedFields` for a workload's Scale: the entries of the managers that own the
/// workload's replicas field. `replicas` is the JSON pointer of that field.
fn managers_of_replicas(object: &Value, replicas: &str) -> Option<Value> {
    let path: String = replicas.split('/').skip(1).map(|field| format!("/f:{field}")).collect();
    let list = object.get("metadata")?.get("managedFields")?.as_array()?;
    let shown: Vec<Value> = list
        .iter()
        .filter(|entry| entry.get("fieldsV1").is_some_and(|f| f.pointer(&path).is_some()))
        .map(|entry| {
            let mut entry = entry.clone();
            entry.put(&["apiVersion"], json!("autoscaling/v1"));
            entry.put(&["fieldsV1"], json!({"f:spec": {"f:replicas": {}}}));
            entry
        })
        .collect();
    (!shown.is_empty()).then_some(Value::Array(shown))
}

/// Converts a LabelSelector or a map of labels to the text form of a label selector. A string is
/// returned unchanged, because custom resources already store their selector as text.
fn selector_text(selector: &Value) -> String {
    if let Value::String(text) = selector {
        return text.clone();
    }
    let mut terms = Vec::new();
    let labels = match (selector.get("matchLabels"), selector.get("matchExpressions")) {
        (None, None) => selector.as_object(),
        (labels, _) => labels.and_then(Value::as_object),
    };
    for (key, value) in labels.into_iter().flatten() {
        terms.push(format!("{key}={}", value.as_str().unwrap_or_default()));
    }
    for expression in items(&selector["matchExpressions"]) {
        let key = expression["key"].as_str().unwrap_or_default();
        let values: Vec<&str> =
            items(&expression["values"]).iter().filter_map(Value::as_str).collect();
        let values = values.join(",");
        terms.push(match expression["operator"].as_str() {
            Some("In") => format!("{key} in ({values})"),
            Some("NotIn") => format!("{key} notin ({values})"),
            Some("DoesNotExist") => format!("!{key}"),
            _ => key.to_owned(),
        });
    }
    terms.join(",")
}

/// Reads and validates the replicas of a Scale.
fn read_replicas(scale: &Value, name: &str) -> Result<i64, ApiError> {
    let replicas = scale["spec"]["replicas"].as_i64().unwrap_or(0);
    if replicas < 0 {
        let error =
            invalid_field("spec.replicas", json!(replicas), "must be greater than or equal to 0");
        return Err(ApiError::invalid("autoscaling", "Scale", name, vec![error]));
    }
    Ok(replicas)
}

/// Writes a value at a JSON pointer, and creates the missing objects along the path. Fails if the
/// path goes through a value that is not an object.
pub(crate) fn set_at_pointer(
    object: &mut Value,
    pointer: &str,
    value: Value,
) -> Result<(), ApiError> {
    let mut current = object;
    for part in pointer.split('/').skip(1) {
        if !current.is_object() && !current.is_null() {
            let why = format!(
                "{pointer} cannot be written: the value that should contain {part} is not an \
                 object"
            );
            return Err(ApiError::bad_request(why));
        }
        current = current.place(&[part]);
    }
    *current = value;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scales_have_replicas_and_selector() {
        let deployments = skiff_api::catalogue::find("apps", "v1", "deployments").unwrap();
        let paths = deployments.scale.unwrap();
        let object = json!({
            "metadata": {"name": "d", "namespace": "n", "uid": "u", "resourceVersion": "5", "labels": {"x": "y"}},
            "spec": {"replicas": 3, "selector": {"matchLabels": {"app": "d"}}},
            "status": {"replicas": 2},
        });
        let scale = scale_of(deployments, paths, &object);
        assert_eq!(scale["spec"]["replicas"], 3);
        assert_eq!(scale["status"], json!({"replicas": 2, "selector": "app=d"}));
        assert_eq!(scale["metadata"]["resourceVersion"], "5");
        assert_eq!(scale["metadata"].get("labels"), None);
    }

    #[test]
    fn scales_have_the_managers_of_replicas() {
        let entry = |manager: &str, fields: Value| {
            json!({"manager": manager, "operation": "Update", "apiVersion": "apps/v1",
                "fieldsType": "FieldsV1", "fieldsV1": fields})
        };
        let object = json!({"metadata": {"managedFields": [
            entry("a", json!({"f:spec": {"f:replicas": {}, "f:paused": {}}})),
            entry("b", json!({"f:spec": {"f:paused": {}}})),
        ]}});
        let shown = managers_of_replicas(&object, "/spec/replicas").unwrap();
        let mut expected = entry("a", json!({"f:spec": {"f:replicas": {}}}));
        expected["apiVersion"] = json!("autoscaling/v1");
        assert_eq!(shown, json!([expected]));
        assert_eq!(managers_of_replicas(&json!({"metadata": {}}), "/spec/replicas"), None);
    }

    #[test]
    fn selectors_become_text() {
        let cases = [
            (json!("a=b,c"), "a=b,c"),
            (json!({"a": "b"}), "a=b"),
            (json!({"matchLabels": {"a": "b"}}), "a=b"),
            (
                json!({"matchExpressions": [
                    {"key": "a", "operator": "In", "values": ["x", "y"]},
                    {"key": "b", "operator": "Exists"},
                    {"key": "c", "operator": "DoesNotExist"},
                ]}),
                "a in (x,y),b,!c",
            ),
        ];
        for (selector, expected) in cases {
            assert_eq!(selector_text(&selector), expected);
        }
    }

    #[test]
    fn set_fails_inside_other_types() {
        let mut object = json!({"spec": "x"});
        assert_eq!(
            set_at_pointer(&mut object, "/spec/replicas", json!(1)).unwrap_err().code.as_u16(),
            400
        );
        let mut object = json!({});
        set_at_pointer(&mut object, "/spec/replicas", json!(1)).unwrap();
        assert_eq!(object, json!({"spec": {"replicas": 1}}));
    }

    #[test]
    fn invalid_replicas_are_refused() {
        assert_eq!(read_replicas(&json!({"spec": {"replicas": 4}}), "d").unwrap(), 4);
        assert_eq!(read_replicas(&json!({}), "d").unwrap(), 0);
        let code = |scale: Value| read_replicas(&scale, "d").unwrap_err().code.as_u16();
        assert_eq!(code(json!({"spec": {"replicas": -1}})), 422);
    }
}
