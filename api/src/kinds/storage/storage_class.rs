//! StorageClass: the provisioner and parameters of new volumes.

use k8s_openapi::api::storage::v1::StorageClass;

use super::STORAGE;
use crate::catalogue::{Part, Resource, Typed, Validate};
use crate::field::{Errors, Path, fill};
use crate::table::{self, AGE, Column, NAME, Printer};
use crate::validation::{MetaRules, names};
use crate::warnings;

pub(crate) const ENTRY: Resource = Resource {
    kind: "StorageClass",
    plural: "storageclasses",
    singular: "storageclass",
    warn: Some(warnings::storage_class),
    short_names: &["sc"],
    namespaced: false,
    behaviour: &Typed::<StorageClass> {
        default: Some(default),
        printer: &PRINTER,
        ..Typed::validated()
    },
    ..STORAGE
};

fn default(class: &mut StorageClass) {
    fill(&mut class.reclaim_policy, "Delete".to_owned());
    fill(&mut class.volume_binding_mode, "Immediate".to_owned());
}

impl Validate for StorageClass {
    const META: MetaRules = super::META;

    fn validate(errors: &mut Errors, class: &Self) {
        let path = Path::root("provisioner");
        if class.provisioner.is_empty() {
            errors.required(&path, "");
        } else {
            let messages = names::qualified_name(&class.provisioner.to_lowercase());
            errors.invalid_each(&path, &class.provisioner, messages);
        }
        let reclaim = class.reclaim_policy.as_deref();
        errors.one_of(&Path::root("reclaimPolicy"), reclaim, &["Delete", "Retain"]);
        errors.required_one_of(
            &Path::root("volumeBindingMode"),
            class.volume_binding_mode.as_deref(),
            &["Immediate", "WaitForFirstConsumer"],
        );
        let parameters = class.parameters.iter().flatten();
        for (key, _) in parameters {
            if key.is_empty() {
                errors.invalid(&Path::root("parameters"), key.as_str(), "field can not be empty.");
            }
        }
    }

    /// Checks an update of a StorageClass: settings of existing volumes are immutable.
    fn validate_update(errors: &mut Errors, new: &Self, old: &Self, _: Part) {
        if new.parameters != old.parameters {
            errors.forbidden(&Path::root("parameters"), "updates to parameters are forbidden.");
        }
        if new.provisioner != old.provisioner {
            errors.forbidden(&Path::root("provisioner"), "updates to provisioner are forbidden.");
        }
        if new.reclaim_policy != old.reclaim_policy {
            errors
                .forbidden(&Path::root("reclaimPolicy"), "updates to reclaimPolicy are forbidden.");
        }
        let (new, old) = (&new.volume_binding_mode, &old.volume_binding_mode);
        errors.immutable(&Path::root("volumeBindingMode"), new, old);
    }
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
        let mut shown = table::text_or(&object["metadata"]["name"], "").to_owned();
        let marks = [
            "storageclass.kubernetes.io/is-default-class",
            "storageclass.beta.kubernetes.io/is-default-class",
        ];
        if marks.iter().any(|mark| crate::meta::annotation(object, mark) == Some("true")) {
            shown.push_str(" (default)");
        }
        vec![
            shown.into(),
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
            default,
        };
        kind.creates(&[
            ("/provisioner", json!(""), &["provisioner: Required"]),
            ("/reclaimPolicy", json!("Recycle"), &["reclaimPolicy: NotSupported"]),
            ("/volumeBindingMode", json!("x"), &["volumeBindingMode: NotSupported"]),
        ]);
        kind.updates(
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
