//! Serves Bindings. A scheduler creates a Binding to assign a pod to a node.

use axum::body::Body;
use http::{Response, StatusCode};
use jiff::Timestamp;
use serde_json::{Value, json};
use skiff_api::catalogue::{self, FieldError, FieldReason};
use skiff_api::conditions;
use skiff_api::untyped::{Place as _, text};

use super::http_201_status_object;
use crate::admission::plugins::pod_topology;
use crate::error::ApiError;
use crate::registry::verbs::update::{BINDING_PART, check_uid};
use crate::registry::{ObjectRegistry, ResourceCall, body, decode, view};
use crate::stored::object;

impl ObjectRegistry {
    /// Handles a POST of a Binding, which assigns a pod to a node. The request goes either to the
    /// pod's `binding` subresource or to the collection `bindings`.
    pub(crate) async fn bind_pod(
        &self,
        call: &ResourceCall,
        body: Body,
    ) -> Result<Response<Body>, ApiError> {
        let mut binding = decode::BINDING.parse_request_body(call, &body::read(body).await?)?;
        let pod_name = &object::meta(&binding, "name").to_owned();
        if !call.info.subresource.is_empty() {
            decode::check_name_matches_path(call, &binding)?;
            if binding["target"]["kind"] == "Node" {
                let node = text(&binding["target"]["name"]).to_owned();
                pod_topology::copy_topology_labels(&self.admission.objects, &node, &mut binding);
            }
        } else if pod_name.is_empty() || pod_name.contains('/') {
            return Err(ApiError::bad_request(
                "metadata.name: Required value: the name of the pod to bind",
            ));
        }
        let pods = catalogue::find("", "v1", "pods").ok_or_else(ApiError::no_such_resource)?;
        let binding =
            self.run_webhooks_on_unstored_object(&call.with_name(pod_name), binding).await?;
        let call = ResourceCall { reviewed: true, ..call.with_resource_and_name(pods, pod_name) };
        let now = object::timestamp(Timestamp::now());
        self.replace(&call, pod_name, BINDING_PART, |old, _| plan_bind(&call, old, &binding, &now))
            .await?;
        view::response_in_requested_encoding(&call, StatusCode::CREATED, &http_201_status_object())
    }
}

/// Checks that the stored pod `old` can be bound, and returns the pod with the binding's node
/// assigned.
fn plan_bind(
    call: &ResourceCall,
    old: &Value,
    binding: &Value,
    now: &str,
) -> Result<Value, ApiError> {
    let name = call.info.name.as_str();
    let conflict = |why: String| ApiError::conflict("", "pods/binding", name, &why);
    let target = binding.get("target").unwrap_or(&Value::Null);
    if let Some(kind) = target.get("kind").and_then(Value::as_str)
        && !matches!(kind, "" | "Node" | "Minion")
    {
        return Err(invalid_binding_error(
            name,
            "target.kind",
            FieldReason::NotSupported,
            json!(kind),
            "supported values: \"Node\", \"<empty>\"",
        ));
    }
    let node = target.get("name").and_then(Value::as_str).unwrap_or_default();
    if node.is_empty() {
        return Err(invalid_binding_error(
            name,
            "target.name",
            FieldReason::Required,
            Value::Null,
            "",
        ));
    }
    check_uid(call, name, object::meta(binding, "uid"), object::meta(old, "uid"))?;
    if object::is_deleting(old) {
        return Err(conflict(format!("pod {name} is being deleted, cannot be assigned to a host")));
    }
    if let Some(assigned_node) = old["spec"]["nodeName"].as_str().filter(|node| !node.is_empty()) {
        return Err(conflict(format!("pod {name} is already assigned to node {assigned_node:?}")));
    }
    if old["spec"]["schedulingGates"].as_array().is_some_and(|gates| !gates.is_empty()) {
        return Err(conflict(format!("pod {name} has non-empty .spec.schedulingGates")));
    }
    let mut new = old.clone();
    let metadata = object::meta_mut(&mut new)?;
    metadata.insert("resourceVersion".into(), json!(object::meta(binding, "resourceVersion")));
    for field in ["annotations", "labels"] {
        for (key, value) in binding["metadata"][field].as_object().into_iter().flatten() {
            new.put(&["metadata", field, key], value.clone());
        }
    }
    new.put(&["spec", "nodeName"], json!(node));
    // The pod may have been nominated for a node during preemption. Remove the nomination, because
    // it would be misleading now that the pod is bound.
    if let Some(status) = new.get_mut("status").and_then(Value::as_object_mut) {
        status.remove("nominatedNodeName");
    }
    let condition = json!({"type": "PodScheduled", "status": "True", "lastTransitionTime": now});
    conditions::set_last(conditions::of_mut(new.place(&["status"])), condition);
    Ok(new)
}

fn invalid_binding_error(
    name: &str,
    field: &str,
    reason: FieldReason,
    value: Value,
    detail: &str,
) -> ApiError {
    let error = FieldError { field: field.to_owned(), reason, value, detail: detail.to_owned() };
    ApiError::invalid("", "Binding", name, vec![error])
}
