//! ClusterRoleBinding: grants a ClusterRole in the whole cluster.

use k8s_openapi::api::rbac::v1::ClusterRoleBinding;

use super::RBAC;
use super::role_binding::{PRINTER, binding_parts, role_ref, same_role, subjects};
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
        default: Some(default),
        printer: &PRINTER,
        ..Typed::validated()
    },
    ..RBAC
};

fn default(binding: &mut ClusterRoleBinding) {
    binding_parts(&mut binding.role_ref, &mut binding.subjects);
}

impl Validate for ClusterRoleBinding {
    const META: MetaRules = super::CLUSTER_META;

    fn validate(errors: &mut Errors, binding: &Self) {
        role_ref(errors, &binding.role_ref, &["ClusterRole"]);
        subjects(errors, list(&binding.subjects), false);
    }

    fn validate_update(errors: &mut Errors, new: &Self, old: &Self, _: Part) {
        Self::validate(errors, new);
        same_role(errors, &new.role_ref, &old.role_ref);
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
            default,
        };
        kind.creates(&[
            ("/roleRef/kind", json!("Role"), &["roleRef.kind: NotSupported"]),
            (
                "/subjects",
                json!([{"kind": "ServiceAccount", "name": "a"}]),
                &["subjects[0].namespace: Required"],
            ),
        ]);
    }
}
