//! The kind ResourceClaim, which is a request for devices such as GPUs.

use k8s_openapi::api::resource::v1::{DeviceClaim, DeviceRequest, ResourceClaim};

use super::{
    MAX_ITEMS, RESOURCE, claim_status, validate_attribute_name, validate_device_selectors,
    validate_dns_label, validate_opaque_config,
};
use crate::catalogue::subresources::status_subresource;
use crate::catalogue::{Part, Resource, Rules, Typed, Validate};
use crate::field::{Errors, Path, SPEC, fill_text, json, list, or_default};
use crate::table::{self, AGE, Column, NAME, Printer};
use crate::untyped::items;
use crate::validation::lists::{reject_duplicate_keys, validate_bounded_list};
use crate::validation::names;

/// The maximum number of alternatives in the list `firstAvailable` of a device request.
const MAX_ALTERNATIVES: usize = 8;

pub(crate) const ENTRY: Resource = Resource {
    kind: "ResourceClaim",
    plural: "resourceclaims",
    singular: "resourceclaim",
    inert: true,
    subresources: &[status_subresource("ResourceClaim", "resource.k8s.io", "v1")],
    behaviour: &Typed::<ResourceClaim> {
        default: Some(set_defaults),
        rules: Rules::STATUS,
        printer: &PRINTER,
        ..Typed::with_validation()
    },
    ..RESOURCE
};

fn set_defaults(claim: &mut ResourceClaim) {
    if let Some(devices) = &mut claim.spec.devices {
        set_device_request_defaults(devices);
    }
}

/// Sets the default `allocationMode` and `count` of each device request in a ResourceClaim. By
/// default, a request asks for exactly one device.
pub(super) fn set_device_request_defaults(claim: &mut DeviceClaim) {
    for request in claim.requests.iter_mut().flatten() {
        if let Some(exactly) = &mut request.exactly {
            fill_allocation_mode_and_count(&mut exactly.allocation_mode, &mut exactly.count);
        }
        for request in request.first_available.iter_mut().flatten() {
            fill_allocation_mode_and_count(&mut request.allocation_mode, &mut request.count);
        }
    }
}

fn fill_allocation_mode_and_count(mode: &mut Option<String>, count: &mut Option<i64>) {
    fill_text(mode, "ExactCount");
    if mode.as_deref() == Some("ExactCount") && count.is_none_or(|count| count == 0) {
        *count = Some(1);
    }
}

impl Validate for ResourceClaim {
    fn validate(errors: &mut Errors, claim: &Self) {
        validate_device_claim(errors, &or_default(&claim.spec.devices), &SPEC.child("devices"));
    }

    /// Validates an update of a ResourceClaim. The spec is immutable.
    fn validate_update(errors: &mut Errors, new: &Self, old: &Self, part: Part) {
        match part {
            Part::Main => errors.immutable(&SPEC, &new.spec, &old.spec),
            _ => claim_status::validate_status_update(errors, new, old),
        }
    }
}

pub(super) fn validate_device_claim(errors: &mut Errors, claim: &DeviceClaim, path: &Path<'_>) {
    let requests = list(&claim.requests);
    let requests_path = path.child("requests");
    validate_bounded_list(errors, MAX_ITEMS, requests, &requests_path, validate_device_request);
    reject_duplicate_keys(
        errors,
        requests.iter().map(|request| &request.name),
        &requests_path,
        None,
    );
    let constraints = list(&claim.constraints);
    let constraints_path = path.child("constraints");
    validate_bounded_list(
        errors,
        MAX_ITEMS,
        constraints,
        &constraints_path,
        |errors, constraint, path| {
            validate_request_references(errors, list(&constraint.requests), claim, path);
            let path = path.child("matchAttribute");
            let Some(name) = &constraint.match_attribute else { return errors.required(&path, "") };
            validate_attribute_name(errors, name, &path);
            if !name.contains('/') {
                let detail =
                    "a fully qualified name must be a domain and a name separated by a slash";
                errors.invalid(&path, name.as_str(), detail);
            }
        },
    );
    validate_bounded_list(
        errors,
        MAX_ITEMS,
        list(&claim.config),
        &path.child("config"),
        |errors, config, path| {
            validate_request_references(errors, list(&config.requests), claim, path);
            validate_opaque_config(errors, config.opaque.as_ref(), path);
        },
    );
}

/// Validates the field `requests` below `path`. Each entry must refer to a device request of the
/// claim, and no entry may appear twice.
pub(super) fn validate_request_references(
    errors: &mut Errors,
    references: &[String],
    claim: &DeviceClaim,
    path: &Path<'_>,
) {
    let path = path.child("requests");
    validate_bounded_list(errors, MAX_ITEMS, references, &path, |errors, name, path| {
        validate_device_request_exists(errors, name, claim, path);
    });
    reject_duplicate_keys(errors, references, &path, None);
}

/// Checks that `name` refers to a device request of the claim. The name has the form
/// `REQUEST[/ALTERNATIVE]`.
pub(super) fn validate_device_request_exists(
    errors: &mut Errors,
    name: &str,
    claim: &DeviceClaim,
    path: &Path<'_>,
) {
    let parts = name.split_once('/');
    let is_referenced = |request: &DeviceRequest| match parts {
        None => request.name == name,
        Some((request_part, alternative_part)) => {
            request.name == request_part
                && list(&request.first_available)
                    .iter()
                    .any(|alternative| alternative.name == alternative_part)
        }
    };
    if !list(&claim.requests).iter().take(MAX_ITEMS).any(is_referenced) {
        let detail = "must be the name of a request in the claim or the name of a request and a \
                      subrequest separated by '/'";
        errors.invalid(path, name, detail);
    }
}

fn validate_device_request(errors: &mut Errors, request: &DeviceRequest, path: &Path<'_>) {
    validate_dns_label(errors, &request.name, &path.child("name"));
    match (&request.exactly, list(&request.first_available)) {
        (Some(exactly), []) => {
            let path = path.child("exactly");
            validate_device_class_name(errors, &exactly.device_class_name, &path);
            validate_allocation_mode_and_count(
                errors,
                exactly.allocation_mode.as_deref(),
                exactly.count,
                &path,
            );
            validate_device_selectors(errors, list(&exactly.selectors), &path);
        }
        (None, alternatives @ [_, ..]) => {
            let path = path.child("firstAvailable");
            validate_bounded_list(
                errors,
                MAX_ALTERNATIVES,
                alternatives,
                &path,
                |errors, alternative, path| {
                    validate_dns_label(errors, &alternative.name, &path.child("name"));
                    validate_device_class_name(errors, &alternative.device_class_name, path);
                    validate_allocation_mode_and_count(
                        errors,
                        alternative.allocation_mode.as_deref(),
                        alternative.count,
                        path,
                    );
                    validate_device_selectors(errors, list(&alternative.selectors), path);
                },
            );
            reject_duplicate_keys(
                errors,
                alternatives.iter().map(|alternative| &alternative.name),
                &path,
                None,
            );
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

fn validate_device_class_name(errors: &mut Errors, name: &str, path: &Path<'_>) {
    errors.check_required_format(&path.child("deviceClassName"), name, names::dns1123_subdomain);
}

fn validate_allocation_mode_and_count(
    errors: &mut Errors,
    mode: Option<&str>,
    count: Option<i64>,
    path: &Path<'_>,
) {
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
            default: set_defaults,
        };
        let request = "spec.devices.requests[0]";
        kind.assert_create_cases(&[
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
        kind.assert_update_cases(
            Part::Main,
            &[("/spec/devices/requests", json!([]), &["spec: Invalid: field is immutable"])],
        );
        let reserved = json!([{"resource": "pods", "name": "p", "uid": "u"}]);
        kind.assert_update_cases(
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
