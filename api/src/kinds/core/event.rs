//! Validation and table columns of the Event kind, which tells users what happened to another
//! object.

use k8s_openapi::api::core::v1::Event;
use serde_json::Value;

use crate::catalogue::{Resource, Typed, Validate};
use crate::field::{Errors, Path, text};
use crate::table::{self, Column, Printer};
use crate::validation::{MetaRules, names};

pub(crate) const ENTRY: Resource = Resource {
    kind: "Event",
    plural: "events",
    singular: "event",
    created_by_update: true,
    short_names: &["ev"],
    behaviour: &Typed::<Event> {
        printer: &PRINTER,
        selectable: SELECTABLE_FIELDS,
        ..Typed::with_validation()
    },
    ..Resource::BASE
};

/// The fields of an Event that a field selector can use.
const SELECTABLE_FIELDS: &[&str] = &[
    "involvedObject.apiVersion",
    "involvedObject.fieldPath",
    "involvedObject.kind",
    "involvedObject.name",
    "involvedObject.namespace",
    "involvedObject.resourceVersion",
    "involvedObject.uid",
    "reason",
    "reportingComponent",
    "source",
    "type",
];

impl Validate for Event {
    /// Allows any name that fits in a URL path. An Event is named after the object that it
    /// describes, and that object's name may contain a colon.
    const META: MetaRules = MetaRules::namespaced(names::path_segment_name);

    /// Checks an Event. An Event with an `eventTime` uses the newer format, which has more required
    /// fields.
    fn validate(errors: &mut Errors, event: &Self) {
        let is_new_format = event.event_time.is_some();
        let namespace = text(&event.metadata.namespace);
        let object_namespace = text(&event.involved_object.namespace);
        let is_namespace_allowed = match object_namespace {
            "" => namespace == "default" || (is_new_format && namespace == "kube-system"),
            _ => is_new_format || object_namespace == namespace,
        };
        if !is_namespace_allowed {
            errors.invalid(
                &Path::root("involvedObject.namespace"),
                object_namespace,
                "does not match event.namespace",
            );
        }
        if !is_new_format {
            return;
        }
        errors.check_required_format(
            &Path::root("reportingComponent"),
            text(&event.reporting_component),
            names::qualified_name,
        );
        for (field, value, max) in [
            ("reportingInstance", &event.reporting_instance, 128),
            ("action", &event.action, 128),
            ("reason", &event.reason, 128),
            ("message", &event.message, 1024),
        ] {
            if field != "message" {
                errors.check_not_empty(text(value), &Path::root(field));
            }
            if text(value).len() > max {
                errors.invalid(
                    &Path::root(field),
                    "",
                    format!("can have at most {max} characters"),
                );
            }
        }
    }
}

static PRINTER: Printer = Printer {
    columns: &[
        Column::text("Last Seen", "Time since it happened last."),
        Column::text("Type", "Normal or Warning."),
        Column::text("Reason", "What happened, in one word."),
        Column::text("Object", "What it happened to."),
        Column::text_for_wide_output("Subobject", "The part of the object."),
        Column::text_for_wide_output("Source", "Who reports it."),
        Column::text("Message", "What happened."),
        Column::text_for_wide_output("First Seen", "Time since it happened first."),
        Column::new("Count", "integer", 1, "How often it happened."),
        Column::new("Name", "string", 1, "Name of the event."),
    ],
    row: |object, now| {
        let involved = &object["involvedObject"];
        let kind = table::text_or(&involved["kind"], "").to_lowercase();
        let target = match table::text_or(&involved["name"], "") {
            "" => kind,
            name => format!("{kind}/{name}"),
        };
        let time_or = |time: &'_ Value, fallback: &'_ Value| {
            if time.is_null() { fallback.clone() } else { time.clone() }
        };
        let first_seen = time_or(&object["firstTimestamp"], &object["eventTime"]);
        let series = &object["series"];
        let last_seen =
            time_or(&series["lastObservedTime"], &time_or(&object["lastTimestamp"], &first_seen));
        let count =
            [&series["count"], &object["count"]].into_iter().find_map(Value::as_i64).unwrap_or(1);
        vec![
            table::format_time_since(&last_seen, now).into(),
            object["type"].clone(),
            object["reason"].clone(),
            target.into(),
            table::text_or(&involved["fieldPath"], "").into(),
            format_event_source(object).into(),
            table::text_or(&object["message"], "").trim().into(),
            table::format_time_since(&first_seen, now).into(),
            count.max(1).into(),
            table::name(object),
        ]
    },
};

fn format_event_source(event: &Value) -> String {
    let source = &event["source"];
    let component =
        table::text_or(&source["component"], table::text_or(&event["reportingComponent"], ""));
    match table::text_or(&source["host"], table::text_or(&event["reportingInstance"], "")) {
        "" => component.to_owned(),
        host => format!("{component}, {host}"),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::kinds::testing::{Kind, row};

    #[test]
    fn prints_columns() {
        let object = json!({"type": "Normal", "reason": "Pulled", "message": " text\n", "involvedObject": {"kind": "Pod", "name": "p"}, "lastTimestamp": "2026-01-02T00:09:50Z"});
        assert_eq!(row(&ENTRY, object), "10s | Normal | Pulled | pod/p | text");
    }

    #[test]
    fn validation() {
        let kind = Kind::<Event> {
            minimal: json!({
                "metadata": {"name": "e", "namespace": "dev"},
                "involvedObject": {"kind": "Pod", "namespace": "dev", "name": "p"},
            }),
            default: |_| {},
        };
        kind.assert_create_cases(&[
            (
                "/involvedObject/namespace",
                json!("other"),
                &["involvedObject.namespace: Invalid: does not match event.namespace"],
            ),
            ("/involvedObject/namespace", json!(null), &["involvedObject.namespace: Invalid"]),
        ]);
    }
}
