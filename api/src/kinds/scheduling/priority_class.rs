//! The kind PriorityClass, which gives a name to a priority that pods can use.

use k8s_openapi::api::scheduling::v1::PriorityClass;

use crate::catalogue::{Part, Resource, Typed, Validate};
use crate::field::{Errors, Path, set_default_if_none};
use crate::table::{self, AGE, Column, NAME, Printer};
use crate::validation::{MetaRules, names};

pub(crate) const ENTRY: Resource = Resource {
    group: "scheduling.k8s.io",
    kind: "PriorityClass",
    plural: "priorityclasses",
    singular: "priorityclass",
    short_names: &["pc"],
    namespaced: false,
    behaviour: &Typed::<PriorityClass> {
        default: Some(set_defaults),
        // As in Kubernetes, a PriorityClass's `metadata.generation` is always 1.
        prepare: Some(|class| class.metadata.generation = Some(1)),
        printer: &PRINTER,
        ..Typed::with_validation()
    },
    ..Resource::BASE
};

fn set_defaults(class: &mut PriorityClass) {
    set_default_if_none(&mut class.preemption_policy, "PreemptLowerPriority".to_owned());
}

/// The highest priority that a user's PriorityClass may have. Only the built-in `system-` classes
/// have higher priorities.
const HIGHEST_USER_PRIORITY: i32 = 1_000_000_000;

impl Validate for PriorityClass {
    const META: MetaRules = MetaRules::cluster(names::subdomain_name);

    fn validate(errors: &mut Errors, class: &Self) {
        let name = class.metadata.name.as_deref().unwrap_or_default();
        let system_priority = match name {
            "system-cluster-critical" => Some(2_000_000_000),
            "system-node-critical" => Some(2_000_001_000),
            _ => None,
        };
        if name.starts_with("system-") {
            let is_known_system_class =
                system_priority == Some(class.value) && class.global_default != Some(true);
            if !is_known_system_class {
                let detail = "priority class names with 'system-' prefix are reserved for system use \
                              only. error: the name or value is not one of the known system classes";
                errors.forbidden(&Path::root("metadata.name"), detail);
            }
        } else if class.value > HIGHEST_USER_PRIORITY {
            let detail = format!(
                "maximum allowed value of a user defined priority is {HIGHEST_USER_PRIORITY}"
            );
            errors.forbidden(&Path::root("value"), detail);
        }
        let path = Path::root("preemptionPolicy");
        let supported = ["Never", "PreemptLowerPriority"];
        errors.required_one_of(&path, class.preemption_policy.as_deref(), &supported);
    }

    /// Validates an update of a PriorityClass. `value` and `preemptionPolicy` are immutable,
    /// because pods copy them.
    fn validate_update(errors: &mut Errors, new: &Self, old: &Self, _: Part) {
        if new.value != old.value {
            errors.forbidden(&Path::root("value"), "may not be changed in an update.");
        }
        let new = &new.preemption_policy;
        let old = &old.preemption_policy;
        errors.immutable(&Path::root("preemptionPolicy"), new, old);
    }
}

static PRINTER: Printer = Printer {
    columns: &[
        NAME,
        Column::integer("Value", "Priority of the pods."),
        Column::new("Global-Default", "boolean", 0, "Whether pods without a class get it."),
        AGE,
        Column::text("PreemptionPolicy", "Whether the pods may drive out others."),
    ],
    row: |object, now| {
        vec![
            table::name(object),
            table::integer_or_zero(&object["value"]).into(),
            (object["globalDefault"] == true).into(),
            table::age(object, now),
            table::text_or(&object["preemptionPolicy"], "").into(),
        ]
    },
};

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::kinds::testing::{Kind, row};

    #[test]
    fn validation() {
        let kind = Kind::<PriorityClass> {
            minimal: json!({"metadata": {"name": "high"}, "value": 1000}),
            default: set_defaults,
        };
        kind.assert_create_cases(&[
            (
                "/value",
                json!(1_000_000_001),
                &["value: Forbidden: maximum allowed value of a user defined priority is 1000000000"],
            ),
            (
                "/metadata/name",
                json!("system-mine"),
                &["metadata.name: Forbidden: priority class names with 'system-' prefix are reserved"],
            ),
            ("/preemptionPolicy", json!("x"), &["preemptionPolicy: NotSupported"]),
        ]);
        kind.assert_create_errors(
            &[("/metadata/name", json!("system-node-critical")), ("/value", json!(2_000_001_000))],
            &[],
        );
        kind.assert_update_cases(
            Part::Main,
            &[
                ("/description", json!("x"), &[]),
                ("/value", json!(5), &["value: Forbidden: may not be changed in an update."]),
                (
                    "/preemptionPolicy",
                    json!("Never"),
                    &["preemptionPolicy: Invalid: field is immutable"],
                ),
            ],
        );
    }

    #[test]
    fn prints_columns() {
        let object = json!({"value": 10});
        assert_eq!(row(&ENTRY, object), "x | 10 | false | 5m | ");
    }
}
