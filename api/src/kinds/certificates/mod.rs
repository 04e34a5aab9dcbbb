//! The kind CertificateSigningRequest, which lets a client request a certificate. The object also
//! records whether the request was approved.

#[cfg(test)]
mod tests;

use std::collections::HashSet;

use k8s_openapi::api::certificates::v1::{
    CertificateSigningRequest, CertificateSigningRequestCondition, CertificateSigningRequestSpec,
    CertificateSigningRequestStatus,
};
use serde_json::Value;

use crate::catalogue::subresources::{STATUS_VERBS, new_subresource, status_subresource};
use crate::catalogue::{Part, Resource, Rules, Typed, Validate};
use crate::conditions;
use crate::field::{Errors, IMMUTABLE, Path, SPEC, json, list, or_default};
use crate::table::{self, AGE, Column, NAME, NONE, Printer};
use crate::validation::{MetaRules, condition, names};

/// The shortest certificate lifetime that a client may request, in seconds.
const MIN_EXPIRATION_SECONDS: i32 = 600;

/// The maximum length of a signer's name. It leaves room for a name of the form
/// `DOMAIN/NAMESPACE.NAME`.
const MAX_SIGNER_NAME_LENGTH: usize = 571;

pub(crate) const ENTRIES: &[Resource] = &[ENTRY];

const ENTRY: Resource = Resource {
    group: "certificates.k8s.io",
    kind: "CertificateSigningRequest",
    plural: "certificatesigningrequests",
    singular: "certificatesigningrequest",
    short_names: &["csr"],
    namespaced: false,
    subresources: &[
        new_subresource(
            "approval",
            "CertificateSigningRequest",
            "certificates.k8s.io",
            "v1",
            STATUS_VERBS,
        ),
        status_subresource("CertificateSigningRequest", "certificates.k8s.io", "v1"),
    ],
    behaviour: &Typed::<CertificateSigningRequest> {
        rules: Rules { fixed_spec: true, ..Rules::STATUS },
        printer: &PRINTER,
        selectable: &["spec.signerName"],
        ..Typed::with_validation()
    },
    ..Resource::BASE
};

/// Copies the stored `Approved` or `Denied` condition over the same condition in `new`. A signer
/// then cannot change the condition's content when it writes the status.
pub(crate) fn preserve_approval_condition(new: &mut Value, old: &Value) {
    let new_conditions = new.pointer_mut("/status/conditions").and_then(Value::as_array_mut);
    let is_decision =
        |condition: &&Value| condition["type"] == "Approved" || condition["type"] == "Denied";
    let Some(decision) = conditions::of(&old["status"]).iter().find(is_decision) else { return };
    if let Some(new_decision) =
        new_conditions.into_iter().flatten().find(|condition| condition["type"] == decision["type"])
    {
        new_decision.clone_from(decision);
    }
}

impl Validate for CertificateSigningRequest {
    const META: MetaRules = MetaRules::cluster(names::path_segment_name);

    fn validate(errors: &mut Errors, request: &Self) {
        validate_spec(errors, &request.spec);
    }

    /// Validates an update of a CertificateSigningRequest. The spec is immutable, and an approval
    /// or denial cannot be undone.
    fn validate_update(errors: &mut Errors, new: &Self, old: &Self, part: Part) {
        if new.spec != old.spec {
            errors.invalid(&SPEC, json(&new.spec), IMMUTABLE);
        }
        let new = or_default(&new.status);
        let old = or_default(&old.status);
        let new_conditions = list(&new.conditions);
        let old_conditions = list(&old.conditions);
        validate_final_conditions(errors, new_conditions, old_conditions, part);
        validate_conditions(errors, new_conditions);
        if issued_certificate(&old).is_some()
            && issued_certificate(&new) != issued_certificate(&old)
        {
            let detail = "updates may not modify existing certificate data";
            errors.forbidden(&Path::root("status.certificate"), detail);
        }
    }
}

fn validate_spec(errors: &mut Errors, spec: &CertificateSigningRequestSpec) {
    // Only the PEM header is checked here. The API server parses the whole request and verifies its
    // signature.
    if !String::from_utf8_lossy(&spec.request.0).contains("-----BEGIN CERTIFICATE REQUEST-----") {
        let detail = "PEM block type must be CERTIFICATE REQUEST";
        errors.invalid(&SPEC.child("request"), json(&spec.request), detail);
    }
    validate_key_usages(errors, list(&spec.usages), &SPEC.child("usages"));
    validate_signer_name(errors, &spec.signer_name, &SPEC.child("signerName"));
    if let Some(seconds) = spec.expiration_seconds
        && seconds < MIN_EXPIRATION_SECONDS
    {
        let detail = "may not specify a duration less than 600 seconds (10 minutes)";
        errors.invalid(&SPEC.child("expirationSeconds"), seconds, detail);
    }
}

fn validate_key_usages(errors: &mut Errors, usages: &[String], path: &Path<'_>) {
    const KNOWN: [&str; 23] = [
        "any",
        "cert sign",
        "client auth",
        "code signing",
        "content commitment",
        "crl sign",
        "data encipherment",
        "decipher only",
        "digital signature",
        "email protection",
        "encipher only",
        "ipsec end system",
        "ipsec tunnel",
        "ipsec user",
        "key agreement",
        "key encipherment",
        "microsoft sgc",
        "netscape sgc",
        "ocsp signing",
        "s/mime",
        "server auth",
        "signing",
        "timestamping",
    ];
    if usages.is_empty() {
        errors.required(path, "usages must contain at least one value");
    }
    let mut seen = HashSet::new();
    for (index, usage) in usages.iter().enumerate() {
        let path = path.index(index);
        errors.one_of(&path, Some(usage), &KNOWN);
        if !seen.insert(usage) {
            errors.duplicate(&path, usage.as_str());
        }
    }
}

fn validate_signer_name(errors: &mut Errors, signer: &str, path: &Path<'_>) {
    if signer.is_empty() {
        return errors.required(path, "");
    }
    if signer == "kubernetes.io/legacy-unknown" {
        let detail = "the legacy signerName is not allowed via this API version";
        return errors.invalid(path, signer, detail);
    }
    if signer.len() > MAX_SIGNER_NAME_LENGTH {
        return errors.too_long(path, MAX_SIGNER_NAME_LENGTH);
    }
    match signer.split_once('/').filter(|(_, name)| !name.contains('/')) {
        None => {
            let detail = "must be a fully qualified domain and path of the form \
                          'example.com/signer-name'";
            errors.invalid(path, signer, detail);
        }
        Some((domain, name)) => {
            errors.check_max_bytes(path, domain.len(), 253);
            let domain_problems = domain.split('.').flat_map(names::dns1123_label);
            let problems =
                domain_problems.chain(name.split('.').flat_map(names::dns1123_subdomain));
            errors.invalid_each(path, signer, problems.take(1).collect());
            if !domain.contains('.') {
                let detail = "should be a domain with at least two segments separated by dots";
                errors.invalid(path, signer, detail);
            }
        }
    }
}

/// Rejects the removal of an `Approved`, `Denied` or `Failed` condition. `Approved` and `Denied`
/// can be added only through the subresource `approval`, which needs a separate permission.
/// `Failed` can also be added through the subresource `status`.
fn validate_final_conditions(
    errors: &mut Errors,
    new_conditions: &[CertificateSigningRequestCondition],
    old_conditions: &[CertificateSigningRequestCondition],
    part: Part,
) {
    let path = Path::root("status.conditions");
    for kind in ["Approved", "Denied", "Failed"] {
        match (has_condition(old_conditions, kind), has_condition(new_conditions, kind)) {
            (true, false) => {
                let detail = format!("updates may not remove a condition of type {kind:?}");
                errors.forbidden(&path, detail);
            }
            (false, true) if kind != "Failed" && part != Part::Other("approval") => {
                let detail = format!("updates may not add a condition of type {kind:?}");
                errors.forbidden(&path, detail);
            }
            _ => {}
        }
    }
}

fn validate_conditions(errors: &mut Errors, conditions: &[CertificateSigningRequestCondition]) {
    let path = Path::root("status.conditions");
    if has_condition(conditions, "Approved") && has_condition(conditions, "Denied") {
        let detail = "Approved and Denied conditions are mutually exclusive";
        errors.invalid(&path, json(conditions), detail);
    }
    let mut seen = HashSet::new();
    for (index, condition) in conditions.iter().enumerate() {
        let path = path.index(index);
        errors.check_not_empty(&condition.type_, &path.child("type"));
        let status = condition.status.as_str();
        let is_final = matches!(condition.type_.as_str(), "Approved" | "Denied" | "Failed");
        let supported: &[&str] = if is_final { &["True"] } else { condition::STATUSES };
        errors.required_one_of(&path.child("status"), Some(status), supported);
        if !seen.insert(&condition.type_) {
            errors.duplicate(&path.child("type"), condition.type_.as_str());
        }
    }
}

fn has_condition(conditions: &[CertificateSigningRequestCondition], kind: &str) -> bool {
    conditions::find(conditions, kind).is_some()
}

/// Returns the issued certificate, or `None` if `status.certificate` is missing or empty.
fn issued_certificate(status: &CertificateSigningRequestStatus) -> Option<&[u8]> {
    status.certificate.as_ref().map(|bytes| bytes.0.as_slice()).filter(|bytes| !bytes.is_empty())
}

static PRINTER: Printer = Printer {
    columns: &[
        NAME,
        AGE,
        Column::text("SignerName", "Who shall sign."),
        Column::text("Requestor", "Who asks."),
        Column::text("RequestedDuration", "How long the certificate shall be valid."),
        Column::text("Condition", "What has become of it."),
    ],
    row: |object, now| {
        let spec = &object["spec"];
        let duration = spec["expirationSeconds"]
            .as_i64()
            .map_or_else(|| NONE.to_owned(), table::human_duration);
        vec![
            table::name(object),
            table::age(object, now),
            table::text_or(&spec["signerName"], NONE).into(),
            table::text_or(&spec["username"], "").into(),
            duration.into(),
            format_request_status(object).into(),
        ]
    },
};

fn format_request_status(request: &Value) -> String {
    let has_condition_type = |kind: &str| table::condition(request, kind).is_some();
    let mut parts = Vec::new();
    match (has_condition_type("Approved"), has_condition_type("Denied")) {
        (_, true) => parts.push("Denied"),
        (true, false) => parts.push("Approved"),
        (false, false) => parts.push("Pending"),
    }
    if has_condition_type("Failed") {
        parts.push("Failed");
    }
    if !table::text_or(&request["status"]["certificate"], "").is_empty() {
        parts.push("Issued");
    }
    parts.join(",")
}
