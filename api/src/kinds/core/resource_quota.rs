//! Defaults, validation and table columns of the ResourceQuota kind. A ResourceQuota limits the
//! resources, such as CPU and memory, that the objects in one namespace may use.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{ResourceQuota, ScopedResourceSelectorRequirement};

use crate::catalogue::subresources::status_subresource;
use crate::catalogue::{Part, Resource, Rules, Typed, Validate};
use crate::field::{Errors, IMMUTABLE, Path, SPEC, json, list, or_default};
use crate::kinds::core::pod::resources::{self, ResourceList};
use crate::table::{self, AGE, Column, NAME, Printer};
use crate::validation::names;

pub(crate) const ENTRY: Resource = Resource {
    kind: "ResourceQuota",
    plural: "resourcequotas",
    singular: "resourcequota",
    warn: Some(crate::warnings::warn_if_quota_requests_exceed_limits),
    returns_deleted: true,
    short_names: &["quota"],
    subresources: &[status_subresource("ResourceQuota", "", "v1")],
    behaviour: &Typed::<ResourceQuota> {
        default: Some(set_defaults),
        rules: Rules::STATUS,
        printer: &PRINTER,
        ..Typed::with_validation()
    },
    ..Resource::BASE
};

fn set_defaults(quota: &mut ResourceQuota) {
    if let Some(spec) = &mut quota.spec {
        resources::round_up_to_millis([&mut spec.hard]);
    }
}

impl Validate for ResourceQuota {
    fn validate(errors: &mut Errors, quota: &Self) {
        const SCOPES: [&str; 7] = [
            "BestEffort",
            "CrossNamespacePodAffinity",
            "NotBestEffort",
            "NotTerminating",
            "PriorityClass",
            "Terminating",
            "VolumeAttributesClass",
        ];
        let spec = or_default(&quota.spec);
        validate_quota_amounts(errors, spec.hard.as_ref(), &SPEC.child("hard"));
        let scopes = list(&spec.scopes);
        let path = SPEC.child("scopes");
        let limited_resources =
            || spec.hard.iter().flatten().map(|(resource, _)| resource.as_str());
        for scope in scopes {
            if !SCOPES.contains(&scope.as_str()) {
                errors.invalid(&path, json(scopes), "unsupported scope");
            }
            for _ in
                limited_resources().filter(|resource| !scope_supports_resource(scope, resource))
            {
                errors.invalid(&path, json(scopes), UNSUPPORTED_SCOPE_MESSAGE);
            }
        }
        reject_conflicting_scopes(errors, &scopes.iter().map(String::as_str).collect(), &path);
        let selector = or_default(&spec.scope_selector);
        let path = SPEC.child("scopeSelector.matchExpressions");
        let selected_scopes = list(&selector.match_expressions)
            .iter()
            .map(|requirement| requirement.scope_name.as_str());
        reject_conflicting_scopes(errors, &selected_scopes.collect(), &path);
        for requirement in list(&selector.match_expressions) {
            validate_scope_requirement(errors, requirement, &SCOPES, &path);
            for _ in limited_resources()
                .filter(|resource| !scope_supports_resource(&requirement.scope_name, resource))
            {
                errors.invalid(&path, json(&selector), UNSUPPORTED_SCOPE_MESSAGE);
            }
        }
    }

    /// Checks an update of a ResourceQuota. The field `spec.scopes` cannot change.
    fn validate_update(errors: &mut Errors, new: &Self, old: &Self, part: Part) {
        if part == Part::Status {
            let status = or_default(&new.status);
            for (field, amounts) in [("status.hard", &status.hard), ("status.used", &status.used)] {
                validate_quota_amounts(errors, amounts.as_ref(), &Path::root(field));
            }
            return;
        }
        Self::validate(errors, new);
        let new = or_default(&new.spec);
        let old = or_default(&old.spec);
        if BTreeSet::from_iter(list(&new.scopes)) != BTreeSet::from_iter(list(&old.scopes)) {
            errors.invalid(&SPEC.child("scopes"), json(&new.scopes), IMMUTABLE);
        }
    }
}

/// The resources that a quota can limit without a domain prefix such as `example.com/`.
const STANDARD_QUOTA_RESOURCES: [&str; 19] = [
    "cpu",
    "memory",
    "ephemeral-storage",
    "requests.cpu",
    "requests.memory",
    "requests.storage",
    "requests.ephemeral-storage",
    "limits.cpu",
    "limits.memory",
    "limits.ephemeral-storage",
    "pods",
    "persistentvolumeclaims",
    "resourcequotas",
    "services",
    "replicationcontrollers",
    "secrets",
    "configmaps",
    "services.nodeports",
    "services.loadbalancers",
];

/// Whether `name` is a resource that Kubernetes defines for quotas. Such a name needs no domain
/// prefix.
pub(super) fn is_standard_quota_resource(name: &str) -> bool {
    STANDARD_QUOTA_RESOURCES.contains(&name)
        || resources::is_huge_page(name.strip_prefix("requests.").unwrap_or(name))
}

fn reject_conflicting_scopes(errors: &mut Errors, scopes: &BTreeSet<&str>, path: &Path<'_>) {
    for pair in [["BestEffort", "NotBestEffort"], ["Terminating", "NotTerminating"]] {
        if pair.iter().all(|scope| scopes.contains(scope)) {
            errors.invalid(path, json(scopes), "conflicting scopes");
        }
    }
}

const UNSUPPORTED_SCOPE_MESSAGE: &str = "unsupported scope applied to resource";

/// Whether a quota with this scope may limit this resource. A resource that Kubernetes does not
/// define is allowed with every scope.
fn scope_supports_resource(scope: &str, resource: &str) -> bool {
    const COMPUTE: [&str; 6] =
        ["cpu", "memory", "requests.cpu", "requests.memory", "limits.cpu", "limits.memory"];
    const STORAGE: [&str; 2] = ["persistentvolumeclaims", "requests.storage"];
    if !is_standard_quota_resource(resource) {
        return true;
    }
    match scope {
        "BestEffort" => resource == "pods",
        "VolumeAttributesClass" => STORAGE.contains(&resource),
        _ => resource == "pods" || COMPUTE.contains(&resource),
    }
}

fn validate_scope_requirement(
    errors: &mut Errors,
    requirement: &ScopedResourceSelectorRequirement,
    scopes: &[&str],
    path: &Path<'_>,
) {
    let scope = requirement.scope_name.as_str();
    if !scopes.contains(&scope) {
        errors.invalid(&path.child("scopeName"), scope, "unsupported scope");
    } else if !matches!(scope, "PriorityClass" | "VolumeAttributesClass")
        && requirement.operator != "Exists"
    {
        errors.invalid(
            &path.child("operator"),
            requirement.operator.as_str(),
            format!("must be 'Exists' when scope is {scope}"),
        );
    }
    let values = list(&requirement.values);
    match requirement.operator.as_str() {
        "In" | "NotIn" if values.is_empty() => {
            let detail = "must be at least one value when `operator` is 'In' or 'NotIn' for scope \
                          selector";
            errors.required(&path.child("values"), detail);
        }
        "Exists" | "DoesNotExist" if !values.is_empty() => {
            let detail = "must be no value when `operator` is 'Exist' or 'DoesNotExist' for scope \
                          selector";
            errors.invalid(&path.child("values"), json(values), detail);
        }
        "In" | "NotIn" | "Exists" | "DoesNotExist" => {}
        other => errors.invalid(&path.child("operator"), other, "not a valid selector operator"),
    }
}

fn validate_quota_amounts(errors: &mut Errors, amounts: Option<&ResourceList>, path: &Path<'_>) {
    for (name, quantity) in amounts.into_iter().flatten() {
        let path = path.key(name);
        let messages = names::qualified_name(name);
        let well_formed = messages.is_empty();
        errors.invalid_each(&path, name, messages);
        if well_formed && !name.contains('/') && !is_standard_quota_resource(name) {
            errors.invalid(&path, name.as_str(), "must be a standard resource for quota");
        }
        resources::validate_resource_quantity(errors, name, quantity, &path);
    }
}

static PRINTER: Printer = Printer {
    columns: &[
        NAME,
        Column::text("Request", "Requests in use, of those allowed."),
        Column::text("Limit", "Limits in use, of those allowed."),
        AGE,
    ],
    row: |object, now| {
        let mut requests = Vec::new();
        let mut limits = Vec::new();
        for (resource, hard) in object["status"]["hard"].as_object().into_iter().flatten() {
            let used = table::text_or(&object["status"]["used"][resource], "0");
            let cell = format!("{resource}: {used}/{}", table::text_or(hard, "0"));
            if resource.starts_with("limits") { limits.push(cell) } else { requests.push(cell) }
        }
        requests.sort_unstable();
        limits.sort_unstable();
        vec![
            table::name(object),
            requests.join(", ").into(),
            limits.join(", ").into(),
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
    fn quotas() {
        let kind = Kind::<ResourceQuota> {
            minimal: json!({"metadata": {"name": "q", "namespace": "dev"}, "spec": {"hard": {"pods": "10", "requests.cpu": "1500m", "count/jobs.batch": "3"}}}),
            default: |_| {},
        };
        kind.assert_create_cases(&[
            ("/spec/hard", json!({"pods": "1.5"}), &["spec.hard[pods]: Invalid: must be an integer"]),
            (
                "/spec/hard",
                json!({"nonsense": "1"}),
                &["spec.hard[nonsense]: Invalid: must be a standard resource for quota"],
            ),
            ("/spec/hard", json!({"cpu": "-1"}), &["spec.hard[cpu]: Invalid"]),
            (
                "/spec",
                json!({"hard": {"pods": "1"}, "scopes": ["BestEffort", "NotBestEffort"]}),
                &["spec.scopes: Invalid: conflicting scopes"],
            ),
            (
                "/spec",
                json!({"hard": {"pods": "1"}, "scopes": ["x"]}),
                &["spec.scopes: Invalid: unsupported scope"],
            ),
            (
                "/spec/scopes",
                json!(["BestEffort"]),
                &["spec.scopes: Invalid: unsupported scope applied to resource"],
            ),
            ("/spec/scopes", json!(["NotBestEffort", "Terminating"]), &[]),
            (
                "/spec/scopeSelector",
                json!({"matchExpressions": [{"scopeName": "VolumeAttributesClass", "operator": "Exists"}]}),
                &[
                    "spec.scopeSelector.matchExpressions: Invalid: unsupported scope applied to \
                     resource",
                    "spec.scopeSelector.matchExpressions: Invalid: unsupported scope applied to \
                     resource",
                ],
            ),
            (
                "/spec",
                json!({"hard": {"configmaps": "1", "pods": "1"}, "scopes": ["NotTerminating"]}),
                &["spec.scopes: Invalid: unsupported scope applied to resource"],
            ),
            ("/spec", json!({"hard": {"pods": "1"}, "scopes": ["BestEffort"]}), &[]),
        ]);
        kind.assert_update_cases(
            Part::Main,
            &[(
                "/spec/scopes",
                json!(["NotBestEffort"]),
                &["spec.scopes: Invalid: field is immutable"],
            )],
        );
    }

    #[test]
    fn prints_columns() {
        let object = json!({"status": {"hard": {"pods": "4", "limits.cpu": "2", "requests.cpu": "1"}, "used": {"pods": "1"}}});
        assert_eq!(row(&ENTRY, object), "x | pods: 1/4, requests.cpu: 0/1 | limits.cpu: 0/2 | 5m");
    }
}
