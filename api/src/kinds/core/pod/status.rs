//! Defaults and validation of a Pod's status. This file also preserves some status fields that an
//! update omits.

use std::collections::{HashMap, HashSet};

use k8s_openapi::api::core::v1::{Container, ContainerStatus, PodIP, PodSpec, PodStatus};
use serde_json::Value;

use super::os;
use crate::field::{Errors, Path, STATUS, json, list, text};
use crate::untyped::{Place as _, items};
use crate::validation::names;

/// Makes `podIP` equal to the first entry of `podIPs`. If the two fields disagree, `podIP` replaces
/// the list, because `podIP` is the older field.
pub(super) fn set_defaults(status: &mut PodStatus) {
    let first = list(&status.pod_ips).first().map(|first| first.ip.as_str());
    match text(&status.pod_ip) {
        "" => status.pod_ip = first.map(str::to_owned),
        ip if first != Some(ip) => status.pod_ips = Some(vec![PodIP { ip: ip.to_owned() }]),
        _ => {}
    }
}

/// Prepares an update of a Pod's status. If the update omits the QoS class or an
/// `observedGeneration`, the stored value is kept. Fields of disabled features are dropped.
pub(crate) fn prepare_status_update(new: &mut Value, old: &Value) {
    let keep_if_missing = |new: &mut Value, old: &Value, field: &str| {
        if new.get(field).is_none()
            && let Some(value) = old.get(field)
        {
            new.put(&[field], value.clone());
        }
    };
    let new = new.place(&["status"]);
    let old = &old["status"];
    keep_if_missing(new, old, "qosClass");
    keep_if_missing(new, old, "observedGeneration");
    let old_conditions: HashMap<_, _> =
        items(&old["conditions"]).iter().map(|condition| (&condition["type"], condition)).collect();
    for condition in new.get_mut("conditions").and_then(Value::as_array_mut).into_iter().flatten() {
        if let Some(old) = old_conditions.get(&condition["type"]).copied() {
            keep_if_missing(condition, old, "observedGeneration");
        }
    }
    // Drop the fields of features that Kubernetes disables by default. No component of Skiff reads
    // these fields.
    for field in ["extendedResourceClaimStatus", "allocatedResources", "resources"] {
        if let Some(new) = new.as_object_mut()
            && old.get(field).is_none()
        {
            new.remove(field);
        }
    }
    for field in ["containerStatuses", "initContainerStatuses", "ephemeralContainerStatuses"] {
        let statuses = new.get_mut(field).and_then(Value::as_array_mut).into_iter().flatten();
        for status in statuses.filter_map(Value::as_object_mut) {
            status.remove("allocatedResourcesStatus");
        }
    }
}

pub(super) fn validate(errors: &mut Errors, new: &PodStatus, old: &PodStatus, spec: &PodSpec) {
    errors.non_negative(&STATUS.child("observedGeneration"), new.observed_generation.unwrap_or(0));
    let conditions_path = STATUS.child("conditions");
    for (index, condition) in list(&new.conditions).iter().enumerate() {
        let path = conditions_path.index(index);
        errors.check_format(&path.child("Type"), &condition.type_, names::qualified_name);
        errors.non_negative(
            &path.child("observedGeneration"),
            condition.observed_generation.unwrap_or(0),
        );
    }
    let nominated = text(&new.nominated_node_name);
    if !nominated.is_empty() && nominated != text(&old.nominated_node_name) {
        let path = STATUS.child("nominatedNodeName");
        errors.check_format(&path, nominated, names::dns1123_subdomain);
        if !text(&spec.node_name).is_empty() {
            errors.forbidden(&path, "may not be set on pods that are already bound to a node");
        }
    }
    if old.qos_class.is_some() {
        errors.immutable(&STATUS.child("qosClass"), &new.qos_class, &old.qos_class);
    }
    validate_ip_addresses(errors, new);
    validate_resource_claim_statuses(errors, new, spec);
    let policy = text(&spec.restart_policy);
    for (field, new, old, containers, policy) in [
        (
            "containerStatuses",
            &new.container_statuses,
            &old.container_statuses,
            &spec.containers[..],
            policy,
        ),
        (
            "initContainerStatuses",
            &new.init_container_statuses,
            &old.init_container_statuses,
            list(&spec.init_containers),
            policy,
        ),
        (
            "ephemeralContainerStatuses",
            &new.ephemeral_container_statuses,
            &old.ephemeral_container_statuses,
            &[],
            "Never",
        ),
    ] {
        reject_forbidden_restarts(
            errors,
            list(new),
            list(old),
            containers,
            policy,
            &STATUS.child(field),
        );
        validate_container_users(errors, list(new), spec, &STATUS.child(field));
    }
}

fn validate_ip_addresses(errors: &mut Errors, status: &PodStatus) {
    let pod_ips: Vec<&str> = list(&status.pod_ips).iter().map(|entry| entry.ip.as_str()).collect();
    let host_ips: Vec<&str> =
        list(&status.host_ips).iter().map(|entry| entry.ip.as_str()).collect();
    if let Some(first) = host_ips.first().filter(|first| **first != text(&status.host_ip)) {
        errors.invalid(&STATUS.child("hostIPs[0].ip"), *first, "must be equal to `hostIP`");
    }
    for (field, ips) in [("podIPs", pod_ips), ("hostIPs", host_ips)] {
        let path = STATUS.child(field);
        for (index, ip) in ips.iter().enumerate() {
            errors.check_format(&path.index(index), ip, names::ip);
        }
        if !names::has_at_most_one_per_ip_family(&ips) {
            errors.invalid(&path, json(&ips), "may specify no more than one IP for each IP family");
        }
    }
}

fn validate_resource_claim_statuses(errors: &mut Errors, status: &PodStatus, spec: &PodSpec) {
    let claims_in_spec: HashSet<_> =
        list(&spec.resource_claims).iter().map(|claim| &claim.name).collect();
    let path = STATUS.child("resourceClaimStatuses");
    let mut seen = HashSet::new();
    for (index, claim) in list(&status.resource_claim_statuses).iter().enumerate() {
        let path = path.index(index);
        let path = path.child("name");
        if !claims_in_spec.contains(&claim.name) {
            let detail = "must match the name of an entry in `spec.resourceClaims`";
            errors.invalid(&path, claim.name.as_str(), detail);
        }
        if !seen.insert(&claim.name) {
            errors.duplicate(&path, claim.name.as_str());
        }
        if let Some(name) = &claim.resource_claim_name {
            errors.check_format(&path, name, names::dns1123_subdomain);
        }
    }
}

/// Checks the user and group IDs in container statuses.
///
/// Kubernetes accepts only IDs below 2^31. Skiff accepts every Linux ID, because an image may
/// specify a larger ID. The status of such a pod must still be stored.
fn validate_container_users(
    errors: &mut Errors,
    statuses: &[ContainerStatus],
    spec: &PodSpec,
    path: &Path<'_>,
) {
    for (index, status) in statuses.iter().enumerate() {
        let Some(user) = status.user.as_ref().and_then(|user| user.linux.as_ref()) else {
            continue;
        };
        let path = path.index(index);
        let path = path.child("user.linux");
        if os::is_windows(spec) {
            errors.forbidden(&path, os::NOT_ON_WINDOWS);
        }
        let groups = list(&user.supplemental_groups).iter().map(|id| ("supplementalGroups", *id));
        for (field, id) in [("uid", user.uid), ("gid", user.gid)].into_iter().chain(groups) {
            errors.in_range(&path.child(field), id, 0, u32::MAX.into());
        }
    }
}

/// Rejects a status update that makes a terminated container no longer terminated. Such an update
/// is accepted only if the container's restart policy or restart rules allow a restart.
fn reject_forbidden_restarts(
    errors: &mut Errors,
    new: &[ContainerStatus],
    old: &[ContainerStatus],
    containers: &[Container],
    pod_policy: &str,
    path: &Path<'_>,
) {
    let containers: HashMap<&str, &Container> =
        containers.iter().map(|container| (container.name.as_str(), container)).collect();
    let not_terminated: HashSet<&str> = new
        .iter()
        .filter(|status| status.state.as_ref().is_none_or(|state| state.terminated.is_none()))
        .map(|status| status.name.as_str())
        .collect();
    for (index, old_status) in old.iter().enumerate() {
        let terminated = old_status.state.as_ref().and_then(|state| state.terminated.as_ref());
        let Some(terminated) = terminated else { continue };
        let container = containers.get(old_status.name.as_str());
        let has_restart_rules =
            container.is_some_and(|container| !list(&container.restart_policy_rules).is_empty());
        let container_policy = container.and_then(|container| container.restart_policy.as_deref());
        let policy = container_policy.unwrap_or(pod_policy);
        let may_restart = has_restart_rules
            || policy == "Always"
            || (policy == "OnFailure" && terminated.exit_code != 0);
        if may_restart {
            continue;
        }
        if not_terminated.contains(old_status.name.as_str()) {
            let detail = "may not be transitioned to non-terminated state";
            errors.forbidden(&path.index(index).child("state"), detail);
        }
    }
}
