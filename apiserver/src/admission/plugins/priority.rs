//! Priority: sets a pod's priority from its PriorityClass. A client cannot set the priority
//! directly.
//!
//! Unlike in Kubernetes, a system PriorityClass is rejected in a namespace that `skiff user` has
//! created. A pod with such a class would preempt the pods of other users.

use std::sync::Arc;

use serde::Deserialize;
use serde_json::{Value, json};
use skiff_api::messages::PRIORITY_CLASS;
use skiff_api::meta;
use skiff_api::untyped::Place as _;

use crate::admission::{Attributes, Operation, Plugin};
use crate::error::ApiError;

const GROUP: &str = "scheduling.k8s.io";

pub(crate) struct Priority;

/// A view of a PriorityClass. The creation of a pod without a class reads all classes.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct ClassSettings<'a> {
    global_default: Option<bool>,
    preemption_policy: Option<&'a str>,
    value: Option<i32>,
}

impl Plugin for Priority {
    fn mutate(&self, request: &Attributes<'_>, pod: &mut Value) -> Result<(), ApiError> {
        if request.creates("", "pods") {
            return set_priority_from_class(request, pod);
        }
        match request.old {
            Some(old) if request.is_for("", "pods") => keep_old_priority(request, old, pod),
            _ => Ok(()),
        }
    }

    fn validate(&self, request: &Attributes<'_>, class: &Value) -> Result<(), ApiError> {
        let deletes =
            request.operation == Operation::Delete && request.is_for(GROUP, "priorityclasses");
        if deletes && system_priority_class(&request.info.name).is_some() {
            return Err(request.forbidden("a system priority class cannot be deleted"));
        }
        let writes_class = request.is_write() && request.is_for(GROUP, "priorityclasses");
        if !writes_class || !is_default_class(request, class)? {
            return Ok(());
        }
        for other in request.objects.list(GROUP, "priorityclasses", "") {
            let name = meta::name(&other);
            if name != request.info.name && is_default_class(request, &other)? {
                return Err(request.forbidden(format!(
                    "PriorityClass {name} is already marked as default. Only one default can exist"
                )));
            }
        }
        Ok(())
    }
}

/// Keeps the old values of the immutable priority fields if an update omits them, as a client does
/// that sends its manifest again.
fn keep_old_priority(
    request: &Attributes<'_>,
    old: &Value,
    pod: &mut Value,
) -> Result<(), ApiError> {
    let old = request.pod_settings(old)?;
    let new = request.pod_settings(pod)?;
    let omitted_priority = old.priority.filter(|_| new.priority.is_none());
    let omitted_preemption = old.preemption_policy.filter(|_| new.preemption_policy.is_none());
    if let Some(priority) = omitted_priority {
        pod.put(&["spec", "priority"], priority);
    }
    if let Some(preemption) = omitted_preemption {
        pod.put(&["spec", "preemptionPolicy"], preemption);
    }
    Ok(())
}

/// Sets the priority fields of a new pod. Rejects a pod that asks for other values.
fn set_priority_from_class(request: &Attributes<'_>, pod: &mut Value) -> Result<(), ApiError> {
    let settings = request.pod_settings(pod)?;
    let class = match settings.priority_class_name.filter(|name| !name.is_empty()) {
        Some(name) => Some(find_class(request, name)?),
        None => find_default_class(request)?,
    };
    let class_settings: ClassSettings<'_> = match &class {
        Some(class) => request.view(class)?,
        None => ClassSettings::default(),
    };

    let value = class_settings.value.unwrap_or_default();
    if let Some(requested) = settings.priority
        && requested != value
    {
        return Err(request.forbidden(format!(
            "the integer value of priority ({requested}) must not be provided in pod spec; priority \
             admission controller computed {value} from the given PriorityClass name"
        )));
    }
    let preemption = class_settings.preemption_policy.unwrap_or("PreemptLowerPriority");
    if let Some(requested) = settings.preemption_policy
        && requested != preemption
    {
        return Err(request.forbidden(format!(
            "the string value of PreemptionPolicy ({requested}) must not be provided in pod spec; \
             priority admission controller computed {preemption} from the given PriorityClass \
             name"
        )));
    }

    if let Some(class) = &class {
        pod.put(&["spec", "priorityClassName"], meta::name(class));
    }
    pod.put(&["spec", "priority"], value);
    pod.put(&["spec", "preemptionPolicy"], preemption);
    Ok(())
}

/// Returns the PriorityClass that a pod names. Fails if the class does not exist, or if the pod is
/// not allowed to use the class.
fn find_class(request: &Attributes<'_>, name: &str) -> Result<Arc<Value>, ApiError> {
    let Some(system_class) = system_priority_class(name) else {
        let class = request.objects.get_shared(GROUP, "priorityclasses", "", name);
        return class.ok_or_else(|| {
            request.forbidden(format!("no {PRIORITY_CLASS} with name {name} was found"))
        });
    };
    if request.is_in_account() {
        return Err(request.forbidden(format!(
            "PriorityClass {name} is not allowed in a user's namespace, because it preempts \
             the pods of others; remove priorityClassName"
        )));
    }
    Ok(Arc::new(system_class))
}

fn find_default_class(request: &Attributes<'_>) -> Result<Option<Arc<Value>>, ApiError> {
    let mut defaults = Vec::new();
    for class in request.objects.list_shared(GROUP, "priorityclasses", "") {
        let settings: ClassSettings<'_> = request.view(&class)?;
        if settings.global_default == Some(true) {
            defaults.push((settings.value, Arc::clone(&class)));
        }
    }
    // Normally there is at most one default class. If concurrent writes have created two, take the
    // class with the lower priority, because it does less harm.
    let lowest = defaults.into_iter().min_by_key(|(value, _)| *value);
    Ok(lowest.map(|(_, class)| class))
}

fn is_default_class(request: &Attributes<'_>, class: &Value) -> Result<bool, ApiError> {
    let settings: ClassSettings<'_> = request.view(class)?;
    Ok(settings.global_default == Some(true))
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
