//! The kind Event in the API group `events.k8s.io`. It is a second view of the core group's Events,
//! and its objects are stored in the format of the core group.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::EventSource;
use k8s_openapi::api::events::v1::Event;
use serde_json::Value;

use crate::catalogue::{Legacy, Part, Resource, Typed, Validate};
use crate::field::{Errors, Path, json, or_default, text};
use crate::validation::condition;
use crate::versions::convert::events;

/// The fields that a field selector may use for Events of `events.k8s.io`.
const SELECTABLE_FIELDS: &[&str] = &[
    "reason",
    "regarding.apiVersion",
    "regarding.fieldPath",
    "regarding.kind",
    "regarding.name",
    "regarding.namespace",
    "regarding.resourceVersion",
    "regarding.uid",
    "reportingController",
    "type",
];

const VIEW_OF_CORE_EVENTS: Legacy = Legacy {
    current: ("", "v1", "events"),
    own_type: true,
    reshaped: true,
    warning: None,
    to_current: events::convert_event_to_core_group,
    from_current: events::convert_event_from_core_group,
    allows: |_| false,
};

pub(crate) const ENTRIES: &[Resource] = &[ENTRY];

const ENTRY: Resource = Resource {
    group: "events.k8s.io",
    version: "v1",
    kind: "Event",
    plural: "events",
    singular: "event",
    created_by_update: true,
    short_names: &["ev"],
    behaviour: &Typed::<Event> { selectable: SELECTABLE_FIELDS, ..Typed::with_validation() },
    legacy: Some(&VIEW_OF_CORE_EVENTS),
    ..Resource::BASE
};

/// The rules that `events.k8s.io` adds to the rules for core Events. The errors use the field names
/// of core Events.
impl Validate for Event {
    fn validate(errors: &mut Errors, event: &Self) {
        validate_series(errors, event);
        if event.event_time.is_none() {
            errors.required(&Path::root("eventTime"), "");
        }
        let kind = text(&event.type_);
        if !matches!(kind, "Normal" | "Warning") {
            errors.invalid(&Path::root("type"), "", format!("has invalid value: {kind}"));
        }
        for (field, is_set) in [
            ("firstTimestamp", event.deprecated_first_timestamp.is_some()),
            ("lastTimestamp", event.deprecated_last_timestamp.is_some()),
            ("count", event.deprecated_count.unwrap_or_default() != 0),
            ("source", *or_default(&event.deprecated_source) != EventSource::default()),
        ] {
            if is_set {
                errors.invalid(&Path::root(field), "", "needs to be unset");
            }
        }
    }

    /// Validates an update of an Event. Only `series` and `metadata` may change.
    fn validate_update(errors: &mut Errors, new: &Self, old: &Self, _: Part) {
        if new.series != old.series {
            validate_series(errors, new);
        }
        let mut new = json(new);
        let mut old = json(old);
        events::convert_event_to_core_group(&mut new);
        events::convert_event_to_core_group(&mut old);
        let fields =
            [&new, &old].into_iter().filter_map(Value::as_object).flat_map(|map| map.keys());
        for field in fields.collect::<BTreeSet<_>>() {
            let name_in_error = match field.as_str() {
                "metadata" | "series" => continue,
                "reportingComponent" => "reportingController",
                other => other,
            };
            errors.immutable(&Path::root(name_in_error), &new[field], &old[field]);
        }
    }
}

fn validate_series(errors: &mut Errors, event: &Event) {
    let Some(series) = &event.series else { return };
    if series.count < 2 {
        errors.invalid(&Path::root("series.count"), "", "should be at least 2");
    }
    if series.last_observed_time.0.as_second() == condition::UNSET_TIME {
        errors.required(&Path::root("series.lastObservedTime"), "");
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::kinds::testing::Kind;

    #[test]
    fn validation() {
        let kind = Kind::<Event> {
            minimal: json!({
                "metadata": {"name": "e", "namespace": "dev"},
                "regarding": {"kind": "Pod", "namespace": "dev", "name": "p"},
                "eventTime": "2026-01-01T00:00:00.000000Z",
                "reportingController": "skiff.dev/agent",
                "reportingInstance": "n1",
                "action": "Started",
                "reason": "Started",
                "type": "Normal",
            }),
            default: |_| {},
        };
        kind.assert_create_cases(&[
            ("/eventTime", json!(null), &["eventTime: Required"]),
            ("/type", json!("x"), &["type: Invalid"]),
        ]);
    }
}
