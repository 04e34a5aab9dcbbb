//! Signs the certificates of the service mesh, at `POST …/serviceaccounts/NAME/meshcertificate`.
//!
//! A mesh proxy can get certificates for the service accounts of the pods on its node. The gateway
//! can get a certificate only for its own service account. Nobody else gets a certificate, whatever
//! the RBAC roles allow.
//!
//! Certificates are not stored, so a renewal causes no write.

use std::ops::RangeInclusive;
use std::time::Duration;

use axum::body::Body;
use rcgen::CertificateSigningRequestParams;
use serde_json::{Value, json};
use skiff_api::untyped::text;
use skiff_api::{gateway, mesh};

use crate::authz::Authorizer;
use crate::error::{ApiError, internal};
use crate::pki::{self, Pki};
use crate::registry;
use crate::request::info::RequestInfo;
use crate::request::user::UserInfo;
use crate::stored::Objects;

/// The key in the mesh's ConfigMap that sets the lifetime of certificates.
const LIFETIME_KEY: &str = "certificate-lifetime";
const DEFAULT_LIFETIME: Duration = Duration::from_secs(24 * 3600);
const ALLOWED_LIFETIME_SECONDS: RangeInclusive<u64> = 10..=720 * 3600;

pub(crate) fn is_certificate_request(info: &RequestInfo) -> bool {
    (&*info.subresource, &*info.resource, &*info.api_group, info.verb)
        == ("meshcertificate", "serviceaccounts", "", "create")
}

/// Fails with status 403 unless the user may get a certificate for the service account in the
/// request's path.
pub(crate) async fn authorize(
    authorizer: &Authorizer,
    user: &UserInfo,
    info: &RequestInfo,
) -> Result<(), ApiError> {
    let namespace = &*info.namespace;
    let account = &*info.name;
    let why = match (&*user.name, user.node_of_token()) {
        (gateway::USER, _) if (namespace, account) != (gateway::NAMESPACE, gateway::NAME) => {
            "the gateway can get a certificate only for its own service account".to_owned()
        }
        (mesh::USER | gateway::USER, Some(node)) => {
            if authorizer.node_runs_service_account(node, namespace, account).await {
                return Ok(());
            }
            format!("no pod on node {node:?} runs with this service account")
        }
        _ => "only the pods of the mesh and the gateway can get mesh certificates".to_owned(),
    };
    Err(ApiError::forbidden("", "serviceaccounts", account, &why))
}

/// Signs a certificate for the service account in the request's path. The caller must have
/// authorized the request.
pub(crate) async fn issue_certificate(
    pki: &Pki,
    objects: &Objects,
    info: &RequestInfo,
    body: Body,
) -> Result<Value, ApiError> {
    let body = registry::body::read(body).await?;
    let request_body: Value = serde_json::from_slice(&body).unwrap_or_default();
    let request = CertificateSigningRequestParams::from_pem(text(&request_body["request"]))
        .map_err(|error| {
            ApiError::bad_request(format!(
                "the field request must contain a signed PKCS #10 certificate request in PEM \
                 format: {error}"
            ))
        })?;
    let settings = objects.get("", "configmaps", mesh::NAMESPACE, mesh::NAME).unwrap_or_default();
    let lifetime = lifetime_or_default(settings["data"][LIFETIME_KEY].as_str());
    let id = mesh::spiffe_id(&info.namespace, &info.name);
    let authority = pki::mesh::derive_mesh_ca(pki.ca()).map_err(internal)?;
    // Only the public key is taken from the signing request. The API server chooses everything
    // else.
    let certificate = pki::mesh::issue_spiffe_certificate(
        &authority,
        &request.public_key,
        &id,
        lifetime,
        skiff_util::clock::now(),
    );
    Ok(json!({
        "certificate": certificate.map_err(internal)?,
        "roots": authority.certificate_pem(),
        "lifetimeSeconds": lifetime.as_secs(),
    }))
}

/// Parses the configured lifetime of certificates. An invalid setting results in the default
/// lifetime, because a mistake in the setting must not stop renewals.
fn lifetime_or_default(setting: Option<&str>) -> Duration {
    match setting.map(skiff_text::duration::parse_lenient) {
        None => DEFAULT_LIFETIME,
        Some(Some(time)) if ALLOWED_LIFETIME_SECONDS.contains(&time.as_secs()) => time,
        Some(_) => {
            let config_map = format!("ConfigMap {}/{}", mesh::NAMESPACE, mesh::NAME);
            tracing::warn!(
                setting,
                "{LIFETIME_KEY} in {config_map} must be between 10s and 720h; using 24h"
            );
            DEFAULT_LIFETIME
        }
    }
}
