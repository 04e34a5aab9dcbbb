//! The kind Role, which lists permissions within one namespace.

use k8s_openapi::api::rbac::v1::{PolicyRule, Role};

use super::{RBAC, Scope};
use crate::catalogue::{Resource, Typed, Validate};
use crate::field::{Errors, Path, json, list};
use crate::table;
use crate::validation::MetaRules;

pub(crate) const ENTRY: Resource = Resource {
    kind: "Role",
    plural: "roles",
    singular: "role",
    created_by_update: true,
    behaviour: &Typed::<Role> { printer: &table::NAME_AND_CREATION, ..Typed::with_validation() },
    ..RBAC
};

impl Validate for Role {
    const META: MetaRules = super::META;

    fn validate(errors: &mut Errors, role: &Self) {
        validate_policy_rules(errors, list(&role.rules), Scope::Namespace);
    }
}

pub(super) fn validate_policy_rules(errors: &mut Errors, rules: &[PolicyRule], scope: Scope) {
    let path = Path::root("rules");
    for (index, rule) in rules.iter().enumerate() {
        let path = path.index(index);
        if rule.verbs.is_empty() {
            errors.required(&path.child("verbs"), "verbs must contain at least one value");
        }
        let urls = list(&rule.non_resource_urls);
        if !urls.is_empty() {
            let path = path.child("nonResourceURLs");
            if scope == Scope::Namespace {
                let detail = "namespaced rules cannot apply to non-resource URLs";
                errors.invalid(&path, json(urls), detail);
            }
            let resource_fields = [&rule.api_groups, &rule.resources, &rule.resource_names];
            if resource_fields.iter().any(|field| !list(field).is_empty()) {
                let detail = "rules cannot apply to both regular resources and non-resource URLs";
                errors.invalid(&path, json(urls), detail);
            }
            continue;
        }
        for (field, values, detail) in [
            ("apiGroups", &rule.api_groups, "resource rules must supply at least one api group"),
            ("resources", &rule.resources, "resource rules must supply at least one resource"),
        ] {
            if list(values).is_empty() {
                errors.required(&path.child(field), detail);
            }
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
        let kind = Kind::<Role> {
            minimal: json!({
                "metadata": {"name": "system:reader", "namespace": "dev"},
                "rules": [{"apiGroups": [""], "resources": ["pods"], "verbs": ["get"]}],
            }),
            default: |_| {},
        };
        kind.assert_create_cases(&[
            ("/metadata/name", json!("a/b"), &["metadata.name: Invalid: may not contain '/'"]),
            (
                "/rules",
                json!([{"verbs": []}]),
                &[
                    "rules[0].verbs: Required: verbs must contain at least one value",
                    "rules[0].apiGroups: Required: resource rules must supply at least one api \
                     group",
                    "rules[0].resources: Required: resource rules must supply at least one \
                     resource",
                ],
            ),
            ("/rules", json!([{"verbs": ["get"], "nonResourceURLs": ["/x"]}]), &["rules[0].nonResourceURLs: Invalid: namespaced rules cannot apply to non-resource URLs"]),
        ]);
    }
}
