//! Rejects requests that add `externalIPs` to a Service.
//!
//! A Service with an external IP intercepts all connections from the cluster to that address
//! (CVE-2020-8554). So the namespace of an account never gets such an address. As in Kubernetes,
//! other namespaces do, unless the optional plug-in DenyServiceExternalIPs is turned on.
//!
//! A Service may keep or remove the external IPs that it already has.

use k8s_openapi::api::core::v1::ServiceSpec;
use serde_json::Value;
use skiff_api::account::NO_EXTERNAL_IPS;

use crate::admission::{Attributes, Plugin};
use crate::error::ApiError;

/// Rejects new external IPs in all namespaces.
pub(crate) struct DenyServiceExternalIps;

impl Plugin for DenyServiceExternalIps {
    fn validate(&self, request: &Attributes<'_>, object: &Value) -> Result<(), ApiError> {
        match added_external_ip(request, object)? {
            Some(ip) => Err(request.forbidden(format!(
                "this cluster denies new external IPs such as {ip}; use a Service of the type \
                 NodePort, or an Ingress"
            ))),
            None => Ok(()),
        }
    }
}

/// Rejects new external IPs in the namespaces of accounts. It does not matter who asks, because the
/// gateway copies the addresses of a user's Gateway to a Service.
pub(crate) struct DenyExternalIpsOfAccounts;

impl Plugin for DenyExternalIpsOfAccounts {
    fn validate(&self, request: &Attributes<'_>, object: &Value) -> Result<(), ApiError> {
        if added_external_ip(request, object)?.is_some() && request.is_in_account() {
            return Err(request.forbidden(NO_EXTERNAL_IPS));
        }
        Ok(())
    }
}

/// Returns the first external IP that the request adds to a Service.
fn added_external_ip(request: &Attributes<'_>, object: &Value) -> Result<Option<String>, ApiError> {
    if !request.is_write() || !request.is_for("", "services") {
        return Ok(None);
    }
    let old: ServiceSpec = request.decode_spec(request.old_object_or_null())?;
    let new: ServiceSpec = request.decode_spec(object)?;
    let old_ips = old.external_ips.unwrap_or_default();
    Ok(new.external_ips.into_iter().flatten().find(|ip| !old_ips.contains(ip)))
}
