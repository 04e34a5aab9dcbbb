//! The kind MutatingWebhookConfiguration, which registers admission webhooks that may change
//! objects.

use k8s_openapi::api::admissionregistration::v1::MutatingWebhookConfiguration;

use super::ADMISSION;
use super::webhook::{
    NO_SIDE_EFFECTS, PRINTER, allowed_side_effects_on_update, check_mutating_webhooks,
    set_mutating_webhook_defaults,
};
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
        default: Some(set_mutating_webhook_defaults),
        rules: Rules::GENERATION,
        printer: &PRINTER,
        ..Typed::with_validation()
    },
    ..ADMISSION
};

impl Validate for MutatingWebhookConfiguration {
    const META: MetaRules = super::META;

    fn validate(errors: &mut Errors, configuration: &Self) {
        check_mutating_webhooks(errors, configuration, NO_SIDE_EFFECTS);
    }

    fn validate_update(errors: &mut Errors, new: &Self, old: &Self, _: Part) {
        let old_effects = list(&old.webhooks).iter().map(|hook| hook.side_effects.as_str());
        let effects = allowed_side_effects_on_update(old_effects);
        check_mutating_webhooks(errors, new, effects);
    }
}
