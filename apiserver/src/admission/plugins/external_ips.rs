//! DenyServiceExternalIPs: refuses new `externalIPs` of Services.
//!
//! An external IP intercepts the cluster's connections to that address (CVE-2020-8554).
//! Existing ones may stay and may be removed. Off by default, as upstream.

use std::collections::BTreeSet;

use serde_json::Value;
use skiff_api::untyped::items;

use crate::admission::{Attributes, Plugin};
use crate::error::ApiError;

pub(crate) struct DenyServiceExternalIps;

impl Plugin for DenyServiceExternalIps {
    fn validate(&self, request: &Attributes<'_>, object: &Value) -> Result<(), ApiError> {
        if !request.is_write() || !request.is("", "services") {
            return Ok(());
        }
        let old: BTreeSet<_> = request.old.into_iter().flat_map(external_ips).collect();
        match external_ips(object).find(|ip| !old.contains(ip)) {
            Some(ip) => Err(request.forbidden(format!(
                "this cluster denies new external IPs such as {ip}; use the type NodePort, or an Ingress"
            ))),
            None => Ok(()),
        }
    }
}

fn external_ips(service: &Value) -> impl Iterator<Item = &str> {
    items(&service["spec"]["externalIPs"]).iter().filter_map(Value::as_str)
}
