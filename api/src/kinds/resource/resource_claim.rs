//! ResourceClaim: a request for devices.

use std::collections::HashSet;

use k8s_openapi::api::resource::v1::{DeviceClaim, DeviceRequest, ResourceClaim};

use super::{RESOURCE, device_name, selectors};
use crate::catalogue::subresources::status;
use crate::catalogue::{Part, Resource, Rules, Typed, Validate};
use crate::field::{Errors, Path, SPEC, fill_text, json, list, or_default};
use crate::table::{self, AGE, Column, NAME, Printer};
use crate::untyped::items;
use crate::validation::names;

/// Maximum number of requests in a claim.
const MAX_REQUESTS: usize = 32;

/// Maximum number of consumers of a claim.
const MAX_CONSUMERS: usize = 256;

pub(crate) const ENTRY: Resource = Resource {
    kind: "ResourceClaim",
    plural: "resourceclaims",
    singular: "resourceclaim",
    inert: true,
    subresources: &[status("ResourceClaim", "resource.k8s.io", "v1")],
    behaviour: &Typed::<ResourceClaim> {
        default: Some(default),
        rules: Rules::STATUS,
        printer: &PRINTER,
        ..Typed::validated()
    },
    ..RESOURCE
};

fn default(claim: &mut ResourceClaim) {
    if let Some(devices) = &mut claim.spec.devices {
        default_devices(devices);
    }
}

/// Fills in the requests of a claim: one device each.
pub(super) fn default_devices(claim: &mut DeviceClaim) {
    for request in claim.requests.iter_mut().flatten() {
        if let Some(exactly) = &mut request.exactly {
            one(&mut exactly.allocation_mode, &mut exactly.count);
        }
        for request in request.first_available.iter_mut().flatten() {
            one(&mut request.allocation_mode, &mut request.count);
        }
    }
}

fn one(mode: &mut Option<String>, count: &mut Option<i64>) {
    fill_text(mode, "ExactCount");
    if mode.as_deref() == Some("ExactCount") && count.is_none_or(|count| count == 0) {
        *count = Some(1);
    }
}

impl Validate for ResourceClaim {
    fn validate(errors: &mut Errors, claim: &Self) {
        device_claim(errors, &or_default(&claim.spec.devices), &SPEC.child("devices"));
    }

    /// Checks an update of a ResourceClaim: the spec is immutable.
    fn validate_update(errors: &mut Errors, new: &Self, old: &Self, part: Part) {
        if part == Part::Main {
            errors.immutable(&SPEC, &new.spec, &old.spec);
            return;
        }
        let status = or_default(&new.status);
        let (consumers, path) = (list(&status.reserved_for), Path::root("status.reservedFor"));
        if consumers.len() > MAX_CONSUMERS {
            errors.too_many(&path, consumers.len(), MAX_CONSUMERS);
        }
        let mut seen = HashSet::new();
        for (index, consumer) in consumers.iter().enumerate() {
            if !seen.insert(&consumer.uid) {
                errors.duplicate(&path.index(index), json(consumer));
            }
        }
        if !consumers.is_empty() && status.allocation.is_none() {
            errors.forbidden(&path, "may not be specified when `allocated` is not set");
        }
        let before = or_default(&old.status);
        if let (Some(_), Some(_)) = (&before.allocation, &status.allocation) {
            let path = Path::root("status.allocation");
            errors.immutable(&path, &status.allocation, &before.allocation);
        }
    }
}

pub(super) fn device_claim(errors: &mut Errors, claim: &DeviceClaim, path: &Path<'_>) {
    let (requests, path) = (list(&claim.requests), path.child("requests"));
    if requests.len() > MAX_REQUESTS {
        errors.too_many(&path, requests.len(), MAX_REQUESTS);
    }
    let mut seen = HashSet::new();
    for (index, one) in requests.iter().enumerate() {
        let path = path.index(index);
        device_name(errors, &one.name, &mut seen, &path.child("name"));
        request(errors, one, &path);
    }
}

fn request(errors: &mut Errors, request: &DeviceRequest, path: &Path<'_>) {
    match (&request.exactly, list(&request.first_available)) {
        (Some(exactly), []) => {
            let path = path.child("exactly");
            class(errors, &exactly.device_class_name, &path);
            count(errors, exactly.allocation_mode.as_deref(), exactly.count, &path);
            selectors(errors, list(&exactly.selectors), &path);
        }
        (None, [_, ..]) => {
            let path = path.child("firstAvailable");
            let mut seen = HashSet::new();
            for (index, one) in list(&request.first_available).iter().enumerate() {
                let path = path.index(index);
                device_name(errors, &one.name, &mut seen, &path.child("name"));
                class(errors, &one.device_class_name, &path);
                count(errors, one.allocation_mode.as_deref(), one.count, &path);
                selectors(errors, list(&one.selectors), &path);
            }
        }
        (Some(_), _) => {
            let detail = "exactly one of `exactly` or `firstAvailable` is required, but multiple \
                          fields are set";
            errors.invalid(path, json(request), detail);
        }
        (None, []) => {
            errors.required(path, "exactly one of `exactly` or `firstAvailable` is required");
        }
    }
}

fn class(errors: &mut Errors, name: &str, path: &Path<'_>) {
    let path = path.child("deviceClassName");
    if name.is_empty() {
        errors.required(&path, "");
    } else {
        errors.invalid_each(&path, name, names::dns1123_subdomain(name));
    }
}

fn count(errors: &mut Errors, mode: Option<&str>, count: Option<i64>, path: &Path<'_>) {
    let given = count.unwrap_or_default();
    match mode {
        Some("ExactCount") if given <= 0 => {
            errors.invalid(&path.child("count"), given, "must be greater than zero");
        }
        Some("All") if given != 0 => {
            let detail = "must not be specified when allocationMode is 'All'";
            errors.invalid(&path.child("count"), given, detail);
        }
        mode => errors.one_of(&path.child("allocationMode"), mode, &["All", "ExactCount"]),
    }
}

static PRINTER: Printer = Printer {
    columns: &[NAME, Column::text("State", "Whether it is allocated and used."), AGE],
    row: |object, now| {
        let status = &object["status"];
        let state = match (crate::meta::is_deleting(object), status["allocation"].is_null()) {
            (true, true) => "deleted",
            (true, false) => "deleted,allocated",
            (false, true) => "pending",
            (false, false) if items(&status["reservedFor"]).is_empty() => "allocated",
            (false, false) => "allocated,reserved",
        };
        vec![table::name(object), state.into(), table::age(object, now)]
    },
};

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::kinds::testing::Kind;

    #[test]
    fn validation() {
        let kind = Kind::<ResourceClaim> {
            minimal: json!({"metadata": {"name": "c", "namespace": "n"}, "spec": {"devices": {"requests": [
                {"name": "one", "exactly": {"deviceClassName": "c"}},
            ]}}}),
            default,
        };
        let request = "spec.devices.requests[0]";
        kind.creates(&[
            ("/spec/devices/requests/0/name", json!("A"), &[&format!("{request}.name: Invalid")]),
            (
                "/spec/devices/requests/0/exactly",
                json!(null),
                &[&format!("{request}: Required: exactly one of `exactly` or `firstAvailable`")],
            ),
            (
                "/spec/devices/requests/0/exactly/deviceClassName",
                json!(""),
                &[&format!("{request}.exactly.deviceClassName: Required")],
            ),
            (
                "/spec/devices/requests/0/exactly/count",
                json!(-1),
                &[&format!("{request}.exactly.count: Invalid: must be greater than zero")],
            ),
            ("/spec/devices/requests", json!([]), &[]),
        ]);
        kind.updates(
            Part::Main,
            &[("/spec/devices/requests", json!([]), &["spec: Invalid: field is immutable"])],
        );
        let reserved = json!([{"resource": "pods", "name": "p", "uid": "u"}]);
        kind.updates(
            Part::Status,
            &[
                (
                    "/status",
                    json!({"reservedFor": reserved}),
                    &["status.reservedFor: Forbidden: may not be specified when `allocated` is not set"],
                ),
                ("/status", json!({"reservedFor": reserved, "allocation": {}}), &[]),
            ],
        );
    }
}
