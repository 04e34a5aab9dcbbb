//! The kind RoleBinding, which grants the permissions of a Role or ClusterRole within one
//! namespace.

use k8s_openapi::api::rbac::v1::{RoleBinding, RoleRef, Subject};

use super::{GROUP, RBAC, Scope};
use crate::catalogue::{Part, Resource, Typed, Validate};
use crate::field::{Errors, Path, fill_text, json, list, text};
use crate::table::{self, AGE, Column, NAME, Printer};
use crate::untyped::items;
use crate::validation::{MetaRules, names};

pub(crate) const ENTRY: Resource = Resource {
    kind: "RoleBinding",
    plural: "rolebindings",
    singular: "rolebinding",
    created_by_update: true,
    behaviour: &Typed::<RoleBinding> {
        default: Some(set_defaults),
        printer: &PRINTER,
        ..Typed::with_validation()
    },
    ..RBAC
};

fn set_defaults(binding: &mut RoleBinding) {
    set_default_api_groups(&mut binding.role_ref, &mut binding.subjects);
}

/// Sets the missing API groups of a binding's role and subjects. Roles, users and groups get
/// `rbac.authorization.k8s.io`. ServiceAccounts need no default, because they belong to the core
/// group, whose name is empty.
pub(super) fn set_default_api_groups(role: &mut RoleRef, subjects: &mut Option<Vec<Subject>>) {
    if role.api_group.is_empty() {
        role.api_group = GROUP.to_owned();
    }
    for subject in subjects.iter_mut().flatten() {
        if matches!(subject.kind.as_str(), "User" | "Group") {
            fill_text(&mut subject.api_group, GROUP);
        }
    }
}

impl Validate for RoleBinding {
    const META: MetaRules = super::META;

    fn validate(errors: &mut Errors, binding: &Self) {
        validate_role_ref(errors, &binding.role_ref, &["ClusterRole", "Role"]);
        validate_subjects(errors, list(&binding.subjects), Scope::Namespace);
    }

    /// Validates an update of a RoleBinding. `roleRef` is immutable, but the subjects may change.
    fn validate_update(errors: &mut Errors, new: &Self, old: &Self, _: Part) {
        Self::validate(errors, new);
        validate_role_ref_unchanged(errors, &new.role_ref, &old.role_ref);
    }
}

pub(super) fn validate_role_ref(errors: &mut Errors, role: &RoleRef, kinds: &[&str]) {
    let path = Path::root("roleRef");
    errors.one_of(&path.child("apiGroup"), Some(&role.api_group), &[GROUP]);
    errors.one_of(&path.child("kind"), Some(&role.kind), kinds);
    errors.check_required_format(&path.child("name"), &role.name, names::path_segment);
}

pub(super) fn validate_role_ref_unchanged(errors: &mut Errors, new: &RoleRef, old: &RoleRef) {
    if new != old {
        errors.invalid(&Path::root("roleRef"), json(new), "cannot change roleRef");
    }
}

/// Validates the subjects of a binding. As in Kubernetes, a ServiceAccount subject needs a
/// namespace only in a ClusterRoleBinding.
pub(super) fn validate_subjects(errors: &mut Errors, subjects: &[Subject], scope: Scope) {
    let path = Path::root("subjects");
    for (index, subject) in subjects.iter().enumerate() {
        let path = path.index(index);
        errors.check_not_empty(&subject.name, &path.child("name"));
        let group = text(&subject.api_group);
        match subject.kind.as_str() {
            "ServiceAccount" => {
                let name = subject.name.as_str();
                errors.check_format_unless_empty(
                    &path.child("name"),
                    name,
                    names::dns1123_subdomain,
                );
                if !group.is_empty() {
                    errors.not_supported(&path.child("apiGroup"), group, &[""]);
                }
                if scope == Scope::Cluster && text(&subject.namespace).is_empty() {
                    errors.required(&path.child("namespace"), "");
                }
            }
            "User" | "Group" => errors.one_of(&path.child("apiGroup"), Some(group), &[GROUP]),
            other => {
                let kinds = ["Group", "ServiceAccount", "User"];
                errors.not_supported(&path.child("kind"), other, &kinds);
            }
        }
    }
}

pub(super) static PRINTER: Printer = Printer {
    columns: &[
        NAME,
        Column::text("Role", "The role that is given."),
        AGE,
        Column::text_for_wide_output("Users", "Users who get it."),
        Column::text_for_wide_output("Groups", "Groups that get it."),
        Column::text_for_wide_output("ServiceAccounts", "Service accounts that get it."),
    ],
    row: |object, now| {
        let role = &object["roleRef"];
        let subjects_of_kind = |kind: &str| {
            let subjects =
                items(&object["subjects"]).iter().filter(|subject| subject["kind"] == kind);
            let names = subjects.map(|subject| match table::text_or(&subject["namespace"], "") {
                "" => table::text_or(&subject["name"], "").to_owned(),
                _ => table::join_fields_with_slash(subject, "namespace", "name"),
            });
            names.collect::<Vec<_>>().join(", ")
        };
        vec![
            table::name(object),
            table::join_fields_with_slash(role, "kind", "name").into(),
            table::age(object, now),
            subjects_of_kind("User").into(),
            subjects_of_kind("Group").into(),
            subjects_of_kind("ServiceAccount").into(),
        ]
    },
};

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::kinds::testing::{Kind, row};

    #[test]
    fn defaults_api_groups() {
        let mut binding: RoleBinding = serde_json::from_value(json!({
            "roleRef": {"kind": "Role", "name": "r"},
            "subjects": [{"kind": "User", "name": "u"}, {"kind": "ServiceAccount", "name": "s"}],
        }))
        .unwrap();
        set_defaults(&mut binding);
        assert_eq!(binding.role_ref.api_group, GROUP);
        let groups: Vec<_> =
            binding.subjects.unwrap().into_iter().map(|subject| subject.api_group).collect();
        assert_eq!(groups, [Some(GROUP.to_owned()), None]);
    }

    #[test]
    fn validation() {
        let kind = Kind::<RoleBinding> {
            minimal: json!({
                "metadata": {"name": "b", "namespace": "dev"},
                "roleRef": {"kind": "Role", "name": "r"},
                "subjects": [{"kind": "User", "name": "u"}],
            }),
            default: set_defaults,
        };
        kind.assert_create_cases(&[
            ("/roleRef/name", json!(""), &["roleRef.name: Required"]),
            ("/roleRef/kind", json!("x"), &["roleRef.kind: NotSupported"]),
            ("/roleRef/apiGroup", json!("x"), &["roleRef.apiGroup: NotSupported"]),
            ("/subjects/0", json!({"kind": "x", "name": "a"}), &["subjects[0].kind: NotSupported"]),
            (
                "/subjects/0",
                json!({"kind": "Group", "name": "", "apiGroup": "x"}),
                &["subjects[0].name: Required", "subjects[0].apiGroup: NotSupported"],
            ),
        ]);
        kind.assert_update_cases(
            Part::Main,
            &[
                ("/subjects", json!([]), &[]),
                ("/roleRef/name", json!("other"), &["roleRef: Invalid: cannot change roleRef"]),
            ],
        );
    }

    #[test]
    fn prints_columns() {
        let object = json!({"roleRef": {"kind": "Role", "name": "r"}});
        assert_eq!(row(&ENTRY, object), "x | Role/r | 5m");
    }
}
