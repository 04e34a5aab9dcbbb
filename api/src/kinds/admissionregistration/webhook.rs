//! Defaults, validation and table columns that MutatingWebhookConfiguration and
//! ValidatingWebhookConfiguration share.

use std::collections::HashSet;

use k8s_openapi::api::admissionregistration::v1::{
    MatchCondition, MutatingWebhookConfiguration, NamedRuleWithOperations, RuleWithOperations,
    ValidatingWebhookConfiguration, WebhookClientConfig,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;

use super::mutating_admission_policy::convert_via_json;
use crate::field::{Errors, Path, list, set_default_if_none};
use crate::kinds::admissionregistration::matching::{validate_match_conditions, validate_rule};
use crate::table::{self, AGE, Column, NAME, Printer};
use crate::untyped::items;
use crate::validation::lists::validate_each;
use crate::validation::meta::label_selector;
use crate::validation::names;
use crate::validation::webhook::{validate_review_versions, validate_webhook_client_config};

const WEBHOOKS: Path<'static> = Path::root("webhooks");

/// The values of `sideEffects` that a new webhook may have. A webhook that was created through an
/// old API version may keep other values.
pub(super) const NO_SIDE_EFFECTS: &[&str] = &["None", "NoneOnDryRun"];

const ANY_SIDE_EFFECTS: &[&str] = &["None", "NoneOnDryRun", "Some", "Unknown"];

/// Sets the defaults that mutating and validating webhooks share. This is a macro, because the two
/// types have the same field names but no common trait.
macro_rules! default_webhook {
    ($webhook:expr) => {
        set_default_if_none(&mut $webhook.failure_policy, "Fail".to_owned());
        set_default_if_none(&mut $webhook.match_policy, "Equivalent".to_owned());
        set_default_if_none(&mut $webhook.namespace_selector, Default::default());
        set_default_if_none(&mut $webhook.object_selector, Default::default());
        set_default_if_none(&mut $webhook.timeout_seconds, 10);
        set_client_and_rule_defaults(&mut $webhook.client_config, &mut $webhook.rules);
    };
}

/// Sets the defaults of each webhook in a ValidatingWebhookConfiguration.
pub(super) fn set_validating_webhook_defaults(configuration: &mut ValidatingWebhookConfiguration) {
    for webhook in configuration.webhooks.iter_mut().flatten() {
        default_webhook!(webhook);
    }
}

/// Sets the defaults of each webhook in a MutatingWebhookConfiguration.
pub(super) fn set_mutating_webhook_defaults(configuration: &mut MutatingWebhookConfiguration) {
    for webhook in configuration.webhooks.iter_mut().flatten() {
        default_webhook!(webhook);
        set_default_if_none(&mut webhook.reinvocation_policy, "Never".to_owned());
    }
}

fn set_client_and_rule_defaults(
    client: &mut WebhookClientConfig,
    rules: &mut Option<Vec<RuleWithOperations>>,
) {
    if let Some(service) = &mut client.service {
        set_default_if_none(&mut service.port, 443);
    }
    for rule in rules.iter_mut().flatten() {
        set_default_if_none(&mut rule.scope, "*".to_owned());
    }
}

/// The fields that mutating and validating webhooks have in common.
struct CommonWebhookFields<'a> {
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

/// Collects the [`CommonWebhookFields`] of a mutating or validating webhook.
macro_rules! shared {
    ($hook:expr) => {
        CommonWebhookFields {
            name: &$hook.name,
            client: &$hook.client_config,
            side_effects: &$hook.side_effects,
            review_versions: &$hook.admission_review_versions,
            failure_policy: $hook.failure_policy.as_deref(),
            match_policy: $hook.match_policy.as_deref(),
            timeout: $hook.timeout_seconds,
            conditions: list(&$hook.match_conditions),
            rules: convert_via_json(&list(&$hook.rules)),
            namespaces: $hook.namespace_selector.as_ref(),
            objects: $hook.object_selector.as_ref(),
        }
    };
}

/// Returns the values of `sideEffects` that are allowed when a webhook configuration is updated.
/// `old` yields the `sideEffects` of each stored webhook.
///
/// Normally, only `None` and `NoneOnDryRun` are allowed. But if a stored webhook already has
/// another value, all values are allowed.
pub(super) fn allowed_side_effects_on_update<'a>(
    mut old: impl Iterator<Item = &'a str>,
) -> &'static [&'static str] {
    if old.all(|effects| NO_SIDE_EFFECTS.contains(&effects)) {
        NO_SIDE_EFFECTS
    } else {
        ANY_SIDE_EFFECTS
    }
}

pub(super) fn check_validating_webhooks(
    errors: &mut Errors,
    configuration: &ValidatingWebhookConfiguration,
    effects: &[&str],
) {
    let mut seen = HashSet::new();
    for (index, hook) in list(&configuration.webhooks).iter().enumerate() {
        validate_webhook(errors, &shared!(hook), &mut seen, &WEBHOOKS.index(index), effects);
    }
}

pub(super) fn check_mutating_webhooks(
    errors: &mut Errors,
    configuration: &MutatingWebhookConfiguration,
    effects: &[&str],
) {
    let mut seen = HashSet::new();
    for (index, hook) in list(&configuration.webhooks).iter().enumerate() {
        let path = WEBHOOKS.index(index);
        let policy = hook.reinvocation_policy.as_deref();
        errors.one_of(&path.child("reinvocationPolicy"), policy, &["IfNeeded", "Never"]);
        validate_webhook(errors, &shared!(hook), &mut seen, &path, effects);
    }
}

fn validate_webhook<'a>(
    errors: &mut Errors,
    hook: &CommonWebhookFields<'a>,
    seen_names: &mut HashSet<&'a str>,
    path: &Path<'_>,
    allowed_effects: &[&str],
) {
    let name_path = path.child("name");
    if hook.name.is_empty() {
        errors.required(&name_path, "");
    } else {
        errors.check_format(&name_path, hook.name, names::dns1123_subdomain);
        if hook.name.split('.').count() < 3 {
            let detail = "should be a domain with at least three segments separated by dots";
            errors.invalid(&name_path, hook.name, detail);
        }
        if !seen_names.insert(hook.name) {
            errors.duplicate(&name_path, hook.name);
        }
    }
    validate_review_versions(errors, hook.review_versions, &path.child("admissionReviewVersions"));
    label_selector(errors, hook.namespaces, &path.child("namespaceSelector"));
    label_selector(errors, hook.objects, &path.child("objectSelector"));
    let effects_path = path.child("sideEffects");
    errors.required_one_of(&effects_path, Some(hook.side_effects), allowed_effects);
    errors.one_of(&path.child("failurePolicy"), hook.failure_policy, &["Fail", "Ignore"]);
    errors.one_of(&path.child("matchPolicy"), hook.match_policy, &["Equivalent", "Exact"]);
    if let Some(seconds) = hook.timeout
        && !(1..=30).contains(&seconds)
    {
        let detail = "the timeout value must be between 1 and 30 seconds";
        errors.invalid(&path.child("timeoutSeconds"), seconds, detail);
    }
    validate_webhook_client_config(errors, hook.client, &path.child("clientConfig"));
    validate_each(errors, &hook.rules, &path.child("rules"), validate_rule);
    validate_match_conditions(errors, hook.conditions, false, &path.child("matchConditions"));
}

pub(super) static PRINTER: Printer = Printer {
    columns: &[NAME, Column::integer("Webhooks", "Number of webhooks."), AGE],
    row: |object, now| {
        vec![table::name(object), items(&object["webhooks"]).len().into(), table::age(object, now)]
    },
};
