//! Admission webhooks: HTTPS servers that change or refuse requests.
//!
//! `hook` reads a webhook's configuration, `answer` the server's response, and this file
//! calls the webhooks of a request: mutating ones one after the other, validating ones at
//! once. Configurations are read from the newest snapshot for each request; while there
//! are none, that is all that happens.

mod answer;
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod fuzzing;
mod hook;

use std::sync::Arc;

use futures::future::join_all;
use serde_json::{Value, json};
use skiff_api::catalogue::Resource;
use skiff_api::messages::WEBHOOK_FAILED;
use skiff_api::patch::apply_json;
use skiff_api::untyped::Place as _;

use super::cel_policy::Turn;
use super::conversion::Conversions;
use super::matching::is_exempt_from_webhooks;
use super::reinvocation::Round;
use super::{Attributes, review};
use crate::error::ApiError;
use crate::extensions::service_client::ServiceClient;
use crate::stored::parsed::ParsedObjects;
use answer::Verdict;
use hook::{Hook, HookError};

const GROUP: &str = "admissionregistration.k8s.io";

/// Calls the webhooks of all configurations.
pub(crate) struct Webhooks {
    mutating: ParsedObjects<Vec<Hook>>,
    validating: ParsedObjects<Vec<Hook>>,
    conversions: Conversions,
    services: Arc<ServiceClient>,
}

/// The reason why a webhook gave no verdict.
enum Failure {
    /// The call failed; the webhook's failure policy decides.
    Call(HookError),
    /// The request is refused.
    Refusal(ApiError),
}

impl From<ApiError> for Failure {
    fn from(error: ApiError) -> Self {
        Self::Refusal(error)
    }
}

impl Webhooks {
    pub(super) fn new(services: Arc<ServiceClient>) -> Self {
        Self {
            mutating: ParsedObjects::new(GROUP, "mutatingwebhookconfigurations", Hook::parse_all),
            validating: ParsedObjects::new(
                GROUP,
                "validatingwebhookconfigurations",
                Hook::parse_all,
            ),
            conversions: Conversions(Arc::clone(&services)),
            services,
        }
    }

    /// Lets the mutating webhooks change the object, which is `None` for a deletion.
    pub(super) async fn mutate(
        &self,
        request: &Attributes<'_>,
        mut object: Option<&mut Value>,
        round: &mut Round,
    ) -> Result<(), ApiError> {
        let configurations = read(&self.mutating, request);
        if configurations.is_empty() {
            return Ok(());
        }
        round.begin(object.as_deref());
        let mut turn = Turn::begin();
        for (index, hook) in configurations.iter().flat_map(|hooks| hooks.iter()).enumerate() {
            turn.pause().await;
            let Some(version) = hook.matching.matches(request, object.as_deref())? else {
                continue;
            };
            if round.skips(&hook.uid) {
                continue;
            }
            let converted = self.conversions.request(request, version, object.as_deref()).await?;
            let request = &converted.request(request);
            let seen = converted.object.as_ref().or(object.as_deref());
            if !conditions_hold(hook, request, version, seen)? {
                continue;
            }
            let shown = seen.map(|object| review::shown_new(request, version, object));
            let shown = shown.transpose()?;
            let object = object.as_deref_mut();
            let changed = Box::pin(self.mutate_one(hook, request, version, object, shown)).await;
            annotate(request, hook, (round.again, index), changed.as_ref().is_ok_and(|it| it.0));
            if let Ok((true, patch)) = &changed {
                annotate_patch(request, hook, (round.again, index), patch);
            }
            round.called(&hook.uid, matches!(changed, Ok((true, _))), hook.reinvoked);
            if let Err(failure) = changed {
                let place = format!("mutation.webhook.admission.k8s.io/{}", at(round.again, index));
                settle(request, hook, failure, &place)?;
            }
        }
        round.end(object.as_deref());
        Ok(())
    }

    /// Calls a mutating webhook and applies its patch to `shown`, the object in `version`.
    /// Returns whether the object has changed, and the patch.
    async fn mutate_one(
        &self,
        hook: &Hook,
        request: &Attributes<'_>,
        version: &'static Resource,
        object: Option<&mut Value>,
        shown: Option<Value>,
    ) -> Result<(bool, Value), Failure> {
        let verdict = self.call(hook, request, version, shown.as_ref(), true).await?;
        let Some(patch) = verdict.patch else { return Ok((false, Value::Null)) };
        let (Some(object), Some(mut shown)) = (object, shown) else {
            let why = format!(
                "admission webhook {:?} attempted to modify the object, which is not supported for this operation",
                hook.name
            );
            return Err(ApiError::internal(why).by_webhook().into());
        };
        let broken = |why: String| Failure::Refusal(ApiError::internal(why).by_webhook());
        apply_json(&mut shown, &patch).map_err(|error| broken(error.to_string()))?;
        let shown = self.conversions.back(request, shown).await?;
        let mut new = object.clone();
        review::read_back_new(request, version, shown, &mut new)
            .map_err(|error| Failure::Refusal(error.by_webhook()))?;
        let changed = new != *object;
        *object = new;
        Ok((changed, patch))
    }

    /// Asks all matching validating webhooks at once. `object` is `None` for a deletion.
    pub(super) async fn validate(
        &self,
        request: &Attributes<'_>,
        object: Option<&Value>,
    ) -> Result<(), ApiError> {
        let configurations = read(&self.validating, request);
        if configurations.is_empty() {
            return Ok(());
        }
        let mut calls = Vec::new();
        let mut turn = Turn::begin();
        for (index, hook) in configurations.iter().flat_map(|hooks| hooks.iter()).enumerate() {
            turn.pause().await;
            let Some(version) = hook.matching.matches(request, object)? else { continue };
            let converted = self.conversions.request(request, version, object).await?;
            let seen = converted.object.as_ref().or(object);
            if conditions_hold(hook, &converted.request(request), version, seen)? {
                let shown = seen.map(|object| review::shown(request, version, object));
                calls.push((index, hook, version, shown.transpose()?, converted));
            }
        }
        let answers =
            join_all(calls.iter().map(async |(index, hook, version, shown, converted)| {
                let request = &converted.request(request);
                match self.call(hook, request, version, shown.as_ref(), false).await {
                    Ok(_) => Ok(()),
                    Err(failure) => {
                        let place =
                            format!("validating.webhook.admission.k8s.io/{}", at(false, *index));
                        settle(request, hook, failure, &place)
                    }
                }
            }));
        answers.await.into_iter().collect()
    }

    /// Calls a webhook, and returns its verdict if that is to admit the request.
    async fn call(
        &self,
        hook: &Hook,
        request: &Attributes<'_>,
        version: &'static Resource,
        object: Option<&Value>,
        mutating: bool,
    ) -> Result<Verdict, Failure> {
        if request.dry_run && !hook.allows_dry_run {
            let why = format!("admission webhook {:?} does not support dry run", hook.name);
            return Err(ApiError::bad_request(why).by_webhook().into());
        }
        let uid = uuid::Uuid::new_v4().to_string();
        let mut asked = review::request(request, version);
        asked.put(&["uid"], uid.as_str());
        if mutating && review::has_generated_name(request) {
            // The name is generated after the mutating webhooks, as far as they can see.
            asked.as_object_mut().map(|asked| asked.remove("name"));
        }
        asked.put(&["object"], object.cloned().unwrap_or_default());
        let old = request.old.map(|old| review::shown(request, version, old)).transpose()?;
        asked.put(&["oldObject"], old.unwrap_or_default());
        let answer = hook.ask(&self.services, &asked).await.map_err(Failure::Call)?;
        let verdict = Verdict::read(answer, hook.review_version, &uid, mutating)
            .map_err(|why| Failure::Call(HookError::Answer(why)))?;
        for (key, value) in &verdict.annotations {
            request.recorder.annotate(&format!("{}/{key}", hook.name), value.as_str());
        }
        for warning in &verdict.warnings {
            request.recorder.warn(warning.as_str());
        }
        match verdict.allowed {
            true => Ok(verdict),
            false => Err(ApiError::of_webhook(answer::refusal(&hook.name, verdict.status)).into()),
        }
    }
}

/// The configurations that apply to a request.
fn read(source: &ParsedObjects<Vec<Hook>>, request: &Attributes<'_>) -> Vec<Arc<Vec<Hook>>> {
    if request.reviewed || is_exempt_from_webhooks(request) {
        return Vec::new();
    }
    source.read(&request.objects.store().snapshot())
}

/// Whether the webhook's match conditions hold. If they fail, its failure policy decides.
fn conditions_hold(
    hook: &Hook,
    request: &Attributes<'_>,
    version: &'static Resource,
    object: Option<&Value>,
) -> Result<bool, ApiError> {
    match hook.conditions.matches(request, version, object) {
        Err(_) if hook.ignores_failure => Ok(false),
        Err(why) => Err(request.forbidden(why.to_string()).by_webhook()),
        Ok(holds) => Ok(holds),
    }
}

/// Ends a call without admission: in an error, or in nothing if the webhook's failure
/// policy ignores it.
fn settle(
    request: &Attributes<'_>,
    hook: &Hook,
    failure: Failure,
    place: &str,
) -> Result<(), ApiError> {
    let why = match failure {
        Failure::Refusal(error) => return Err(error),
        Failure::Call(why) => format!("{WEBHOOK_FAILED} {:?}: {why}", hook.name),
    };
    if !hook.ignores_failure {
        tracing::info!(why, "a webhook failed, and with it the request");
        return Err(ApiError::internal(why).by_webhook());
    }
    tracing::warn!(why, "a webhook failed and is ignored");
    request.recorder.annotate(&format!("failed-open.{place}"), hook.name.as_str());
    Ok(())
}

/// The end of an audit annotation's key.
fn at(again: bool, index: usize) -> String {
    format!("round_{}_index_{index}", usize::from(again))
}

fn annotate(request: &Attributes<'_>, hook: &Hook, (again, index): (bool, usize), mutated: bool) {
    let value = json!({
        "configuration": hook.configuration, "webhook": hook.name, "mutated": mutated,
    });
    let key = format!("mutation.webhook.admission.k8s.io/{}", at(again, index));
    request.recorder.annotate(&key, value.to_string());
}

fn annotate_patch(
    request: &Attributes<'_>,
    hook: &Hook,
    (again, index): (bool, usize),
    patch: &Value,
) {
    let value = json!({
        "configuration": hook.configuration,
        "webhook": hook.name,
        "patch": patch,
        "patchType": "JSONPatch",
    });
    let key = format!("patch.webhook.admission.k8s.io/{}", at(again, index));
    request.recorder.annotate_content(&key, value.to_string());
}
