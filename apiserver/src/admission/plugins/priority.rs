//! Priority: sets a pod's priority from its PriorityClass. A client cannot set the priority
//! directly.
//!
//! Unlike in Kubernetes, a system PriorityClass is rejected in a namespace that `skiff user` has
//! created. A pod with such a class would preempt the pods of other users.

use std::sync::Arc;

use serde_json::{Value, json};
use skiff_api::messages::PRIORITY_CLASS;
use skiff_api::untyped::Place as _;

use crate::admission::{Attributes, Operation, Plugin};
use crate::error::ApiError;

const GROUP: &str = "scheduling.k8s.io";

pub(crate) struct Priority;

impl Plugin for Priority {
    fn mutate(&self, request: &Attributes<'_>, pod: &mut Value) -> Result<(), ApiError> {
        if let Some(old) = request.old.filter(|_| request.is_for("", "pods")) {
            // Keep the old values of these immutable fields if they are missing, because a client
            // that sends its manifest again omits them.
            for field in ["priority", "preemptionPolicy"] {
                if pod["spec"][field].is_null() && !old["spec"][field].is_null() {
                    pod.put(&["spec", field], old["spec"][field].clone());
                }
            }
        }
        if !request.creates("", "pods") {
            return Ok(());
        }
        let class_name = pod["spec"]["priorityClassName"].as_str().filter(|name| !name.is_empty());
        if let Some(name) = class_name
            .filter(|name| system_priority_class(name).is_some() && request.is_in_account())
        {
            return Err(request.forbidden(format!(
                "PriorityClass {name} is not allowed in a user's namespace, because it preempts \
                 the pods of others; remove priorityClassName"
            )));
        }
        let class = match class_name {
            Some(name) => {
                let class = system_priority_class(name)
                    .map(Arc::new)
                    .or_else(|| request.objects.get_shared(GROUP, "priorityclasses", "", name));
                if class.is_none() {
                    return Err(request
                        .forbidden(format!("no {PRIORITY_CLASS} with name {name} was found")));
                }
                class
            }
            None => request
                .objects
                .list_shared(GROUP, "priorityclasses", "")
                .into_iter()
                .filter(|class| class["globalDefault"] == true)
                // Normally there is at most one default class. If concurrent writes have created
                // two, take the class with the lower priority, because it does less harm.
                .min_by_key(|class| class["value"].as_i64()),
        };
        let value = class.as_ref().map_or(0, |class| class["value"].as_i64().unwrap_or_default());
        if let Some(requested) = pod["spec"]["priority"].as_i64()
            && requested != value
        {
            return Err(request.forbidden(format!(
                "the integer value of priority ({requested}) must not be provided in pod spec; priority \
                 admission controller computed {value} from the given PriorityClass name"
            )));
        }
        let preemption = class
            .as_ref()
            .and_then(|class| class["preemptionPolicy"].as_str())
            .unwrap_or("PreemptLowerPriority");
        if let Some(requested) = pod["spec"]["preemptionPolicy"].as_str()
            && requested != preemption
        {
            return Err(request.forbidden(format!(
                "the string value of PreemptionPolicy ({requested}) must not be provided in pod spec; \
                 priority admission controller computed {preemption} from the given PriorityClass \
                 name"
            )));
        }
        if let Some(class) = &class {
            pod.put(&["spec", "priorityClassName"], class["metadata"]["name"].clone());
        }
        pod.put(&["spec", "priority"], json!(value));
        pod.put(&["spec", "preemptionPolicy"], json!(preemption));
        Ok(())
    }

    fn validate(&self, request: &Attributes<'_>, class: &Value) -> Result<(), ApiError> {
        let deletes =
            request.operation == Operation::Delete && request.is_for(GROUP, "priorityclasses");
        if deletes && system_priority_class(&request.info.name).is_some() {
            return Err(request.forbidden("a system priority class cannot be deleted"));
        }
        let writes_class = request.is_write() && request.is_for(GROUP, "priorityclasses");
        if !writes_class || class["globalDefault"] != true {
            return Ok(());
        }
        for other in request.objects.list(GROUP, "priorityclasses", "") {
            let name = other["metadata"]["name"].as_str().unwrap_or_default();
            if other["globalDefault"] == true && name != request.info.name {
                return Err(request.forbidden(format!(
                    "PriorityClass {name} is already marked as default. Only one default can exist"
                )));
            }
        }
        Ok(())
    }
}

/// Returns the system PriorityClass with this name, or `None` for any other name. Pods can use the
/// two system classes even before their objects exist in the store.
fn system_priority_class(name: &str) -> Option<Value> {
    let value = match name {
        "system-cluster-critical" => 2_000_000_000,
        "system-node-critical" => 2_000_001_000,
        _ => return None,
    };
    Some(json!({ "metadata": { "name": name }, "value": value }))
}
