//! Defaults, validation and table columns of the Namespace kind. A Namespace is a scope for names,
//! policies and quotas.

use k8s_openapi::api::core::v1::Namespace;

use crate::catalogue::subresources::{new_subresource, status_subresource};
use crate::catalogue::{InitialStatus, Part, Resource, Rules, Typed, Validate};
use crate::field::{Errors, Path, fill_text, list, text};
use crate::table::{self, AGE, Column, NAME, Printer};
use crate::validation::meta::finalizers;
use crate::validation::{MetaRules, names};

pub(crate) const ENTRY: Resource = Resource {
    kind: "Namespace",
    plural: "namespaces",
    singular: "namespace",
    short_names: &["ns"],
    namespaced: false,
    verbs: &["create", "delete", "get", "list", "patch", "update", "watch"],
    subresources: &[
        new_subresource("finalize", "Namespace", "", "v1", &["update"]),
        status_subresource("Namespace", "", "v1"),
    ],
    behaviour: &Typed::<Namespace> {
        default: Some(set_defaults),
        prepare: Some(add_kubernetes_finalizer),
        rules: Rules {
            initial_status: InitialStatus::Phase("Active"),
            fixed_spec: true,
            ..Rules::STATUS
        },
        printer: &PRINTER,
        selectable: &["status.phase"],
        ..Typed::with_validation()
    },
    ..Resource::BASE
};

/// The label that contains a Namespace's name, so that label selectors can select the Namespace by
/// name.
const NAMESPACE_NAME_LABEL: &str = "kubernetes.io/metadata.name";

fn set_defaults(namespace: &mut Namespace) {
    if let Some(name) = namespace.metadata.name.as_ref().filter(|name| !name.is_empty()) {
        let labels = namespace.metadata.labels.get_or_insert_default();
        labels.insert(NAMESPACE_NAME_LABEL.to_owned(), name.clone());
    }
    if namespace.metadata.deletion_timestamp.is_none() {
        fill_text(&mut namespace.status.get_or_insert_default().phase, "Active");
    }
}

/// Adds the `kubernetes` finalizer. It delays the removal of a terminating Namespace until all
/// objects in the Namespace are deleted.
fn add_kubernetes_finalizer(namespace: &mut Namespace) {
    let finalizers = namespace.spec.get_or_insert_default().finalizers.get_or_insert_default();
    if !finalizers.iter().any(|name| name == "kubernetes") {
        finalizers.push("kubernetes".to_owned());
    }
}

impl Validate for Namespace {
    const META: MetaRules = MetaRules::cluster(names::label_name);

    fn validate(errors: &mut Errors, namespace: &Self) {
        validate_spec_finalizers(errors, namespace);
    }

    /// Checks an update of a Namespace. In a status update, the phase must be `Terminating` if the
    /// Namespace has a deletion timestamp, and `Active` otherwise.
    fn validate_update(errors: &mut Errors, new: &Self, _: &Self, part: Part) {
        match part {
            Part::Status => {
                let phase =
                    new.status.as_ref().map(|status| text(&status.phase)).unwrap_or_default();
                let path = Path::root("status.phase");
                if new.metadata.deletion_timestamp.is_none() {
                    if phase != "Active" {
                        let detail = "may only be 'Active' if `deletionTimestamp` is empty";
                        errors.invalid(&path, phase, detail);
                    }
                } else if phase != "Terminating" {
                    let detail = "may only be 'Terminating' if `deletionTimestamp` is not empty";
                    errors.invalid(&path, phase, detail);
                }
            }
            Part::Main | Part::Other(_) => validate_spec_finalizers(errors, new),
        }
    }
}

fn validate_spec_finalizers(errors: &mut Errors, namespace: &Namespace) {
    if let Some(spec) = &namespace.spec {
        finalizers(errors, list(&spec.finalizers), &Path::root("spec.finalizers"));
    }
}

static PRINTER: Printer = Printer {
    columns: &[NAME, Column::text("Status", "Whether the namespace is active or going away."), AGE],
    row: |object, now| {
        vec![table::name(object), object["status"]["phase"].clone(), table::age(object, now)]
    },
};

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::kinds::testing::{Kind, row};

    #[test]
    fn namespaces_get_their_label_and_finalizer_until_deleted() {
        let object = json!({"metadata": {"name": "dev"}});
        let mut fresh: Namespace = serde_json::from_value(object).unwrap();
        set_defaults(&mut fresh);
        add_kubernetes_finalizer(&mut fresh);
        assert_eq!(fresh.metadata.labels.unwrap()[NAMESPACE_NAME_LABEL], "dev");
        assert_eq!(fresh.spec.unwrap().finalizers.unwrap(), ["kubernetes"]);
        assert_eq!(fresh.status.unwrap().phase.unwrap(), "Active");

        let object = json!({
            "metadata": {"name": "dev", "deletionTimestamp": "2026-01-01T00:00:00Z"},
            "spec": {},
        });
        let mut terminating: Namespace = serde_json::from_value(object).unwrap();
        set_defaults(&mut terminating);
        assert_eq!(terminating.spec.unwrap().finalizers, None);
    }

    #[test]
    fn namespaces() {
        let kind = Kind::<Namespace> {
            minimal: json!({"metadata": {"name": "dev"}}),
            default: set_defaults,
        };
        kind.assert_create_cases(&[
            ("/metadata/name", json!("a.b"), &["metadata.name: Invalid: must not contain dots"]),
            (
                "/metadata/namespace",
                json!("x"),
                &["metadata.namespace: Forbidden: not allowed on this type"],
            ),
            ("/spec", json!({"finalizers": ["mine"]}), &["spec.finalizers: Invalid"]),
        ]);
        kind.assert_update_cases(
            Part::Status,
            &[(
                "/status",
                json!({"phase": "Terminating"}),
                &["status.phase: Invalid: may only be 'Active' if `deletionTimestamp` is empty"],
            )],
        );
    }

    #[test]
    fn prints_columns() {
        let object = json!({"status": {"phase": "Active"}});
        assert_eq!(row(&ENTRY, object), "x | Active | 5m");
    }
}
