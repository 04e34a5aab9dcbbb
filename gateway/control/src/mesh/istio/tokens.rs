//! Translates RequestAuthentications.
//!
//! An application may trust a token or a header that it takes for verified, so a field that is
//! not obeyed closes the selected pods.

use std::sync::Arc;

use serde_json::{Value, json};
use skiff_api::untyped::Place as _;
use skiff_gateway::table::traffic::translate;
use skiff_gateway::table::{ConfigResult, Policy};

use super::fields::Report;
use super::targets::{CLOSED, Guard};
use crate::isolation::Isolation;
use crate::json::Json as _;
use crate::memo::Reader;

pub(super) fn plan(
    reader: &Reader<'_>,
    isolation: &Isolation,
    spec: &Value,
    report: &mut Report,
) -> Guard {
    let mut issuers = Vec::new();
    let mut is_valid = true;
    for (index, rule) in spec["jwtRules"].list().iter().enumerate() {
        let path = format!("spec.jwtRules[{index}]");
        report.ignore(&format!("{path}.timeout"));
        if rule["forwardOriginalToken"] == false {
            report.unsupported(&format!("{path}.forwardOriginalToken false"), "the pod gets it");
        }
        let issuer = issuer(reader, isolation, rule);
        is_valid &= issuer.is_ok();
        issuers.extend(issuer.map_err(|error| report.invalid(&path, &error.message, CLOSED)));
    }
    let mut policy = Policy::default();
    policy.traffic_mut().access.issuers = issuers;
    Guard::new(reader, spec, is_valid.then_some(policy), report)
}

/// Joins the policies of one pod, since a token needs only one of their issuers.
pub(super) fn merge(mut policies: Vec<Arc<Policy>>) -> Vec<Arc<Policy>> {
    if policies.iter().filter(|it| !issuers(it).is_empty()).count() > 1 {
        let parts = Vec::from_iter(policies.extract_if(.., |it| !issuers(it).is_empty()));
        let name = Vec::from_iter(parts.iter().map(|part| &*part.name)).join(", ");
        let mut joined = Policy { name, ..Policy::default() };
        joined.traffic_mut().access.issuers =
            parts.iter().flat_map(|part| issuers(part)).cloned().collect();
        policies.push(Arc::new(joined));
    }
    policies
}

fn issuers(policy: &Policy) -> &[Policy] {
    policy.traffic.as_ref().map_or(&[], |traffic| &traffic.access.issuers)
}

fn issuer(reader: &Reader<'_>, isolation: &Isolation, rule: &Value) -> ConfigResult<Policy> {
    let mut jwt = json!({"issuer": rule["issuer"], "audiences": rule["audiences"]});
    match (rule.get("jwksUri"), rule.get("jwks")) {
        (Some(url), None) => jwt.put(&["jwksURL"], url.clone()),
        (None, Some(_)) => jwt.put(&["configMapRef", "name"], "jwks"),
        _ => return Err("set one of jwksUri and jwks".into()),
    }
    let keys = |_: &str, _: &str| Some([("jwks.json".into(), rule["jwks"].text().into())].into());
    let mut policy = translate(&reader.subject.namespace, "", &json!({"jwt": jwt}), &keys);
    for server in policy.traffic.iter().flat_map(|traffic| traffic.servers()) {
        isolation.restrict(reader, server, None)?;
    }
    match policy.invalid.take() {
        None => Ok(policy),
        Some(_) if rule["jwks"].is_string() => Err("jwks is no key set with a usable key".into()),
        Some(error) => Err(error.into()),
    }
}
