//! DenyServiceExternalIPs: rejects requests that add `externalIPs` to a Service.
//!
//! A Service with an external IP intercepts all connections from the cluster to that address
//! (CVE-2020-8554). A Service may keep or remove the external IPs that it already has. As in
//! Kubernetes, this plug-in is off by default.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::Service;
use serde_json::Value;

use crate::admission::{Attributes, Plugin};
use crate::error::ApiError;

pub(crate) struct DenyServiceExternalIps;

impl Plugin for DenyServiceExternalIps {
    fn validate(&self, request: &Attributes<'_>, object: &Value) -> Result<(), ApiError> {
        if !request.is_write() || !request.is_for("", "services") {
            return Ok(());
        }
        let old: BTreeSet<_> =
            external_ips(request, request.old_object_or_null())?.into_iter().collect();
        match external_ips(request, object)?.into_iter().find(|ip| !old.contains(ip)) {
            Some(ip) => Err(request.forbidden(format!(
                "this cluster denies new external IPs such as {ip}; use a Service of the type \
                 NodePort, or an Ingress"
            ))),
            None => Ok(()),
        }
    }
}

fn external_ips(request: &Attributes<'_>, service: &Value) -> Result<Vec<String>, ApiError> {
    Ok(request
        .decode::<Service>(service)?
        .spec
        .and_then(|spec| spec.external_ips)
        .unwrap_or_default())
}
