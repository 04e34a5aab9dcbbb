//! Calls admission webhooks, which are HTTPS servers that change or reject requests.
//!
//! The module `hook` parses a webhook's configuration, and `answer` parses the webhook's response.
//! This file calls the webhooks that match a request. Mutating webhooks are called one after the
//! other, and validating webhooks in parallel.
//!
//! For each request, the configurations are read from this master's copy of the store. If there are
//! no configurations, no further work is done.

mod answer;
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod fuzzing;
mod hook;

use std::fmt;
use std::sync::Arc;

use futures::future::join_all;
use serde_json::{Value, json};
use skiff_api::catalogue::Resource;
use skiff_api::messages::WEBHOOK_FAILED;
use skiff_api::patch::apply_json;
use skiff_api::untyped::Place as _;

use super::cel_policy::TimeSlice;
use super::configurations::Configurations;
use super::conversion::WebhookConversions;
use super::matching::is_exempt_from_webhooks;
use super::reinvocation::ReinvocationState;
use super::{Attributes, review};
use crate::error::ApiError;
use crate::extensions::service_client::ServiceClient;
use answer::WebhookResponse;
use hook::{HookError, Webhook, WebhookType};

/// Calls the admission webhooks of all MutatingWebhookConfigurations and
/// ValidatingWebhookConfigurations.
pub(crate) struct Webhooks {
    mutating: Configurations<Vec<Webhook>>,
    validating: Configurations<Vec<Webhook>>,
    conversions: WebhookConversions,
    services: Arc<ServiceClient>,
}

/// The reason why a call of a webhook did not admit the request.
enum WebhookFailure {
    /// The call failed. The webhook's `failurePolicy` decides whether the request is rejected.
    Call(HookError),
    /// The request is rejected, regardless of the webhook's `failurePolicy`.
    Refusal(ApiError),
}

impl From<ApiError> for WebhookFailure {
    fn from(error: ApiError) -> Self {
        Self::Refusal(error)
    }
}

impl Webhooks {
    pub(super) fn new(services: Arc<ServiceClient>) -> Self {
        Self {
            mutating: Configurations::new("mutatingwebhookconfigurations"),
            validating: Configurations::new("validatingwebhookconfigurations"),
            conversions: WebhookConversions(Arc::clone(&services)),
            services,
        }
    }

    /// Lets the mutating webhooks change the object, which is `None` for a deletion.
    pub(super) async fn mutate(
        &self,
        request: &Attributes<'_>,
        mut object: Option<&mut Value>,
        round: &mut ReinvocationState,
    ) -> Result<(), ApiError> {
        let configurations = read_webhook_configurations(&self.mutating, request)?;
        if configurations.is_empty() {
            return Ok(());
        }
        round.before_mutating_webhooks_or_policies(object.as_deref());
        let mut time_slice = TimeSlice::begin();
        for (index, hook) in configurations.iter().flat_map(|hooks| hooks.iter()).enumerate() {
            time_slice.yield_if_used_up().await;
            let Some(version) = hook.matcher.matching_version(request, object.as_deref())? else {
                continue;
            };
            if round.should_skip_webhook_or_policy(&hook.uid) {
                continue;
            }
            let converted = self
                .conversions
                .convert_request_objects(request, version, object.as_deref())
                .await?;
            let request = &converted.request_with_converted_old_object(request);
            let input_object = converted.object.as_ref().or(object.as_deref());
            if !meets_match_conditions(hook, request, version, input_object)? {
                continue;
            }
            let shown =
                input_object.map(|object| review::object_for_mutation(request, version, object));
            let shown = shown.transpose()?;
            let object = object.as_deref_mut();
            let result =
                Box::pin(self.call_mutating_webhook(hook, request, version, object, shown)).await;
            let changed = matches!(result, Ok((true, _)));
            let position = CallPosition { is_second_round: round.is_second_round, index };
            annotate_mutation(request, hook, position, changed);
            if let Ok((true, patch)) = &result {
                annotate_patch(request, hook, position, patch);
            }
            round.record_call(&hook.uid, changed, hook.allows_reinvocation);
            if let Err(failure) = result {
                let annotation_key = format!("mutation.webhook.admission.k8s.io/{position}");
                apply_failure_policy(request, hook, failure, &annotation_key)?;
            }
        }
        round.after_mutating_webhooks_or_policies(object.as_deref());
        Ok(())
    }

    /// Calls one mutating webhook with `shown`, which is the object in the API version `version`.
    /// Applies the webhook's patch and writes the result to `object`. Returns whether the object
    /// has changed, and the patch.
    async fn call_mutating_webhook(
        &self,
        hook: &Webhook,
        request: &Attributes<'_>,
        version: &'static Resource,
        object: Option<&mut Value>,
        shown: Option<Value>,
    ) -> Result<(bool, Value), WebhookFailure> {
        let verdict = self
            .call_webhook(hook, request, version, shown.as_ref(), WebhookType::Mutating)
            .await?;
        let Some(patch) = verdict.patch else { return Ok((false, Value::Null)) };
        let Some((object, mut shown)) = object.zip(shown) else {
            let why = format!(
                "admission webhook {:?} attempted to modify the object, which is not supported \
                 for this operation",
                hook.name
            );
            return Err(ApiError::internal(why).caused_by_webhook().into());
        };
        let patch_failure =
            |why: String| WebhookFailure::Refusal(ApiError::internal(why).caused_by_webhook());
        apply_json(&mut shown, &patch).map_err(|error| patch_failure(error.to_string()))?;
        let shown = self.conversions.convert_to_request_version(request, shown).await?;
        let mut mutated = object.clone();
        review::write_back_mutated_object(request, version, shown, &mut mutated)
            .map_err(|error| WebhookFailure::Refusal(error.caused_by_webhook()))?;
        let changed = mutated != *object;
        *object = mutated;
        Ok((changed, patch))
    }

    /// Calls all matching validating webhooks in parallel. `object` is `None` for a deletion.
    pub(super) async fn validate(
        &self,
        request: &Attributes<'_>,
        object: Option<&Value>,
    ) -> Result<(), ApiError> {
        let configurations = read_webhook_configurations(&self.validating, request)?;
        if configurations.is_empty() {
            return Ok(());
        }
        let mut calls = Vec::new();
        let mut time_slice = TimeSlice::begin();
        for (index, hook) in configurations.iter().flat_map(|hooks| hooks.iter()).enumerate() {
            time_slice.yield_if_used_up().await;
            let Some(version) = hook.matcher.matching_version(request, object)? else { continue };
            let converted =
                self.conversions.convert_request_objects(request, version, object).await?;
            let input_object = converted.object.as_ref().or(object);
            if meets_match_conditions(
                hook,
                &converted.request_with_converted_old_object(request),
                version,
                input_object,
            )? {
                let shown =
                    input_object.map(|object| review::object_for_review(request, version, object));
                calls.push((index, hook, version, shown.transpose()?, converted));
            }
        }
        let results =
            join_all(calls.iter().map(async |(index, hook, version, shown, converted)| {
                let request = &converted.request_with_converted_old_object(request);
                let result = self
                    .call_webhook(hook, request, version, shown.as_ref(), WebhookType::Validating)
                    .await;
                match result {
                    Ok(_) => Ok(()),
                    Err(failure) => {
                        let position = CallPosition { is_second_round: false, index: *index };
                        let annotation_key =
                            format!("validating.webhook.admission.k8s.io/{position}");
                        apply_failure_policy(request, hook, failure, &annotation_key)
                    }
                }
            }));
        results.await.into_iter().collect()
    }

    /// Calls one webhook. Returns the webhook's response if it admits the request, and otherwise an
    /// error.
    async fn call_webhook(
        &self,
        hook: &Webhook,
        request: &Attributes<'_>,
        version: &'static Resource,
        object: Option<&Value>,
        webhook_type: WebhookType,
    ) -> Result<WebhookResponse, WebhookFailure> {
        if request.dry_run && !hook.allows_dry_run {
            let why = format!("admission webhook {:?} does not support dry run", hook.name);
            return Err(ApiError::bad_request(why).caused_by_webhook().into());
        }
        let uid = uuid::Uuid::new_v4().to_string();
        let mut admission_request = review::admission_request(request, version);
        admission_request.put(&["uid"], uid.as_str());
        if webhook_type == WebhookType::Mutating && review::has_generated_name(request) {
            // Remove a name that the server has generated from `generateName`. Mutating webhooks do
            // not expect the name, because Kubernetes generates it only after calling them.
            admission_request.as_object_mut().map(|fields| fields.remove("name"));
        }
        admission_request.put(&["object"], object.cloned().unwrap_or_default());
        let old =
            request.old.map(|old| review::object_for_review(request, version, old)).transpose()?;
        admission_request.put(&["oldObject"], old.unwrap_or_default());
        let response = hook
            .send_review(&self.services, &admission_request)
            .await
            .map_err(WebhookFailure::Call)?;
        let verdict = WebhookResponse::parse(response, hook.review_version, &uid, webhook_type)
            .map_err(|why| WebhookFailure::Call(HookError::Answer(why)))?;
        for (key, value) in &verdict.annotations {
            request.recorder.annotate(&format!("{}/{key}", hook.name), value.as_str());
        }
        for warning in &verdict.warnings {
            request.recorder.warn(warning.as_str());
        }
        match verdict.allowed {
            true => Ok(verdict),
            false => Err(ApiError::from_webhook_status(answer::rejection_status(
                &hook.name,
                verdict.status,
            ))
            .into()),
        }
    }
}

/// Reads the webhook configurations from the store, and returns one list of webhooks for each.
/// `source` selects the mutating or the validating configurations.
///
/// Returns an empty list if the request skips webhooks. Requests for exempt resources skip them,
/// and so do in-process requests that are marked with `SkipWebhooks`. So does an internal step of
/// another request, which the webhooks have already checked.
fn read_webhook_configurations(
    source: &Configurations<Vec<Webhook>>,
    request: &Attributes<'_>,
) -> Result<Vec<Arc<Vec<Webhook>>>, ApiError> {
    if request.already_reviewed || is_exempt_from_webhooks(request) {
        return Ok(Vec::new());
    }
    source.read(&request.objects.store().snapshot())
}

/// Whether the request meets the webhook's match conditions. If the conditions cannot be evaluated,
/// the webhook's `failurePolicy` decides whether the webhook is skipped or the request is rejected.
fn meets_match_conditions(
    hook: &Webhook,
    request: &Attributes<'_>,
    version: &'static Resource,
    object: Option<&Value>,
) -> Result<bool, ApiError> {
    match hook.conditions.matches(request, version, object) {
        Err(_) if hook.ignores_failure => Ok(false),
        Err(why) => Err(request.forbidden(why.to_string()).caused_by_webhook()),
        Ok(is_met) => Ok(is_met),
    }
}

/// Handles a webhook call that did not admit the request, and returns the error that rejects the
/// request. There is one exception: the call itself failed, and the webhook's `failurePolicy` is
/// `Ignore`. The function then records an audit annotation and returns `Ok`.
fn apply_failure_policy(
    request: &Attributes<'_>,
    hook: &Webhook,
    failure: WebhookFailure,
    annotation_key: &str,
) -> Result<(), ApiError> {
    let why = match failure {
        WebhookFailure::Refusal(error) => return Err(error),
        WebhookFailure::Call(why) => format!("{WEBHOOK_FAILED} {:?}: {why}", hook.name),
    };
    if !hook.ignores_failure {
        tracing::info!(why, "a webhook failed, so the request is rejected");
        return Err(ApiError::internal(why).caused_by_webhook());
    }
    tracing::warn!(why, "a webhook failed and is ignored, because its failurePolicy is Ignore");
    request.recorder.annotate(&format!("failed-open.{annotation_key}"), hook.name.as_str());
    Ok(())
}

/// Identifies one call of a webhook within a request. It is displayed like `round_0_index_2`, which
/// is the last part of the keys of the call's audit annotations.
#[derive(Clone, Copy)]
struct CallPosition {
    /// Whether the webhook is called again for the same request.
    is_second_round: bool,
    /// The webhook's position among all webhooks.
    index: usize,
}

impl fmt::Display for CallPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "round_{}_index_{}", usize::from(self.is_second_round), self.index)
    }
}

fn annotate_mutation(
    request: &Attributes<'_>,
    hook: &Webhook,
    position: CallPosition,
    mutated: bool,
) {
    let value = json!({
        "configuration": hook.configuration, "webhook": hook.name, "mutated": mutated,
    });
    let key = format!("mutation.webhook.admission.k8s.io/{position}");
    request.recorder.annotate(&key, value.to_string());
}

fn annotate_patch(request: &Attributes<'_>, hook: &Webhook, position: CallPosition, patch: &Value) {
    let value = json!({
        "configuration": hook.configuration,
        "webhook": hook.name,
        "patch": patch,
        "patchType": "JSONPatch",
    });
    let key = format!("patch.webhook.admission.k8s.io/{position}");
    request.recorder.annotate_with_object_content(&key, value.to_string());
}
