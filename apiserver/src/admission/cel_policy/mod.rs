//! Admission policies: rules written in CEL that change or reject requests.
//!
//! A policy defines the rules. A binding applies the policy to some requests, and can pass other
//! objects to the policy as parameters. The module `source` finds the policies for a request and
//! their parameters. The modules `validating` and `mutating` evaluate the policies.
//!
//! A policy is compiled once, during the first write request after the policy has changed. If there
//! are no policies, a request costs only one look-up in the store.

mod mutating;
mod param_access;
mod params;
mod source;
mod time_limit;
mod validating;

use serde_json::{Value, json};
use skiff_api::catalogue::Resource;
use skiff_api::expressions::type_check;

use self::mutating::Mutations;
pub(super) use self::param_access::ParamAccess;
use self::source::PolicySource;
pub(super) use self::time_limit::TimeSlice;
use self::time_limit::run_with_time_limit;
use self::validating::Validations;
use super::Attributes;
use super::configurations::GROUP;
use super::conversion::WebhookConversions;
use super::reinvocation::ReinvocationState;
use crate::error::ApiError;
use crate::extensions::crds::KindRegistry;

/// Type-checks the expressions of a ValidatingAdmissionPolicy during a write of the policy. The
/// check uses the kinds that the policy matches. Records the problems in the policy's status. Does
/// nothing for other resources.
pub(crate) fn add_type_check_status(kinds: &KindRegistry, resource: &Resource, policy: &mut Value) {
    if (resource.group, resource.plural) != (GROUP, "validatingadmissionpolicies") {
        return;
    }
    let checked =
        type_check::status(policy, |group, version, plural| kinds.find(group, version, plural));
    if let Value::Object(policy) = policy
        && let Value::Object(checked) = checked
    {
        let status = policy.entry("status").or_insert_with(|| json!({}));
        if let Value::Object(status) = status {
            status.extend(checked);
        }
    }
}

/// All mutating and validating admission policies.
pub(crate) struct AdmissionPolicies {
    mutating: PolicySource<Mutations>,
    validating: PolicySource<Validations>,
    conversions: WebhookConversions,
}

impl AdmissionPolicies {
    pub(super) fn new(conversions: WebhookConversions) -> Self {
        Self {
            conversions,
            mutating: PolicySource::new(
                "mutatingadmissionpolicies",
                "mutatingadmissionpolicybindings",
            ),
            validating: PolicySource::new(
                "validatingadmissionpolicies",
                "validatingadmissionpolicybindings",
            ),
        }
    }

    /// Lets the mutating admission policies change the object.
    pub(super) async fn mutate_object(
        &self,
        request: &Attributes<'_>,
        object: &mut Value,
        round: &mut ReinvocationState,
    ) -> Result<(), ApiError> {
        let Some(current) = self.mutating.current_policies(request)? else { return Ok(()) };
        let work =
            mutating::run_mutating_policies(&current, &self.conversions, request, object, round);
        run_with_time_limit(request.recorder, work).await
    }

    /// Lets the validating admission policies check the final object and reject the request.
    /// `object` is `None` for a deletion.
    pub(super) async fn validate(
        &self,
        request: &Attributes<'_>,
        object: Option<&Value>,
    ) -> Result<(), ApiError> {
        let Some(current) = self.validating.current_policies(request)? else { return Ok(()) };
        let work =
            validating::run_validating_policies(&current, &self.conversions, request, object);
        run_with_time_limit(request.recorder, work).await
    }
}
