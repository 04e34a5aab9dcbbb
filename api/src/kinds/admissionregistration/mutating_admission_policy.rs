//! The kind MutatingAdmissionPolicy, which uses CEL expressions to change objects during admission.

use k8s_openapi::api::admissionregistration::v1beta1::{MutatingAdmissionPolicy, Mutation};
use serde::Serialize;
use serde::de::DeserializeOwned;
use skiff_cel::{Env, Type};

use super::ADMISSION;
use crate::catalogue::{Resource, Rules, Typed, Validate};
use crate::expressions::admission;
use crate::expressions::admission::Options;
use crate::field::{Errors, Path, SPEC, json, list, or_default, set_default_if_none, text};
use crate::kinds::admissionregistration::matching::{
    default_match_resources, validate_and_declare_variables, validate_cel_expression,
    validate_match_conditions, validate_mutating_match_resources, validate_param_kind,
};
use crate::validation::MetaRules;

pub(crate) const ENTRY: Resource = Resource {
    version: "v1beta1",
    kind: "MutatingAdmissionPolicy",
    plural: "mutatingadmissionpolicies",
    singular: "mutatingadmissionpolicy",
    categories: &["api-extensions"],
    namespaced: false,
    behaviour: &Typed::<MutatingAdmissionPolicy> {
        default: Some(set_defaults),
        rules: Rules::GENERATION,
        ..Typed::with_validation()
    },
    ..ADMISSION
};

/// Converts a value, through JSON, into another type that has the same fields. For example, this
/// turns a part of a `v1beta1` object into the `v1` type. Returns the default value if the
/// conversion fails.
pub(super) fn convert_via_json<T: DeserializeOwned + Default>(part: &impl Serialize) -> T {
    skiff_codec::decode(&json(part)).unwrap_or_default()
}

fn set_defaults(policy: &mut MutatingAdmissionPolicy) {
    if let Some(spec) = &mut policy.spec {
        set_default_if_none(&mut spec.failure_policy, "Fail".to_owned());
        if let Some(constraints) = &mut spec.match_constraints {
            let mut filled = convert_via_json(constraints);
            default_match_resources(&mut filled);
            *constraints = convert_via_json(&filled);
        }
    }
}

impl Validate for MutatingAdmissionPolicy {
    const META: MetaRules = super::META;

    fn validate(errors: &mut Errors, policy: &Self) {
        let spec = or_default(&policy.spec);
        let failure = spec.failure_policy.as_deref();
        errors.one_of(&SPEC.child("failurePolicy"), failure, &["Fail", "Ignore"]);
        let reinvocation = spec.reinvocation_policy.as_deref();
        let path = SPEC.child("reinvocationPolicy");
        errors.required_one_of(&path, reinvocation, &["IfNeeded", "Never"]);
        if let Some(kind) = &spec.param_kind {
            validate_param_kind(errors, &convert_via_json(kind));
        }
        match &spec.match_constraints {
            None => errors.required(&SPEC.child("matchConstraints"), ""),
            Some(constraints) => {
                let path = SPEC.child("matchConstraints");
                validate_mutating_match_resources(errors, &convert_via_json(constraints), &path);
                if list(&constraints.resource_rules).is_empty() {
                    errors.required(&path.child("resourceRules"), "");
                }
            }
        }
        let params = spec.param_kind.is_some();
        let conditions: Vec<_> = convert_via_json(&list(&spec.match_conditions));
        validate_match_conditions(errors, &conditions, params, &SPEC.child("matchConditions"));
        let mut options =
            Options { params, authorizer: true, messages: true, ..Options::default() };
        let declared: Vec<_> = convert_via_json(&list(&spec.variables));
        validate_and_declare_variables(errors, &declared, &mut options);
        let env = admission::env(&options);
        let path = SPEC.child("mutations");
        if list(&spec.mutations).is_empty() {
            errors.required(&path, "mutations must contain at least one item");
        }
        for (index, mutation) in list(&spec.mutations).iter().enumerate() {
            validate_mutation(errors, mutation, &env, &path.index(index));
        }
    }
}

fn validate_mutation(errors: &mut Errors, mutation: &Mutation, env: &Env, path: &Path<'_>) {
    let patch_type = mutation.patch_type.as_str();
    let types = ["ApplyConfiguration", "JSONPatch"];
    errors.required_one_of(&path.child("patchType"), Some(patch_type), &types);
    let apply_expression =
        mutation.apply_configuration.as_ref().map(|config| text(&config.expression));
    let patch_expression =
        mutation.json_patch.as_ref().map(|json_patch| text(&json_patch.expression));
    let object_type = Type::Message("Object".into());
    let patch_list_type = Type::list(Type::Message("JSONPatch".into()));
    for (field, source, field_patch_type, result_type) in [
        ("applyConfiguration", apply_expression, types[0], object_type),
        ("jsonPatch", patch_expression, types[1], patch_list_type),
    ] {
        let path = path.child(field);
        match source {
            None if patch_type == field_patch_type => {
                errors.required(
                    &path,
                    format!("must be specified when patchType is {field_patch_type}"),
                );
            }
            Some(_) if patch_type != field_patch_type => {
                let detail = format!("must not be specified when patchType is {patch_type}");
                errors.invalid(&path, "", detail);
            }
            Some(source) if source.trim().is_empty() => {
                errors.required(&path.child("expression"), "expression is not specified");
            }
            Some(source) => validate_cel_expression(errors, env, source, &[result_type], &path),
            None => {}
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
        let kind = Kind::<MutatingAdmissionPolicy> {
            minimal: json!({"metadata": {"name": "p"}, "spec": {
                "reinvocationPolicy": "Never",
                "matchConstraints": {"resourceRules": [
                    {"operations": ["CREATE"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["pods"]},
                ]},
                "mutations": [{"patchType": "ApplyConfiguration", "applyConfiguration": {
                    "expression": "Object{metadata: Object.metadata{labels: {'a': 'b'}}}",
                }}],
            }}),
            default: set_defaults,
        };
        kind.assert_create_cases(&[
            ("/spec/mutations", json!([]), &["spec.mutations: Required"]),
            ("/spec/reinvocationPolicy", json!("x"), &["spec.reinvocationPolicy: NotSupported"]),
            (
                "/spec/mutations/0/applyConfiguration/expression",
                json!("'x'"),
                &["spec.mutations[0].applyConfiguration.expression: Invalid: must evaluate to Object but got string"],
            ),
            (
                "/spec/mutations/0",
                json!({"patchType": "JSONPatch", "jsonPatch": {
                    "expression": "[JSONPatch{op: 'add', path: '/metadata/labels/' + jsonpatch.escapeKey('a/b'), value: 'c'}]",
                }}),
                &[],
            ),
        ]);
    }
}
