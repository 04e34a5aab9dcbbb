//! MutatingWebhookConfiguration: webhooks that may change objects.

use k8s_openapi::api::admissionregistration::v1::MutatingWebhookConfiguration;

use super::ADMISSION;
use super::webhook::{NO_EFFECTS, PRINTER, allowed_effects, default_mutating, mutating_webhooks};
use crate::catalogue::{Part, Resource, Rules, Typed, Validate};
use crate::field::{Errors, list};
use crate::validation::MetaRules;

pub(crate) const ENTRY: Resource = Resource {
    kind: "MutatingWebhookConfiguration",
    plural: "mutatingwebhookconfigurations",
    singular: "mutatingwebhookconfiguration",
    categories: &["api-extensions"],
    namespaced: false,
    behaviour: &Typed::<MutatingWebhookConfiguration> {
        default: Some(default_mutating),
        rules: Rules::GENERATION,
        printer: &PRINTER,
        ..Typed::validated()
    },
    ..ADMISSION
};

impl Validate for MutatingWebhookConfiguration {
    const META: MetaRules = super::META;

    fn validate(errors: &mut Errors, configuration: &Self) {
        mutating_webhooks(errors, configuration, NO_EFFECTS);
    }

    fn validate_update(errors: &mut Errors, new: &Self, old: &Self, _: Part) {
        let old_effects = list(&old.webhooks).iter().map(|hook| hook.side_effects.as_str());
        let effects = allowed_effects(old_effects);
        mutating_webhooks(errors, new, effects);
    }
}
