//! Validation of updates to a Pod's spec.
//!
//! An update may change images, tolerations, deadlines and ephemeral containers. It may also remove
//! scheduling gates, and narrow the node selection while gates remain. All other fields are
//! immutable, except through [`super::resize`].

use std::collections::{HashMap, HashSet};

use k8s_openapi::api::core::v1::{Container, PodSpec, Toleration};
use serde_json::Value;

use super::gated;
use crate::field::{Errors, Path, json, list};
use crate::untyped::{Place as _, items};

/// The error message for an update that changes an immutable field of a pod.
const IMMUTABLE_FIELDS_MESSAGE: &str = "pod updates may not change fields other than \
    `spec.containers[*].image`,`spec.initContainers[*].image`,`spec.activeDeadlineSeconds`,\
    `spec.tolerations` (only additions to existing tolerations),\
    `spec.terminationGracePeriodSeconds` (allow it to be set to 1 if it was previously negative)";

/// Checks an ordinary update of a pod's spec, which does not go through a subresource.
pub(super) fn validate_spec_update(errors: &mut Errors, new_spec: &PodSpec, old_spec: &PodSpec) {
    let path = Path::root("spec");
    let errors_before = errors.len();
    for (field, new, old) in [
        ("containers", &new_spec.containers[..], &old_spec.containers[..]),
        ("initContainers", list(&new_spec.init_containers), list(&old_spec.init_containers)),
    ] {
        if new.len() != old.len() {
            return errors
                .forbidden(&path.child(field), "pod updates may not add or remove containers");
        }
    }
    validate_deadline_update(errors, new_spec, old_spec, &path.child("activeDeadlineSeconds"));
    if errors.len() > errors_before {
        return;
    }
    let new_tolerations = list(&new_spec.tolerations);
    let old_tolerations = list(&old_spec.tolerations);
    validate_tolerations_only_added(
        errors,
        new_tolerations,
        old_tolerations,
        &path.child("tolerations"),
    );
    gated::reject_added_scheduling_gates(errors, new_spec, old_spec, &path);

    // Revert the allowed changes in a copy of the new spec. Any difference that remains is a
    // forbidden change.
    let mut reverted = new_spec.clone();
    revert_images(&mut reverted.containers, &old_spec.containers);
    revert_images(
        reverted.init_containers.as_deref_mut().unwrap_or_default(),
        list(&old_spec.init_containers),
    );
    reverted.active_deadline_seconds = old_spec.active_deadline_seconds;
    reverted.tolerations.clone_from(&old_spec.tolerations);
    reverted.scheduling_gates.clone_from(&old_spec.scheduling_gates);
    if !list(&old_spec.scheduling_gates).is_empty() {
        gated::check_then_undo_node_selection_change(errors, &mut reverted, old_spec, &path);
    }
    if old_spec.termination_grace_period_seconds.is_some_and(|seconds| seconds < 0)
        && new_spec.termination_grace_period_seconds == Some(1)
    {
        reverted.termination_grace_period_seconds = old_spec.termination_grace_period_seconds;
    }
    if reverted != *old_spec {
        errors.forbidden(
            &path,
            format!("{IMMUTABLE_FIELDS_MESSAGE}\n{}", format_spec_diff(&reverted, old_spec)),
        );
    }
}

fn revert_images(new: &mut [Container], old: &[Container]) {
    for (new, old) in new.iter_mut().zip(old) {
        new.image.clone_from(&old.image);
    }
}

/// Checks an update of a pod's `activeDeadlineSeconds`, which limits how long the pod may run. An
/// update can add or shorten this limit, but cannot extend or remove it.
fn validate_deadline_update(errors: &mut Errors, new: &PodSpec, old: &PodSpec, path: &Path<'_>) {
    match (new.active_deadline_seconds, old.active_deadline_seconds) {
        (Some(new), Some(old)) if old < new => {
            errors.invalid(path, new, "must be less than or equal to previous value");
        }
        (None, Some(_)) => {
            let detail = "must not update from a positive integer to nil value";
            errors.invalid(path, Value::Null, detail);
        }
        _ => {}
    }
}

fn validate_tolerations_only_added(
    errors: &mut Errors,
    new: &[Toleration],
    old: &[Toleration],
    path: &Path<'_>,
) {
    fn toleration_key(toleration: &Toleration) -> impl Eq + std::hash::Hash {
        (&toleration.key, &toleration.operator, &toleration.value, &toleration.effect)
    }
    let new_keys: HashSet<_> = new.iter().map(toleration_key).collect();
    if !old.iter().all(|old| new_keys.contains(&toleration_key(old))) {
        let detail = "existing toleration can not be modified except its tolerationSeconds";
        errors.forbidden(path, detail);
    }
}

/// Returns a diff of the top-level fields that differ between two pod specs. A line with `-` shows
/// the old value, and a line with `+` shows the new value.
fn format_spec_diff(new: &PodSpec, old: &PodSpec) -> String {
    let new = json(new);
    let old = json(old);
    let empty = serde_json::Map::new();
    let new = new.as_object().unwrap_or(&empty);
    let old = old.as_object().unwrap_or(&empty);
    let mut lines = Vec::new();
    for name in old.keys().chain(new.keys().filter(|name| !old.contains_key(*name))) {
        if new.get(name) == old.get(name) {
            continue;
        }
        for (sign, value) in [("-", old.get(name)), ("+", new.get(name))] {
            if let Some(value) = value {
                lines.push(format!("{sign} {name}: {value}"));
            }
        }
    }
    lines.join("\n")
}

/// Checks an update of a pod's ephemeral containers. An update can add containers, but cannot
/// change or remove existing containers.
pub(super) fn validate_ephemeral_update(errors: &mut Errors, new: &PodSpec, old: &PodSpec) {
    let root = Path::root("spec");

    let path = root.child("ephemeralContainers");
    let new_containers: HashMap<&str, _> = list(&new.ephemeral_containers)
        .iter()
        .rev()
        .map(|container| (container.name.as_str(), container))
        .collect();
    for old in list(&old.ephemeral_containers) {
        let verb = match new_containers.get(old.name.as_str()) {
            None => "removed",
            Some(new) if *new != old => "changed",
            Some(_) => continue,
        };
        let detail = format!("existing ephemeral containers {:?} may not be {verb}", old.name);
        errors.forbidden(&path, detail);
    }
}

/// Removes each `stopSignal` that an update adds to a container. Kubernetes drops this field, so
/// adding it must not count as a change of the pod.
pub(crate) fn ignore_new_stop_signals(new: &mut Value, old: &Value) {
    let mut ignored = false;
    for field in ["containers", "initContainers"] {
        let containers = new.place(&["spec"]).get_mut(field).and_then(Value::as_array_mut);
        for (new, old) in containers.into_iter().flatten().zip(items(&old["spec"][field])) {
            if let Some(Value::Object(lifecycle)) = new.get_mut("lifecycle")
                && old["lifecycle"]["stopSignal"].is_null()
            {
                ignored |= lifecycle.remove("stopSignal").is_some();
            }
        }
    }
    // `metadata.generation` counts the changes of the spec. Restore the old generation if the spec
    // is unchanged without the added `stopSignal` fields.
    if ignored && new["spec"] == old["spec"] {
        new.put(&["metadata", "generation"], old["metadata"]["generation"].clone());
    }
}
