//! Defaults and validation for fields such as rules and match conditions. These fields select the
//! requests that a webhook or an admission policy handles. The checks of a policy's parameter kind
//! and variables are here too.

use std::cell::LazyCell;
use std::collections::HashSet;

use k8s_openapi::api::admissionregistration::v1::{
    MatchCondition, MatchResources, NamedRuleWithOperations, ParamKind, Variable,
};

use skiff_cel::{Env, Type};

use crate::expressions::admission::Options;
use crate::expressions::{self, admission};
use crate::field::{Errors, Path, SPEC, json, list, set_default_if_none, text};
use crate::meta::split_api_version;
use crate::validation::lists::{
    reject_duplicate_keys, reject_values_beside_wildcard, validate_each,
};
use crate::validation::meta::label_selector;
use crate::validation::names;

const OPERATIONS: [&str; 5] = ["*", "CONNECT", "CREATE", "DELETE", "UPDATE"];

/// Checks that the CEL expression `source` compiles and has one of the `wanted` result types. An
/// error is reported for the field `expression` below `path`.
pub(super) fn validate_cel_expression(
    errors: &mut Errors,
    env: &Env,
    source: &str,
    wanted: &[Type],
    path: &Path<'_>,
) {
    if let Err(err) = expressions::compile(env, source, wanted) {
        errors.invalid(&path.child("expression"), source, err.to_string());
    }
}

pub(super) fn default_match_resources(resources: &mut MatchResources) {
    set_default_if_none(&mut resources.match_policy, "Equivalent".to_owned());
    set_default_if_none(&mut resources.namespace_selector, Default::default());
    set_default_if_none(&mut resources.object_selector, Default::default());
    let rules = resources.resource_rules.iter_mut().flatten();
    for rule in rules.chain(resources.exclude_resource_rules.iter_mut().flatten()) {
        set_default_if_none(&mut rule.scope, "*".to_owned());
    }
}

pub(super) fn validate_match_resources(
    errors: &mut Errors,
    resources: &MatchResources,
    path: &Path<'_>,
) {
    label_selector(errors, resources.object_selector.as_ref(), &path.child("objectSelector"));
    let namespaces = resources.namespace_selector.as_ref();
    label_selector(errors, namespaces, &path.child("namespaceSelector"));
    let policy = resources.match_policy.as_deref();
    errors.one_of(&path.child("matchPolicy"), policy, &["Equivalent", "Exact"]);
    validate_each(
        errors,
        list(&resources.resource_rules),
        &path.child("resourceRules"),
        validate_rule,
    );
    validate_each(
        errors,
        list(&resources.exclude_resource_rules),
        &path.child("excludeResourceRules"),
        validate_rule,
    );
}

/// Validates a rule that selects requests. A webhook's rule is checked as a rule without
/// `resourceNames`.
pub(super) fn validate_rule(errors: &mut Errors, rule: &NamedRuleWithOperations, path: &Path<'_>) {
    let resource_names = list(&rule.resource_names);
    let names_path = path.child("resourceNames");
    validate_each(errors, resource_names, &names_path, |errors, name, path| {
        errors.check_format(path, name, names::path_segment);
    });
    reject_duplicate_keys(errors, resource_names, &names_path, None);
    for (field, values, noun) in [
        ("operations", &rule.operations, "operations"),
        ("apiGroups", &rule.api_groups, "API groups"),
        ("apiVersions", &rule.api_versions, "API versions"),
    ] {
        if list(values).is_empty() {
            errors.required(&path.child(field), "");
        }
        reject_values_beside_wildcard(errors, list(values), &path.child(field), noun);
    }
    validate_each(
        errors,
        list(&rule.operations),
        &path.child("operations"),
        |errors, operation, path| {
            errors.one_of(path, Some(operation), &OPERATIONS);
        },
    );
    validate_each(
        errors,
        list(&rule.api_versions),
        &path.child("apiVersions"),
        |errors, version, path| {
            errors.check_not_empty(version, path);
        },
    );
    validate_rule_resources(errors, list(&rule.resources), &path.child("resources"));
    errors.one_of(&path.child("scope"), rule.scope.as_deref(), &["*", "Cluster", "Namespaced"]);
}

/// Validates a rule's `resources`, and rejects entries that a wildcard already covers. As in
/// Kubernetes, the result depends on the order of the entries.
fn validate_rule_resources(errors: &mut Errors, resources: &[String], path: &Path<'_>) {
    if resources.is_empty() {
        errors.required(path, "");
    }
    let mut listed = HashSet::new();
    validate_each(errors, resources, path, |errors, name, path| {
        errors.check_not_empty(name, path);
        if let Some((resource, subresource)) = name.split_once('/') {
            for wildcard in [format!("{resource}/*"), format!("*/{subresource}")] {
                if listed.contains(wildcard.as_str()) {
                    let detail = format!("if '{wildcard}' is present, must not specify {name}");
                    errors.invalid(path, name.as_str(), detail);
                }
            }
        }
        listed.insert(name.as_str());
    });
    if listed.contains("*/*") && resources.len() > 1 {
        let detail = "if '*/*' is present, must not specify other resources";
        errors.invalid(path, json(resources), detail);
    }
    let last_without_subresource =
        resources.iter().rfind(|name| !name.is_empty() && !name.contains('/'));
    if listed.contains("*") && last_without_subresource.is_some_and(|name| name != "*") {
        let detail = "if '*' is present, must not specify other resources without subresources";
        errors.invalid(path, json(resources), detail);
    }
}

/// Like [`validate_match_resources`], but for mutating policies. It also rejects the operation
/// `DELETE`, because a deletion has no object to change.
pub(super) fn validate_mutating_match_resources(
    errors: &mut Errors,
    resources: &MatchResources,
    path: &Path<'_>,
) {
    validate_match_resources(errors, resources, path);
    let path = path.child("resourceRules.operations");
    for operation in list(&resources.resource_rules).iter().flat_map(|rule| list(&rule.operations))
    {
        errors.one_of(&path, Some(operation), &["*", "CONNECT", "CREATE", "UPDATE"]);
    }
}

/// Validates `spec.paramKind`, which specifies the kind of a policy's parameter objects.
pub(super) fn validate_param_kind(errors: &mut Errors, kind: &ParamKind) {
    let path = SPEC.child("paramKind");
    errors.check_required_format(&path.child("apiVersion"), text(&kind.api_version), |value| {
        match split_api_version(value) {
            ("", version) => names::dns1035_label(version),
            (group, version) => {
                [names::dns1123_subdomain(group), names::dns1035_label(version)].concat()
            }
        }
    });
    errors.check_required_format(&path.child("kind"), text(&kind.kind), |value| {
        names::dns1035_label(&value.to_lowercase())
    });
}

fn is_cel_identifier(name: &str) -> bool {
    const RESERVED: &str = "as break const continue else false for function if import in let \
                            loop namespace null package return true var void while";
    !name.starts_with(|first: char| first.is_ascii_digit())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
        && !RESERVED.split(' ').any(|word| word == name)
}

/// Validates a policy's variables, and declares them in `options`, so that the policy's expressions
/// can use them.
pub(super) fn validate_and_declare_variables(
    errors: &mut Errors,
    variables: &[Variable],
    options: &mut Options,
) {
    let path = SPEC.child("variables");
    for (index, variable) in variables.iter().enumerate() {
        let path = path.index(index);
        if variable.name.is_empty() {
            errors.required(&path.child("name"), "name is not specified");
        } else if !is_cel_identifier(&variable.name) {
            errors.invalid(
                &path.child("name"),
                variable.name.as_str(),
                "must be a valid CEL identifier",
            );
        }
        if variable.expression.trim().is_empty() {
            errors.required(&path.child("expression"), "expression is not specified");
        } else if let Err(err) = options.declare(&variable.name, &variable.expression) {
            let detail = expressions::ExpressionError::Compile(err).to_string();
            errors.invalid(&path.child("expression"), variable.expression.as_str(), detail);
        }
    }
}

/// Validates match conditions. If `has_params` is true, their CEL expressions may read the policy's
/// parameters.
pub(super) fn validate_match_conditions(
    errors: &mut Errors,
    conditions: &[MatchCondition],
    has_params: bool,
    path: &Path<'_>,
) {
    let options = Options { params: has_params, authorizer: true, ..Options::default() };
    let env = LazyCell::new(|| admission::env(&options));
    let mut listed = HashSet::new();
    errors.check_max_items(path, conditions.len(), 64);
    for (index, condition) in conditions.iter().enumerate() {
        let path = path.index(index);
        if condition.expression.trim().is_empty() {
            errors.required(&path.child("expression"), "");
        } else {
            validate_cel_expression(errors, &env, &condition.expression, &[Type::Bool], &path);
        }
        errors.check_required_format(&path.child("name"), &condition.name, names::qualified_name);
        if !condition.name.is_empty() && !listed.insert(&condition.name) {
            errors.duplicate(&path.child("name"), condition.name.as_str());
        }
    }
}
