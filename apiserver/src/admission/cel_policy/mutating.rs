//! MutatingAdmissionPolicy: changes objects before validation.

use serde_json::Value;
use skiff_api::catalogue::Resource;
use skiff_api::expressions::admission::{self, Data, Options, Scope};
use skiff_api::managed::{FieldTypes, Type, overlay};
use skiff_api::messages::DENIED;
use skiff_api::patch::{PatchError, apply_json};
use skiff_api::shape::Struct;
use skiff_api::untyped::items;
use skiff_cel::OBJECT_LIMIT;

use super::Turn;
use super::source::{Binding, Current, Invocation, Policy, Rules};
use crate::admission::conversion::Conversions;
use crate::admission::expressions::{Expression, Failure, Subject};
use crate::admission::reinvocation::Round;
use crate::admission::{Attributes, review};
use crate::error::{ApiError, Cause};
use crate::stored::object::check_limits;

/// Failed policies that a refusal names.
const MAX_CAUSES: usize = 100;

/// The mutations of a policy.
pub(super) struct Mutations {
    mutations: Vec<Mutation>,
    /// The reinvocation policy is `IfNeeded`.
    reinvoked: bool,
}

enum Mutation {
    /// Merges the resulting `Object` into the object, as server-side apply does.
    Apply(Expression),
    /// Applies the resulting list of `JSONPatch`.
    Patch(Expression),
}

impl Rules for Mutations {
    fn compile(spec: &Value, options: &Options) -> Self {
        let env = admission::env(&Options { authorizer: true, messages: true, ..options.clone() });
        let mutation = |mutation: &Value| match mutation["patchType"].as_str() {
            Some("JSONPatch") => {
                let source = &mutation["jsonPatch"]["expression"];
                Mutation::Patch(Expression::compile(&env, source))
            }
            _ => {
                let source = &mutation["applyConfiguration"]["expression"];
                Mutation::Apply(Expression::compile(&env, source))
            }
        };
        Self {
            mutations: items(&spec["mutations"]).iter().map(mutation).collect(),
            reinvoked: spec["reinvocationPolicy"] == "IfNeeded",
        }
    }
}

impl Mutation {
    /// Changes the object of `data`.
    fn apply(&self, data: Data<'_>, types: Option<Type<'_>>) -> Result<Value, Failure> {
        let object = data.object.cloned().unwrap_or_default();
        let scope = Scope::new(data.clone(), OBJECT_LIMIT);
        let (Self::Apply(expression) | Self::Patch(expression)) = self;
        let result = expression.evaluate(&scope)?;
        let result = result.to_json().map_err(|fault| Failure::Expression(fault.to_string()))?;
        match self {
            Self::Apply(_) => overlay(object, &result, types).map_err(Failure::Patch),
            Self::Patch(_) => patch(object, &result),
        }
    }
}

/// Applies a JSON patch. A `test` operation that fails is a condition that does not hold.
fn patch(object: Value, patch: &Value) -> Result<Value, Failure> {
    let mut changed = object.clone();
    match apply_json(&mut changed, patch) {
        Ok(()) => Ok(changed),
        Err(PatchError::TestFailed(_)) => Ok(object),
        Err(error) => Err(Failure::Patch(error.to_string())),
    }
}

impl Invocation<'_, Mutations> {
    /// Changes the object. Returns whether it is another one now.
    async fn mutate(
        &self,
        conversions: &Conversions,
        request: &Attributes<'_>,
        object: &mut Value,
    ) -> Result<bool, Failure> {
        let converted = conversions.request(request, self.version, Some(object)).await?;
        let seen = converted.object.as_ref().unwrap_or(object);
        let Some(shown) = self.evaluate(&converted.request(request), seen).await? else {
            return Ok(false);
        };
        let shown = conversions.back(request, shown).await?;
        let mut new = object.clone();
        review::read_back_new(request, self.version, shown, &mut new)?;
        let changed = new != *object;
        *object = new;
        Ok(changed)
    }

    /// The changed object in the policy's version; `None` if the conditions do not hold.
    async fn evaluate(
        &self,
        request: &Attributes<'_>,
        object: &Value,
    ) -> Result<Option<Value>, Failure> {
        let shown = review::shown_new(request, self.version, object)?;
        let mut subject = Subject::new(request, self.version, Some(shown))?;
        if !self.policy.conditions.hold(Data { params: self.params.as_ref(), ..subject.data() })? {
            return Ok(None);
        }
        let namespace = review::namespace(request)?;
        let types = types(self.version, &request.info.subresource);
        let mut turn = Turn::begin();
        for mutation in &self.policy.rules.mutations {
            turn.pause().await;
            let data = Data {
                namespace: namespace.as_ref(),
                params: self.params.as_ref(),
                variables: &self.policy.variables,
                ..subject.data()
            };
            let changed = mutation.apply(data, types.as_ref().map(FieldTypes::object))?;
            check_limits(&changed)?;
            subject.object = Some(changed);
        }
        Ok(subject.object.take())
    }

    /// Unique among all evaluations of a request.
    fn id(&self) -> String {
        let text = |field: &str| {
            let value = self.params.as_ref().and_then(|params| params["metadata"][field].as_str());
            value.unwrap_or_default().to_owned()
        };
        let names = [&self.policy.name, &self.binding.name, &text("namespace"), &text("name")];
        names.map(String::as_str).join("/")
    }
}

/// The types of the object that is exchanged; `None` if it is neither stored nor a Scale.
fn types(version: &'static Resource, subresource: &str) -> Option<FieldTypes> {
    match version.subresource(subresource) {
        Some(part) if part.kind != version.kind => {
            let scale = Struct::named("autoscaling.v1.Scale").filter(|_| part.kind == "Scale");
            scale.map(FieldTypes::BuiltIn)
        }
        _ => version.behaviour.field_types(),
    }
}

/// Lets the policies of a request change its object, one after the other.
pub(super) async fn run(
    current: &Current<Mutations>,
    conversions: &Conversions,
    request: &Attributes<'_>,
    object: &mut Value,
    round: &mut Round,
) -> Result<(), ApiError> {
    let mut selected = current.select(request, Some(object));
    if selected.is_empty() {
        return Ok(());
    }
    round.begin(Some(object));
    let mut refusals = Vec::new();
    while let Some(found) = selected.next(conversions, request).await {
        let (policy, binding, why) = match found {
            Err(error) => (error.policy, error.binding, error.why),
            Ok(invocation) => {
                let id = invocation.id();
                if round.skips(&id) {
                    continue;
                }
                let changed = invocation.mutate(conversions, request, object).await;
                let reinvoked = invocation.policy.rules.reinvoked;
                round.called(&id, matches!(changed, Ok(true)), reinvoked);
                match changed {
                    Ok(_) => continue,
                    Err(why) => (invocation.policy, Some(invocation.binding), why.to_string()),
                }
            }
        };
        if !policy.ignores_failure && refusals.len() < MAX_CAUSES {
            refusals.push(refusal(policy, binding, &why));
        }
    }
    round.end(Some(object));
    let Some(first) = refusals.first() else { return Ok(()) };
    let mut error = request.forbidden("");
    error.message.clone_from(first);
    let cause = |message| Cause { reason: "", message, field: String::new() };
    error.causes = refusals.into_iter().map(cause).collect();
    Err(error)
}

fn refusal(policy: &Policy<Mutations>, binding: Option<&Binding>, why: &str) -> String {
    match binding {
        Some(binding) => format!(
            "policy '{}' with binding '{}' {DENIED} request: {why}",
            policy.name, binding.name
        ),
        None => format!("policy {:?} {DENIED} request: {why}", policy.name),
    }
}
