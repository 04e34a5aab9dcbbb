//! The kind ClusterRoleBinding, which grants the permissions of a ClusterRole in the whole cluster.

use k8s_openapi::api::rbac::v1::ClusterRoleBinding;

use super::role_binding::{
    PRINTER, set_default_api_groups, validate_role_ref, validate_role_ref_unchanged,
    validate_subjects,
};
use super::{RBAC, Scope};
use crate::catalogue::{Part, Resource, Typed, Validate};
use crate::field::{Errors, list};
use crate::validation::MetaRules;

pub(crate) const ENTRY: Resource = Resource {
    kind: "ClusterRoleBinding",
    plural: "clusterrolebindings",
    singular: "clusterrolebinding",
    created_by_update: true,
    namespaced: false,
    behaviour: &Typed::<ClusterRoleBinding> {
        default: Some(set_defaults),
        printer: &PRINTER,
        ..Typed::with_validation()
    },
    ..RBAC
};

fn set_defaults(binding: &mut ClusterRoleBinding) {
    set_default_api_groups(&mut binding.role_ref, &mut binding.subjects);
}

impl Validate for ClusterRoleBinding {
    const META: MetaRules = super::CLUSTER_META;

    fn validate(errors: &mut Errors, binding: &Self) {
        validate_role_ref(errors, &binding.role_ref, &["ClusterRole"]);
        validate_subjects(errors, list(&binding.subjects), Scope::Cluster);
    }

    fn validate_update(errors: &mut Errors, new: &Self, old: &Self, _: Part) {
        Self::validate(errors, new);
        validate_role_ref_unchanged(errors, &new.role_ref, &old.role_ref);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::kinds::testing::Kind;

    #[test]
    fn validation() {
        let kind = Kind::<ClusterRoleBinding> {
            minimal: json!({"metadata": {"name": "b"}, "roleRef": {"kind": "ClusterRole", "name": "r"}}),
            default: set_defaults,
        };
        kind.assert_create_cases(&[
            ("/roleRef/kind", json!("Role"), &["roleRef.kind: NotSupported"]),
            (
                "/subjects",
                json!([{"kind": "ServiceAccount", "name": "a"}]),
                &["subjects[0].namespace: Required"],
            ),
        ]);
    }
}
