//! Admission plug-ins for CertificateSigningRequests. They do the work of Kubernetes'
//! CertificateSubjectRestriction, CertificateApproval and CertificateSigning.
//!
//! They also record who made a signing request, and validate its X.509 contents. The validation in
//! the catalogue of kinds cannot parse X.509.

use jiff::Timestamp;
use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use serde_json::{Value, json};
use skiff_api::conditions;
use skiff_api::untyped::Place as _;
use skiff_http::x509::{self, RequestError, SigningRequest};

use crate::admission::{Attributes, Operation, Plugin};
use crate::authz::node::node_name;
use crate::error::{ApiError, invalid_field};
use crate::request::user::MASTERS;

const GROUP: &str = "certificates.k8s.io";
const RESOURCE: &str = "certificatesigningrequests";
const API_CLIENT_SIGNER: &str = "kubernetes.io/kube-apiserver-client";
const NODE_SIGNERS: [&str; 2] =
    ["kubernetes.io/kube-apiserver-client-kubelet", "kubernetes.io/kubelet-serving"];

/// Records the requesting user in a new CertificateSigningRequest. Signers trust these fields, so
/// any values that the client has sent are overwritten.
pub(crate) struct CertificateRequester;

impl Plugin for CertificateRequester {
    fn mutate(&self, request: &Attributes<'_>, object: &mut Value) -> Result<(), ApiError> {
        if !request.creates(GROUP, RESOURCE) {
            return Ok(());
        }
        let user = request.user;
        let spec = object.place(&["spec"]);
        spec.put(&["username"], json!(user.name));
        spec.put(&["uid"], json!(user.uid));
        spec.put(&["groups"], json!(user.groups));
        spec.put(&["extra"], json!(user.extra));
        // Remove the fields that are empty. Stored objects have no empty fields, and
        // `kubectl apply` would see such a field as a change.
        if let Some(spec) = spec.as_object_mut() {
            spec.retain(|name, _| match name.as_str() {
                "uid" => !user.uid.is_empty(),
                "extra" => !user.extra.is_empty(),
                _ => true,
            });
        }
        Ok(())
    }

    fn validate(&self, request: &Attributes<'_>, object: &Value) -> Result<(), ApiError> {
        if !request.creates(GROUP, RESOURCE) {
            return Ok(());
        }
        let CertificateSigningRequest { spec, .. } = request.decode(object)?;
        let subject = match SigningRequest::from_pem(&spec.request.0) {
            Ok(parsed) => parsed.subject,
            // The request uses an algorithm that Skiff's signers do not support. Accept the
            // request, because another signer may support it.
            Err(RequestError::Unsupported) => return Ok(()),
            Err(error) => {
                return Err(invalid_field_error(
                    request,
                    "spec.request",
                    json!(spec.request),
                    error.to_string(),
                ));
            }
        };
        // An administrator who approves a node's request sees the requester's name, but not the
        // certificate's subject. So a node may only request a certificate for its own name.
        let user = &request.user.name;
        if node_name(request.user).is_some()
            && NODE_SIGNERS.contains(&spec.signer_name.as_str())
            && subject.common_name() != user
        {
            return Err(request.forbidden(format!(
                "a node can only request a certificate for its own name, CN={user}"
            )));
        }
        // The signer would also refuse a certificate for `system:masters`, but only after the
        // client has received 201 Created. Rejecting the request here tells the client at once.
        if spec.signer_name == API_CLIENT_SIGNER
            && subject.organizations().iter().any(|group| group == MASTERS)
        {
            return Err(request.forbidden(format!(
                "use of {API_CLIENT_SIGNER} signer with {MASTERS} group is not allowed"
            )));
        }
        Ok(())
    }
}

fn invalid_field_error(
    request: &Attributes<'_>,
    field: &str,
    value: Value,
    detail: String,
) -> ApiError {
    let error = invalid_field(field, value, &detail);
    ApiError::invalid(GROUP, request.resource.kind, &request.info.name, vec![error])
}

/// The reason why the PEM data in `status.certificate` is invalid.
#[derive(Debug, thiserror::Error)]
enum InvalidPem {
    #[error("must contain at least one CERTIFICATE PEM block")]
    NoBlock,
    #[error("no PEM block headers are permitted")]
    Headers,
    #[error("x509: malformed certificate")]
    Malformed,
    #[error("only CERTIFICATE PEM blocks are allowed, found {0:?}")]
    Label(String),
}

/// Checks that `pem`, which a signer has issued, contains only well-formed X.509 certificates.
fn check_issued_certificates(pem: &[u8]) -> Result<(), InvalidPem> {
    let blocks = x509::read_blocks(pem);
    if blocks.is_empty() && !pem.is_empty() {
        return Err(InvalidPem::NoBlock);
    }
    blocks.iter().try_for_each(|block| match block.label.as_str() {
        "CERTIFICATE" if block.has_headers => Err(InvalidPem::Headers),
        "CERTIFICATE" => x509::parse(&block.der).map(drop).map_err(|_| InvalidPem::Malformed),
        other => Err(InvalidPem::Label(other.to_owned())),
    })
}

/// Checks who may update a CertificateSigningRequest. To approve or deny the request, a user needs
/// the permission `approve` on its signer. To change its status, a user needs `sign`.
pub(crate) struct CertificateApproval;

impl Plugin for CertificateApproval {
    fn mutate(&self, request: &Attributes<'_>, object: &mut Value) -> Result<(), ApiError> {
        let writes_conditions = matches!(request.info.subresource.as_str(), "approval" | "status");
        if writes_conditions
            && request.operation == Operation::Update
            && request.info.resource == RESOURCE
        {
            let now = json!(skiff_api::meta::rfc3339(Timestamp::now()));
            fill_in_condition_times(object, request.old.unwrap_or(&Value::Null), &now);
        }
        Ok(())
    }

    fn validate(&self, request: &Attributes<'_>, object: &Value) -> Result<(), ApiError> {
        let is_signing_request =
            request.info.api_group == GROUP && request.info.resource == RESOURCE;
        if request.operation != Operation::Update || !is_signing_request {
            return Ok(());
        }
        let CertificateSigningRequest { spec, status, .. } =
            request.decode(request.old_object_or_null())?;
        let old = status.unwrap_or_default();
        let new = request.decode::<CertificateSigningRequest>(object)?.status.unwrap_or_default();
        if let Some(pem) = new.certificate.as_ref().filter(|_| new.certificate != old.certificate) {
            check_issued_certificates(&pem.0).map_err(|why| {
                invalid_field_error(
                    request,
                    "status.certificate",
                    json!("<certificate data>"),
                    why.to_string(),
                )
            })?;
        }
        let verb = match request.info.subresource.as_str() {
            "approval" => "approve",
            "status" if new != old => "sign",
            _ => return Ok(()),
        };
        let signer = spec.signer_name.as_str();
        let all_signers_of_domain = format!("{}/*", signer.split('/').next().unwrap_or_default());
        let is_permitted_for =
            |name: &str| request.user_has_permission(verb, GROUP, "signers", "", name);
        if is_permitted_for(signer) || is_permitted_for(&all_signers_of_domain) {
            return Ok(());
        }
        Err(request
            .forbidden(format!("user not permitted to {verb} requests with signerName {signer:?}")))
    }
}

/// Fills in the missing timestamps of the conditions. `lastUpdateTime` is set to `now`.
/// `lastTransitionTime` keeps its old value if the condition's status is unchanged. Otherwise it is
/// also set to `now`.
fn fill_in_condition_times(object: &mut Value, old: &Value, now: &Value) {
    let Some(conditions) = object.place(&["status", "conditions"]).as_array_mut() else { return };
    for condition in conditions {
        if condition["lastUpdateTime"].is_null() {
            condition.put(&["lastUpdateTime"], now.clone());
        }
        if condition["lastTransitionTime"].is_null() {
            condition.put(&["lastTransitionTime"], now.clone());
            *condition = conditions::keeping_time(conditions::of(&old["status"]), condition.take());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_condition_times_are_filled_in() {
        let old = json!({"status": {"conditions": [
            {"type": "A", "status": "True", "lastTransitionTime": "then"},
            {"type": "B", "status": "True", "lastTransitionTime": "then"},
        ]}});
        let mut new = json!({"status": {"conditions": [
            {"type": "A", "status": "True"},
            {"type": "B", "status": "False"},
            {"type": "C", "status": "True", "lastUpdateTime": "own", "lastTransitionTime": "own"},
        ]}});
        fill_in_condition_times(&mut new, &old, &json!("now"));
        let times: Vec<(&str, &str)> = new["status"]["conditions"]
            .as_array()
            .unwrap()
            .iter()
            .map(|c| {
                (c["lastUpdateTime"].as_str().unwrap(), c["lastTransitionTime"].as_str().unwrap())
            })
            .collect();
        assert_eq!(times, [("now", "then"), ("now", "now"), ("own", "own")]);
        let mut none = json!({"status": {}});
        fill_in_condition_times(&mut none, &old, &json!("now"));
        assert_eq!(none["status"]["conditions"], Value::Null);
    }
}
