//! Evaluates MutatingAdmissionPolicies, which change an object before it is validated.

use k8s_openapi::api::admissionregistration::v1beta1 as api;
use serde_json::Value;
use skiff_api::catalogue::Resource;
use skiff_api::expressions::admission::{self, Data, Options, Scope};
use skiff_api::managed::{FieldTypes, Type, overlay};
use skiff_api::messages::DENIED;
use skiff_api::meta;
use skiff_api::patch::{PatchError, apply_json};
use skiff_api::shape::Struct;
use skiff_cel::OBJECT_LIMIT;

use super::TimeSlice;
use super::source::{
    AdmissionPolicyBinding, CurrentPolicies, Policy, PolicyEvaluation, PolicyRules,
};
use crate::admission::conversion::WebhookConversions;
use crate::admission::expressions::{EvaluationError, Expression, ExpressionInput};
use crate::admission::reinvocation::ReinvocationState;
use crate::admission::{Attributes, review};
use crate::error::{ApiError, Cause};
use crate::stored::object::check_depth_and_size;

/// The error of a rejected request lists at most this many failed policies as causes.
const MAX_CAUSES: usize = 100;

/// The compiled mutations of a MutatingAdmissionPolicy.
pub(super) struct Mutations {
    mutations: Vec<Mutation>,
    /// Whether `reinvocationPolicy` is `IfNeeded`, so that the policy runs again if the object
    /// changes later.
    allows_reinvocation: bool,
}

enum Mutation {
    /// The expression returns a partial object, which is merged into the request's object as in
    /// server-side apply.
    Apply(Expression),
    /// The expression returns a list of JSON Patch operations, which are applied to the request's
    /// object.
    Patch(Expression),
}

impl PolicyRules for Mutations {
    type Spec = api::MutatingAdmissionPolicySpec;

    fn compile(spec: Self::Spec, options: &Options) -> Self {
        let env = admission::env(&Options { authorizer: true, messages: true, ..options.clone() });
        let compile =
            |source: Option<String>| Expression::compile(&env, &source.unwrap_or_default());
        let mutation = |mutation: api::Mutation| {
            if mutation.patch_type == "JSONPatch" {
                Mutation::Patch(compile(mutation.json_patch.and_then(|patch| patch.expression)))
            } else {
                let source = mutation.apply_configuration.and_then(|apply| apply.expression);
                Mutation::Apply(compile(source))
            }
        };
        Self {
            mutations: spec.mutations.into_iter().flatten().map(mutation).collect(),
            allows_reinvocation: spec.reinvocation_policy.as_deref() == Some("IfNeeded"),
        }
    }
}

impl Mutation {
    /// Evaluates the mutation, and returns a changed copy of the object in `data`.
    fn apply(&self, data: Data<'_>, types: Option<Type<'_>>) -> Result<Value, EvaluationError> {
        let object = data.object.cloned().unwrap_or_default();
        let scope = Scope::new(data.clone(), OBJECT_LIMIT);
        let (Self::Apply(expression) | Self::Patch(expression)) = self;
        let result = expression.evaluate_cel(&scope)?;
        let result =
            result.to_json().map_err(|fault| EvaluationError::Expression(fault.to_string()))?;
        match self {
            Self::Apply(_) => overlay(object, &result, types)
                .map_err(|error| EvaluationError::Patch(error.to_string())),
            Self::Patch(_) => apply_json_patch(object, &result),
        }
    }
}

/// Applies a JSON patch to `object`. If a `test` operation of the patch fails, the object is
/// returned unchanged, because such an operation is a condition and not an error.
fn apply_json_patch(object: Value, patch: &Value) -> Result<Value, EvaluationError> {
    let mut changed = object.clone();
    match apply_json(&mut changed, patch) {
        Ok(()) => Ok(changed),
        Err(PatchError::TestFailed(_)) => Ok(object),
        Err(error) => Err(EvaluationError::Patch(error.to_string())),
    }
}

impl PolicyEvaluation<'_, Mutations> {
    /// Applies the policy's mutations to `object`. Returns whether the object has changed.
    async fn mutate_object(
        &self,
        conversions: &WebhookConversions,
        request: &Attributes<'_>,
        object: &mut Value,
    ) -> Result<bool, EvaluationError> {
        let converted =
            conversions.convert_request_objects(request, self.version, Some(object)).await?;
        let input_object = converted.object.as_ref().unwrap_or(object);
        let Some(shown) = self
            .evaluate_mutations(&converted.request_with_converted_old_object(request), input_object)
            .await?
        else {
            return Ok(false);
        };
        let shown = conversions.convert_to_request_version(request, shown).await?;
        let mut mutated = object.clone();
        review::write_back_mutated_object(request, self.version, shown, &mut mutated)?;
        let changed = mutated != *object;
        *object = mutated;
        Ok(changed)
    }

    /// Returns the mutated object in the API version that the policy uses. Returns `None` if the
    /// policy's match conditions are not met.
    async fn evaluate_mutations(
        &self,
        request: &Attributes<'_>,
        object: &Value,
    ) -> Result<Option<Value>, EvaluationError> {
        let shown = review::object_for_mutation(request, self.version, object)?;
        let mut input = ExpressionInput::new(request, self.version, Some(shown))?;
        if !self
            .policy
            .conditions
            .evaluate(Data { params: self.params.as_ref(), ..input.cel_data() })?
        {
            return Ok(None);
        }
        let namespace = review::namespace_object(request)?;
        let types = request_field_types(self.version, &request.info.subresource);
        let mut time_slice = TimeSlice::begin();
        for mutation in &self.policy.rules.mutations {
            time_slice.yield_if_used_up().await;
            let data = Data {
                namespace: namespace.as_ref(),
                params: self.params.as_ref(),
                variables: &self.policy.variables,
                ..input.cel_data()
            };
            let changed = mutation.apply(data, types.as_ref().map(FieldTypes::object))?;
            check_depth_and_size(&changed)?;
            input.object = Some(changed);
        }
        Ok(input.object.take())
    }

    /// Returns an ID made from the names of the policy, the binding and the parameter object. The
    /// ID is unique among all policy evaluations for one request.
    fn id(&self) -> String {
        let namespace = self.params.as_ref().map_or("", meta::namespace);
        let name = self.params.as_ref().map_or("", meta::name);
        format!("{}/{}/{namespace}/{name}", self.policy.name, self.binding.name)
    }
}

/// Returns the field types of the object that the request sends. Returns `None` if that object is
/// neither a stored kind nor a Scale.
fn request_field_types(version: &'static Resource, subresource: &str) -> Option<FieldTypes> {
    match version.subresource(subresource) {
        Some(part) if part.kind != version.kind => {
            let scale = Struct::named("autoscaling.v1.Scale").filter(|_| part.kind == "Scale");
            scale.map(FieldTypes::BuiltIn)
        }
        _ => version.behaviour.field_types(),
    }
}

/// Runs the mutating policies that match a request, one after the other. Each policy may change
/// `object`.
pub(super) async fn run_mutating_policies(
    current: &CurrentPolicies<Mutations>,
    conversions: &WebhookConversions,
    request: &Attributes<'_>,
    object: &mut Value,
    round: &mut ReinvocationState,
) -> Result<(), ApiError> {
    let mut selected = current.policy_evaluations_for_request(request, Some(object));
    if selected.is_empty() {
        return Ok(());
    }
    round.before_mutating_webhooks_or_policies(Some(object));
    let mut refusals = Vec::new();
    while let Some(next) = selected.next(conversions, request).await {
        let (policy, binding, why) = match next {
            Err(error) => (error.policy, error.binding, error.why),
            Ok(invocation) => {
                let id = invocation.id();
                if round.should_skip_webhook_or_policy(&id) {
                    continue;
                }
                let changed = invocation.mutate_object(conversions, request, object).await;
                let allows_reinvocation = invocation.policy.rules.allows_reinvocation;
                round.record_call(&id, matches!(changed, Ok(true)), allows_reinvocation);
                match changed {
                    Ok(_) => continue,
                    Err(why) => (invocation.policy, Some(invocation.binding), why.to_string()),
                }
            }
        };
        if !policy.ignores_failure && refusals.len() < MAX_CAUSES {
            refusals.push(denial_message(policy, binding, &why));
        }
    }
    round.after_mutating_webhooks_or_policies(Some(object));
    let Some(first) = refusals.first() else { return Ok(()) };
    let mut error = request.forbidden("");
    error.message.clone_from(first);
    let cause = |message| Cause { reason: "", message, field: String::new() };
    error.causes = refusals.into_iter().map(cause).collect();
    Err(error)
}

fn denial_message(
    policy: &Policy<Mutations>,
    binding: Option<&AdmissionPolicyBinding>,
    why: &str,
) -> String {
    match binding {
        Some(binding) => format!(
            "policy '{}' with binding '{}' {DENIED} request: {why}",
            policy.name, binding.name
        ),
        None => format!("policy {:?} {DENIED} request: {why}", policy.name),
    }
}
