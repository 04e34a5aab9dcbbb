//! The kind ControllerRevision, which stores one revision of the pod template of a DaemonSet or
//! StatefulSet.

use k8s_openapi::api::apps::v1::ControllerRevision;

use super::APPS;
use crate::catalogue::{Part, Resource, Typed, Validate};
use crate::field::{Errors, IMMUTABLE, Path, json};
use crate::meta::split_api_version;
use crate::table::{self, AGE, Column, NAME, NONE, Printer};
use crate::untyped::items;

pub(crate) const ENTRY: Resource = Resource {
    kind: "ControllerRevision",
    plural: "controllerrevisions",
    singular: "controllerrevision",
    behaviour: &Typed::<ControllerRevision> { printer: &PRINTER, ..Typed::with_validation() },
    ..APPS
};

impl Validate for ControllerRevision {
    fn validate(errors: &mut Errors, revision: &Self) {
        match &revision.data {
            None => errors.required(&Path::root("data"), "data is mandatory"),
            Some(data) if data.0.is_object() => {}
            Some(_) => errors.required(&Path::root("data"), "data must be a valid JSON object"),
        }
        errors.non_negative(&Path::root("revision"), revision.revision);
    }

    /// Validates an update of a ControllerRevision. The field `data` is immutable.
    fn validate_update(errors: &mut Errors, new: &Self, old: &Self, _: Part) {
        if new.data != old.data {
            let data = new.data.as_ref().map(json).unwrap_or_default();
            errors.invalid(&Path::root("data"), data, IMMUTABLE);
        }
        errors.non_negative(&Path::root("revision"), new.revision);
    }
}

static PRINTER: Printer = Printer {
    columns: &[
        NAME,
        Column::text("Controller", "Object that the revision is one of."),
        Column::integer("Revision", "Number of the revision."),
        AGE,
    ],
    row: |object, now| {
        let owners = items(&object["metadata"]["ownerReferences"]);
        let controller = match owners.iter().find(|owner| owner["controller"] == true) {
            None => NONE.to_owned(),
            Some(owner) => {
                let api_version = owner["apiVersion"].as_str().unwrap_or("");
                let (group, _) = split_api_version(api_version);
                let kind = owner["kind"].as_str().unwrap_or("").to_lowercase();
                let dot = if group.is_empty() { "" } else { "." };
                format!("{kind}{dot}{group}/{}", owner["name"].as_str().unwrap_or(""))
            }
        };
        vec![
            table::name(object),
            controller.into(),
            object["revision"].clone(),
            table::age(object, now),
        ]
    },
};

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::kinds::testing::Kind;

    #[test]
    fn validation() {
        let kind = Kind::<ControllerRevision> {
            minimal: json!({"metadata": {"name": "r", "namespace": "n"}, "data": {"a": 1}, "revision": 1}),
            default: |_| {},
        };
        kind.assert_create_cases(&[
            ("/data", json!(null), &["data: Required: data is mandatory"]),
            ("/revision", json!(-1), &["revision: Invalid"]),
        ]);
        kind.assert_update_cases(
            Part::Main,
            &[
                ("/revision", json!(2), &[]),
                ("/data/a", json!(2), &["data: Invalid: field is immutable"]),
            ],
        );
    }
}
