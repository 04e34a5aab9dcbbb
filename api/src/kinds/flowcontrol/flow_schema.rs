//! The kind FlowSchema, which assigns API requests to a priority level.

use k8s_openapi::api::flowcontrol::v1::{
    FlowSchema, PolicyRulesWithSubjects, ResourcePolicyRule, Subject,
};

use super::{EXEMPT, FLOWCONTROL, validate_condition_types};
use crate::catalogue::subresources::status_subresource;
use crate::catalogue::{Part, Resource, Rules, Typed, Validate};
use crate::field::{Errors, Path, SPEC, fill_nonzero, json, list, or_default, text};
use crate::table::{self, AGE, Column, NAME, NONE, Printer};
use crate::validation::lists::{reject_values_beside_wildcard, validate_each};
use crate::validation::{MetaRules, names};

pub(crate) const ENTRY: Resource = Resource {
    kind: "FlowSchema",
    plural: "flowschemas",
    singular: "flowschema",
    inert: true,
    namespaced: false,
    subresources: &[status_subresource("FlowSchema", "flowcontrol.apiserver.k8s.io", "v1")],
    behaviour: &Typed::<FlowSchema> {
        default: Some(set_defaults),
        rules: Rules::FULL,
        printer: &PRINTER,
        ..Typed::with_validation()
    },
    ..FLOWCONTROL
};

fn set_defaults(schema: &mut FlowSchema) {
    fill_nonzero(&mut schema.spec.get_or_insert_default().matching_precedence, 1000);
}

impl Validate for FlowSchema {
    const META: MetaRules = super::META;

    fn validate(errors: &mut Errors, schema: &Self) {
        let spec = or_default(&schema.spec);
        let path = SPEC.child("matchingPrecedence");
        let precedence = spec.matching_precedence.unwrap_or_default();
        if !(1..=10_000).contains(&precedence) {
            errors.invalid(&path, precedence, "must be a value between 1 and 10000");
        }
        if precedence == 1 && schema.metadata.name.as_deref() != Some(EXEMPT) {
            let detail = "only the schema named 'exempt' may have matchingPrecedence 1";
            errors.invalid(&path, precedence, detail);
        }
        let path = SPEC.child("priorityLevelConfiguration.name");
        let level = spec.priority_level_configuration.name.as_str();
        if level.is_empty() {
            errors.required(&path, "must reference a priority level");
        } else {
            errors.check_format(&path, level, names::dns1123_subdomain);
        }
        if let Some(method) = &spec.distinguisher_method {
            let path = SPEC.child("distinguisherMethod.type");
            errors.one_of(&path, Some(&method.type_), &["ByNamespace", "ByUser"]);
        }
        validate_each(errors, list(&spec.rules), &SPEC.child("rules"), validate_policy_rules);
    }

    fn validate_update(errors: &mut Errors, new: &Self, _: &Self, part: Part) {
        if part == Part::Main {
            return Self::validate(errors, new);
        }
        let status = or_default(&new.status);
        validate_condition_types(
            errors,
            list(&status.conditions).iter().map(|condition| text(&condition.type_)),
        );
    }
}

fn validate_policy_rules(errors: &mut Errors, rule: &PolicyRulesWithSubjects, path: &Path<'_>) {
    if rule.subjects.is_empty() {
        errors.required(&path.child("subjects"), "subjects must contain at least one value");
    }
    validate_each(errors, &rule.subjects, &path.child("subjects"), validate_subject);
    let resource_rules = list(&rule.resource_rules);
    let non_resource_rules = list(&rule.non_resource_rules);
    if resource_rules.is_empty() && non_resource_rules.is_empty() {
        let detail = "at least one of resourceRules and nonResourceRules has to be non-empty";
        errors.required(path, detail);
    }
    validate_each(errors, resource_rules, &path.child("resourceRules"), validate_resource_rule);
    let rules_path = path.child("nonResourceRules");
    for (index, rule) in non_resource_rules.iter().enumerate() {
        let path = rules_path.index(index);
        validate_verbs(errors, &rule.verbs, &path.child("verbs"));
        if rule.non_resource_urls.is_empty() {
            let detail = "nonResourceURLs must contain at least one value";
            errors.required(&path.child("nonResourceURLs"), detail);
        }
        let path = path.child("nonResourceURLs");
        if !reject_values_beside_wildcard(
            errors,
            &rule.non_resource_urls,
            &path,
            "non-resource URLs",
        ) {
            validate_each(errors, &rule.non_resource_urls, &path, |errors, url, path| {
                validate_non_resource_url(errors, url, path);
            });
        }
    }
}

fn validate_subject(errors: &mut Errors, subject: &Subject, path: &Path<'_>) {
    let subject_fields = [
        ("Group", "group", subject.group.is_some()),
        ("ServiceAccount", "serviceAccount", subject.service_account.is_some()),
        ("User", "user", subject.user.is_some()),
    ];
    let kinds = subject_fields.map(|(kind, ..)| kind);
    let kind = subject.kind.as_str();
    if !kinds.contains(&kind) {
        return errors.not_supported(&path.child("kind"), kind, &kinds);
    }
    for (field_kind, field, is_given) in subject_fields {
        if kind == field_kind && !is_given {
            let detail = format!("{field} is required when subject kind is '{kind}'");
            errors.required(&path.child(field), detail);
        } else if kind != field_kind && is_given {
            let detail = format!("{field} is forbidden when subject kind is not '{field_kind}'");
            errors.forbidden(&path.child(field), detail);
        }
    }
    match (kind, &subject.user, &subject.group, &subject.service_account) {
        ("User", Some(user), ..) => errors.check_not_empty(&user.name, &path.child("user.name")),
        ("Group", _, Some(group), _) => {
            errors.check_not_empty(&group.name, &path.child("group.name"))
        }
        ("ServiceAccount", .., Some(account)) => {
            let path = path.child("serviceAccount");
            if account.name != "*" {
                errors.check_required_format(
                    &path.child("name"),
                    &account.name,
                    names::dns1123_subdomain,
                );
            }
            errors.check_required_format(
                &path.child("namespace"),
                &account.namespace,
                names::dns1123_label,
            );
        }
        _ => {}
    }
}

fn validate_resource_rule(errors: &mut Errors, rule: &ResourcePolicyRule, path: &Path<'_>) {
    validate_verbs(errors, &rule.verbs, &path.child("verbs"));
    for (field, values, detail) in [
        ("apiGroups", &rule.api_groups, "resource rules must supply at least one api group"),
        ("resources", &rule.resources, "resource rules must supply at least one resource"),
    ] {
        reject_values_beside_wildcard(errors, values, &path.child(field), field);
        if values.is_empty() {
            errors.required(&path.child(field), detail);
        }
    }
    if list(&rule.namespaces).is_empty() && rule.cluster_scope != Some(true) {
        let detail =
            "resource rules that are not cluster scoped must supply at least one namespace";
        errors.required(&path.child("namespaces"), detail);
    }
    let namespaces = list(&rule.namespaces);
    let path = path.child("namespaces");
    if !reject_values_beside_wildcard(errors, namespaces, &path, "namespaces") {
        validate_each(errors, namespaces, &path, |errors, name, path| {
            errors.check_format(path, name, names::dns1123_label);
        });
    }
}

fn validate_verbs(errors: &mut Errors, verbs: &[String], path: &Path<'_>) {
    const KNOWN: &[&str] = &[
        "create",
        "delete",
        "deletecollection",
        "get",
        "list",
        "patch",
        "proxy",
        "update",
        "watch",
    ];
    if verbs.is_empty() {
        errors.required(path, "verbs must contain at least one value");
    }
    if !reject_values_beside_wildcard(errors, verbs, path, "verbs")
        && !verbs.iter().all(|verb| KNOWN.contains(&verb.as_str()))
    {
        errors.not_supported(path, json(verbs), KNOWN);
    }
}

fn validate_non_resource_url(errors: &mut Errors, url: &str, path: &Path<'_>) {
    let rules = [
        (!url.starts_with('/'), "must start with slash"),
        (url.contains(' '), "must not contain white-space"),
        (url.contains("//"), "must not contain double slash"),
        (
            url.strip_suffix("/*").unwrap_or(url).contains('*'),
            "wildcard can only do suffix matching",
        ),
    ];
    if let Some((_, detail)) = rules.into_iter().find(|(is_broken, _)| *is_broken) {
        errors.invalid(path, url, detail);
    }
}

static PRINTER: Printer = Printer {
    columns: &[
        NAME,
        Column::text("PriorityLevel", "Level that requests go to."),
        Column::integer("MatchingPrecedence", "Smaller ones are asked first."),
        Column::text("DistinguisherMethod", "What tells flows apart."),
        AGE,
        Column::text("MissingPL", "Whether the level does not exist."),
    ],
    row: |object, now| {
        let spec = &object["spec"];
        let level_is_missing = table::condition(object, "Dangling")
            .map_or("?", |condition| table::text_or(&condition["status"], "?"));
        vec![
            table::name(object),
            spec["priorityLevelConfiguration"]["name"].clone(),
            table::integer_or_zero(&spec["matchingPrecedence"]).into(),
            table::text_or(&spec["distinguisherMethod"]["type"], NONE).into(),
            table::age(object, now),
            level_is_missing.into(),
        ]
    },
};

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::kinds::testing::Kind;

    #[test]
    fn validation() {
        let kind = Kind::<FlowSchema> {
            minimal: json!({"metadata": {"name": "f"}, "spec": {
                "priorityLevelConfiguration": {"name": "global-default"},
                "rules": [{
                    "subjects": [{"kind": "User", "user": {"name": "u"}}],
                    "resourceRules": [{"verbs": ["*"], "apiGroups": ["*"], "resources": ["*"], "clusterScope": true}],
                }],
            }}),
            default: set_defaults,
        };
        kind.assert_create_cases(&[
            (
                "/spec/matchingPrecedence",
                json!(10001),
                &["spec.matchingPrecedence: Invalid: must be a value between 1 and 10000"],
            ),
            (
                "/spec/matchingPrecedence",
                json!(1),
                &["spec.matchingPrecedence: Invalid: only the schema named 'exempt'"],
            ),
            (
                "/spec/priorityLevelConfiguration/name",
                json!(""),
                &["spec.priorityLevelConfiguration.name: Required"],
            ),
            (
                "/spec/rules/0/subjects/0/user",
                json!(null),
                &["spec.rules[0].subjects[0].user: Required: user is required when subject kind is 'User'"],
            ),
            (
                "/spec/rules/0/subjects/0/kind",
                json!("Robot"),
                &["spec.rules[0].subjects[0].kind: NotSupported"],
            ),
            (
                "/spec/rules/0/resourceRules/0/clusterScope",
                json!(null),
                &["spec.rules[0].resourceRules[0].namespaces: Required"],
            ),
            ("/spec/rules/0/resourceRules", json!([]), &["spec.rules[0]: Required: at least one of"]),
        ]);
    }
}
