//! The kind ValidatingWebhookConfiguration, which registers admission webhooks that accept or
//! reject requests.

use k8s_openapi::api::admissionregistration::v1::ValidatingWebhookConfiguration;

use super::ADMISSION;
use super::webhook::{
    NO_SIDE_EFFECTS, PRINTER, allowed_side_effects_on_update, check_validating_webhooks,
    set_validating_webhook_defaults,
};
use crate::catalogue::{Part, Resource, Rules, Typed, Validate};
use crate::field::{Errors, list};
use crate::validation::MetaRules;

pub(crate) const ENTRY: Resource = Resource {
    kind: "ValidatingWebhookConfiguration",
    plural: "validatingwebhookconfigurations",
    singular: "validatingwebhookconfiguration",
    categories: &["api-extensions"],
    namespaced: false,
    behaviour: &Typed::<ValidatingWebhookConfiguration> {
        default: Some(set_validating_webhook_defaults),
        rules: Rules::GENERATION,
        printer: &PRINTER,
        ..Typed::with_validation()
    },
    ..ADMISSION
};

impl Validate for ValidatingWebhookConfiguration {
    const META: MetaRules = super::META;

    fn validate(errors: &mut Errors, configuration: &Self) {
        check_validating_webhooks(errors, configuration, NO_SIDE_EFFECTS);
    }

    fn validate_update(errors: &mut Errors, new: &Self, old: &Self, _: Part) {
        let old_effects = list(&old.webhooks).iter().map(|hook| hook.side_effects.as_str());
        let effects = allowed_side_effects_on_update(old_effects);
        check_validating_webhooks(errors, new, effects);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::kinds::testing::Kind;

    #[test]
    fn validation() {
        let kind = Kind::<ValidatingWebhookConfiguration> {
            minimal: json!({"metadata": {"name": "w"}, "webhooks": [{
                "name": "a.example.com",
                "clientConfig": {"service": {"namespace": "n", "name": "s"}},
                "sideEffects": "None",
                "admissionReviewVersions": ["v1"],
                "rules": [{"operations": ["CREATE"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["pods"]}],
            }]}),
            default: set_validating_webhook_defaults,
        };
        let url = |url: &str| json!({"url": url});
        kind.assert_create_cases(&[
            ("/webhooks/0/name", json!("short"), &["webhooks[0].name: Invalid: should be a domain with at least three segments"]),
            ("/webhooks/0/sideEffects", json!("Some"), &["webhooks[0].sideEffects: NotSupported"]),
            ("/webhooks/0/timeoutSeconds", json!(31), &["webhooks[0].timeoutSeconds: Invalid: the timeout value must be between 1 and 30 seconds"]),
            ("/webhooks/0/admissionReviewVersions", json!(["v9"]), &["webhooks[0].admissionReviewVersions: Invalid: must include at least one of"]),
            ("/webhooks/0/clientConfig", json!({}), &["webhooks[0].clientConfig: Required: exactly one of url or service is required"]),
            ("/webhooks/0/clientConfig", url("https://example.com/hook"), &[]),
            ("/webhooks/0/clientConfig", url("http://example.com"), &["webhooks[0].clientConfig.url: Invalid: 'https' is the only allowed URL scheme"]),
            ("/webhooks/0/clientConfig", url("https://u@example.com/?q#f"), &[
                "webhooks[0].clientConfig.url: Invalid: user information",
                "webhooks[0].clientConfig.url: Invalid: fragments",
                "webhooks[0].clientConfig.url: Invalid: query parameters",
            ]),
            ("/webhooks/0/rules/0/operations", json!(["*", "CREATE"]), &["webhooks[0].rules[0].operations: Invalid: if '*' is present"]),
            ("/webhooks/0/rules/0/operations", json!(["LOOK"]), &["webhooks[0].rules[0].operations[0]: NotSupported"]),
            ("/webhooks/0/rules/0/resources", json!([]), &["webhooks[0].rules[0].resources: Required"]),
            ("/webhooks/0/matchConditions", json!([{"name": "a", "expression": ""}]), &["webhooks[0].matchConditions[0].expression: Required"]),
        ]);
        kind.assert_update_cases(
            Part::Main,
            &[(
                "/webhooks/0/failurePolicy",
                json!("Maybe"),
                &["webhooks[0].failurePolicy: NotSupported"],
            )],
        );
    }
}
