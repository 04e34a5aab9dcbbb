//! The kind StorageClass, which specifies the provisioner and the parameters for new volumes.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use k8s_openapi::api::core::v1::TopologySelectorTerm;
use k8s_openapi::api::storage::v1::StorageClass;

use super::{STORAGE, forbid_field_change, validate_driver_and_parameters};
use crate::catalogue::{Part, Resource, Typed, Validate};
use crate::field::{Errors, Path, list, or_default, set_default_if_none};
use crate::table::{self, AGE, Column, NAME, Printer};
use crate::validation::MetaRules;
use crate::validation::lists::{reject_duplicate_keys, validate_each};
use crate::validation::meta::label_key;
use crate::warnings;

pub(crate) const ENTRY: Resource = Resource {
    kind: "StorageClass",
    plural: "storageclasses",
    singular: "storageclass",
    warn: Some(warnings::storage_class),
    short_names: &["sc"],
    namespaced: false,
    behaviour: &Typed::<StorageClass> {
        default: Some(set_defaults),
        printer: &PRINTER,
        ..Typed::with_validation()
    },
    ..STORAGE
};

fn set_defaults(class: &mut StorageClass) {
    set_default_if_none(&mut class.reclaim_policy, "Delete".to_owned());
    set_default_if_none(&mut class.volume_binding_mode, "Immediate".to_owned());
}

impl Validate for StorageClass {
    const META: MetaRules = super::META;

    fn validate(errors: &mut Errors, class: &Self) {
        validate_driver_and_parameters(
            errors,
            "provisioner",
            &class.provisioner,
            &or_default(&class.parameters),
        );
        let reclaim = class.reclaim_policy.as_deref().filter(|policy| !policy.is_empty());
        errors.one_of(&Path::root("reclaimPolicy"), reclaim, &["Delete", "Retain"]);
        errors.one_of(
            &Path::root("volumeBindingMode"),
            class.volume_binding_mode.as_deref(),
            &["Immediate", "WaitForFirstConsumer"],
        );
        validate_allowed_topologies(errors, list(&class.allowed_topologies));
    }

    /// Validates an update of a StorageClass. The settings with which existing volumes were
    /// created, such as the provisioner, are immutable.
    fn validate_update(errors: &mut Errors, new: &Self, old: &Self, _: Part) {
        Self::validate(errors, new);
        forbid_field_change(errors, "parameters", &new.parameters, &old.parameters);
        forbid_field_change(errors, "provisioner", &new.provisioner, &old.provisioner);
        forbid_field_change(errors, "reclaimPolicy", &new.reclaim_policy, &old.reclaim_policy);
        let new = &new.volume_binding_mode;
        let old = &old.volume_binding_mode;
        errors.immutable(&Path::root("volumeBindingMode"), new, old);
    }
}

fn validate_allowed_topologies(errors: &mut Errors, terms: &[TopologySelectorTerm]) {
    let mut seen = HashSet::new();
    validate_each(errors, terms, &Path::root("allowedTopologies"), |errors, term, path| {
        let labels = list(&term.match_label_expressions);
        let path = path.child("matchLabelExpressions");
        validate_each(errors, labels, &path, |errors, label, path| {
            if label.values.is_empty() {
                errors.required(&path.child("values"), "");
            }
            reject_duplicate_keys(errors, &label.values, &path.child("values"), None);
            label_key(errors, &label.key, &path.child("key"));
        });
        reject_duplicate_keys(errors, labels.iter().map(|label| &label.key), &path, Some("key"));
        let unordered: BTreeMap<_, BTreeSet<_>> =
            labels.iter().map(|label| (&label.key, label.values.iter().collect())).collect();
        // Reject a topology term that repeats an earlier term. A term without label expressions is
        // rejected too. It gets the same `Duplicate` error only because Kubernetes reports it that
        // way.
        if labels.is_empty() || !seen.insert(unordered) {
            errors.duplicate(&path, "");
        }
    });
}

static PRINTER: Printer = Printer {
    columns: &[
        NAME,
        Column::text("Provisioner", "Who makes volumes of the class."),
        Column::text("ReclaimPolicy", "What happens to a volume when its claim goes."),
        Column::text("VolumeBindingMode", "When a claim is bound."),
        Column::new("AllowVolumeExpansion", "boolean", 0, "Whether volumes can grow."),
        AGE,
    ],
    row: |object, now| {
        let mut name = table::text_or(&object["metadata"]["name"], "").to_owned();
        let default_class_annotations = [
            "storageclass.kubernetes.io/is-default-class",
            "storageclass.beta.kubernetes.io/is-default-class",
        ];
        if default_class_annotations
            .iter()
            .any(|key| crate::meta::annotation(object, key) == Some("true"))
        {
            name.push_str(" (default)");
        }
        vec![
            name.into(),
            object["provisioner"].clone(),
            table::text_or(&object["reclaimPolicy"], "Delete").into(),
            table::text_or(&object["volumeBindingMode"], "Immediate").into(),
            (object["allowVolumeExpansion"] == true).into(),
            table::age(object, now),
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
        let kind = Kind::<StorageClass> {
            minimal: json!({"metadata": {"name": "fast"}, "provisioner": "skiff.dev/local"}),
            default: set_defaults,
        };
        kind.assert_create_cases(&[
            ("/provisioner", json!(""), &["provisioner: Required"]),
            ("/reclaimPolicy", json!("Recycle"), &["reclaimPolicy: NotSupported"]),
            ("/volumeBindingMode", json!("x"), &["volumeBindingMode: NotSupported"]),
        ]);
        kind.assert_update_cases(
            Part::Main,
            &[
                ("/allowVolumeExpansion", json!(true), &[]),
                (
                    "/provisioner",
                    json!("other"),
                    &["provisioner: Forbidden: updates to provisioner are forbidden."],
                ),
            ],
        );
    }

    #[test]
    fn prints_columns() {
        let object = json!({"metadata": {"name": "x", "creationTimestamp": "2026-01-02T00:05:00Z", "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}}, "provisioner": "p"});
        assert_eq!(row(&ENTRY, object), "x (default) | p | Delete | Immediate | false | 5m");
    }
}
