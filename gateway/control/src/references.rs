//! Follows references to other objects. This module checks ReferenceGrants, and loads certificates
//! and CA bundles.

use serde_json::json;
use skiff_api::gateway::grant::Grant;
use skiff_api::reasons;
use skiff_gateway_dataplane::table::{Certificate, ConfigResult, Within as _, invalid};

use crate::kind::{Kind, ObjectKey};
use crate::memo::Reader;
use crate::problem::Problem;
use crate::resources::Reference;
use crate::resources::gateway::ReferenceGrant;

/// Returns the key of the object that `reference` points to. If the object's kind is not in
/// `kinds`, the result is a problem with the reason `wrong_kind`.
pub(crate) fn resolve_supported_reference(
    from: &ObjectKey,
    reference: &Reference,
    kinds: &[Kind],
    wrong_kind: &'static str,
) -> Result<ObjectKey, Problem> {
    from.resolve_reference(reference, kinds).ok_or_else(|| {
        let names = Vec::from_iter(kinds.iter().map(|kind| kind.name())).join(" or ");
        Problem::new(
            wrong_kind,
            format!(
                "kind {} of group {} is not supported; use a {names}",
                json!(reference.kind),
                json!(reference.group)
            ),
        )
    })
}

/// Returns the key of the object that `reference` points to. The object's kind must be in `kinds`,
/// and `from` must be allowed to use the object. A reference into another namespace needs a
/// ReferenceGrant.
pub(crate) fn resolve_permitted_reference(
    reader: &Reader<'_>,
    from: &ObjectKey,
    reference: &Reference,
    kinds: &[Kind],
    wrong_kind: &'static str,
) -> Result<ObjectKey, Problem> {
    let to = resolve_supported_reference(from, reference, kinds, wrong_kind)?;
    let allows_reference = |grant: &ReferenceGrant| {
        Grant::from_spec(&grant.raw_spec)
            .permits(&from.to_reference_object(), &to.to_reference_object())
    };
    if to.namespace == from.namespace
        || reader.list(Kind::ReferenceGrant, &to.namespace).iter().any(allows_reference)
    {
        return Ok(to);
    }
    Err(Problem::new(
        reasons::REF_NOT_PERMITTED,
        format!("{from} may not use {to}; create a ReferenceGrant in namespace {}", to.namespace),
    ))
}

/// Loads the TLS certificate and its private key from a Secret.
pub(crate) fn certificate_in_secret(
    reader: &Reader<'_>,
    secret: &ObjectKey,
) -> ConfigResult<Certificate> {
    let chain = reader.decoded_entry(secret, "tls.crt")?;
    let key = reader.decoded_entry(secret, "tls.key")?;
    Certificate::from_pem(&chain, &key).within(secret)
}

/// Loads the certificate that `reference` points to. Every problem gets the reason
/// `invalid_reason`, except for a missing ReferenceGrant.
pub(crate) fn referenced_certificate(
    reader: &Reader<'_>,
    from: &ObjectKey,
    reference: &Reference,
    invalid_reason: &'static str,
) -> Result<Certificate, Problem> {
    let secret =
        resolve_permitted_reference(reader, from, reference, &[Kind::Secret], invalid_reason)?;
    certificate_in_secret(reader, &secret).map_err(|error| Problem::new(invalid_reason, error))
}

/// Loads the CA certificates of `caCertificateRefs`. Returns the joined PEM text of all valid
/// references, and the problem of the first invalid reference.
pub(crate) fn load_ca_bundle(
    reader: &Reader<'_>,
    from: &ObjectKey,
    references: &[Reference],
    wrong_kind: &'static str,
) -> (Vec<u8>, Option<Problem>) {
    let read = |reference: &Reference| {
        let key = resolve_permitted_reference(
            reader,
            from,
            reference,
            &[Kind::ConfigMap, Kind::Secret],
            wrong_kind,
        )?;
        let problem = |error| Problem::new("InvalidCACertificateRef", error);
        let pem = reader.decoded_entry(&key, "ca.crt").map_err(problem)?;
        if skiff_gateway_dataplane::table::has_authority(&pem) {
            Ok(pem)
        } else {
            Err(problem(invalid!("ca.crt of {key} is not a PEM certificate")))
        }
    };
    let mut bundle = Vec::new();
    let mut first_problem = None;
    for reference in references {
        match read(reference) {
            Ok(pem) => bundle.extend(pem.into_iter().chain(*b"\n")),
            Err(problem) => _ = first_problem.get_or_insert(problem),
        }
    }
    (bundle, first_problem)
}
