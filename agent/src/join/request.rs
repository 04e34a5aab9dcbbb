//! Requests a certificate with a CertificateSigningRequest, and waits until the certificate is
//! issued.

use std::{net::IpAddr, time::Duration};

use k8s_openapi::{
    ByteString,
    api::certificates::v1::{CertificateSigningRequest, CertificateSigningRequestSpec},
};
use kube::{
    Api, Client,
    api::{ObjectMeta, PostParams},
    runtime::wait::await_condition,
};
use rcgen::{CertificateParams, DistinguishedName, DnType, KeyPair};
use skiff_util::clock::after;
use tokio::time::Instant;

/// Maximum time to wait until the certificate is issued. The API server normally signs or denies a
/// request immediately.
const SIGNING_TIMEOUT: Duration = Duration::from_secs(60);

/// A rejected request is retried for this long. An API server that has just started may not have
/// loaded its policies yet.
const SERVER_WARM_UP_PERIOD: Duration = Duration::from_secs(10);
/// Delay before a rejected request for a certificate is sent again.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// The annotation on a CertificateSigningRequest that contains the boot ID of the requesting
/// machine.
const BOOT_ID: &str = "skiff.dev/boot-id";

/// The purpose of a node's certificate request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum CertificatePurpose {
    /// Client certificate for API requests.
    Client,
    /// A serving certificate for the agent's server. It is valid for these addresses and for the
    /// node's name.
    Serving(Vec<IpAddr>),
}

/// A newly issued certificate and its private key.
pub(crate) struct IssuedCertificate {
    pub(crate) certificate_pem: String,
    pub(crate) key_pem: String,
}

/// Reasons why no certificate was issued.
#[derive(Debug, thiserror::Error)]
pub enum RequestError {
    /// The API call that creates the CertificateSigningRequest failed.
    #[error("the server refused the request for a certificate: {0}")]
    Refused(#[source] Box<kube::Error>),
    /// The CertificateSigningRequest was denied, or the server cannot sign it.
    #[error("the certificate was not issued: {0}")]
    Denied(String),
    /// The CertificateSigningRequest with this name was not signed before the timeout.
    #[error("the certificate request {0} was not signed in time; see `kubectl get csr`")]
    TimedOut(String),
    /// The watch that waits for the signed certificate failed.
    #[error("waiting for the certificate failed: {0}")]
    Wait(String),
    /// The private key or the signing request could not be generated.
    #[error("cannot generate a private key and a certificate request: {0}")]
    Generate(#[from] rcgen::Error),
}

impl RequestError {
    /// Returns whether the connection to the server was lost. A new connection may reach another
    /// master, so a retry can help.
    pub(super) fn is_interrupted(&self) -> bool {
        match self {
            Self::Refused(error) => !matches!(**error, kube::Error::Api(_)),
            other => matches!(other, Self::Wait(_)),
        }
    }

    /// Returns whether the server rejected the node's token or client certificate with the status
    /// 401.
    pub(super) fn is_unauthorized(&self) -> bool {
        let Self::Refused(error) = self else { return false };
        matches!(&**error, kube::Error::Api(status) if status.code == 401)
    }
}

/// Requests a serving certificate for the node's name and for `addresses`. The API server verifies
/// only the name, but Prometheus needs the addresses.
pub(crate) async fn obtain_serving_certificate(
    client: &Client,
    node: &str,
    addresses: &[IpAddr],
) -> Result<IssuedCertificate, RequestError> {
    obtain_certificate(client, node, CertificatePurpose::Serving(addresses.to_vec())).await
}

/// Requests a client certificate for calls to other nodes.
pub(crate) async fn obtain_client_certificate(
    client: &Client,
    node: &str,
) -> Result<IssuedCertificate, RequestError> {
    obtain_certificate(client, node, CertificatePurpose::Client).await
}

pub(super) async fn obtain_certificate(
    client: &Client,
    node: &str,
    purpose: CertificatePurpose,
) -> Result<IssuedCertificate, RequestError> {
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    let api: Api<CertificateSigningRequest> = Api::all(client.clone());
    let refused = |error| RequestError::Refused(Box::new(error));
    let request = new_signing_request(&key, node, purpose)?;
    let give_up = after(Instant::now(), SERVER_WARM_UP_PERIOD);
    let created = loop {
        match api.create(&PostParams::default(), &request).await {
            Err(error) if is_retryable(&error) && Instant::now() < give_up => {
                tokio::time::sleep(RETRY_DELAY).await;
            }
            other => break other.map_err(refused)?,
        }
    };
    let name = created.metadata.name.unwrap_or_default();
    let is_decided = |request: Option<&CertificateSigningRequest>| {
        request.is_none_or(|request| signing_result(request).is_some())
    };
    let decided = tokio::time::timeout(SIGNING_TIMEOUT, await_condition(api, &name, is_decided))
        .await
        .map_err(|_| RequestError::TimedOut(name))?
        .map_err(|error| RequestError::Wait(error.to_string()))?;
    let deleted = || RequestError::Denied("the CertificateSigningRequest was deleted".to_owned());
    let certificate_pem = decided.as_ref().and_then(signing_result).ok_or_else(deleted)??;
    Ok(IssuedCertificate { certificate_pem, key_pem: key.serialize_pem() })
}

/// Returns whether the error may be temporary, so that a retry may succeed.
fn is_retryable(error: &kube::Error) -> bool {
    matches!(error, kube::Error::Api(status) if matches!(status.code, 403 | 429 | 500..))
}

fn new_signing_request(
    key: &KeyPair,
    node: &str,
    purpose: CertificatePurpose,
) -> Result<CertificateSigningRequest, rcgen::Error> {
    let (signer, usage, names) = match purpose {
        CertificatePurpose::Client => {
            ("kubernetes.io/kube-apiserver-client-kubelet", "client auth", Vec::new())
        }
        CertificatePurpose::Serving(addresses) => {
            let addresses = addresses.iter().map(IpAddr::to_string);
            let names = std::iter::once(node.to_owned()).chain(addresses).collect();
            ("kubernetes.io/kubelet-serving", "server auth", names)
        }
    };
    let mut params = CertificateParams::new(names)?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, "system:nodes");
    params.distinguished_name.push(DnType::CommonName, format!("system:node:{node}"));
    let pem = params.serialize_request(key)?.pem()?;
    // With the boot ID, the server can tell whether an existing Node of this name is this same
    // machine.
    let annotations = [(BOOT_ID.to_owned(), crate::boot::boot_id())];
    Ok(CertificateSigningRequest {
        metadata: ObjectMeta {
            generate_name: Some("node-csr-".to_owned()),
            annotations: Some(annotations.into()),
            ..ObjectMeta::default()
        },
        spec: CertificateSigningRequestSpec {
            request: ByteString(pem.into_bytes()),
            signer_name: signer.to_owned(),
            usages: Some(vec!["digital signature".to_owned(), usage.to_owned()]),
            ..CertificateSigningRequestSpec::default()
        },
        status: None,
    })
}

/// Returns the certificate from a CertificateSigningRequest, or the reason why the request was
/// denied. Returns `None` while the request is still pending.
fn signing_result(request: &CertificateSigningRequest) -> Option<Result<String, RequestError>> {
    let status = request.status.as_ref()?;
    if let Some(certificate) = &status.certificate {
        let pem = String::from_utf8(certificate.0.clone());
        return Some(pem.map_err(|error| RequestError::Denied(error.to_string())));
    }
    let conditions = status.conditions.as_deref().unwrap_or_default();
    let refused = conditions
        .iter()
        .find(|condition| matches!(condition.type_.as_str(), "Denied" | "Failed"))?;
    Some(Err(RequestError::Denied(refused.message.as_ref().unwrap_or(&refused.type_).clone())))
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::certificates::v1::CertificateSigningRequestCondition as Condition;

    use super::*;

    #[test]
    fn requests_are_decided_by_status() {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let mut request =
            new_signing_request(&key, "n1", CertificatePurpose::Serving(Vec::new())).unwrap();
        let outcome = |request: &CertificateSigningRequest| {
            Some(signing_result(request)?.map_err(|error| match error {
                RequestError::Denied(why) => why,
                other => panic!("{other}"),
            }))
        };
        assert_eq!(outcome(&request), None);
        let condition = |kind: &str| Condition {
            type_: kind.to_owned(),
            message: Some("why".to_owned()),
            ..Condition::default()
        };
        request.status.get_or_insert_default().conditions = Some(vec![condition("Approved")]);
        assert_eq!(outcome(&request), None);
        request.status.get_or_insert_default().conditions = Some(vec![condition("Denied")]);
        assert_eq!(outcome(&request), Some(Err("why".to_owned())));
        request.status.get_or_insert_default().certificate = Some(ByteString(b"pem".to_vec()));
        assert_eq!(outcome(&request), Some(Ok("pem".to_owned())));
    }
}
