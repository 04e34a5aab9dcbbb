//! Defaults, validation and columns of webhooks, for both kinds of webhook
//! configuration.

use std::collections::HashSet;

use k8s_openapi::api::admissionregistration::v1::{
    MatchCondition, MutatingWebhookConfiguration, RuleWithOperations,
    ValidatingWebhookConfiguration, WebhookClientConfig,
};

use crate::field::{Errors, Path, fill, fill_nonzero, fill_text, json, list, text};
use crate::kinds::admissionregistration::matching::{match_conditions, rules};
use crate::table::{self, AGE, Column, NAME, Printer};
use crate::untyped::items;
use crate::validation::names;

const REVIEW_VERSIONS: [&str; 2] = ["v1", "v1beta1"];

const WEBHOOKS: Path<'static> = Path::root("webhooks");

/// Allowed side effects of a new webhook. A webhook that was created through an
/// old API version may keep others.
pub(super) const NO_EFFECTS: &[&str] = &["None", "NoneOnDryRun"];

const ANY_EFFECTS: &[&str] = &["None", "NoneOnDryRun", "Some", "Unknown"];

/// Fills in the fields of both webhook types. A macro, since the types share
/// field names but no trait.
macro_rules! default_webhook {
    ($webhook:expr) => {
        fill_text(&mut $webhook.failure_policy, "Fail");
        fill_text(&mut $webhook.match_policy, "Equivalent");
        fill(&mut $webhook.namespace_selector, Default::default());
        fill(&mut $webhook.object_selector, Default::default());
        fill(&mut $webhook.timeout_seconds, 10);
        client_and_rules(&mut $webhook.client_config, &mut $webhook.rules);
    };
}

/// Fills in a ValidatingWebhookConfiguration.
pub(super) fn default_validating(configuration: &mut ValidatingWebhookConfiguration) {
    for webhook in configuration.webhooks.iter_mut().flatten() {
        default_webhook!(webhook);
    }
}

/// Fills in a MutatingWebhookConfiguration.
pub(super) fn default_mutating(configuration: &mut MutatingWebhookConfiguration) {
    for webhook in configuration.webhooks.iter_mut().flatten() {
        default_webhook!(webhook);
        fill_text(&mut webhook.reinvocation_policy, "Never");
    }
}

fn client_and_rules(client: &mut WebhookClientConfig, rules: &mut Option<Vec<RuleWithOperations>>) {
    if let Some(service) = &mut client.service {
        fill_nonzero(&mut service.port, 443);
    }
    for rule in rules.iter_mut().flatten() {
        fill_text(&mut rule.scope, "*");
    }
}

/// Common fields of both webhook types.
struct Webhook<'a> {
    name: &'a str,
    client: &'a WebhookClientConfig,
    side_effects: &'a str,
    review_versions: &'a [String],
    failure_policy: Option<&'a str>,
    match_policy: Option<&'a str>,
    timeout: Option<i32>,
    conditions: &'a [MatchCondition],
    rules: serde_json::Value,
}

/// Converts either webhook type to [`Webhook`].
macro_rules! shared {
    ($hook:expr) => {
        Webhook {
            name: &$hook.name,
            client: &$hook.client_config,
            side_effects: &$hook.side_effects,
            review_versions: &$hook.admission_review_versions,
            failure_policy: $hook.failure_policy.as_deref(),
            match_policy: $hook.match_policy.as_deref(),
            timeout: $hook.timeout_seconds,
            conditions: list(&$hook.match_conditions),
            rules: json(list(&$hook.rules)),
        }
    };
}

pub(super) fn allowed_effects<'a>(
    mut old: impl Iterator<Item = &'a str>,
) -> &'static [&'static str] {
    if old.all(|effects| NO_EFFECTS.contains(&effects)) { NO_EFFECTS } else { ANY_EFFECTS }
}

pub(super) fn validating_webhooks(
    errors: &mut Errors,
    configuration: &ValidatingWebhookConfiguration,
    effects: &[&str],
) {
    let mut seen = HashSet::new();
    for (index, hook) in list(&configuration.webhooks).iter().enumerate() {
        webhook(errors, &shared!(hook), &mut seen, &WEBHOOKS.index(index), effects);
    }
}

pub(super) fn mutating_webhooks(
    errors: &mut Errors,
    configuration: &MutatingWebhookConfiguration,
    effects: &[&str],
) {
    let mut seen = HashSet::new();
    for (index, hook) in list(&configuration.webhooks).iter().enumerate() {
        let path = WEBHOOKS.index(index);
        let policy = hook.reinvocation_policy.as_deref();
        errors.one_of(&path.child("reinvocationPolicy"), policy, &["IfNeeded", "Never"]);
        webhook(errors, &shared!(hook), &mut seen, &path, effects);
    }
}

fn webhook<'a>(
    errors: &mut Errors,
    hook: &Webhook<'a>,
    seen: &mut HashSet<&'a str>,
    path: &Path<'_>,
    allowed_effects: &[&str],
) {
    let name = path.child("name");
    if hook.name.is_empty() {
        errors.required(&name, "");
    } else {
        errors.invalid_each(&name, hook.name, names::dns1123_subdomain(hook.name));
        if hook.name.split('.').count() < 3 {
            let detail = "should be a domain with at least three segments separated by dots";
            errors.invalid(&name, hook.name, detail);
        }
        if !seen.insert(hook.name) {
            errors.duplicate(&name, hook.name);
        }
    }
    let versions = path.child("admissionReviewVersions");
    if hook.review_versions.is_empty() {
        errors.required(&versions, "must specify one of v1, v1beta1");
    } else if !hook.review_versions.iter().any(|v| REVIEW_VERSIONS.contains(&v.as_str())) {
        let detail = "must include at least one of v1, v1beta1";
        errors.invalid(&versions, json(hook.review_versions), detail);
    }
    let effects = path.child("sideEffects");
    errors.required_one_of(&effects, Some(hook.side_effects), allowed_effects);
    errors.one_of(&path.child("failurePolicy"), hook.failure_policy, &["Fail", "Ignore"]);
    errors.one_of(&path.child("matchPolicy"), hook.match_policy, &["Equivalent", "Exact"]);
    if let Some(seconds) = hook.timeout
        && !(1..=30).contains(&seconds)
    {
        let detail = "the timeout value must be between 1 and 30 seconds";
        errors.invalid(&path.child("timeoutSeconds"), seconds, detail);
    }
    client_config(errors, hook.client, &path.child("clientConfig"));
    rules(errors, &hook.rules, &path.child("rules"));
    match_conditions(errors, hook.conditions, false, &path.child("matchConditions"));
}

fn client_config(errors: &mut Errors, client: &WebhookClientConfig, path: &Path<'_>) {
    match (&client.url, &client.service) {
        (Some(url), None) => webhook_url(errors, url, &path.child("url")),
        (None, Some(service)) => {
            let path = path.child("service");
            if service.name.is_empty() {
                errors.required(&path.child("name"), "service name is required");
            }
            if service.namespace.is_empty() {
                errors.required(&path.child("namespace"), "service namespace is required");
            }
            let port = i64::from(service.port.unwrap_or(443));
            for message in names::port_number(port) {
                errors.invalid(&path.child("port"), port, format!("port is not valid: {message}"));
            }
            if service.path.as_deref().is_some_and(|path| !path.starts_with('/')) {
                let value = text(&service.path);
                errors.invalid(&path.child("path"), value, "must start with a '/'");
            }
        }
        _ => errors.required(path, "exactly one of url or service is required"),
    }
}

fn webhook_url(errors: &mut Errors, url: &str, path: &Path<'_>) {
    const FORM: &str = "; desired format: https://host[/path]";
    let (scheme, rest) = url.split_once("://").unwrap_or(("", url));
    if scheme != "https" {
        errors.invalid(path, scheme, format!("'https' is the only allowed URL scheme{FORM}"));
    }
    let host = rest.split(['/', '?', '#']).next().unwrap_or_default();
    if host.is_empty() {
        errors.invalid(path, host, format!("host must be specified{FORM}"));
    }
    if let Some((user, _)) = host.rsplit_once('@') {
        errors.invalid(path, user, "user information is not permitted in the URL");
    }
    if let Some((_, fragment)) = rest.split_once('#') {
        errors.invalid(path, fragment, "fragments are not permitted in the URL");
    }
    if let Some((_, query)) = rest.split('#').next().and_then(|rest| rest.split_once('?')) {
        errors.invalid(path, query, "query parameters are not permitted in the URL");
    }
}

pub(super) static PRINTER: Printer = Printer {
    columns: &[NAME, Column::integer("Webhooks", "Number of webhooks."), AGE],
    row: |object, now| {
        vec![table::name(object), items(&object["webhooks"]).len().into(), table::age(object, now)]
    },
};
