//! Requests as webhooks and admission policies see them: the `AdmissionRequest`, and the
//! objects in the version that a rule names.

use serde_json::{Map, Value, json};
use skiff_api::catalogue::{self, Resource};
use skiff_api::untyped::Place as _;

use super::{Attributes, Operation};
use crate::error::ApiError;
use crate::request::options::{DeleteOptions, QueryOptions};
use crate::stored::{object, scale};

/// Form of a request's object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ObjectForm {
    /// The stored object, or a subresource of the same type such as `status`.
    Stored,
    /// The Scale of the stored object.
    Scale,
    /// An object that is only sent, such as a Binding or the options of `kubectl exec`.
    Sent,
}

fn object_form(request: &Attributes<'_>) -> ObjectForm {
    let subresource = request.info.subresource.as_str();
    match request.operation {
        Operation::Connect => ObjectForm::Sent,
        Operation::Create if !subresource.is_empty() => ObjectForm::Sent,
        _ if !request.resource.is_stored() => ObjectForm::Sent,
        _ if subresource == "scale" => ObjectForm::Scale,
        _ => ObjectForm::Stored,
    }
}

/// The `AdmissionRequest` of a request that is reviewed in `version`, without uid and
/// objects.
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

/// The kind that a resource or subresource exchanges.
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

/// The options of the request as an object of `meta.k8s.io`.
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

/// An object of the request in the version that a webhook or policy asks for, with all
/// fields of the API's responses.
pub(crate) fn object_for_review(
    request: &Attributes<'_>,
    version: &'static Resource,
    object: &Value,
) -> Result<Value, ApiError> {
    match object_form(request) {
        ObjectForm::Sent => Ok(object.clone()),
        ObjectForm::Scale => match scale::scale_paths(version) {
            Some(paths) => Ok(scale::scale_of(version.stored(), paths, object)),
            None => Err(ApiError::no_such_resource()),
        },
        ObjectForm::Stored if version.behaviour.custom().is_some() => {
            let mut shown = object.clone();
            set_api_version(version, &mut shown);
            Ok(shown)
        }
        ObjectForm::Stored => {
            let full = object::with_empty_fields(version.stored(), object)?;
            Ok(object::convert_to_version(version, full))
        }
    }
}

/// Gives a custom object another version of its kind. Only the name differs: where a
/// webhook converts objects, `conversion` has called it.
fn set_api_version(version: &Resource, object: &mut Value) {
    object.put(&["apiVersion"], json!(version.api_version()));
}

/// Writes a changed object back: the reverse of [`shown`].
pub(crate) fn write_back_reviewed_object(
    request: &Attributes<'_>,
    version: &'static Resource,
    mut shown: Value,
    object: &mut Value,
) -> Result<(), ApiError> {
    object::check_depth_and_size(&shown)?;
    match object_form(request) {
        ObjectForm::Sent => *object = shown,
        ObjectForm::Scale => {
            let Some(paths) = scale::scale_paths(version) else { return Ok(()) };
            scale::apply_scale_to(&shown, paths, object)?;
        }
        ObjectForm::Stored => {
            let mut version = version;
            if version.behaviour.custom().is_some() {
                set_api_version(request.resource, &mut shown);
                version = request.resource;
            }
            version.decode(&mut shown).map_err(ApiError::internal)?;
            version.stored().behaviour.default(&mut shown);
            *object = shown;
        }
    }
    Ok(())
}

/// A new object before the server completes its metadata, as upstream shows it to mutating
/// webhooks and policies; every other object as it is.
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

/// Whether the server has generated the name of a new object. Mutating webhooks and
/// policies do not see it yet.
pub(crate) fn has_generated_name(request: &Attributes<'_>) -> bool {
    let is_new = request.operation == Operation::Create && request.info.subresource.is_empty();
    is_new && request.generated_name
}

/// Writes a changed object back: the reverse of [`shown_new`].
pub(crate) fn write_back_mutated_object(
    request: &Attributes<'_>,
    version: &'static Resource,
    shown: Value,
    object: &mut Value,
) -> Result<(), ApiError> {
    let original_metadata = object["metadata"].clone();
    write_back_reviewed_object(request, version, shown, object)?;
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

/// The namespace of the request's object; `None` for namespaces and other objects of the
/// whole cluster.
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
