//! The kind ClusterRole, which lists permissions that can apply in the whole cluster. A ClusterRole
//! can also aggregate the permissions of other ClusterRoles.

use k8s_openapi::api::rbac::v1::ClusterRole;

use super::role::validate_policy_rules;
use super::{RBAC, Scope};
use crate::catalogue::{Resource, Typed, Validate};
use crate::field::{Errors, Path, json, list};
use crate::table;
use crate::validation::MetaRules;
use crate::validation::meta::label_selector;

pub(crate) const ENTRY: Resource = Resource {
    kind: "ClusterRole",
    plural: "clusterroles",
    singular: "clusterrole",
    created_by_update: true,
    namespaced: false,
    behaviour: &Typed::<ClusterRole> {
        printer: &table::NAME_AND_CREATION,
        ..Typed::with_validation()
    },
    ..RBAC
};

impl Validate for ClusterRole {
    const META: MetaRules = super::CLUSTER_META;

    fn validate(errors: &mut Errors, role: &Self) {
        validate_policy_rules(errors, list(&role.rules), Scope::Cluster);
        if let Some(aggregation) = &role.aggregation_rule {
            let path = Path::root("aggregationRule.clusterRoleSelectors");
            let selectors = list(&aggregation.cluster_role_selectors);
            if selectors.is_empty() {
                errors.required(
                    &path,
                    "at least one clusterRoleSelector required if aggregationRule is non-nil",
                );
            }
            for (index, selector) in selectors.iter().enumerate() {
                let error_count_before = errors.len();
                label_selector(errors, Some(selector), &path.index(index));
                if errors.len() > error_count_before {
                    errors.invalid(&path.index(index), json(selector), "invalid label selector.");
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::kinds::testing::{Kind, row};

    #[test]
    fn validation() {
        let kind = Kind::<ClusterRole> {
            minimal: json!({"metadata": {"name": "admin"}, "rules": [{"verbs": ["get"], "nonResourceURLs": ["/x"]}]}),
            default: |_| {},
        };
        kind.assert_create_cases(&[(
            "/aggregationRule",
            json!({}),
            &["aggregationRule.clusterRoleSelectors: Required"],
        )]);
    }

    #[test]
    fn prints_columns() {
        let object = json!({});
        assert_eq!(row(&ENTRY, object), "x | 2026-01-02T00:05:00Z");
    }
}
