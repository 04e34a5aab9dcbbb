//! Defaults, validation and columns of webhooks, for both kinds of webhook
//! configuration.

use std::collections::HashSet;

use k8s_openapi::api::admissionregistration::v1::{
    MatchCondition, MutatingWebhookConfiguration, NamedRuleWithOperations, RuleWithOperations,
    ValidatingWebhookConfiguration, WebhookClientConfig,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;

use super::mutating_admission_policy::as_v1;
use crate::field::{Errors, Path, fill, list};
use crate::kinds::admissionregistration::matching::{match_conditions, rule};
use crate::table::{self, AGE, Column, NAME, Printer};
use crate::untyped::items;
use crate::validation::lists::each;
use crate::validation::meta::label_selector;
use crate::validation::names;
use crate::validation::webhook::{client_config, review_versions};

const WEBHOOKS: Path<'static> = Path::root("webhooks");

/// Allowed side effects of a new webhook. A webhook that was created through an
/// old API version may keep others.
pub(super) const NO_EFFECTS: &[&str] = &["None", "NoneOnDryRun"];

const ANY_EFFECTS: &[&str] = &["None", "NoneOnDryRun", "Some", "Unknown"];

/// Fills in the fields of both webhook types. A macro, since the types share
/// field names but no trait.
macro_rules! default_webhook {
    ($webhook:expr) => {
        fill(&mut $webhook.failure_policy, "Fail".to_owned());
        fill(&mut $webhook.match_policy, "Equivalent".to_owned());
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
        fill(&mut webhook.reinvocation_policy, "Never".to_owned());
    }
}

fn client_and_rules(client: &mut WebhookClientConfig, rules: &mut Option<Vec<RuleWithOperations>>) {
    if let Some(service) = &mut client.service {
        fill(&mut service.port, 443);
    }
    for rule in rules.iter_mut().flatten() {
        fill(&mut rule.scope, "*".to_owned());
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
    rules: Vec<NamedRuleWithOperations>,
    namespaces: Option<&'a LabelSelector>,
    objects: Option<&'a LabelSelector>,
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
            rules: as_v1(&list(&$hook.rules)),
            namespaces: $hook.namespace_selector.as_ref(),
            objects: $hook.object_selector.as_ref(),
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
        errors.format(&name, hook.name, names::dns1123_subdomain);
        if hook.name.split('.').count() < 3 {
            let detail = "should be a domain with at least three segments separated by dots";
            errors.invalid(&name, hook.name, detail);
        }
        if !seen.insert(hook.name) {
            errors.duplicate(&name, hook.name);
        }
    }
    review_versions(errors, hook.review_versions, &path.child("admissionReviewVersions"));
    label_selector(errors, hook.namespaces, &path.child("namespaceSelector"));
    label_selector(errors, hook.objects, &path.child("objectSelector"));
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
    each(errors, &hook.rules, &path.child("rules"), rule);
    match_conditions(errors, hook.conditions, false, &path.child("matchConditions"));
}

pub(super) static PRINTER: Printer = Printer {
    columns: &[NAME, Column::integer("Webhooks", "Number of webhooks."), AGE],
    row: |object, now| {
        vec![table::name(object), items(&object["webhooks"]).len().into(), table::age(object, now)]
    },
};
