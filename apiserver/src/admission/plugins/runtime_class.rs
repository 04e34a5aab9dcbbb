//! RuntimeClass: adds the overhead, node selector and tolerations of a pod's RuntimeClass to the
//! pod.
//!
//! Unlike in Kubernetes, the tolerations are added even if the pod already has broader tolerations.

use std::collections::BTreeMap;

use k8s_openapi::api::node::v1 as node;
use serde_json::{Map, Value, json};
use skiff_api::messages::{NOT_FOUND, RUNTIME_CLASS};
use skiff_api::untyped::Place as _;

use crate::admission::typed::parse_amounts;
use crate::admission::{Attributes, Plugin, get_or_create_list};
use crate::authz::typed::{PodSettings, ResourceList};
use crate::error::ApiError;

pub(crate) struct RuntimeClass;

impl Plugin for RuntimeClass {
    fn mutate(&self, request: &Attributes<'_>, pod: &mut Value) -> Result<(), ApiError> {
        if !request.creates("", "pods") {
            return Ok(());
        }
        let settings = request.pod_settings(pod)?;
        let Some(class) = runtime_class_of_pod(request, &settings)? else { return Ok(()) };
        if let Some(overhead) = class.overhead.and_then(|overhead| overhead.pod_fixed) {
            if settings.overhead.is_some() {
                check_overhead_matches(request, &overhead, &settings)?;
            }
            pod.put(&["spec", "overhead"], json!(overhead));
        }
        let scheduling = class.scheduling.unwrap_or_default();
        merge_node_selector(request, &scheduling.node_selector.unwrap_or_default(), pod)?;
        for toleration in scheduling.tolerations.unwrap_or_default() {
            let toleration = json!(toleration);
            if let Some(pod_tolerations) = get_or_create_list(pod.place(&["spec"]), "tolerations")
                && !pod_tolerations.contains(&toleration)
            {
                pod_tolerations.push(toleration);
            }
        }
        Ok(())
    }

    fn validate(&self, request: &Attributes<'_>, pod: &Value) -> Result<(), ApiError> {
        if !request.creates("", "pods") {
            return Ok(());
        }
        let settings = request.pod_settings(pod)?;
        let class = runtime_class_of_pod(request, &settings)?;
        if let Some(overhead) = class.and_then(|class| class.overhead?.pod_fixed) {
            return check_overhead_matches(request, &overhead, &settings);
        }
        if settings.overhead.is_some_and(|pod_overhead| !pod_overhead.is_empty()) {
            return Err(request.forbidden(format!(
                "pod rejected: Pod Overhead set without corresponding {RUNTIME_CLASS} defined \
                     Overhead"
            )));
        }
        Ok(())
    }
}

fn runtime_class_of_pod(
    request: &Attributes<'_>,
    pod: &PodSettings<'_>,
) -> Result<Option<node::RuntimeClass>, ApiError> {
    let Some(name) = pod.runtime_class_name else { return Ok(None) };
    let class: Option<node::RuntimeClass> =
        request.decode_stored_object("node.k8s.io", "runtimeclasses", "", name)?;
    let missing =
        || request.forbidden(format!("pod rejected: {RUNTIME_CLASS} {name:?} {NOT_FOUND}"));
    class.map(Some).ok_or_else(missing)
}

/// Rejects a pod whose `spec.overhead` differs from the overhead of its RuntimeClass.
fn check_overhead_matches(
    request: &Attributes<'_>,
    class_overhead: &ResourceList,
    pod: &PodSettings<'_>,
) -> Result<(), ApiError> {
    if parse_amounts(Some(class_overhead)) == parse_amounts(pod.overhead.as_ref()) {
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
    selector: &BTreeMap<String, String>,
    pod: &mut Value,
) -> Result<(), ApiError> {
    if selector.is_empty() {
        return Ok(());
    }
    let slot = pod.place(&["spec", "nodeSelector"]);
    if slot.is_null() {
        *slot = json!(Map::new());
    }
    let Some(pod_selector) = slot.as_object_mut() else { return Ok(()) };
    for (key, value) in selector {
        let given = pod_selector.entry(key.clone()).or_insert_with(|| json!(value));
        let given = given.as_str().unwrap_or_default();
        if given != value.as_str() {
            return Err(request.forbidden(format!(
                "conflict: runtimeClass.scheduling.nodeSelector[{key}] = {value}; \
                 pod.spec.nodeSelector[{key}] = {given}"
            )));
        }
    }
    Ok(())
}
