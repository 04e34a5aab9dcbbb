//! Converts Deployments, StatefulSets, DaemonSets and ReplicaSets between `apps/v1` and the old
//! versions `extensions/v1beta1` and `apps/v1beta1`.

use serde_json::{Value, json};

use super::{remove_annotation, set_annotation};
use crate::meta::annotation;

/// The annotation that keeps a Deployment's `spec.rollbackTo`, because `apps/v1` has no such field.
/// Its value is the target revision of a client's rollback.
const ROLLBACK_ANNOTATION: &str = "deprecated.deployment.rollback.to";
/// The annotation that keeps a DaemonSet's `spec.templateGeneration`, because `apps/v1` has no such
/// field. Its value grows with each change of the pod template.
const GENERATION_ANNOTATION: &str = "deprecated.daemonset.template.generation";

/// Converts a workload to `apps/v1`, and sets the defaults of the old versions explicitly:
///
/// - The selector defaults to the labels of the pod template.
/// - Deployments have a different `revisionHistoryLimit`. In `extensions/v1beta1`, they also have a
///   different progress deadline and different settings for rolling updates.
/// - StatefulSets and DaemonSets use the update strategy `OnDelete`.
pub(crate) fn to_v1(object: &mut Value) {
    let kind = object["kind"].as_str().unwrap_or_default().to_owned();
    let is_extensions_version = object["apiVersion"] == "extensions/v1beta1";
    let Some(spec) = object.get_mut("spec").and_then(Value::as_object_mut) else { return };
    let rollback =
        spec.remove("rollbackTo").map(|target| target.get("revision").map_or(0, integer_or_zero));
    let generation =
        spec.remove("templateGeneration").map(|generation| integer_or_zero(&generation));
    let labels =
        spec.get("template").and_then(|template| template.pointer("/metadata/labels")).cloned();
    let is_missing_or_empty = |selector: Option<&Value>| match selector {
        Some(Value::Object(selector)) => selector.is_empty(),
        Some(Value::Null) | None => true,
        Some(_) => false,
    };
    if let Some(labels) = labels
        && is_missing_or_empty(spec.get("selector"))
    {
        spec.insert("selector".into(), json!({"matchLabels": labels}));
    }
    match kind.as_str() {
        "Deployment" => {
            if is_extensions_version {
                // By default, a Deployment in `extensions/v1beta1` keeps all old revisions and has
                // no progress deadline. In `apps/v1`, the value `i32::MAX` has the same effect.
                spec.entry("revisionHistoryLimit").or_insert(json!(i32::MAX));
                spec.entry("progressDeadlineSeconds").or_insert(json!(i32::MAX));
                set_rolling_update_defaults(spec, &[("maxSurge", 1), ("maxUnavailable", 1)]);
            } else {
                spec.entry("revisionHistoryLimit").or_insert(json!(2));
            }
        }
        "DaemonSet" | "StatefulSet" | "PetSet" => {
            spec.entry("updateStrategy").or_insert(json!({"type": "OnDelete"}));
        }
        _ => {}
    }
    for (key, value) in [(ROLLBACK_ANNOTATION, rollback), (GENERATION_ANNOTATION, generation)] {
        if let Some(value) = value {
            set_annotation(object, key, value.to_string());
        }
    }
}

/// Converts a workload from `apps/v1` to an old version, by restoring `rollbackTo` or
/// `templateGeneration` from its annotation.
pub(crate) fn from_v1(object: &mut Value) {
    let (key, field) = match object["kind"].as_str() {
        Some("Deployment") => (ROLLBACK_ANNOTATION, "rollbackTo"),
        Some("DaemonSet") => (GENERATION_ANNOTATION, "templateGeneration"),
        _ => return,
    };
    let Some(number) = annotation(object, key).and_then(|text| text.parse::<i64>().ok()) else {
        return;
    };
    remove_annotation(object, key);
    if let Some(spec) = object.get_mut("spec").and_then(Value::as_object_mut) {
        let value = if field == "rollbackTo" { json!({"revision": number}) } else { json!(number) };
        spec.insert(field.to_owned(), value);
    }
}

fn integer_or_zero(value: &Value) -> i64 {
    value.as_i64().unwrap_or(0)
}

fn set_rolling_update_defaults(
    spec: &mut serde_json::Map<String, Value>,
    defaults: &[(&str, i32)],
) {
    let strategy = spec.entry("strategy").or_insert_with(|| json!({}));
    let Some(strategy) = strategy.as_object_mut() else { return };
    if strategy.get("type").and_then(Value::as_str).unwrap_or("RollingUpdate") != "RollingUpdate" {
        return;
    }
    strategy.entry("type").or_insert(json!("RollingUpdate"));
    let rolling = strategy.entry("rollingUpdate").or_insert_with(|| json!({}));
    let Some(rolling) = rolling.as_object_mut() else { return };
    for (field, value) in defaults {
        rolling.entry(*field).or_insert(json!(value));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_missing_in_v1_are_kept_in_annotations() {
        let cases = [
            ("Deployment", "rollbackTo", json!({"revision": 3})),
            ("DaemonSet", "templateGeneration", json!(7)),
        ];
        for (kind, field, value) in cases {
            let old = json!({"apiVersion": "extensions/v1beta1", "kind": kind, "metadata": {}, "spec": {field: value}});
            let mut object = old.clone();
            to_v1(&mut object);
            assert_eq!(object["spec"].get(field), None);
            from_v1(&mut object);
            assert_eq!(object["spec"][field], value);
            assert_eq!(object["metadata"], json!({}));
        }
    }

    #[test]
    fn old_deployment_gets_its_selector() {
        let mut old = json!({
            "apiVersion": "extensions/v1beta1", "kind": "Deployment",
            "spec": {"template": {"metadata": {"labels": {"app": "x"}}}},
        });
        to_v1(&mut old);
        assert_eq!(old["spec"]["selector"], json!({"matchLabels": {"app": "x"}}));
        assert_eq!(
            old["spec"]["strategy"]["rollingUpdate"],
            json!({"maxSurge": 1, "maxUnavailable": 1})
        );
    }

    #[test]
    fn a_selector_of_its_own_stays() {
        let selector = json!({"matchLabels": {"a": "b"}});
        let mut old = json!({
            "apiVersion": "apps/v1beta1", "kind": "StatefulSet",
            "spec": {"selector": selector, "template": {"metadata": {"labels": {"app": "x"}}}},
        });
        to_v1(&mut old);
        assert_eq!(old["spec"]["selector"], selector);
        assert_eq!(old["spec"]["updateStrategy"]["type"], "OnDelete");
    }
}
