//! Policies with their bindings, and those that apply to a request.

use std::sync::Arc;

use serde_json::{Value, json};
use skiff_api::catalogue::Resource;
use skiff_api::expressions::admission::Options;
use skiff_api::untyped::{Place as _, items};
use skiff_cel::Program;

use super::params::{self, ParamRef};
use crate::admission::Attributes;
use crate::admission::conditions::MatchConditions;
use crate::admission::conversion::Conversions;
use crate::admission::matching::{Matching, is_exempt_from_policies};
use crate::stored::parsed::ParsedObjects;

pub(super) const GROUP: &str = "admissionregistration.k8s.io";

/// The part of a policy that only its type has.
pub(super) trait Rules {
    /// Compiles the part of the spec that this type has of its own. `options` has the
    /// policy's parameters and variables.
    fn compile(spec: &Value, options: &Options) -> Self;
}

/// A compiled policy.
pub(super) struct Policy<R> {
    pub(super) name: String,
    pub(super) ignores_failure: bool,
    pub(super) conditions: MatchConditions,
    /// Expressions behind `variables`, by name.
    pub(super) variables: Vec<(String, Result<Program, String>)>,
    pub(super) rules: R,
    matching: Matching,
    /// API version and kind of its parameters.
    param_kind: Option<(String, String)>,
}

/// Applies a policy to some requests.
pub(super) struct Binding {
    pub(super) name: String,
    /// `Deny`, `Warn` and `Audit` of a ValidatingAdmissionPolicyBinding.
    pub(super) actions: Vec<String>,
    policy: String,
    matching: Option<Matching>,
    params: Option<ParamRef>,
}

/// One evaluation of a policy.
pub(super) struct Invocation<'p, R> {
    pub(super) policy: &'p Policy<R>,
    pub(super) binding: &'p Binding,
    /// The version in which the policy sees the object.
    pub(super) version: &'static Resource,
    pub(super) params: Option<Value>,
}

/// A policy that cannot be evaluated.
pub(super) struct Misfit<'p, R> {
    pub(super) policy: &'p Policy<R>,
    pub(super) binding: Option<&'p Binding>,
    pub(super) why: String,
}

/// The policies and bindings of one type in the store.
pub(super) struct Source<R> {
    policies: ParsedObjects<Policy<R>>,
    bindings: ParsedObjects<Binding>,
}

/// The policies and bindings at the time of a request.
pub(super) struct Current<R> {
    policies: Vec<Arc<Policy<R>>>,
    bindings: Vec<Arc<Binding>>,
}

impl<R: Rules> Source<R> {
    pub(super) fn new(policies: &str, bindings: &str) -> Self {
        Self {
            policies: ParsedObjects::new(GROUP, policies, Policy::parse),
            bindings: ParsedObjects::new(GROUP, bindings, Binding::parse),
        }
    }

    /// Reads what applies to any request of this kind; `None` if there is nothing.
    pub(super) fn read(&self, request: &Attributes<'_>) -> Option<Current<R>> {
        if request.reviewed || is_exempt_from_policies(request) {
            return None;
        }
        let snapshot = request.objects.store().snapshot();
        let bindings = self.bindings.read(&snapshot);
        if bindings.is_empty() {
            return None;
        }
        let policies = self.policies.read(&snapshot);
        (!policies.is_empty()).then_some(Current { policies, bindings })
    }
}

impl<R> Current<R> {
    /// The evaluations for a request, in the order of the policies' and bindings' names.
    pub(super) async fn select(
        &self,
        conversions: &Conversions,
        request: &Attributes<'_>,
        object: Option<&Value>,
    ) -> Vec<Result<Invocation<'_, R>, Misfit<'_, R>>> {
        let mut found = Vec::new();
        for policy in &self.policies {
            let policy = &**policy;
            let bindings =
                Vec::from_iter(self.bindings.iter().filter(|it| it.policy == policy.name));
            if bindings.is_empty() {
                continue;
            }
            let version = match policy.matching.matches(request, object) {
                Ok(Some(version)) => version,
                Ok(None) => continue,
                Err(error) => {
                    found.push(Err(Misfit { policy, binding: None, why: error.message }));
                    continue;
                }
            };
            for binding in bindings {
                let binding = &**binding;
                match binding.params(conversions, policy, request, object).await {
                    Ok(params) => found.extend(
                        params
                            .into_iter()
                            .map(|params| Ok(Invocation { policy, binding, version, params })),
                    ),
                    Err(why) => found.push(Err(Misfit { policy, binding: Some(binding), why })),
                }
            }
        }
        found
    }
}

impl<R: Rules> Policy<R> {
    pub(super) fn parse(policy: &Value) -> Self {
        let spec = &policy["spec"];
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let param_kind = spec["paramKind"].as_object();
        let mut options = Options { params: param_kind.is_some(), ..Options::default() };
        let mut variables = Vec::new();
        for variable in items(&spec["variables"]) {
            let name = text(&variable["name"]);
            let program = options.declare(&name, variable["expression"].as_str().unwrap_or(""));
            variables.push((name, program));
        }
        Self {
            name: text(&policy["metadata"]["name"]),
            ignores_failure: spec["failurePolicy"] == "Ignore",
            conditions: MatchConditions::compile(&spec["matchConditions"], options.params),
            variables,
            rules: R::compile(spec, &options),
            matching: Matching::parse(&spec["matchConstraints"]),
            param_kind: param_kind.map(|_| {
                let kind = &spec["paramKind"];
                (text(&kind["apiVersion"]), text(&kind["kind"]))
            }),
        }
    }
}

impl Binding {
    fn parse(binding: &Value) -> Self {
        let spec = &binding["spec"];
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let mut resources = spec["matchResources"].clone();
        let matching = resources.is_object().then(|| {
            if items(&resources["resourceRules"]).is_empty() {
                // Without rules a binding applies to everything that the policy matches.
                let all = json!([{
                    "operations": ["*"], "apiGroups": ["*"], "apiVersions": ["*"],
                    "resources": ["*/*"],
                }]);
                resources.put(&["resourceRules"], all);
            }
            Matching::parse(&resources)
        });
        Self {
            name: text(&binding["metadata"]["name"]),
            actions: items(&spec["validationActions"]).iter().map(text).collect(),
            policy: text(&spec["policyName"]),
            matching,
            params: spec["paramRef"].is_object().then(|| ParamRef::parse(&spec["paramRef"])),
        }
    }

    /// The parameters of all evaluations for a request; none if the binding does not match.
    async fn params<R>(
        &self,
        conversions: &Conversions,
        policy: &Policy<R>,
        request: &Attributes<'_>,
        object: Option<&Value>,
    ) -> Result<Vec<Option<Value>>, String> {
        if let Some(matching) = &self.matching
            && matching.matches(request, object).map_err(|error| error.message)?.is_none()
        {
            return Ok(Vec::new());
        }
        match (&policy.param_kind, &self.params) {
            (Some((version, kind)), Some(reference)) => {
                let found = params::find(conversions, request, version, kind, reference).await?;
                Ok(found.into_iter().map(Some).collect())
            }
            _ => Ok(vec![None]),
        }
    }
}
