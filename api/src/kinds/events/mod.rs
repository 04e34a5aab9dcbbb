//! Event of `events.k8s.io`: a second view of core events, which are stored in
//! the shape of the core group.

use k8s_openapi::api::events::v1::Event;

use crate::catalogue::{Legacy, Part, Resource, Typed, Validate};
use crate::field::{Errors, Path, text};
use crate::validation::names;
use crate::versions::convert::events;

/// Maximum length of a note, in characters.
const NOTE_MAX: usize = 1024;

/// Fields by which events can be selected in this view.
const FIELDS: &[&str] = &[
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

const VIEW: Legacy = Legacy {
    current: ("", "v1", "events"),
    own_type: true,
    reshaped: true,
    warning: None,
    to_current: events::to_core,
    from_current: events::from_core,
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
    behaviour: &Typed::<Event> { selectable: FIELDS, ..Typed::validated() },
    legacy: Some(&VIEW),
    ..Resource::BASE
};

impl Validate for Event {
    /// Checks a new Event of `events.k8s.io`, which asks for more than the old one.
    fn validate(errors: &mut Errors, event: &Self) {
        let about = event.regarding.as_ref().map(|object| text(&object.namespace));
        let namespace = text(&event.metadata.namespace);
        let home = ["default", "kube-system"];
        beside_its_object(errors, namespace, about.unwrap_or_default(), &home);
        if event.event_time.is_none() {
            errors.required(&Path::root("eventTime"), "");
        }
        reporter(errors, event);
        let note = text(&event.note);
        if note.len() > NOTE_MAX {
            let detail = format!("can have at most {NOTE_MAX} characters");
            errors.invalid(&Path::root("message"), note, detail);
        }
        errors.one_of(&Path::root("type"), Some(text(&event.type_)), &["Normal", "Warning"]);
    }

    /// An update may change any field.
    fn validate_update(_: &mut Errors, _: &Self, _: &Self, _: Part) {}
}

/// Checks that an event is in the namespace of its object (`about`). Events about
/// cluster-scoped objects must be in one of the namespaces in `home`.
pub(crate) fn beside_its_object(errors: &mut Errors, namespace: &str, about: &str, home: &[&str]) {
    let beside = if about.is_empty() { home.contains(&namespace) } else { about == namespace };
    if !beside {
        let path = Path::root("involvedObject.namespace");
        errors.invalid(&path, about, "does not match event.namespace");
    }
}

/// Checks reporter, action and reason, which are required and limited in length.
fn reporter(errors: &mut Errors, event: &Event) {
    for (field, value, max) in [
        ("reportingController", &event.reporting_controller, 253),
        ("reportingInstance", &event.reporting_instance, 128),
        ("action", &event.action, 128),
        ("reason", &event.reason, 128),
    ] {
        let path = Path::root(field);
        let value = text(value);
        if value.is_empty() {
            errors.required(&path, "");
        } else if field == "reportingController" {
            errors.invalid_each(&path, value, names::qualified_name(value));
        }
        if value.len() > max {
            errors.invalid(&path, value, format!("can have at most {max} characters"));
        }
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
        kind.creates(&[
            ("/eventTime", json!(null), &["eventTime: Required"]),
            ("/type", json!("x"), &["type: NotSupported"]),
            (
                "/reason",
                json!("x".repeat(129)),
                &["reason: Invalid: can have at most 128 characters"],
            ),
        ]);
    }
}
