//! RuntimeClass: adds the overhead, node selector and tolerations of a pod's RuntimeClass to the
//! pod.
//!
//! Unlike in Kubernetes, the tolerations are added even if the pod already has broader tolerations.

use serde_json::{Map, Value, json};
use skiff_api::messages::{NOT_FOUND, RUNTIME_CLASS};
use skiff_api::quota::parse;
use skiff_api::untyped::{Place as _, items};

use crate::admission::{Attributes, Plugin, get_or_create_list};
use crate::error::ApiError;

pub(crate) struct RuntimeClass;

impl Plugin for RuntimeClass {
    fn mutate(&self, request: &Attributes<'_>, pod: &mut Value) -> Result<(), ApiError> {
        if !request.creates("", "pods") {
            return Ok(());
        }
        let Some(class) = runtime_class_of_pod(request, pod)? else { return Ok(()) };
        let overhead = &class["overhead"]["podFixed"];
        if !overhead.is_null() {
            if !pod["spec"]["overhead"].is_null() {
                check_overhead_matches(request, overhead, pod)?;
            }
            pod.put(&["spec", "overhead"], overhead.clone());
        }
        let scheduling = &class["scheduling"];
        merge_node_selector(request, &scheduling["nodeSelector"], pod)?;
        for toleration in items(&scheduling["tolerations"]) {
            if let Some(pod_tolerations) = get_or_create_list(pod.place(&["spec"]), "tolerations")
                && !pod_tolerations.contains(toleration)
            {
                pod_tolerations.push(toleration.clone());
            }
        }
        Ok(())
    }

    fn validate(&self, request: &Attributes<'_>, pod: &Value) -> Result<(), ApiError> {
        if !request.creates("", "pods") {
            return Ok(());
        }
        let class = runtime_class_of_pod(request, pod)?.unwrap_or_default();
        let overhead = &class["overhead"]["podFixed"];
        if !overhead.is_null() {
            return check_overhead_matches(request, overhead, pod);
        }
        if pod["spec"]["overhead"].as_object().is_some_and(|pod_overhead| !pod_overhead.is_empty())
        {
            return Err(request.forbidden(format!(
                "pod rejected: Pod Overhead set without corresponding {RUNTIME_CLASS} defined \
                     Overhead"
            )));
        }
        Ok(())
    }
}

fn runtime_class_of_pod(request: &Attributes<'_>, pod: &Value) -> Result<Option<Value>, ApiError> {
    let Some(name) = pod["spec"]["runtimeClassName"].as_str() else { return Ok(None) };
    let class = request.objects.get("node.k8s.io", "runtimeclasses", "", name);
    let missing =
        || request.forbidden(format!("pod rejected: {RUNTIME_CLASS} {name:?} {NOT_FOUND}"));
    class.map(Some).ok_or_else(missing)
}

/// Rejects a pod whose `spec.overhead` differs from the overhead of its RuntimeClass.
fn check_overhead_matches(
    request: &Attributes<'_>,
    class_overhead: &Value,
    pod: &Value,
) -> Result<(), ApiError> {
    if parse(class_overhead) == parse(&pod["spec"]["overhead"]) {
        return Ok(());
    }
    Err(request.forbidden(format!(
        "pod rejected: Pod's Overhead doesn't match {RUNTIME_CLASS}'s defined Overhead"
    )))
}

/// Adds the node selector of the RuntimeClass to the pod. Rejects the pod if its own node selector
/// has a different value for the same key.
fn merge_node_selector(
    request: &Attributes<'_>,
    selector: &Value,
    pod: &mut Value,
) -> Result<(), ApiError> {
    let Some(selector) = selector.as_object().filter(|selector| !selector.is_empty()) else {
        return Ok(());
    };
    let slot = pod.place(&["spec", "nodeSelector"]);
    if slot.is_null() {
        *slot = json!(Map::new());
    }
    let Some(pod_selector) = slot.as_object_mut() else { return Ok(()) };
    for (key, value) in selector {
        let given = pod_selector.entry(key.clone()).or_insert_with(|| value.clone());
        if given != value {
            let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
            return Err(request.forbidden(format!(
                "conflict: runtimeClass.scheduling.nodeSelector[{key}] = {}; \
                 pod.spec.nodeSelector[{key}] = {}",
                text(value),
                text(given)
            )));
        }
    }
    Ok(())
}
