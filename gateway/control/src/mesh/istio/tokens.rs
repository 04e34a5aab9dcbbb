//! Translates Istio's RequestAuthentications into mesh policies that verify JSON Web Tokens.
//!
//! An application may trust a token or a header because it assumes that the mesh has verified it.
//! So if a RequestAuthentication has a field that the mesh does not support, the selected pods
//! reject all connections and requests. The exceptions are `timeout` and `forwardOriginalToken`,
//! which only cause a warning.

use std::sync::Arc;

use serde_json::json;
use skiff_api::untyped::Place as _;
use skiff_gateway_dataplane::table::policy::translate;
use skiff_gateway_dataplane::table::{ConfigResult, Policy};

use super::fields::WarningCollector;
use super::targets::{AccessPolicyForSelectedPods, PODS_REFUSE_EVERYTHING};
use crate::isolation::{NamespaceIsolation, Purpose};
use crate::memo::Reader;
use crate::policies::LastKnownServiceSelectors;
use crate::resources::Object;
use crate::resources::istio::security::{JwtRule, RequestAuthenticationSpec};

pub(super) fn plan_request_authentication(
    reader: &Reader<'_>,
    last_selectors: &LastKnownServiceSelectors,
    isolation: &NamespaceIsolation,
    object: &Object<RequestAuthenticationSpec>,
    report: &mut WarningCollector,
) -> AccessPolicyForSelectedPods {
    report.count_as_unknown(&object.wrong_types);
    let mut issuers = Vec::new();
    let mut is_valid = true;
    for (index, rule) in object.spec.jwt_rules.iter().enumerate() {
        let path = format!("spec.jwtRules[{index}]");
        report.report_as_ignored(&format!("{path}.timeout"));
        if rule.forward_original_token == Some(false) {
            report.add_unsupported_field(
                &format!("{path}.forwardOriginalToken false"),
                "the pod still receives the token",
            );
        }
        let issuer = translate_jwt_rule(reader, isolation, rule);
        is_valid &= issuer.is_ok();
        issuers.extend(issuer.map_err(|error| {
            report.add_invalid_field(&path, &error.message, PODS_REFUSE_EVERYTHING)
        }));
    }
    let mut policy = Policy::default();
    policy.access.issuers = issuers;
    AccessPolicyForSelectedPods::new(
        reader,
        last_selectors,
        &object.raw_spec,
        is_valid.then_some(policy),
        report,
    )
}

/// A pod may have several policies with token issuers. This function merges them into one policy,
/// because a token has to match only one of all these issuers.
pub(super) fn merge_token_issuers(mut policies: Vec<Arc<Policy>>) -> Vec<Arc<Policy>> {
    if policies.iter().filter(|policy| !token_issuers_of(policy).is_empty()).count() > 1 {
        let parts =
            Vec::from_iter(policies.extract_if(.., |policy| !token_issuers_of(policy).is_empty()));
        let name = Vec::from_iter(parts.iter().map(|part| &*part.name)).join(", ");
        let mut joined = Policy { name, ..Policy::default() };
        joined.access.issuers =
            parts.iter().flat_map(|part| token_issuers_of(part)).cloned().collect();
        policies.push(Arc::new(joined));
    }
    policies
}

fn token_issuers_of(policy: &Policy) -> &[Policy] {
    &policy.access.issuers
}

fn translate_jwt_rule(
    reader: &Reader<'_>,
    isolation: &NamespaceIsolation,
    rule: &JwtRule,
) -> ConfigResult<Policy> {
    let mut jwt = json!({"audiences": rule.audiences});
    if let Some(issuer) = &rule.issuer {
        jwt.put(&["issuer"], issuer.as_str());
    }
    match (&rule.jwks_uri, &rule.jwks) {
        (Some(url), None) => jwt.put(&["jwksURL"], url.as_str()),
        (None, Some(_)) => jwt.put(&["configMapRef", "name"], "jwks"),
        _ => return Err("set one of jwksUri and jwks".into()),
    }
    let key_set = rule.jwks.as_deref().unwrap_or_default();
    let keys = |_: &str, _: &str| Some([("jwks.json".into(), key_set.into())].into());
    let mut policy = translate(&reader.subject.namespace, "", &json!({"jwt": jwt}), &keys);
    for server in policy.servers() {
        isolation.add_address_check(reader, server, None, Purpose::Authentication)?;
    }
    match policy.invalid.take() {
        None => Ok(policy),
        Some(_) if rule.jwks.is_some() => {
            Err("jwks is not a JSON Web Key Set with a usable key".into())
        }
        Some(error) => Err(error),
    }
}
