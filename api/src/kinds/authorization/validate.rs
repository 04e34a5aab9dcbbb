//! Validates access reviews, such as SubjectAccessReview. Reviews are not stored, so a client must
//! not set a name or most other metadata.

use k8s_openapi::api::authorization::v1 as k;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::Value;

use crate::field::{Errors, FieldError, Path, SPEC, json, list, text};
use crate::untyped::{self, items};
use crate::validation::{meta, names};

const RESOURCE_ATTRIBUTES: Path<'static> = Path::root("spec.resourceAttributes");
const NON_RESOURCE_ATTRIBUTES: Path<'static> = Path::root("spec.nonResourceAttributes");

pub(super) fn errors_in_self_subject_review(
    review: &k::SelfSubjectAccessReview,
) -> Vec<FieldError> {
    common_review_errors(&review.metadata, &json(&review.spec)).into_vec()
}

pub(super) fn errors_in_subject_review(review: &k::SubjectAccessReview) -> Vec<FieldError> {
    errors_in_access_review_for_user_or_group(&review.metadata, &review.spec).into_vec()
}

pub(super) fn errors_in_local_subject_review(
    review: &k::LocalSubjectAccessReview,
) -> Vec<FieldError> {
    let mut errors = errors_in_access_review_for_user_or_group(&review.metadata, &review.spec);
    if let Some(resource) = &review.spec.resource_attributes
        && resource.namespace != review.metadata.namespace
    {
        let path = RESOURCE_ATTRIBUTES.child("namespace");
        errors.invalid(&path, text(&resource.namespace), "must match metadata.namespace");
    }
    if let Some(attributes) = &review.spec.non_resource_attributes {
        errors.invalid(
            &NON_RESOURCE_ATTRIBUTES,
            json(attributes),
            "disallowed on this kind of request",
        );
    }
    errors.into_vec()
}

fn errors_in_access_review_for_user_or_group(
    metadata: &ObjectMeta,
    spec: &k::SubjectAccessReviewSpec,
) -> Errors {
    let mut errors = common_review_errors(metadata, &json(spec));
    if text(&spec.user).is_empty() && list(&spec.groups).is_empty() {
        errors.invalid(&SPEC.child("user"), "", "at least one of user or group must be specified");
    }
    errors
}

/// Runs the checks that all kinds of access review share.
fn common_review_errors(metadata: &ObjectMeta, spec: &Value) -> Errors {
    let mut errors = Errors::new();
    match (spec.get("resourceAttributes"), spec.get("nonResourceAttributes")) {
        (Some(_), Some(attributes)) => {
            let detail = "cannot be specified in combination with resourceAttributes";
            errors.invalid(&NON_RESOURCE_ATTRIBUTES, attributes.clone(), detail);
        }
        (None, None) => {
            let detail =
                "exactly one of nonResourceAttributes or resourceAttributes must be specified";
            errors.invalid(&RESOURCE_ATTRIBUTES, Value::Null, detail);
        }
        _ => {}
    }
    for (name, is_label_selector) in [("fieldSelector", false), ("labelSelector", true)] {
        if let Some(selector_value) = spec["resourceAttributes"].get(name) {
            validate_selector(
                &mut errors,
                selector_value,
                is_label_selector,
                &RESOURCE_ATTRIBUTES.child(name),
            );
        }
    }
    let unexpected_metadata = ObjectMeta {
        namespace: None,
        uid: None,
        creation_timestamp: None,
        managed_fields: None,
        ..metadata.clone()
    };
    if unexpected_metadata != ObjectMeta::default() {
        errors.invalid(&Path::root("metadata"), json(&unexpected_metadata), "must be empty");
    }
    errors
}

fn validate_selector(
    errors: &mut Errors,
    selector: &Value,
    is_label_selector: bool,
    path: &Path<'_>,
) {
    let requirements = items(&selector["requirements"]);
    let requirements_path = path.child("requirements");
    match (untyped::text(&selector["rawSelector"]), requirements) {
        ("", []) => errors.required(&requirements_path, "requirements or rawSelector is required"),
        ("", _) | (_, []) => {}
        (raw, _) => {
            let detail = "may not be specified at the same time as requirements";
            errors.invalid(&path.child("rawSelector"), raw, detail);
        }
    }
    for (index, requirement) in requirements.iter().enumerate() {
        let path = requirements_path.index(index);
        let key = untyped::text(&requirement["key"]);
        let values = items(&requirement["values"]);
        let values_path = path.child("values");
        // Unknown operators are accepted, because a newer client may send an operator that Skiff
        // does not know.
        match (untyped::text(&requirement["operator"]), values) {
            ("In" | "NotIn", []) => errors.required(&values_path, "this operator needs values"),
            ("Exists" | "DoesNotExist", [_, ..]) => {
                errors.forbidden(&values_path, "this operator takes no values")
            }
            _ => {}
        }
        if !is_label_selector {
            errors.check_not_empty(key, &path.child("key"));
            continue;
        }
        meta::label_key(errors, key, &path.child("key"));
        for (index, value) in values.iter().map(untyped::text).enumerate() {
            errors.check_format(&values_path.index(index), value, names::label_value);
        }
    }
}
