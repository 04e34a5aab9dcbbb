//! Parses the configuration of a single admission webhook, and sends requests to that webhook.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use k8s_openapi::api::admissionregistration::v1::{
    MatchResources, MutatingWebhook, NamedRuleWithOperations, RuleWithOperations,
};
use serde::Deserialize;
use serde_json::{Value, json};
use skiff_api::expressions::admission::Options;
use skiff_api::meta;
use tokio::sync::Semaphore;

use crate::admission::conditions::MatchConditions;
use crate::admission::configurations::Configuration;
use crate::admission::matching::RequestMatcher;
use crate::authz::typed;
use crate::extensions::service_client::{
    CallError, HttpsClient, InvalidWebhookResponse, ServerConfig, ServerConfigError, ServiceClient,
    parse_client_config,
};

/// The maximum number of concurrent calls to one webhook. A webhook may write objects, and these
/// writes may call the webhook again. Without this limit, such a webhook could fill the API server
/// with its own requests.
const MAX_CONCURRENT_CALLS: usize = 64;

/// Says whether a webhook may change the object, or may only reject the request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WebhookType {
    Mutating,
    Validating,
}

/// The API version of the `AdmissionReview` objects that the API server exchanges with a webhook.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReviewVersion {
    V1,
    V1Beta1,
}

impl ReviewVersion {
    pub(super) fn api_version(self) -> &'static str {
        match self {
            Self::V1 => "admission.k8s.io/v1",
            Self::V1Beta1 => "admission.k8s.io/v1beta1",
        }
    }
}

/// The reason why a call to a webhook gave no valid response. The webhook's `failurePolicy` decides
/// whether the request is then rejected.
#[derive(Debug, thiserror::Error)]
pub(super) enum HookError {
    #[error(transparent)]
    Target(ServerConfigError),
    #[error("could not get REST client: {0}")]
    Client(ServerConfigError),
    #[error(
        "{MAX_CONCURRENT_CALLS} calls of the webhook are unanswered, which is the limit; make \
         sure that the webhook does not wait for its own writes if these writes call the webhook \
         again"
    )]
    Busy,
    #[error("failed to call webhook: {0}")]
    Call(CallError),
    #[error("received invalid webhook response: {0}")]
    Answer(InvalidWebhookResponse),
}

/// One webhook of a MutatingWebhookConfiguration or ValidatingWebhookConfiguration.
pub(super) struct Webhook {
    pub(super) configuration: String,
    pub(super) name: String,
    /// An ID that is unique among all webhooks. It consists of the configuration's name, the
    /// webhook's name and a counter.
    pub(super) uid: String,
    pub(super) matcher: RequestMatcher,
    pub(super) conditions: MatchConditions,
    pub(super) ignores_failure: bool,
    pub(super) allows_dry_run: bool,
    /// Whether `reinvocationPolicy` is `IfNeeded`, so that the webhook is called again if the
    /// object changes later.
    pub(super) allows_reinvocation: bool,
    pub(super) review_version: ReviewVersion,
    timeout: Duration,
    /// The server and URL path to call, or the error if the webhook's `clientConfig` is invalid.
    target: Result<(ServerConfig, String), ServerConfigError>,
    client: OnceLock<Result<Arc<HttpsClient>, ServerConfigError>>,
    call_permits: Semaphore,
}

/// The webhooks of either kind of configuration. A validating webhook has the same fields as a
/// mutating webhook, except for `reinvocationPolicy`.
#[derive(Default, Deserialize)]
struct WebhookList {
    webhooks: Option<Vec<MutatingWebhook>>,
}

impl Configuration for Vec<Webhook> {
    /// Parses all webhooks of a MutatingWebhookConfiguration or ValidatingWebhookConfiguration.
    fn parse(configuration: &Value) -> serde_json::Result<Self> {
        let name = meta::name(configuration);
        let list: WebhookList = typed::decode(configuration)?;
        let mut count_by_name = HashMap::new();
        let hooks = list.webhooks.into_iter().flatten().map(|hook| {
            let nth = count_by_name.entry(hook.name.clone()).or_insert(0);
            let uid = format!("{name}/{}/{nth}", hook.name);
            *nth += 1;
            Webhook::new(name, uid, hook)
        });
        Ok(hooks.collect())
    }
}

impl Webhook {
    fn new(configuration: &str, uid: String, hook: MutatingWebhook) -> Self {
        // Use the first version in `admissionReviewVersions` that Skiff supports.
        let mut versions = hook.admission_review_versions.iter().map(String::as_str);
        let review_version = match versions.find(|version| matches!(*version, "v1" | "v1beta1")) {
            Some("v1beta1") => ReviewVersion::V1Beta1,
            _ => ReviewVersion::V1,
        };
        let matcher = RequestMatcher::new(MatchResources {
            resource_rules: Some(
                hook.rules.into_iter().flatten().map(rule_for_all_names).collect(),
            ),
            exclude_resource_rules: None,
            match_policy: hook.match_policy,
            namespace_selector: hook.namespace_selector,
            object_selector: hook.object_selector,
        });
        let conditions = hook.match_conditions.unwrap_or_default();
        let timeout_seconds = hook.timeout_seconds.and_then(|seconds| u64::try_from(seconds).ok());
        Self {
            configuration: configuration.to_owned(),
            name: hook.name,
            uid,
            matcher,
            conditions: MatchConditions::compile(&conditions, &Options::default()),
            ignores_failure: hook.failure_policy.as_deref() == Some("Ignore"),
            allows_dry_run: matches!(hook.side_effects.as_str(), "None" | "NoneOnDryRun"),
            allows_reinvocation: hook.reinvocation_policy.as_deref() == Some("IfNeeded"),
            review_version,
            timeout: Duration::from_secs(timeout_seconds.unwrap_or(10).max(1)),
            target: parse_client_config(&json!(hook.client_config)),
            client: OnceLock::new(),
            call_permits: Semaphore::new(MAX_CONCURRENT_CALLS),
        }
    }

    /// Sends an `AdmissionRequest` to the webhook, and returns the body of the response.
    pub(super) async fn send_review(
        &self,
        services: &ServiceClient,
        request: &Value,
    ) -> Result<Value, HookError> {
        let (server, path) =
            self.target.as_ref().map_err(|error| HookError::Target(error.clone()))?;
        let client = self.client.get_or_init(|| services.client_for_server(server));
        let client = client.as_ref().map_err(|error| HookError::Client(error.clone()))?;
        let review = json!({
            "kind": "AdmissionReview",
            "apiVersion": self.review_version.api_version(),
            "request": request,
        });
        let Ok(Ok(_permit)) = tokio::time::timeout(self.timeout, self.call_permits.acquire()).await
        else {
            return Err(HookError::Busy);
        };
        client.post_review(path, &review, self.timeout).await.map_err(HookError::Call)
    }
}

/// Converts a webhook's rule to the form of a policy's rule, which can also list object names.
fn rule_for_all_names(rule: RuleWithOperations) -> NamedRuleWithOperations {
    let RuleWithOperations { api_groups, api_versions, operations, resources, scope } = rule;
    NamedRuleWithOperations {
        api_groups,
        api_versions,
        operations,
        resource_names: None,
        resources,
        scope,
    }
}
