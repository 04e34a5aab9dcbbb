//! The table columns that `kubectl get` shows for a HorizontalPodAutoscaler.

use serde_json::Value;

use crate::table::{self, AGE, Column, NAME, NONE, Printer, UNSET};
use crate::untyped::items;

pub(super) static PRINTER: Printer = Printer {
    columns: &[
        NAME,
        Column::text("Reference", "Object that is scaled."),
        Column::text("Targets", "Metrics as observed, and as wanted."),
        Column::text("MinPods", "Fewest pods."),
        Column::text("MaxPods", "Most pods."),
        Column::integer("Replicas", "Pods that are wanted now."),
        AGE,
    ],
    row: |object, now| {
        let spec = &object["spec"];
        let reference = &spec["scaleTargetRef"];
        let min =
            spec["minReplicas"].as_i64().map_or_else(|| UNSET.to_owned(), |min| min.to_string());
        vec![
            table::name(object),
            table::join_fields_with_slash(reference, "kind", "name").into(),
            format_metrics(object).into(),
            min.into(),
            table::integer_or_zero(&spec["maxReplicas"]).to_string().into(),
            table::integer_or_zero(&object["status"]["desiredReplicas"]).into(),
            table::age(object, now),
        ]
    },
};

/// Formats the observed and the target value of an autoscaler's first two metrics, such as
/// `cpu: 10%/80%`.
fn format_metrics(hpa: &Value) -> String {
    let observed = items(&hpa["status"]["currentMetrics"]);
    let specs = items(&hpa["spec"]["metrics"]);
    let all: Vec<String> = specs
        .iter()
        .enumerate()
        .map(|(index, spec)| format_metric(spec, observed.get(index)))
        .collect();
    table::join_at_most(&all, 2, NONE).replace(',', ", ")
}

fn format_metric(spec: &Value, observed: Option<&Value>) -> String {
    let source = match table::text_or(&spec["type"], "") {
        "Resource" => "resource",
        "ContainerResource" => "containerResource",
        "Pods" => "pods",
        "Object" => "object",
        "External" => "external",
        _ => return "<unknown type>".to_owned(),
    };
    let target = &spec[source]["target"];
    let current = observed.map_or(&Value::Null, |metric| &metric[source]["current"]);
    let label = table::text_or(&spec[source]["name"], "");
    let label = if label.is_empty() { String::new() } else { format!("{label}: ") };
    let format_value = |value: &Value, field: &str| match &value[field] {
        Value::String(quantity) => quantity.clone(),
        Value::Number(percent) => format!("{percent}%"),
        _ => "<unknown>".to_owned(),
    };
    for field in ["averageUtilization", "averageValue", "value"] {
        if !target[field].is_null() {
            // Object and external metrics can have either a total or an average as their target, so
            // an average gets the suffix "(avg)".
            let needs_suffix = field == "averageValue" && matches!(source, "object" | "external");
            let average = if needs_suffix { " (avg)" } else { "" };
            return format!(
                "{label}{}/{}{average}",
                format_value(current, field),
                format_value(target, field)
            );
        }
    }
    format!("{label}<unknown>/<auto>")
}
