//! Converts the metrics of a HorizontalPodAutoscaler between the formats of `autoscaling/v2beta1`
//! and `autoscaling/v2`. The annotations of `autoscaling/v1` also use the format of `v2beta1`.
//!
//! ```text
//! v2beta1                              v2
//! resource.targetAverageUtilization    resource.target.averageUtilization
//! pods.metricName, pods.selector       pods.metric.name, pods.metric.selector
//! object.target                        object.describedObject
//! external.metricSelector              external.metric.selector
//! ```

use serde_json::{Map, Value, json};

use super::rename_field;

/// The fields of a metric that can describe its source. A valid metric has exactly one of them.
const SOURCES: &[&str] = &["containerResource", "external", "object", "pods", "resource"];

/// Tells whether a list of metrics contains the target values or the measured values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MetricValueKind {
    /// The values that the autoscaler tries to reach, in `spec.metrics`.
    Target,
    /// The measured values, in `status.currentMetrics`.
    Current,
}

impl MetricValueKind {
    /// Returns the name of the field that contains the values in a `v2` metric source.
    fn v2_field_name(self) -> &'static str {
        match self {
            Self::Target => "target",
            Self::Current => "current",
        }
    }

    /// Returns the names of the fields that contain a metric's target or measured value. Each pair
    /// has the field's name in `v2beta1` and its name in `v2`.
    fn field_names_in_v2beta1_and_v2(self) -> [(&'static str, &'static str); 3] {
        match self {
            Self::Target => [
                ("targetAverageUtilization", "averageUtilization"),
                ("targetAverageValue", "averageValue"),
                ("targetValue", "value"),
            ],
            Self::Current => [
                ("currentAverageUtilization", "averageUtilization"),
                ("currentAverageValue", "averageValue"),
                ("currentValue", "value"),
            ],
        }
    }
}

/// Converts a list of metrics from `v2beta1` to `v2`. A metric that already has the `v2` format is
/// left unchanged.
pub(super) fn to_v2(metrics: &mut Value, role: MetricValueKind) {
    for_each_source(metrics, |kind, source| convert_metric_source_to_v2(kind, source, role));
}

/// Converts a list of metrics from `v2` to `v2beta1`.
pub(super) fn from_v2(metrics: &mut Value, role: MetricValueKind) {
    for_each_source(metrics, |kind, source| convert_metric_source_from_v2(kind, source, role));
}

fn for_each_source(metrics: &mut Value, mut change: impl FnMut(&str, &mut Map<String, Value>)) {
    for metric in metrics.as_array_mut().into_iter().flatten() {
        for kind in SOURCES {
            if let Some(source) = metric.get_mut(*kind).and_then(Value::as_object_mut) {
                change(kind, source);
            }
        }
    }
}

fn convert_metric_source_to_v2(kind: &str, source: &mut Map<String, Value>, role: MetricValueKind) {
    let is_object = kind == "object";
    // Skip a metric that already has the `v2` format. Such a metric has a field that exists only in
    // `v2`, usually `target` or `current`. But a metric of the type `Object` also has a `target` in
    // `v2beta1`, so look for `describedObject` there.
    let field_only_in_v2 = if is_object { "describedObject" } else { role.v2_field_name() };
    if source.contains_key(field_only_in_v2) {
        return;
    }
    let mut values = Map::new();
    for (old, new) in role.field_names_in_v2beta1_and_v2() {
        if let Some(value) = source.remove(old) {
            values.insert(new.to_owned(), value);
        }
    }
    if is_object {
        rename_field(source, "target", "describedObject");
        if let Some(average) = source.remove("averageValue") {
            values.insert("averageValue".to_owned(), average);
            // In `v2beta1`, a metric of the type `Object` must have a total value even if it uses
            // `averageValue`. A total of zero then only fills that required field, so remove it.
            if values.get("value").is_some_and(is_zero) {
                values.remove("value");
            }
        }
    }
    if let Some(name) = source.remove("metricName") {
        let mut metric = Map::from_iter([("name".to_owned(), name)]);
        let selector = source.remove("selector").or_else(|| source.remove("metricSelector"));
        if let Some(selector) = selector {
            metric.insert("selector".to_owned(), selector);
        }
        source.insert("metric".to_owned(), metric.into());
    }
    if role == MetricValueKind::Target {
        let target_type = if values.contains_key("averageUtilization") {
            "Utilization"
        } else if values.contains_key("averageValue") {
            "AverageValue"
        } else {
            "Value"
        };
        values.insert("type".to_owned(), target_type.into());
    }
    source.insert(role.v2_field_name().to_owned(), values.into());
}

fn convert_metric_source_from_v2(
    kind: &str,
    source: &mut Map<String, Value>,
    role: MetricValueKind,
) {
    let Some(Value::Object(mut values)) = source.remove(role.v2_field_name()) else { return };
    if kind == "object" {
        rename_field(source, "describedObject", "target");
        if let Some(average) = values.remove("averageValue") {
            source.insert("averageValue".to_owned(), average);
        }
        values.entry("value").or_insert_with(|| json!("0"));
    }
    for (old, new) in role.field_names_in_v2beta1_and_v2() {
        if let Some(value) = values.remove(new) {
            source.insert(old.to_owned(), value);
        }
    }
    if let Some(Value::Object(mut metric)) = source.remove("metric") {
        rename_field(&mut metric, "name", "metricName");
        if kind == "external" {
            rename_field(&mut metric, "selector", "metricSelector");
        }
        source.extend(metric);
    }
}

fn is_zero(value: &Value) -> bool {
    value == "0" || value.as_f64() == Some(0.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_source_both_ways() {
        let described = json!({"apiVersion": "v1", "kind": "Service", "name": "s"});
        let selector = json!({"matchLabels": {"a": "b"}});
        let cases = [
            (
                MetricValueKind::Target,
                json!({"type": "Resource", "resource": {"name": "memory", "targetAverageUtilization": 60}}),
                json!({"type": "Resource", "resource": {"name": "memory",
                    "target": {"type": "Utilization", "averageUtilization": 60}}}),
            ),
            (
                MetricValueKind::Target,
                json!({"type": "ContainerResource", "containerResource": {
                    "name": "cpu", "container": "c", "targetAverageValue": "100m"}}),
                json!({"type": "ContainerResource", "containerResource": {
                    "name": "cpu", "container": "c", "target": {"type": "AverageValue", "averageValue": "100m"}}}),
            ),
            (
                MetricValueKind::Target,
                json!({"type": "Pods", "pods": {"metricName": "hits", "selector": selector, "targetAverageValue": "1k"}}),
                json!({"type": "Pods", "pods": {"metric": {"name": "hits", "selector": selector},
                    "target": {"type": "AverageValue", "averageValue": "1k"}}}),
            ),
            (
                MetricValueKind::Target,
                json!({"type": "Object", "object": {"target": described, "metricName": "hits", "targetValue": "7"}}),
                json!({"type": "Object", "object": {"describedObject": described, "metric": {"name": "hits"},
                    "target": {"type": "Value", "value": "7"}}}),
            ),
            (
                MetricValueKind::Target,
                json!({"type": "Object", "object": {"target": described, "metricName": "hits",
                    "targetValue": "0", "averageValue": "7"}}),
                json!({"type": "Object", "object": {"describedObject": described, "metric": {"name": "hits"},
                    "target": {"type": "AverageValue", "averageValue": "7"}}}),
            ),
            (
                MetricValueKind::Target,
                json!({"type": "External", "external": {"metricName": "queue", "metricSelector": selector, "targetValue": "3"}}),
                json!({"type": "External", "external": {"metric": {"name": "queue", "selector": selector},
                    "target": {"type": "Value", "value": "3"}}}),
            ),
            (
                MetricValueKind::Current,
                json!({"type": "Resource", "resource": {"name": "cpu",
                    "currentAverageUtilization": 5, "currentAverageValue": "3m"}}),
                json!({"type": "Resource", "resource": {"name": "cpu",
                    "current": {"averageUtilization": 5, "averageValue": "3m"}}}),
            ),
        ];
        for (role, old, new) in cases {
            let mut metrics = json!([old]);
            to_v2(&mut metrics, role);
            assert_eq!(metrics, json!([new]));
            to_v2(&mut metrics, role);
            assert_eq!(metrics, json!([new]), "the new form stays");
            from_v2(&mut metrics, role);
            assert_eq!(metrics, json!([old]));
        }
    }
}
