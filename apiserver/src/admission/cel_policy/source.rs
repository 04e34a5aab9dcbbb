//! Reads admission policies and their bindings from the store, and selects those that apply to a
//! request.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use k8s_openapi::api::admissionregistration::v1::{
    NamedRuleWithOperations, ParamKind, ValidatingAdmissionPolicyBindingSpec,
    ValidatingAdmissionPolicySpec,
};
use serde::de::DeserializeOwned;
use serde_json::Value;
use skiff_api::catalogue::Resource;
use skiff_api::expressions::admission::Options;
use skiff_api::meta;
use skiff_cel::{CompileError, Program};

use super::TimeSlice;
use super::params::{self, ParamRef};
use crate::admission::Attributes;
use crate::admission::conditions::MatchConditions;
use crate::admission::configurations::{Configuration, Configurations};
use crate::admission::conversion::WebhookConversions;
use crate::admission::matching::{RequestMatcher, is_exempt_from_policies};
use crate::authz::typed::{self, spec_of};
use crate::error::ApiError;

/// The rules of an admission policy: the mutations of a mutating policy, or the validations of a
/// validating policy.
pub(super) trait PolicyRules {
    /// The type of the policy's `spec`.
    type Spec: DeserializeOwned + Default;

    /// Compiles the rules in a policy's `spec`. `options` declares the parameters and variables
    /// that the expressions may use.
    fn compile(spec: Self::Spec, options: &Options) -> Self;
}

/// An admission policy whose CEL expressions are compiled. `R` contains its mutations or
/// validations.
pub(super) struct Policy<R> {
    pub(super) name: String,
    pub(super) ignores_failure: bool,
    pub(super) conditions: MatchConditions,
    /// The policy's `spec.variables`: the name of each variable, and its compiled expression or the
    /// compilation error.
    pub(super) variables: Vec<(String, Result<Program, CompileError>)>,
    pub(super) rules: R,
    matcher: RequestMatcher,
    /// The API version and kind of the policy's parameter objects, if the policy has parameters.
    param_kind: Option<ParamKind>,
}

/// A policy binding, which applies an admission policy to some requests.
pub(super) struct AdmissionPolicyBinding {
    pub(super) name: String,
    /// The `validationActions` of a ValidatingAdmissionPolicyBinding: `Deny`, `Warn` or `Audit`.
    pub(super) actions: Vec<String>,
    policy_name: String,
    matcher: Option<RequestMatcher>,
    param_ref: Option<ParamRef>,
}

/// One evaluation of a policy, for one binding and at most one parameter object.
pub(super) struct PolicyEvaluation<'p, R> {
    pub(super) policy: &'p Policy<R>,
    pub(super) binding: &'p AdmissionPolicyBinding,
    /// The API version in which the policy sees the object.
    pub(super) version: &'static Resource,
    pub(super) params: Option<Value>,
}

/// The error of a policy or binding that cannot be evaluated, for example because its parameters
/// cannot be found.
pub(super) struct ConfigError<'p, R> {
    pub(super) policy: &'p Policy<R>,
    pub(super) binding: Option<&'p AdmissionPolicyBinding>,
    pub(super) why: String,
}

/// Reads either the mutating or the validating policies, and their bindings, from the store.
pub(super) struct PolicySource<R> {
    policies: Configurations<Policy<R>>,
    bindings: Configurations<AdmissionPolicyBinding>,
}

/// The policies and bindings that existed at the time of a request.
pub(super) struct CurrentPolicies<R> {
    policies: Vec<Arc<Policy<R>>>,
    bindings: Vec<Arc<AdmissionPolicyBinding>>,
}

impl<R: PolicyRules> PolicySource<R> {
    pub(super) fn new(policies: &'static str, bindings: &'static str) -> Self {
        Self { policies: Configurations::new(policies), bindings: Configurations::new(bindings) }
    }

    /// Reads the current policies and bindings from the store. Returns `None` if the request is
    /// exempt from policies, or if there are no policies or no bindings.
    pub(super) fn current_policies(
        &self,
        request: &Attributes<'_>,
    ) -> Result<Option<CurrentPolicies<R>>, ApiError> {
        if request.already_reviewed || is_exempt_from_policies(request) {
            return Ok(None);
        }
        let snapshot = request.objects.store().snapshot();
        let bindings = self.bindings.read(&snapshot)?;
        if bindings.is_empty() {
            return Ok(None);
        }
        let policies = self.policies.read(&snapshot)?;
        Ok((!policies.is_empty()).then_some(CurrentPolicies { policies, bindings }))
    }
}

impl<R> CurrentPolicies<R> {
    /// Returns the policy evaluations that this request needs. Each matching pair of an admission
    /// policy and a binding needs one evaluation. The evaluations are ordered by policy name, and
    /// then by binding name.
    pub(super) fn policy_evaluations_for_request(
        &self,
        request: &Attributes<'_>,
        object: Option<&Value>,
    ) -> PendingPolicyEvaluations<'_, R> {
        let mut by_policy: HashMap<&str, Vec<&AdmissionPolicyBinding>> = HashMap::new();
        for binding in &self.bindings {
            by_policy.entry(&binding.policy_name).or_default().push(binding);
        }
        let mut queue = VecDeque::new();
        for policy in self.policies.iter().map(Arc::as_ref) {
            let Some(bindings) = by_policy.get(policy.name.as_str()) else { continue };
            let failed =
                |binding, error: ApiError| ConfigError { policy, binding, why: error.message };
            let version = match policy.matcher.matching_version(request, object) {
                Ok(Some(version)) => version,
                Ok(None) => continue,
                Err(error) => {
                    queue.push_back(Err(failed(None, error)));
                    continue;
                }
            };
            for &binding in bindings {
                // A binding without `matchResources` matches whatever its policy matches.
                let matcher = binding.matcher.as_ref();
                match matcher.map(|matcher| matcher.matching_version(request, object)) {
                    Some(Ok(None)) => {}
                    Some(Err(error)) => queue.push_back(Err(failed(Some(binding), error))),
                    _ => queue.push_back(Ok(PolicyEvaluation {
                        policy,
                        binding,
                        version,
                        params: None,
                    })),
                }
            }
        }
        PendingPolicyEvaluations { queue, time_slice: TimeSlice::begin() }
    }
}

/// The admission policies that still have to be evaluated for a request. A policy is listed once
/// for each policy binding that applies it to the request.
///
/// A policy binding can pass other objects to its policy as parameters. These objects are read for
/// one binding at a time, because the parameters of all bindings together may not fit into memory.
pub(super) struct PendingPolicyEvaluations<'p, R> {
    queue: VecDeque<Result<PolicyEvaluation<'p, R>, ConfigError<'p, R>>>,
    time_slice: TimeSlice,
}

impl<'p, R> PendingPolicyEvaluations<'p, R> {
    pub(super) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    /// Returns the next admission policy to evaluate, with its policy binding and its parameters.
    /// Returns `None` when all are done. If a binding selects several objects as parameters, the
    /// policy is returned once for each object.
    pub(super) async fn next(
        &mut self,
        conversions: &WebhookConversions,
        request: &Attributes<'_>,
    ) -> Option<Result<PolicyEvaluation<'p, R>, ConfigError<'p, R>>> {
        loop {
            let next = self.queue.pop_front()?;
            self.time_slice.yield_if_used_up().await;
            let Ok(PolicyEvaluation { policy, binding, version, params: None }) = next else {
                return Some(next);
            };
            // Without a `paramKind` or a `paramRef`, there are no parameters to look up.
            let Some(kind) = &policy.param_kind else { return Some(next) };
            let Some(reference) = &binding.param_ref else { return Some(next) };
            let lookup = params::find_param_objects(conversions, request, kind, reference).await;
            let param_objects = match lookup {
                Ok(param_objects) => param_objects,
                Err(error) => {
                    let why = error.to_string();
                    return Some(Err(ConfigError { policy, binding: Some(binding), why }));
                }
            };
            // The policy must be evaluated once for each object that the binding passes to it as
            // parameters. Put these evaluations at the front of the queue.
            for params in param_objects.into_iter().rev().map(Some) {
                self.queue.push_front(Ok(PolicyEvaluation { policy, binding, version, params }));
            }
        }
    }
}

impl<R: PolicyRules> Configuration for Policy<R> {
    fn parse(policy: &Value) -> serde_json::Result<Self> {
        // Apart from its rules, a mutating policy has the same fields as a validating policy.
        let spec: ValidatingAdmissionPolicySpec = typed::decode(spec_of(policy))?;
        let spec_with_rules: R::Spec = typed::decode(spec_of(policy))?;

        let mut options = Options { params: spec.param_kind.is_some(), ..Options::default() };
        let mut variables = Vec::new();
        for variable in spec.variables.unwrap_or_default() {
            let program = options.declare(&variable.name, &variable.expression);
            variables.push((variable.name, program));
        }
        let conditions = spec.match_conditions.unwrap_or_default();
        Ok(Self {
            name: meta::name(policy).to_owned(),
            ignores_failure: spec.failure_policy.as_deref() == Some("Ignore"),
            conditions: MatchConditions::compile(&conditions, &options),
            variables,
            rules: R::compile(spec_with_rules, &options),
            matcher: RequestMatcher::new(spec.match_constraints.unwrap_or_default()),
            param_kind: spec.param_kind,
        })
    }
}

impl Configuration for AdmissionPolicyBinding {
    fn parse(binding: &Value) -> serde_json::Result<Self> {
        // The binding of a mutating policy has the same fields, except for `validationActions`.
        let spec: ValidatingAdmissionPolicyBindingSpec = typed::decode(spec_of(binding))?;
        let matcher = spec.match_resources.map(|mut resources| {
            // A binding without resource rules applies to every resource that its policy matches.
            if resources.resource_rules.as_ref().is_none_or(Vec::is_empty) {
                resources.resource_rules = Some(vec![rule_for_all_resources()]);
            }
            RequestMatcher::new(resources)
        });
        Ok(Self {
            name: meta::name(binding).to_owned(),
            actions: spec.validation_actions.unwrap_or_default(),
            policy_name: spec.policy_name.unwrap_or_default(),
            matcher,
            param_ref: spec.param_ref.map(ParamRef::new),
        })
    }
}

fn rule_for_all_resources() -> NamedRuleWithOperations {
    let only = |pattern: &str| Some(vec![pattern.to_owned()]);
    NamedRuleWithOperations {
        operations: only("*"),
        api_groups: only("*"),
        api_versions: only("*"),
        resources: only("*/*"),
        ..NamedRuleWithOperations::default()
    }
}
