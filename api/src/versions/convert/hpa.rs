//! Converts HorizontalPodAutoscalers between `autoscaling/v2` and the older versions.
//!
//! `v1` has a single field for the CPU metric, while `v2` has a list of metrics. `v2beta1` also has
//! that list, but with other field names. `extensions/v1beta1` is like `v1`, but with other field
//! names.
//!
//! An old version lacks some fields, such as other metrics, `behavior` and conditions. These fields
//! are kept in annotations, so that an update through the old version loses nothing. In the
//! annotations, metrics have the format of `v2beta1`.

use serde_json::{Value, json};

use super::metrics::{self, MetricValueKind};
use super::{ensure_object_field, remove_annotation, rename_field, set_annotation};
use crate::field::FieldError;
use crate::meta::annotation;
use crate::untyped::Place as _;

/// A field of `v2` that an old version lacks. The old version keeps the field's value in an
/// annotation.
struct FieldInAnnotation {
    /// The top-level field that contains this field: `spec` or `status`.
    part: &'static str,
    field: &'static str,
    annotation: &'static str,
}

const BEHAVIOR: FieldInAnnotation = FieldInAnnotation {
    part: "spec",
    field: "behavior",
    annotation: "autoscaling.alpha.kubernetes.io/behavior",
};

const FIELDS_IN_V1_ANNOTATIONS: [FieldInAnnotation; 4] = [
    FieldInAnnotation {
        part: "spec",
        field: "metrics",
        annotation: "autoscaling.alpha.kubernetes.io/metrics",
    },
    BEHAVIOR,
    FieldInAnnotation {
        part: "status",
        field: "currentMetrics",
        annotation: "autoscaling.alpha.kubernetes.io/current-metrics",
    },
    FieldInAnnotation {
        part: "status",
        field: "conditions",
        annotation: "autoscaling.alpha.kubernetes.io/conditions",
    },
];

/// Converts a HorizontalPodAutoscaler from `v1` to `v2`.
pub(crate) fn v1_to_v2(hpa: &mut Value) {
    FIELDS_IN_V1_ANNOTATIONS.iter().for_each(|field| field.restore_field_from_annotation(hpa));
    cpu_percentage_to_metric(hpa, "spec", "targetCPUUtilizationPercentage", "metrics", "target");
    cpu_percentage_to_metric(
        hpa,
        "status",
        "currentCPUUtilizationPercentage",
        "currentMetrics",
        "current",
    );
}

/// Converts a HorizontalPodAutoscaler from `v2` to `v1`.
pub(crate) fn v2_to_v1(hpa: &mut Value) {
    metric_to_cpu_percentage(hpa, "spec", "targetCPUUtilizationPercentage", "metrics", "target");
    metric_to_cpu_percentage(
        hpa,
        "status",
        "currentCPUUtilizationPercentage",
        "currentMetrics",
        "current",
    );
    FIELDS_IN_V1_ANNOTATIONS.iter().for_each(|field| field.move_field_into_annotation(hpa));
    // In `v1`, the status must contain both replica counts.
    if let Some(status) = hpa.get_mut("status").and_then(Value::as_object_mut) {
        status.entry("currentReplicas").or_insert(json!(0));
        status.entry("desiredReplicas").or_insert(json!(0));
    }
}

/// Converts a HorizontalPodAutoscaler from `v2beta1` to `v2`.
pub(crate) fn v2beta1_to_v2(hpa: &mut Value) {
    BEHAVIOR.restore_field_from_annotation(hpa);
    for_each_metric_list(hpa, metrics::to_v2);
}

/// Converts a HorizontalPodAutoscaler from `v2` to `v2beta1`.
pub(crate) fn v2_to_v2beta1(hpa: &mut Value) {
    for_each_metric_list(hpa, metrics::from_v2);
    BEHAVIOR.move_field_into_annotation(hpa);
}

/// Converts a HorizontalPodAutoscaler from `extensions/v1beta1` to `autoscaling/v2`.
pub(crate) fn convert_extensions_v1beta1_to_v2(hpa: &mut Value) {
    if let Some(spec) = hpa.get_mut("spec").and_then(Value::as_object_mut) {
        rename_field(spec, "scaleRef", "scaleTargetRef");
        if let Some(target) = spec.get_mut("scaleTargetRef").and_then(Value::as_object_mut) {
            target.remove("subresource");
        }
        if let Some(cpu) = spec.remove("cpuUtilization") {
            let percent = cpu.get("targetPercentage").cloned().unwrap_or(cpu);
            spec.insert("targetCPUUtilizationPercentage".to_owned(), percent);
        }
    }
    v1_to_v2(hpa);
}

/// Converts a HorizontalPodAutoscaler from `autoscaling/v2` to `extensions/v1beta1`.
pub(crate) fn convert_v2_to_extensions_v1beta1(hpa: &mut Value) {
    v2_to_v1(hpa);
    let Some(spec) = hpa.get_mut("spec").and_then(Value::as_object_mut) else { return };
    rename_field(spec, "scaleTargetRef", "scaleRef");
    if let Some(target) = spec.get_mut("scaleRef").and_then(Value::as_object_mut) {
        target.insert("subresource".to_owned(), "scale".into());
    }
    if let Some(percent) = spec.remove("targetCPUUtilizationPercentage") {
        spec.insert("cpuUtilization".to_owned(), json!({"targetPercentage": percent}));
    }
}

impl FieldInAnnotation {
    /// Removes the field from the autoscaler, and stores its value as JSON in the annotation.
    fn move_field_into_annotation(&self, hpa: &mut Value) {
        let part = hpa.get_mut(self.part).and_then(Value::as_object_mut);
        let Some(mut value) = part.and_then(|part| part.remove(self.field)) else { return };
        if value.is_null() || value.as_array().is_some_and(Vec::is_empty) {
            return;
        }
        match self.field {
            "metrics" => metrics::from_v2(&mut value, MetricValueKind::Target),
            "currentMetrics" => metrics::from_v2(&mut value, MetricValueKind::Current),
            _ => {}
        }
        set_annotation(hpa, self.annotation, value.to_string());
    }

    /// Restores a `v2` field of an autoscaler, such as `spec.behavior`, from its annotation, and
    /// removes the annotation. An old API version keeps the field there. If the annotation is not
    /// valid JSON, the autoscaler is left unchanged.
    fn restore_field_from_annotation(&self, hpa: &mut Value) {
        let text = annotation(hpa, self.annotation);
        let Some(mut value) = text.and_then(|text| serde_json::from_str(text).ok()) else { return };
        match self.field {
            "metrics" => metrics::to_v2(&mut value, MetricValueKind::Target),
            "currentMetrics" => metrics::to_v2(&mut value, MetricValueKind::Current),
            "behavior" => lowercase_first_letter_of_keys(&mut value),
            _ => {}
        }
        remove_annotation(hpa, self.annotation);
        if let Some(part) = ensure_object_field(hpa, self.part) {
            part.insert(self.field.to_owned(), value);
        }
    }
}

/// Changes the first letter of every key to lower case, also in nested objects. Kubernetes writes
/// the `behavior` annotation with the capitalized names of its Go fields, and reads both spellings.
fn lowercase_first_letter_of_keys(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(lowercase_first_letter_of_keys),
        Value::Object(map) => {
            for (key, mut value) in std::mem::take(map) {
                lowercase_first_letter_of_keys(&mut value);
                let mut letters = key.chars();
                let first = letters.next().map(|first| first.to_ascii_lowercase());
                map.insert(first.into_iter().chain(letters).collect(), value);
            }
        }
        _ => {}
    }
}

fn for_each_metric_list(hpa: &mut Value, change: fn(&mut Value, MetricValueKind)) {
    let lists = [
        ("/spec/metrics", MetricValueKind::Target),
        ("/status/currentMetrics", MetricValueKind::Current),
    ];
    for (pointer, role) in lists {
        if let Some(metrics) = hpa.pointer_mut(pointer) {
            change(metrics, role);
        }
    }
}

/// Converts the CPU percentage of a `v1` autoscaler into an item of the `v2` list of metrics.
///
/// - `part` is `spec` or `status`.
/// - `field` is the `v1` field to remove, such as `targetCPUUtilizationPercentage`.
/// - `list_field` is the `v2` list that gets the new item, such as `metrics`.
/// - `value_field` is the item's field that gets the percentage: `target` or `current`.
fn cpu_percentage_to_metric(
    hpa: &mut Value,
    part: &str,
    field: &str,
    list_field: &str,
    value_field: &str,
) {
    let Some(part) = hpa.get_mut(part).and_then(Value::as_object_mut) else { return };
    let Some(percent) = part.remove(field) else { return };
    let mut reading = json!({"averageUtilization": percent});
    if value_field == "target" {
        reading.put(&["type"], "Utilization");
    }
    let metric = json!({"type": "Resource", "resource": {"name": "cpu", value_field: reading}});
    if let Value::Array(metrics) = part.entry(list_field).or_insert_with(|| json!([])) {
        metrics.push(metric);
    }
}

/// The reverse of [`cpu_percentage_to_metric`]. Replaces the first metric for CPU utilization by a
/// percentage in `field`.
fn metric_to_cpu_percentage(
    hpa: &mut Value,
    part: &str,
    field: &str,
    list_field: &str,
    value_field: &str,
) {
    let Some(part) = hpa.get_mut(part).and_then(Value::as_object_mut) else { return };
    let Some(Value::Array(metrics)) = part.get_mut(list_field) else { return };
    let percent = |metric: &Value| {
        metric.pointer(&format!("/resource/{value_field}/averageUtilization")).cloned()
    };
    let is_cpu = |metric: &Value| {
        metric["type"] == "Resource"
            && metric["resource"]["name"] == "cpu"
            && percent(metric).is_some()
    };
    let Some(index) = metrics.iter().position(is_cpu) else { return };
    if let Some(percent) = percent(&metrics.remove(index)) {
        part.insert(field.into(), percent);
    }
}

/// Returns whether the old, removed API versions accept an autoscaler with this validation error.
/// Those versions accept a `scaleTargetRef` without an API group.
pub(crate) fn is_allowed_in_removed_versions(error: &FieldError) -> bool {
    error.field == "spec.scaleTargetRef.apiVersion"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_both_ways() {
        let v1 = json!({"metadata": {}, "spec": {"maxReplicas": 3, "targetCPUUtilizationPercentage": 80}});
        let metric = json!({"type": "Resource", "resource": {
            "name": "cpu", "target": {"type": "Utilization", "averageUtilization": 80}}});
        let mut hpa = v1.clone();
        v1_to_v2(&mut hpa);
        assert_eq!(hpa["spec"], json!({"maxReplicas": 3, "metrics": [metric]}));
        v2_to_v1(&mut hpa);
        assert_eq!(hpa, v1);
    }

    #[test]
    fn v1_keeps_what_it_cannot_show() {
        let v2 = json!({"metadata": {"name": "h"}, "spec": {
            "metrics": [{"type": "Pods", "pods": {"metric": {"name": "m"},
                "target": {"type": "AverageValue", "averageValue": "5"}}}],
            "behavior": {"scaleDown": {"stabilizationWindowSeconds": 1}},
        }});
        let mut hpa = v2.clone();
        v2_to_v1(&mut hpa);
        assert!(hpa["spec"].get("metrics").is_none());
        v1_to_v2(&mut hpa);
        assert_eq!(hpa, v2);
    }

    #[test]
    fn v1_carries_metrics_in_the_old_form() {
        let memory =
            r#"[{"type":"Resource","resource":{"name":"memory","targetAverageUtilization":60}}]"#;
        let v1 = json!({
            "metadata": {"annotations": {"autoscaling.alpha.kubernetes.io/metrics": memory}},
            "spec": {"maxReplicas": 3},
        });
        let mut hpa = v1.clone();
        v1_to_v2(&mut hpa);
        let target = &hpa["spec"]["metrics"][0]["resource"]["target"];
        assert_eq!(*target, json!({"type": "Utilization", "averageUtilization": 60}));
        assert_eq!(hpa["metadata"], json!({}));
        v2_to_v1(&mut hpa);
        let text = hpa["metadata"]["annotations"]["autoscaling.alpha.kubernetes.io/metrics"].take();
        let carried: Value = serde_json::from_str(text.as_str().unwrap()).unwrap();
        assert_eq!(carried, serde_json::from_str::<Value>(memory).unwrap());
    }

    #[test]
    fn accepts_behaviour_with_go_field_names() {
        let text = r#"{"ScaleDown":{"StabilizationWindowSeconds":5,"Policies":[{"Type":"Pods","Value":1,"PeriodSeconds":9}]}}"#;
        let mut hpa = json!({"metadata": {"annotations": {BEHAVIOR.annotation: text}}, "spec": {}});
        v1_to_v2(&mut hpa);
        let expected = json!({"scaleDown": {"stabilizationWindowSeconds": 5,
            "policies": [{"type": "Pods", "value": 1, "periodSeconds": 9}]}});
        assert_eq!(hpa["spec"]["behavior"], expected);
    }

    #[test]
    fn extensions_both_ways() {
        let old = json!({"metadata": {}, "spec": {
            "scaleRef": {"kind": "Deployment", "name": "d", "apiVersion": "extensions/v1beta1", "subresource": "scale"},
            "maxReplicas": 3, "cpuUtilization": {"targetPercentage": 50}}});
        let mut hpa = old.clone();
        convert_extensions_v1beta1_to_v2(&mut hpa);
        assert_eq!(hpa["spec"]["scaleTargetRef"]["name"], "d");
        assert_eq!(hpa["spec"]["metrics"][0]["resource"]["target"]["averageUtilization"], 50);
        convert_v2_to_extensions_v1beta1(&mut hpa);
        assert_eq!(hpa, old);
    }
}
