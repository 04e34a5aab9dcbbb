//! FlowSchema: assigns requests to a priority level.

use k8s_openapi::api::flowcontrol::v1::{
    FlowSchema, PolicyRulesWithSubjects, ResourcePolicyRule, Subject,
};

use super::{EXEMPT, FLOWCONTROL};
use crate::catalogue::subresources::status;
use crate::catalogue::{Part, Resource, Rules, Typed, Validate};
use crate::field::{Errors, Path, SPEC, fill_nonzero, list, or_default};
use crate::table::{self, AGE, Column, NAME, NONE, Printer};
use crate::validation::{MetaRules, names};

pub(crate) const ENTRY: Resource = Resource {
    kind: "FlowSchema",
    plural: "flowschemas",
    singular: "flowschema",
    inert: true,
    namespaced: false,
    subresources: &[status("FlowSchema", "flowcontrol.apiserver.k8s.io", "v1")],
    behaviour: &Typed::<FlowSchema> {
        default: Some(default),
        rules: Rules::FULL,
        printer: &PRINTER,
        ..Typed::validated()
    },
    ..FLOWCONTROL
};

fn default(schema: &mut FlowSchema) {
    if let Some(spec) = &mut schema.spec {
        fill_nonzero(&mut spec.matching_precedence, 1000);
    }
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
            errors.invalid_each(&path, level, names::dns1123_subdomain(level));
        }
        if let Some(method) = &spec.distinguisher_method {
            let path = SPEC.child("distinguisherMethod.type");
            errors.one_of(&path, Some(&method.type_), &["ByNamespace", "ByUser"]);
        }
        let path = SPEC.child("rules");
        for (index, rule) in list(&spec.rules).iter().enumerate() {
            policy_rules(errors, rule, &path.index(index));
        }
    }

    fn validate_update(errors: &mut Errors, new: &Self, _: &Self, part: Part) {
        if part == Part::Main {
            Self::validate(errors, new);
        }
    }
}

fn policy_rules(errors: &mut Errors, rule: &PolicyRulesWithSubjects, path: &Path<'_>) {
    if rule.subjects.is_empty() {
        errors.required(&path.child("subjects"), "subjects must contain at least one value");
    }
    let subjects = path.child("subjects");
    for (index, one) in rule.subjects.iter().enumerate() {
        subject(errors, one, &subjects.index(index));
    }
    let (resources, others) = (list(&rule.resource_rules), list(&rule.non_resource_rules));
    if resources.is_empty() && others.is_empty() {
        let detail = "at least one of resourceRules and nonResourceRules has to be non-empty";
        errors.required(path, detail);
    }
    let rules = path.child("resourceRules");
    for (index, rule) in resources.iter().enumerate() {
        resource_rule(errors, rule, &rules.index(index));
    }
    let rules = path.child("nonResourceRules");
    for (index, rule) in others.iter().enumerate() {
        let path = rules.index(index);
        if rule.verbs.is_empty() {
            errors.required(&path.child("verbs"), "verbs must contain at least one value");
        }
        if rule.non_resource_urls.is_empty() {
            let detail = "nonResourceURLs must contain at least one value";
            errors.required(&path.child("nonResourceURLs"), detail);
        }
        let path = path.child("nonResourceURLs");
        for (index, url) in rule.non_resource_urls.iter().enumerate() {
            if url != "*" && !url.starts_with('/') {
                errors.invalid(&path.index(index), url.as_str(), "must start with a '/'");
            }
        }
    }
}

fn subject(errors: &mut Errors, subject: &Subject, path: &Path<'_>) {
    let given = [
        ("Group", "group", subject.group.is_some()),
        ("ServiceAccount", "serviceAccount", subject.service_account.is_some()),
        ("User", "user", subject.user.is_some()),
    ];
    let kinds = given.map(|(kind, ..)| kind);
    let kind = subject.kind.as_str();
    if !kinds.contains(&kind) {
        return errors.not_supported(&path.child("kind"), kind, &kinds);
    }
    for (of, field, is_given) in given {
        if kind == of && !is_given {
            let detail = format!("{field} is required when subject kind is '{kind}'");
            errors.required(&path.child(field), detail);
        } else if kind != of && is_given {
            let detail = format!("{field} is forbidden when subject kind is not '{of}'");
            errors.forbidden(&path.child(field), detail);
        }
    }
}

fn resource_rule(errors: &mut Errors, rule: &ResourcePolicyRule, path: &Path<'_>) {
    for (field, values, detail) in [
        ("verbs", &rule.verbs, "verbs must contain at least one value"),
        ("apiGroups", &rule.api_groups, "resource rules must supply at least one api group"),
        ("resources", &rule.resources, "resource rules must supply at least one resource"),
    ] {
        if values.is_empty() {
            errors.required(&path.child(field), detail);
        }
    }
    if list(&rule.namespaces).is_empty() && rule.cluster_scope != Some(true) {
        let detail =
            "resource rules that are not cluster scoped must supply at least one namespace";
        errors.required(&path.child("namespaces"), detail);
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
        let missing = table::condition(object, "Dangling")
            .map_or("?", |condition| table::text_or(&condition["status"], "?"));
        vec![
            table::name(object),
            spec["priorityLevelConfiguration"]["name"].clone(),
            table::number(&spec["matchingPrecedence"]).into(),
            table::text_or(&spec["distinguisherMethod"]["type"], NONE).into(),
            table::age(object, now),
            missing.into(),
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
            default,
        };
        kind.creates(&[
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
