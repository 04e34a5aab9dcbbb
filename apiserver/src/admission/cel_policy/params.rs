//! Finds the parameters of admission policies. Parameters are objects that a binding refers to by
//! name or selects by label.

use k8s_openapi::api::admissionregistration::v1::{self as api, ParamKind};
use serde_json::Value;
use skiff_api::catalogue::Resource;
use skiff_api::meta::split_api_version;
use skiff_api::selector::{LabelSelector, SelectorError};

use crate::admission::Attributes;
use crate::admission::conversion::WebhookConversions;
use crate::error::ApiError;
use crate::stored::object;

/// The field `paramRef` of a binding.
#[derive(Debug)]
pub(super) struct ParamRef {
    name: String,
    namespace: String,
    selector: Option<Result<LabelSelector, SelectorError>>,
    /// Whether requests are rejected if no parameter object is found
    /// (`parameterNotFoundAction: Deny`).
    denies_if_not_found: bool,
}

impl ParamRef {
    pub(super) fn new(reference: api::ParamRef) -> Self {
        Self {
            name: reference.name.unwrap_or_default(),
            namespace: reference.namespace.unwrap_or_default(),
            selector: reference.selector.as_ref().map(LabelSelector::from_object),
            denies_if_not_found: reference.parameter_not_found_action.as_deref() == Some("Deny"),
        }
    }
}

/// The reason why the parameters of a binding cannot be found. The messages are the same as in
/// Kubernetes.
#[derive(Debug, thiserror::Error)]
pub(super) enum ParamsError {
    #[error("paramKind kind `{api_version}, Kind={kind}` not known")]
    UnknownKind { api_version: String, kind: String },
    #[error("paramRef.namespace must not be provided for a cluster-scoped `paramKind`")]
    UnexpectedNamespace,
    #[error(
        "cannot use namespaced paramRef in policy binding that matches cluster-scoped resources"
    )]
    MissingNamespace,
    #[error(transparent)]
    Selector(SelectorError),
    #[error("no params found for policy binding with `Deny` parameterNotFoundAction")]
    NotFound,
    /// A parameter object cannot be converted to the API version of `paramKind`.
    #[error(transparent)]
    Conversion(#[from] ApiError),
}

/// Returns the resource of a policy's `paramKind`, or `None` if the server does not know the kind.
pub(super) fn find_param_resource(
    request: &Attributes<'_>,
    kind: &ParamKind,
) -> Option<&'static Resource> {
    let (group, version) = split_api_version(kind.api_version.as_deref().unwrap_or_default());
    request.kinds.find_kind(group, version, kind.kind.as_deref().unwrap_or_default())
}

/// Returns the parameter objects of the kind `kind` that a binding's `paramRef` refers to.
pub(super) async fn find_param_objects(
    conversions: &WebhookConversions,
    request: &Attributes<'_>,
    kind: &ParamKind,
    reference: &ParamRef,
) -> Result<Vec<Value>, ParamsError> {
    let resource = find_param_resource(request, kind).filter(|resource| resource.is_stored());
    let Some(resource) = resource else {
        return Err(ParamsError::UnknownKind {
            api_version: kind.api_version.clone().unwrap_or_default(),
            kind: kind.kind.clone().unwrap_or_default(),
        });
    };
    let namespace = match (resource.namespaced, reference.namespace.as_str()) {
        (false, "") => "",
        (false, _) => return Err(ParamsError::UnexpectedNamespace),
        (true, "") => request.namespace(),
        (true, namespace) => namespace,
    };
    if resource.namespaced && namespace.is_empty() {
        return Err(ParamsError::MissingNamespace);
    }
    let stored = resource.stored();
    let objects = request.objects;
    let found = match &reference.selector {
        Some(selector) => {
            let selector =
                selector.as_ref().map_err(|error| ParamsError::Selector(error.clone()))?;
            let mut selected = objects.list(stored.group, stored.plural, namespace);
            selected.retain(|object| selector.matches_object(object));
            selected
        }
        None => {
            let found = objects.get(stored.group, stored.plural, namespace, &reference.name);
            found.into_iter().collect()
        }
    };
    if found.is_empty() && reference.denies_if_not_found {
        return Err(ParamsError::NotFound);
    }
    let mut params = Vec::with_capacity(found.len());
    for stored in found {
        params.push(convert_param_object(conversions, resource, stored).await?);
    }
    Ok(params)
}

/// Converts a stored parameter object to the API version of `resource`.
async fn convert_param_object(
    conversions: &WebhookConversions,
    resource: &'static Resource,
    mut stored: Value,
) -> Result<Value, ApiError> {
    let Some(kind) = resource.behaviour.custom() else {
        let full = object::with_empty_fields(resource.stored(), &stored)?;
        return Ok(object::convert_to_version(resource, full));
    };
    kind.default_stored(&mut stored);
    let converted = conversions.convert_object(resource, &stored).await?;
    let mut stored = converted.unwrap_or(stored);
    kind.take_version(&mut stored);
    Ok(stored)
}
