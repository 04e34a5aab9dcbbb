//! Prepares a request for review by webhooks and admission policies.
//!
//! This module builds the `AdmissionRequest`. It converts the request's objects to the API version
//! that a rule specifies, and converts changed objects back.

use serde_json::{Map, Value, json};
use skiff_api::catalogue::{self, Resource};
use skiff_api::untyped::Place as _;

use super::{Attributes, Operation};
use crate::error::ApiError;
use crate::request::options::{DeleteOptions, QueryOptions};
use crate::stored::{object, scale};

/// The type of object that admission webhooks and policies receive for a request. It is not always
/// the type that is stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum AdmissionObjectType {
    /// Webhooks and policies receive an object of the same type as the stored object. This also
    /// applies to requests for subresources such as `status`.
    Stored,
    /// Webhooks and policies receive a `Scale` object, because the request is for the `scale`
    /// subresource.
    Scale,
    /// The reviewed object is sent by the client but never stored, such as a Binding or the options
    /// of `kubectl exec`.
    Sent,
}

fn object_type_sent_to_webhooks(request: &Attributes<'_>) -> AdmissionObjectType {
    let subresource = request.info.subresource.as_str();
    match request.operation {
        Operation::Connect => AdmissionObjectType::Sent,
        Operation::Create if !subresource.is_empty() => AdmissionObjectType::Sent,
        _ if !request.resource.is_stored() => AdmissionObjectType::Sent,
        _ if subresource == "scale" => AdmissionObjectType::Scale,
        _ => AdmissionObjectType::Stored,
    }
}

/// Builds the `AdmissionRequest` for a request that is reviewed in the API version `version`. The
/// fields `uid`, `object` and `oldObject` are left out.
pub(crate) fn admission_request(request: &Attributes<'_>, version: &'static Resource) -> Value {
    let info = request.info;
    let mut review = Map::new();
    let mut put = |key: &str, value: Value| {
        review.insert(key.to_owned(), value);
    };
    for (kind, resource, subresource, version) in [
        ("kind", "resource", "subResource", version),
        ("requestKind", "requestResource", "requestSubResource", request.resource),
    ] {
        put(kind, group_version_kind(version, &info.subresource));
        put(
            resource,
            json!({
                "group": version.group, "version": version.version, "resource": version.plural,
            }),
        );
        if !info.subresource.is_empty() {
            put(subresource, json!(info.subresource));
        }
    }
    for (key, text) in [("name", &*info.name), ("namespace", request.namespace())] {
        if !text.is_empty() {
            put(key, json!(text));
        }
    }
    put("operation", json!(request.operation.name()));
    put("userInfo", user_info_json(request));
    put("dryRun", json!(request.dry_run));
    put("options", request_options_json(request));
    Value::Object(review)
}

/// Returns the group, version and kind of the objects of a resource or its subresource. These are
/// the objects that clients send and receive.
fn group_version_kind(version: &Resource, subresource: &str) -> Value {
    let (group, version, kind) = match version.subresource(subresource) {
        Some(sub) => (sub.group, sub.version, sub.kind),
        None => (version.group, version.version, version.kind),
    };
    json!({ "group": group, "version": version, "kind": kind })
}

fn user_info_json(request: &Attributes<'_>) -> Value {
    let user = request.user;
    let mut info = json!({ "username": user.name });
    if !user.uid.is_empty() {
        info.put(&["uid"], json!(user.uid));
    }
    if !user.groups.is_empty() {
        info.put(&["groups"], json!(user.groups));
    }
    if !user.extra.is_empty() {
        info.put(&["extra"], json!(user.extra));
    }
    info
}

/// Returns the request's options as a `CreateOptions`, `UpdateOptions` or `DeleteOptions` object of
/// the API group `meta.k8s.io`.
fn request_options_json(request: &Attributes<'_>) -> Value {
    let kind = match request.operation {
        Operation::Create => "CreateOptions",
        Operation::Update => "UpdateOptions",
        Operation::Delete => "DeleteOptions",
        Operation::Connect => return Value::Null,
    };
    let mut options = json!({ "kind": kind, "apiVersion": "meta.k8s.io/v1" });
    if request.dry_run {
        options.put(&["dryRun"], json!(["All"]));
    }
    match request.delete_options {
        Some(given) => add_delete_options(&mut options, given),
        None => add_write_options(&mut options, request.options),
    }
    options
}

fn add_write_options(options: &mut Value, given: &QueryOptions) {
    if !given.field_manager.is_empty() {
        options.put(&["fieldManager"], json!(given.field_manager));
    }
    options.put(&["fieldValidation"], json!(format!("{:?}", given.field_validation.0)));
}

fn add_delete_options(options: &mut Value, given: &DeleteOptions) {
    if let Some(seconds) = given.grace_period_seconds {
        options.put(&["gracePeriodSeconds"], json!(seconds));
    }
    if let Some(policy) = given.policy {
        options.put(&["propagationPolicy"], json!(format!("{policy:?}")));
    }
    for (key, value) in [("uid", &given.uid), ("resourceVersion", &given.resource_version)] {
        if let Some(value) = value {
            options.put(&["preconditions", key], json!(value));
        }
    }
}

/// Converts an object of the request to the API version that a webhook or policy has requested. The
/// result has all the fields that an API response would have.
pub(crate) fn object_for_review(
    request: &Attributes<'_>,
    version: &'static Resource,
    object: &Value,
) -> Result<Value, ApiError> {
    match object_type_sent_to_webhooks(request) {
        AdmissionObjectType::Sent => Ok(object.clone()),
        AdmissionObjectType::Scale => match scale::scale_paths(version) {
            Some(paths) => Ok(scale::scale_of(version.stored(), paths, object)),
            None => Err(ApiError::no_such_resource()),
        },
        AdmissionObjectType::Stored if version.behaviour.custom().is_some() => {
            let mut shown = object.clone();
            set_api_version(version, &mut shown);
            Ok(shown)
        }
        AdmissionObjectType::Stored => {
            let full = object::with_empty_fields(version.stored(), object)?;
            Ok(object::convert_to_version(version, full))
        }
    }
}

/// Sets the `apiVersion` of a custom resource. No other field needs to change here. If the CRD has
/// a conversion webhook, the module `conversion` has already called it.
fn set_api_version(version: &Resource, object: &mut Value) {
    object.put(&["apiVersion"], json!(version.api_version()));
}

/// Converts `shown` back to the form of the request's object, and writes the result to `object`.
/// `shown` is the object that a webhook or policy has changed. This is the reverse of
/// [`object_for_review`].
pub(crate) fn replace_object_with_admission_result(
    request: &Attributes<'_>,
    version: &'static Resource,
    mut shown: Value,
    object: &mut Value,
) -> Result<(), ApiError> {
    object::check_depth_and_size(&shown)?;
    match object_type_sent_to_webhooks(request) {
        AdmissionObjectType::Sent => *object = shown,
        AdmissionObjectType::Scale => {
            let Some(paths) = scale::scale_paths(version) else { return Ok(()) };
            scale::apply_scale_to(&shown, paths, object)?;
        }
        AdmissionObjectType::Stored => {
            let mut version = version;
            if version.behaviour.custom().is_some() {
                set_api_version(request.resource, &mut shown);
                version = request.resource;
            }
            version.decode(&mut shown).map_err(crate::error::internal)?;
            version.stored().behaviour.default(&mut shown);
            *object = shown;
        }
    }
    Ok(())
}

/// Converts an object to the form that mutating webhooks and policies receive.
///
/// As in Kubernetes, a new object is shown without the metadata that the server fills in. This
/// metadata is the UID, the creation time and a generated name. For other objects, this function is
/// the same as [`object_for_review`].
pub(crate) fn object_for_mutation(
    request: &Attributes<'_>,
    version: &'static Resource,
    object: &Value,
) -> Result<Value, ApiError> {
    let mut shown = object_for_review(request, version, object)?;
    if request.operation == Operation::Create
        && request.info.subresource.is_empty()
        && let Some(metadata) = shown.get_mut("metadata").and_then(Value::as_object_mut)
    {
        metadata.remove("uid");
        metadata.remove("creationTimestamp");
        let name = json!(request.info.name);
        if has_generated_name(request) && metadata.get("name") == Some(&name) {
            metadata.remove("name");
        }
    }
    Ok(shown)
}

/// Whether the request creates an object whose name the server has generated. Such a name is hidden
/// from mutating webhooks and policies.
pub(crate) fn has_generated_name(request: &Attributes<'_>) -> bool {
    let is_new = request.operation == Operation::Create && request.info.subresource.is_empty();
    is_new && request.generated_name
}

/// Writes the changes of a mutating webhook or policy to `object`, and restores the metadata that
/// was hidden from the webhook or policy. This is the reverse of [`object_for_mutation`].
pub(crate) fn write_back_mutated_object(
    request: &Attributes<'_>,
    version: &'static Resource,
    shown: Value,
    object: &mut Value,
) -> Result<(), ApiError> {
    let original_metadata = object["metadata"].clone();
    replace_object_with_admission_result(request, version, shown, object)?;
    if request.operation != Operation::Create {
        return Ok(());
    }
    let Ok(metadata) = object::meta_mut(object) else { return Ok(()) };
    for field in ["uid", "creationTimestamp"] {
        match original_metadata.get(field) {
            Some(value) => metadata.insert(field.to_owned(), value.clone()),
            None => metadata.remove(field),
        };
    }
    if metadata.get("name").and_then(Value::as_str).is_none_or(str::is_empty)
        && let Some(name) = original_metadata.get("name")
    {
        metadata.insert("name".to_owned(), name.clone());
    }
    Ok(())
}

/// Returns the Namespace object that contains the request's object. Returns `None` if the request's
/// object is cluster-scoped, which includes Namespaces themselves.
pub(crate) fn namespace_object(request: &Attributes<'_>) -> Result<Option<Value>, ApiError> {
    let name = request.info.namespace.as_str();
    let Some(kind) = catalogue::find("", "v1", "namespaces") else { return Ok(None) };
    if name.is_empty() || !request.resource.namespaced {
        return Ok(None);
    }
    let namespace = request.objects.get("", "namespaces", "", name);
    let namespace = namespace.ok_or_else(|| ApiError::not_found("", "namespaces", name))?;
    object::with_empty_fields(kind, &namespace).map(Some)
}
