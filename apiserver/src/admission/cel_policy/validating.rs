//! Evaluates ValidatingAdmissionPolicies. If a validation fails, the binding decides what happens:
//! a rejection of the request, a warning for the client, or a record in the audit log.

use std::cell::LazyCell;
use std::collections::BTreeMap;

use http::StatusCode;
use k8s_openapi::api::admissionregistration::v1 as api;
use serde_json::{Value, json};
use skiff_api::catalogue::Resource;
use skiff_api::expressions::admission::{self, Data, Options, Scope};
use skiff_api::messages::DENIED;
use skiff_cel::OBJECT_LIMIT;

use super::source::{
    AdmissionPolicyBinding, ConfigError, CurrentPolicies, Policy, PolicyEvaluation, PolicyRules,
};
use crate::admission::conversion::WebhookConversions;
use crate::admission::expressions::{EvaluationError, Expression, ExpressionInput};
use crate::admission::{Attributes, review};
use crate::error::{ApiError, Cause};

/// The maximum length in bytes of the message that a `messageExpression` may produce.
const MAX_MESSAGE_BYTES: usize = 5 * 1024;
/// The maximum length in bytes of an audit annotation's value. Longer values are truncated.
const MAX_ANNOTATION_BYTES: usize = 10 * 1024;
/// One audit annotation lists at most this many validation failures or different values.
const MAX_ANNOTATION_ENTRIES: usize = 50;

/// The compiled validations and audit annotations of a ValidatingAdmissionPolicy.
pub(super) struct Validations {
    validations: Vec<Validation>,
    annotations: Vec<(String, Expression)>,
}

struct Validation {
    expression: Expression,
    message: String,
    message_expression: Option<Expression>,
    reason: DenialReason,
}

/// The HTTP status code and the `reason` field of the response that rejects a request.
type DenialReason = (StatusCode, &'static str);

const INVALID: DenialReason = (StatusCode::UNPROCESSABLE_ENTITY, "Invalid");

fn parse_denial_reason(name: Option<&str>) -> DenialReason {
    match name {
        Some("Forbidden") => (StatusCode::FORBIDDEN, "Forbidden"),
        Some("Unauthorized") => (StatusCode::UNAUTHORIZED, "Unauthorized"),
        Some("RequestEntityTooLarge") => (StatusCode::PAYLOAD_TOO_LARGE, "RequestEntityTooLarge"),
        _ => INVALID,
    }
}

impl PolicyRules for Validations {
    type Spec = api::ValidatingAdmissionPolicySpec;

    fn compile(spec: Self::Spec, options: &Options) -> Self {
        let message_env = admission::env(options);
        let env = admission::env(&Options { authorizer: true, ..options.clone() });
        let validation = |rule: api::Validation| {
            let message_source = rule.message_expression.filter(|text| !text.trim().is_empty());
            Validation {
                expression: Expression::compile(&env, &rule.expression),
                message: rule.message.unwrap_or_default().trim().to_owned(),
                message_expression: message_source
                    .map(|source| Expression::compile(&message_env, &source)),
                reason: parse_denial_reason(rule.reason.as_deref()),
            }
        };
        let annotation = |rule: api::AuditAnnotation| {
            (rule.key, Expression::compile(&env, &rule.value_expression))
        };
        Self {
            validations: spec.validations.into_iter().flatten().map(validation).collect(),
            annotations: spec.audit_annotations.into_iter().flatten().map(annotation).collect(),
        }
    }
}

/// A validation whose expression was false or could not be evaluated.
#[derive(Debug, PartialEq)]
struct FailedValidation {
    index: usize,
    message: String,
    reason: DenialReason,
}

/// The result of one evaluation of a policy.
#[derive(Debug, Default, PartialEq)]
struct PolicyOutcome {
    failed: Vec<FailedValidation>,
    /// Errors from evaluating audit annotations. These errors reject the request, regardless of the
    /// binding's `validationActions`.
    errors: Vec<String>,
    annotations: Vec<(String, String)>,
}

impl Policy<Validations> {
    /// Evaluates the policy's match conditions. If they are met, also evaluates its validations and
    /// audit annotations.
    fn evaluate(&self, data: &Data<'_>) -> PolicyOutcome {
        let mut outcome = PolicyOutcome::default();
        let record_error = |outcome: &mut PolicyOutcome, index: usize, message: String| {
            if !self.ignores_failure {
                outcome.failed.push(FailedValidation { index, message, reason: INVALID });
            }
        };
        match self.conditions.evaluate(Data { namespace: None, variables: &[], ..data.clone() }) {
            Ok(true) => {}
            Ok(false) => return outcome,
            Err(error) => {
                record_error(&mut outcome, 0, error.to_string());
                return outcome;
            }
        }
        let scope = Scope::new(data.clone(), OBJECT_LIMIT);
        for (index, rule) in self.rules.validations.iter().enumerate() {
            match rule.expression.evaluate_cel(&scope) {
                Ok(skiff_cel::Value::Bool(true)) => {}
                Ok(_) => {
                    let message = rule.failure_message(&scope);
                    outcome.failed.push(FailedValidation { index, message, reason: rule.reason });
                }
                Err(EvaluationError::Expression(error)) => record_error(&mut outcome, index, error),
                Err(error) => {
                    // The policy's CEL expressions have used up their limit on computing cost. As
                    // in Kubernetes, report only this error, and discard the policy's earlier
                    // failed validations.
                    outcome.failed.clear();
                    record_error(&mut outcome, 0, error.to_string());
                    return outcome;
                }
            }
        }
        let scope = Scope::new(data.clone(), OBJECT_LIMIT);
        for (key, expression) in &self.rules.annotations {
            match expression.evaluate_cel(&scope) {
                Ok(value) => {
                    let text = value.as_str().unwrap_or_default().trim();
                    if !text.is_empty() {
                        let end = text.floor_char_boundary(MAX_ANNOTATION_BYTES);
                        outcome.annotations.push((key.clone(), text[..end].to_owned()));
                    }
                }
                Err(_) if self.ignores_failure => {}
                Err(error) => outcome.errors.push(error.to_string()),
            }
        }
        outcome
    }
}

impl Validation {
    /// Returns the message for an object that fails this validation. Uses the result of
    /// `messageExpression` if it is usable, then `message`, and otherwise a default text.
    fn failure_message<'a>(&'a self, scope: &Scope<'a>) -> String {
        let evaluated = self
            .message_expression
            .as_ref()
            .and_then(|expression| expression.evaluate_cel(scope).ok());
        let text = evaluated.as_ref().and_then(|value| value.as_str()).unwrap_or_default().trim();
        if !text.is_empty() && text.len() <= MAX_MESSAGE_BYTES && !text.contains('\n') {
            text.to_owned()
        } else if !self.message.is_empty() {
            self.message.clone()
        } else {
            format!("failed expression: {}", self.expression.source.trim())
        }
    }
}

/// Evaluates the validating policies that match a request. Returns an error if a policy rejects the
/// request.
pub(super) async fn run_validating_policies(
    current: &CurrentPolicies<Validations>,
    conversions: &WebhookConversions,
    request: &Attributes<'_>,
    object: Option<&Value>,
) -> Result<(), ApiError> {
    let mut selected = current.policy_evaluations_for_request(request, object);
    let mut inputs = CelInputsByApiVersion(Vec::new());
    let namespace = LazyCell::new(|| review::namespace_object(request));
    let mut report = ValidationReport::default();
    while let Some(next) = selected.next(conversions, request).await {
        let PolicyEvaluation { policy, binding, version, params } = match next {
            Ok(invocation) => invocation,
            Err(error) => {
                report.add_config_error(request, &error);
                continue;
            }
        };
        let input =
            match inputs.get_or_create_cel_input(conversions, request, version, object).await {
                Ok(subject) => subject,
                Err(ApiError { message: why, .. }) => {
                    report.add_config_error(
                        request,
                        &ConfigError { policy, binding: Some(binding), why },
                    );
                    continue;
                }
            };
        let data = Data {
            namespace: namespace.as_ref().map_err(ApiError::clone)?.as_ref(),
            params: params.as_ref(),
            variables: &policy.variables,
            ..input.cel_data()
        };
        report.add_policy_result(request, policy, binding, policy.evaluate(&data));
    }
    report.finish(request)
}

/// Caches the input of CEL expressions for each API version that a policy has requested. Most
/// policies request the same version.
struct CelInputsByApiVersion(Vec<(&'static Resource, ExpressionInput)>);

impl CelInputsByApiVersion {
    async fn get_or_create_cel_input(
        &mut self,
        conversions: &WebhookConversions,
        request: &Attributes<'_>,
        version: &'static Resource,
        object: Option<&Value>,
    ) -> Result<&ExpressionInput, ApiError> {
        if let Some(index) = self.0.iter().position(|(known, _)| std::ptr::eq(*known, version)) {
            return Ok(&self.0[index].1);
        }
        let converted = conversions.convert_request_objects(request, version, object).await?;
        let request = &converted.request_with_converted_old_object(request);
        let object = converted.object.as_ref().or(object);
        let shown =
            object.map(|object| review::object_for_review(request, version, object)).transpose()?;
        self.0.push((version, ExpressionInput::new(request, version, shown)?));
        Ok(&self.0[self.0.len() - 1].1)
    }
}

/// Collects the results of all validating policies for one request.
#[derive(Default)]
struct ValidationReport {
    denial: Option<ApiError>,
    audited_failures: Vec<Value>,
    annotations: BTreeMap<String, Vec<String>>,
}

impl ValidationReport {
    fn add_policy_result(
        &mut self,
        request: &Attributes<'_>,
        policy: &Policy<Validations>,
        binding: &AdmissionPolicyBinding,
        outcome: PolicyOutcome,
    ) {
        let policy_name = &policy.name;
        let binding_name = &binding.name;
        for FailedValidation { index, message, reason } in outcome.failed {
            for action in &binding.actions {
                match action.as_str() {
                    "Deny" => self.deny(request, (policy, Some(binding)), &message, reason),
                    "Warn" => request.recorder.warn(format!(
                        "Validation failed for ValidatingAdmissionPolicy '{policy_name}' with \
                         binding '{binding_name}': {message}"
                    )),
                    "Audit" if self.audited_failures.len() < MAX_ANNOTATION_ENTRIES => {
                        self.audited_failures.push(json!({
                            "message": message,
                            "policy": policy_name,
                            "binding": binding_name,
                            "expressionIndex": index,
                            "validationActions": binding.actions,
                        }))
                    }
                    _ => {}
                }
            }
        }
        for error in outcome.errors {
            self.deny(request, (policy, Some(binding)), &error, INVALID);
        }
        for (key, value) in outcome.annotations {
            let values = self.annotations.entry(format!("{policy_name}/{key}")).or_default();
            if values.len() < MAX_ANNOTATION_ENTRIES && !values.contains(&value) {
                values.push(value);
            }
        }
    }

    fn add_config_error(&mut self, request: &Attributes<'_>, error: &ConfigError<'_, Validations>) {
        if !error.policy.ignores_failure {
            let part = if error.binding.is_some() { "binding" } else { "policy" };
            let message = format!("failed to configure {part}: {}", error.why);
            self.deny(request, (error.policy, error.binding), &message, INVALID);
        }
    }

    /// Records that a validating policy rejects the API request `request`. If several validations
    /// reject the request, the client gets only the first error.
    fn deny(
        &mut self,
        request: &Attributes<'_>,
        (policy, binding): (&Policy<Validations>, Option<&AdmissionPolicyBinding>),
        message: &str,
        (code, reason): DenialReason,
    ) {
        if self.denial.is_some() {
            return;
        }
        let with_binding = binding.map(|binding| format!(" with binding '{}'", binding.name));
        let message = format!(
            "ValidatingAdmissionPolicy '{}'{} {DENIED} request: {message}",
            policy.name,
            with_binding.unwrap_or_default(),
        );
        let mut error = request.forbidden(&message);
        error.code = code;
        error.reason = reason;
        error.causes.push(Cause { reason: "", message, field: String::new() });
        self.denial = Some(error);
    }

    /// Records the audit annotations, and returns the error if a policy has rejected the request.
    fn finish(self, request: &Attributes<'_>) -> Result<(), ApiError> {
        if !self.audited_failures.is_empty() {
            let key = "validation.policy.admission.k8s.io/validation_failure";
            request.recorder.annotate(key, Value::Array(self.audited_failures).to_string());
        }
        for (key, values) in self.annotations {
            request.recorder.annotate(&key, values.join(", "));
        }
        match self.denial {
            Some(error) => Err(error),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admission::configurations::Configuration as _;

    fn evaluate(spec: Value, object: &Value) -> PolicyOutcome {
        let policy = Policy::<Validations>::parse(&json!({ "spec": spec })).unwrap();
        policy.evaluate(&Data {
            object: Some(object),
            variables: &policy.variables,
            ..Data::default()
        })
    }

    #[test]
    fn messages_fall_back() {
        let object = json!({ "a": "x", "long": "x".repeat(6_000) });
        let cases = [
            (json!({ "expression": " object.a == 'y' " }), "failed expression: object.a == 'y'"),
            (json!({ "expression": "false", "message": " no " }), "no"),
            (
                json!({ "expression": "false", "message": "no", "messageExpression": "object.a + '!'" }),
                "x!",
            ),
            (
                json!({ "expression": "false", "message": "no", "messageExpression": "object.b" }),
                "no",
            ),
            (json!({ "expression": "false", "message": "no", "messageExpression": "' '" }), "no"),
            (
                json!({ "expression": "false", "message": "no", "messageExpression": "object.long" }),
                "no",
            ),
            (
                json!({ "expression": "false", "message": "no", "messageExpression": "'a\\nb'" }),
                "no",
            ),
        ];
        for (rule, message) in cases {
            let outcome = evaluate(json!({ "validations": [rule] }), &object);
            let expected =
                FailedValidation { index: 0, message: message.to_owned(), reason: INVALID };
            assert_eq!(outcome.failed, [expected], "{rule}");
        }
    }

    #[test]
    fn audit_annotations_are_texts_or_nothing() {
        let spec = |policy: &str| {
            json!({
                "failurePolicy": policy,
                "variables": [{ "name": "broken", "expression": "object.nope" }],
                "auditAnnotations": [
                    { "key": "a", "valueExpression": "' ' + object.a" },
                    { "key": "none", "valueExpression": "null" },
                    { "key": "empty", "valueExpression": "''" },
                    { "key": "broken", "valueExpression": "string(variables.broken)" },
                ],
            })
        };
        let object = json!({ "a": "x" });
        let outcome = evaluate(spec("Ignore"), &object);
        assert_eq!(outcome.annotations, [("a".to_owned(), "x".to_owned())]);
        assert!(outcome.errors.is_empty());
        let outcome = evaluate(spec("Fail"), &object);
        let error = "expression 'string(variables.broken)' resulted in error: no such key: nope";
        assert_eq!(outcome.errors, [error]);
    }

    #[test]
    fn a_policy_without_budget_fails_as_a_whole() {
        // Each of these 13 expressions costs 810,000 units, so together they exceed the cost
        // budget.
        let rules = vec![json!({ "expression": "object.text.contains(object.text)" }); 13];
        let object = json!({ "text": "x".repeat(9_000) });
        let outcome = evaluate(json!({ "validations": rules }), &object);
        let message = "validation failed due to running out of cost budget, no further validation rules will be run";
        let expected = FailedValidation { index: 0, message: message.to_owned(), reason: INVALID };
        assert_eq!(outcome.failed, [expected]);
    }
}
