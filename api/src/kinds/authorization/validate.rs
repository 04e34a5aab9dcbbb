//! Validation of access reviews. They are not stored, so they have no name or other metadata.

use k8s_openapi::api::authorization::v1 as k;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::Value;

use crate::field::{Errors, FieldError, Path, SPEC, json, list, text};
use crate::untyped::{self, items};
use crate::validation::{meta, names};

const RESOURCE: Path<'static> = Path::root("spec.resourceAttributes");
const NON_RESOURCE: Path<'static> = Path::root("spec.nonResourceAttributes");

pub(super) fn own(review: &k::SelfSubjectAccessReview) -> Vec<FieldError> {
    access(&review.metadata, &json(&review.spec)).into_vec()
}

pub(super) fn subject(review: &k::SubjectAccessReview) -> Vec<FieldError> {
    access_by(&review.metadata, &review.spec).into_vec()
}

pub(super) fn local(review: &k::LocalSubjectAccessReview) -> Vec<FieldError> {
    let mut errors = access_by(&review.metadata, &review.spec);
    if let Some(resource) = &review.spec.resource_attributes
        && resource.namespace != review.metadata.namespace
    {
        let path = RESOURCE.child("namespace");
        errors.invalid(&path, text(&resource.namespace), "must match metadata.namespace");
    }
    if let Some(other) = &review.spec.non_resource_attributes {
        errors.invalid(&NON_RESOURCE, json(other), "disallowed on this kind of request");
    }
    errors.into_vec()
}

fn access_by(metadata: &ObjectMeta, spec: &k::SubjectAccessReviewSpec) -> Errors {
    let mut errors = access(metadata, &json(spec));
    if text(&spec.user).is_empty() && list(&spec.groups).is_empty() {
        errors.invalid(&SPEC.child("user"), "", "at least one of user or group must be specified");
    }
    errors
}

fn access(metadata: &ObjectMeta, spec: &Value) -> Errors {
    let mut errors = Errors::new();
    match (spec.get("resourceAttributes"), spec.get("nonResourceAttributes")) {
        (Some(_), Some(other)) => {
            let why = "cannot be specified in combination with resourceAttributes";
            errors.invalid(&NON_RESOURCE, other.clone(), why);
        }
        (None, None) => {
            let why =
                "exactly one of nonResourceAttributes or resourceAttributes must be specified";
            errors.invalid(&RESOURCE, Value::Null, why);
        }
        _ => {}
    }
    for (name, of_labels) in [("fieldSelector", false), ("labelSelector", true)] {
        if let Some(given) = spec["resourceAttributes"].get(name) {
            selector(&mut errors, given, of_labels, &RESOURCE.child(name));
        }
    }
    let chosen = ObjectMeta {
        namespace: None,
        uid: None,
        creation_timestamp: None,
        managed_fields: None,
        ..metadata.clone()
    };
    if chosen != ObjectMeta::default() {
        errors.invalid(&Path::root("metadata"), json(&chosen), "must be empty");
    }
    errors
}

fn selector(errors: &mut Errors, selector: &Value, of_labels: bool, path: &Path<'_>) {
    let requirements = items(&selector["requirements"]);
    let all = path.child("requirements");
    match (untyped::text(&selector["rawSelector"]), requirements) {
        ("", []) => errors.required(&all, "requirements or rawSelector is required"),
        ("", _) | (_, []) => {}
        (raw, _) => {
            let why = "may not be specified at the same time as requirements";
            errors.invalid(&path.child("rawSelector"), raw, why);
        }
    }
    for (index, requirement) in requirements.iter().enumerate() {
        let path = all.index(index);
        let key = untyped::text(&requirement["key"]);
        let values = items(&requirement["values"]);
        let of_values = path.child("values");
        // Newer clients may send operators that are unknown here.
        match (untyped::text(&requirement["operator"]), values) {
            ("In" | "NotIn", []) => errors.required(&of_values, "this operator needs values"),
            ("Exists" | "DoesNotExist", [_, ..]) => {
                errors.forbidden(&of_values, "this operator takes no values")
            }
            _ => {}
        }
        if !of_labels {
            errors.non_empty(key, &path.child("key"));
            continue;
        }
        meta::label_key(errors, key, &path.child("key"));
        for (index, value) in values.iter().map(untyped::text).enumerate() {
            errors.format(&of_values.index(index), value, names::label_value);
        }
    }
}
