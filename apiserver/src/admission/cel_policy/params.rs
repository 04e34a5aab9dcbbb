//! Finds the parameters of admission policies. Parameters are objects that a binding refers to by
//! name or selects by label.

use serde_json::Value;
use skiff_api::catalogue::Resource;
use skiff_api::selector::{LabelSelector, SelectorError};

use crate::admission::Attributes;
use crate::admission::conversion::WebhookConversions;
use crate::admission::expressions::EvaluationError;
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
    pub(super) fn parse(reference: &Value) -> Self {
        let text = |field: &str| reference[field].as_str().unwrap_or_default().to_owned();
        let selector = reference["selector"]
            .is_object()
            .then(|| LabelSelector::from_value(&reference["selector"]));
        Self {
            name: text("name"),
            namespace: text("namespace"),
            selector,
            denies_if_not_found: reference["parameterNotFoundAction"] == "Deny",
        }
    }
}

/// Returns the parameter objects of the kind `kind` that a binding's `paramRef` refers to. The
/// error messages are the same as in Kubernetes.
pub(super) async fn find_param_objects(
    conversions: &WebhookConversions,
    request: &Attributes<'_>,
    api_version: &str,
    kind: &str,
    reference: &ParamRef,
) -> Result<Vec<Value>, EvaluationError> {
    let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
    let resource =
        request.kinds.find_kind(group, version, kind).filter(|resource| resource.is_stored());
    let Some(resource) = resource else {
        return Err(EvaluationError::Params(format!(
            "paramKind kind `{api_version}, Kind={kind}` not known"
        )));
    };
    let namespace = match (resource.namespaced, reference.namespace.as_str()) {
        (false, "") => "",
        (false, _) => {
            return Err(EvaluationError::Params(
                "paramRef.namespace must not be provided for a cluster-scoped `paramKind`"
                    .to_owned(),
            ));
        }
        (true, "") => request.namespace(),
        (true, namespace) => namespace,
    };
    if resource.namespaced && namespace.is_empty() {
        return Err(EvaluationError::Params("cannot use namespaced paramRef in policy binding that matches cluster-scoped resources".to_owned()));
    }
    let stored = resource.stored();
    let objects = request.objects;
    let found = match &reference.selector {
        Some(selector) => {
            let selector =
                selector.as_ref().map_err(|why| EvaluationError::Params(why.to_string()))?;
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
        return Err(EvaluationError::Params(
            "no params found for policy binding with `Deny` parameterNotFoundAction".to_owned(),
        ));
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
) -> Result<Value, EvaluationError> {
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
