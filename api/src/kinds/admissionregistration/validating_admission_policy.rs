//! The kind ValidatingAdmissionPolicy, which uses CEL expressions to accept or reject requests.
//!
//! The crate `skiff-apiserver` enforces these policies in its directory `admission/cel_policy/`.

use k8s_openapi::api::admissionregistration::v1::{AuditAnnotation, ValidatingAdmissionPolicy};
use serde_json::Value;
use skiff_cel::{Env, Type};

use super::ADMISSION;
use crate::catalogue::subresources::status_subresource;
use crate::catalogue::{Part, Resource, Rules, Typed, Validate};
use crate::expressions::admission::Options;
use crate::expressions::{self, admission};
use crate::field::{Errors, SPEC, STATUS, list, or_default, set_default_if_none, text};
use crate::kinds::admissionregistration::matching::{
    default_match_resources, validate_and_declare_variables, validate_cel_expression,
    validate_match_conditions, validate_match_resources, validate_param_kind,
};
use crate::table::{self, AGE, Column, NAME, Printer, UNSET};
use crate::untyped::items;
use crate::validation::lists::{reject_duplicate_keys, validate_each};
use crate::validation::meta::label_key;
use crate::validation::{MetaRules, condition};

pub(crate) const ENTRY: Resource = Resource {
    kind: "ValidatingAdmissionPolicy",
    plural: "validatingadmissionpolicies",
    singular: "validatingadmissionpolicy",
    categories: &["api-extensions"],
    namespaced: false,
    subresources: &[status_subresource(
        "ValidatingAdmissionPolicy",
        "admissionregistration.k8s.io",
        "v1",
    )],
    behaviour: &Typed::<ValidatingAdmissionPolicy> {
        default: Some(set_defaults),
        rules: Rules::FULL,
        printer: &PRINTER,
        ..Typed::with_validation()
    },
    ..ADMISSION
};

fn set_defaults(policy: &mut ValidatingAdmissionPolicy) {
    if let Some(spec) = &mut policy.spec {
        set_default_if_none(&mut spec.failure_policy, "Fail".to_owned());
        if let Some(constraints) = &mut spec.match_constraints {
            default_match_resources(constraints);
        }
    }
}

impl Validate for ValidatingAdmissionPolicy {
    const META: MetaRules = super::META;

    fn validate(errors: &mut Errors, policy: &Self) {
        let spec = or_default(&policy.spec);
        let failure = spec.failure_policy.as_deref();
        errors.one_of(&SPEC.child("failurePolicy"), failure, &["Fail", "Ignore"]);
        if let Some(kind) = &spec.param_kind {
            validate_param_kind(errors, kind);
        }
        match &spec.match_constraints {
            None => errors.required(&SPEC.child("matchConstraints"), ""),
            Some(constraints) => {
                let path = SPEC.child("matchConstraints");
                validate_match_resources(errors, constraints, &path);
                if list(&constraints.resource_rules).is_empty() {
                    errors.required(&path.child("resourceRules"), "");
                }
            }
        }
        let params = spec.param_kind.is_some();
        let path = SPEC.child("matchConditions");
        validate_match_conditions(errors, list(&spec.match_conditions), params, &path);
        let mut options = Options { params, authorizer: true, ..Options::default() };
        validate_and_declare_variables(errors, list(&spec.variables), &mut options);
        let env = admission::env(&options);
        let message_env = admission::env(&Options { authorizer: false, ..options });
        let validations = list(&spec.validations);
        let annotations = list(&spec.audit_annotations);
        if validations.is_empty() && annotations.is_empty() {
            let detail = "validations or auditAnnotations must contain at least one item";
            errors.required(&SPEC.child("validations"), detail);
            errors.required(&SPEC.child("auditAnnotations"), detail);
        }
        let path = SPEC.child("validations");
        for (index, validation) in validations.iter().enumerate() {
            let path = path.index(index);
            if validation.expression.trim().is_empty() {
                errors.required(&path.child("expression"), "expression is not specified");
            } else {
                validate_cel_expression(errors, &env, &validation.expression, &[Type::Bool], &path);
            }
            let source = text(&validation.message_expression);
            if !source.trim().is_empty()
                && let Err(err) = expressions::compile(&message_env, source, &[Type::Text])
            {
                errors.invalid(&path.child("messageExpression"), source, err.to_string());
            }
            for (field, value) in
                [("message", text(&validation.message)), ("messageExpression", source)]
            {
                if !value.is_empty() && value.trim().is_empty() {
                    errors.invalid(&path.child(field), value, "must be non-empty if specified");
                }
            }
            if text(&validation.message).trim().contains(['\n', '\r']) {
                let value = text(&validation.message);
                errors.invalid(
                    &path.child("message"),
                    value,
                    "message must not contain line breaks",
                );
            }
            errors.one_of(
                &path.child("reason"),
                validation.reason.as_deref(),
                &["Forbidden", "Invalid", "RequestEntityTooLarge"],
            );
        }
        validate_audit_annotations(errors, annotations, text(&policy.metadata.name), &env);
    }

    fn validate_update(errors: &mut Errors, new: &Self, _: &Self, part: Part) {
        if part == Part::Main {
            return Self::validate(errors, new);
        }
        let status = or_default(&new.status);
        condition::validate_standard_conditions(
            errors,
            list(&status.conditions),
            &STATUS.child("conditions"),
        );
        let type_checking = or_default(&status.type_checking);
        let path = STATUS.child("typeChecking.expressionWarnings");
        validate_each(
            errors,
            list(&type_checking.expression_warnings),
            &path,
            |errors, warning, path| {
                errors.check_not_empty(&warning.warning, &path.child("warning"));
                errors.check_not_empty(warning.field_ref.trim(), &path.child("fieldRef"));
            },
        );
    }
}

fn validate_audit_annotations(
    errors: &mut Errors,
    annotations: &[AuditAnnotation],
    policy: &str,
    env: &Env,
) {
    const MAX_BYTES: usize = 5 << 10;
    let path = SPEC.child("auditAnnotations");
    if annotations.len() > 20 {
        errors.invalid(&path, annotations.len(), "must not have more than 20 auditAnnotations");
    }
    reject_duplicate_keys(
        errors,
        annotations.iter().map(|annotation| &annotation.key),
        &path,
        Some("key"),
    );
    validate_each(errors, annotations, &path, |errors, annotation, path| {
        label_key(errors, &format!("{policy}/{}", annotation.key), &path.child("key"));
        let source = annotation.value_expression.trim();
        let path = path.child("valueExpression");
        if source.is_empty() {
            errors.required(&path, "valueExpression is not specified");
        } else if source.len() > MAX_BYTES {
            errors.required(&path, format!("must not exceed {MAX_BYTES} bytes in length"));
        } else if let Err(err) = expressions::compile(env, source, &[Type::Text, Type::Null]) {
            errors.invalid(&path, source, err.to_string());
        }
    });
}

static PRINTER: Printer = Printer {
    columns: &[
        NAME,
        Column::integer("Validations", "Number of rules."),
        Column::text("ParamKind", "Kind of its parameters."),
        AGE,
    ],
    row: |object, now| {
        let kind = match &object["spec"]["paramKind"] {
            Value::Null => UNSET.to_owned(),
            kind => table::join_fields_with_slash(kind, "apiVersion", "kind"),
        };
        vec![
            table::name(object),
            items(&object["spec"]["validations"]).len().into(),
            kind.into(),
            table::age(object, now),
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
        let kind = Kind::<ValidatingAdmissionPolicy> {
            minimal: json!({"metadata": {"name": "p"}, "spec": {
                "matchConstraints": {"resourceRules": [
                    {"operations": ["CREATE"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["pods"]},
                ]},
                "validations": [{"expression": "true"}],
            }}),
            default: set_defaults,
        };
        let both = "validations or auditAnnotations must contain at least one item";
        kind.assert_create_cases(&[
            ("/spec/matchConstraints", json!(null), &["spec.matchConstraints: Required"]),
            (
                "/spec/matchConstraints/resourceRules",
                json!([]),
                &["spec.matchConstraints.resourceRules: Required"],
            ),
            (
                "/spec/validations",
                json!([]),
                &[
                    &format!("spec.validations: Required: {both}"),
                    &format!("spec.auditAnnotations: Required: {both}"),
                ],
            ),
            (
                "/spec/validations/0/expression",
                json!(" "),
                &["spec.validations[0].expression: Required: expression is not specified"],
            ),
            ("/spec/paramKind", json!({"kind": "K"}), &["spec.paramKind.apiVersion: Required"]),
        ]);
        // An update of the status does not validate the spec.
        kind.assert_update_cases(Part::Status, &[("/spec/validations", json!([]), &[])]);
    }
}
