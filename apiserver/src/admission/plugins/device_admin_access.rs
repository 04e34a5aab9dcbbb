//! Allows a ResourceClaim to request admin access to devices only if its namespace has the label
//! `resource.kubernetes.io/admin-access: "true"`.

use k8s_openapi::api::resource::v1::{ResourceClaim, ResourceClaimTemplate};
use serde_json::Value;
use skiff_api::field::{Errors, Path};
use skiff_api::meta;

use crate::admission::{Attributes, Plugin};
use crate::error::ApiError;

const ADMIN_ACCESS_LABEL: &str = "resource.kubernetes.io/admin-access";

pub(crate) struct DeviceAdminAccess;

impl Plugin for DeviceAdminAccess {
    fn validate(&self, request: &Attributes<'_>, object: &Value) -> Result<(), ApiError> {
        let info = request.info;
        if info.api_group != "resource.k8s.io" || !request.is_write() {
            return Ok(());
        }
        let mut errors = Errors::new();
        let new = find_devices_with_admin_access(request, object)?;
        let old = find_devices_with_admin_access(request, request.old_object_or_null())?;
        for (field_path, new, old) in [
            ("spec.devices.requests", new.request, old.request),
            ("status.allocation.devices.results", new.result, old.result),
        ] {
            if let Some(index) = new
                && old.is_none()
            {
                let detail = format!(
                    "admin access to devices requires the `{ADMIN_ACCESS_LABEL}: true` label on \
                     the containing namespace"
                );
                errors.forbidden(&Path::root(field_path).index(index).child("adminAccess"), detail);
            }
        }
        let namespace = || request.objects.get_shared("", "namespaces", "", &info.namespace);
        if errors.is_empty()
            || namespace().is_some_and(|namespace| {
                meta::label(&namespace, ADMIN_ACCESS_LABEL) == Some("true")
            })
        {
            return Ok(());
        }
        Err(request.invalid(errors.into_vec()))
    }
}

/// The places where a ResourceClaim first sets `adminAccess`. `request` is an index into the
/// requested devices, and `result` is an index into the allocated devices.
struct FirstDevicesWithAdminAccess {
    request: Option<usize>,
    result: Option<usize>,
}

fn find_devices_with_admin_access(
    request: &Attributes<'_>,
    object: &Value,
) -> Result<FirstDevicesWithAdminAccess, ApiError> {
    let claim = match request.info.resource.as_str() {
        "resourceclaims" => request.decode(object)?,
        "resourceclaimtemplates" => {
            let spec = request.decode::<ResourceClaimTemplate>(object)?.spec.spec;
            ResourceClaim { spec, ..Default::default() }
        }
        _ => ResourceClaim::default(),
    };
    let requests = claim.spec.devices.and_then(|devices| devices.requests).unwrap_or_default();
    let results =
        claim.status.and_then(|status| status.allocation?.devices?.results).unwrap_or_default();
    let first_request = requests.iter().position(|device_request| {
        device_request.exactly.as_ref().is_some_and(|exact| exact.admin_access == Some(true))
    });
    let first_result = results.iter().position(|result| result.admin_access == Some(true));
    Ok(FirstDevicesWithAdminAccess { request: first_request, result: first_result })
}
