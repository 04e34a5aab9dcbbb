//! References to other objects: ReferenceGrants, certificates and CA bundles.

use serde_json::Value;
use skiff_api::gateway::references::permits;
use skiff_api::reasons;
use skiff_gateway::table::{Certificate, ConfigResult, Within as _, invalid};

use crate::json::Json as _;
use crate::kind::{Key, Kind};
use crate::memo::Reader;
use crate::problem::Problem;

/// The target of a reference, if it is one of `kinds`.
pub(crate) fn supported(
    from: &Key,
    reference: &Value,
    kinds: &[Kind],
    wrong_kind: &'static str,
) -> Result<Key, Problem> {
    from.target(reference, kinds).ok_or_else(|| {
        let names = Vec::from_iter(kinds.iter().map(|kind| kind.name())).join(" or ");
        Problem::new(
            wrong_kind,
            format!(
                "kind {} of group {} is not supported; use a {names}",
                reference["kind"], reference["group"]
            ),
        )
    })
}

/// The target of a reference, if it is one of `kinds` and `from` may use it.
pub(crate) fn permitted(
    reader: &Reader<'_>,
    from: &Key,
    reference: &Value,
    kinds: &[Kind],
    wrong_kind: &'static str,
) -> Result<Key, Problem> {
    let to = supported(from, reference, kinds, wrong_kind)?;
    let grants = |grant: &Value| permits(&grant["spec"], &from.object(), &to.object());
    if to.namespace == from.namespace
        || reader.list(Kind::ReferenceGrant, &to.namespace).iter().any(grants)
    {
        return Ok(to);
    }
    Err(Problem::new(
        reasons::REF_NOT_PERMITTED,
        format!("{from} may not use {to}; create a ReferenceGrant in namespace {}", to.namespace),
    ))
}

/// The certificate and key in a Secret.
pub(crate) fn certificate(reader: &Reader<'_>, secret: &Key) -> ConfigResult<Certificate> {
    let chain = reader.entry(secret, "tls.crt")?;
    let key = reader.entry(secret, "tls.key")?;
    Certificate::from_pem(&chain, &key).within(secret)
}

/// The certificate behind a reference. `invalid` is the reason for all but a missing grant.
pub(crate) fn referenced_certificate(
    reader: &Reader<'_>,
    from: &Key,
    reference: &Value,
    invalid: &'static str,
) -> Result<Certificate, Problem> {
    let secret = permitted(reader, from, reference, &[Kind::Secret], invalid)?;
    certificate(reader, &secret).map_err(|error| Problem::new(invalid, error))
}

/// The PEM of all valid `caCertificateRefs`, and the problem of the first invalid one.
pub(crate) fn ca_bundle(
    reader: &Reader<'_>,
    from: &Key,
    references: &Value,
    wrong_kind: &'static str,
) -> (Vec<u8>, Option<Problem>) {
    let read = |reference| {
        let key = permitted(reader, from, reference, &[Kind::ConfigMap, Kind::Secret], wrong_kind)?;
        let problem = |error| Problem::new("InvalidCACertificateRef", error);
        let pem = reader.entry(&key, "ca.crt").map_err(problem)?;
        if skiff_gateway::table::has_authority(&pem) {
            Ok(pem)
        } else {
            Err(problem(invalid!("ca.crt of {key} is not a PEM certificate")))
        }
    };
    let mut bundle = Vec::new();
    let mut first_problem = None;
    for reference in references.list() {
        match read(reference) {
            Ok(pem) => bundle.extend(pem.into_iter().chain([b'\n'])),
            Err(problem) => _ = first_problem.get_or_insert(problem),
        }
    }
    (bundle, first_problem)
}
