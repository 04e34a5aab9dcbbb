//! Pod: containers that run together on one node.

mod annotations;
mod columns;
mod container;
pub(crate) mod defaults;
mod env;
mod gated;
mod os;
mod pod_level;
mod probe;
mod resize;
pub(crate) mod resources;
pub(crate) mod scheduling;
pub(super) mod security;
pub(crate) mod spec;
pub(crate) mod status;
pub(crate) mod update;
pub(crate) mod volume;

mod mounts;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Container, Pod, PodCondition, PodSpec, ResourceRequirements};
use serde_json::Value;

use crate::catalogue::subresources::{
    PROXY_VERBS, STATUS_VERBS, STREAM_VERBS, new_subresource, status,
};
use crate::catalogue::{InitialStatus, Part, Resource, Rules, Typed, Validate};
use crate::field::{Errors, Path, SPEC, fill, fill_nonzero, json, list, or_default, text};
use crate::warnings;

pub(crate) const ENTRY: Resource = Resource {
    kind: "Pod",
    plural: "pods",
    singular: "pod",
    returns_deleted: true,
    warn: Some(warnings::pod),
    short_names: &["po"],
    categories: &["all"],
    subresources: &[
        new_subresource("attach", "PodAttachOptions", "", "v1", STREAM_VERBS),
        new_subresource("binding", "Binding", "", "v1", &["create"]),
        new_subresource("ephemeralcontainers", "Pod", "", "v1", STATUS_VERBS),
        new_subresource("eviction", "Eviction", "policy", "v1", &["create"]),
        new_subresource("exec", "PodExecOptions", "", "v1", STREAM_VERBS),
        new_subresource("log", "Pod", "", "v1", &["get"]),
        new_subresource("portforward", "PodPortForwardOptions", "", "v1", STREAM_VERBS),
        new_subresource("proxy", "PodProxyOptions", "", "v1", PROXY_VERBS),
        new_subresource("resize", "Pod", "", "v1", STATUS_VERBS),
        status("Pod", "", "v1"),
    ],
    behaviour: &Typed::<Pod> {
        default: Some(set_defaults),
        status: Some(initial_status),
        rules: Rules { initial_status: InitialStatus::Phase("Pending"), ..Rules::FULL },
        printer: &columns::PRINTER,
        selectable: SELECTABLE_FIELDS,
        ..Typed::validated()
    },
    ..Resource::BASE
};

/// Fields by which pods can be selected.
const SELECTABLE_FIELDS: &[&str] = &[
    "spec.host",
    "spec.hostNetwork",
    "spec.nodeName",
    "spec.restartPolicy",
    "spec.schedulerName",
    "spec.serviceAccountName",
    "status.nominatedNodeName",
    "status.phase",
    "status.podIP",
    // Upstream accepts this one, and its value is always empty.
    "status.podIPs",
];

/// Returns the status of a new Pod, with its QoS class and the condition that its
/// scheduling gates cause.
fn initial_status(pod: Pod) -> Value {
    let mut status = pod.status.unwrap_or_default();
    let Some(spec) = &pod.spec else { return json(&status) };
    status.qos_class = Some(resources::qos_class(spec).to_owned());
    if spec.scheduling_gates.as_ref().is_some_and(|gates| !gates.is_empty()) {
        status.conditions = Some(vec![PodCondition {
            type_: "PodScheduled".to_owned(),
            status: "False".to_owned(),
            reason: Some("SchedulingGated".to_owned()),
            message: Some("Scheduling is blocked due to non-empty scheduling gates".to_owned()),
            last_transition_time: pod.metadata.creation_timestamp.clone(),

            ..PodCondition::default()
        }]);
    }
    json(&status)
}

fn set_defaults(pod: &mut Pod) {
    if let Some(status) = &mut pod.status {
        status::set_defaults(status);
    }
    let spec = pod.spec.get_or_insert_default();
    defaults::fill_pod_spec(spec);
    // Upstream reads a negative period as one second.
    spec.termination_grace_period_seconds =
        spec.termination_grace_period_seconds.map(|seconds| if seconds < 0 { 1 } else { seconds });
    fill(&mut spec.enable_service_links, true);
    let host_network = spec.host_network == Some(true);
    let init_containers = spec.init_containers.iter_mut().flatten();
    for container in spec.containers.iter_mut().chain(init_containers) {
        default_requests_to_limits(container.resources.as_mut());
        if host_network {
            default_host_ports(container);
        }
    }
    pod_level::set_defaults(spec);
}

/// Sets missing requests to the limits.
fn default_requests_to_limits(resources: Option<&mut ResourceRequirements>) {
    let Some(resources) = resources else { return };
    let Some(limits) = &resources.limits else { return };
    let requests = resources.requests.get_or_insert_with(BTreeMap::new);
    for (name, limit) in limits {
        requests.entry(name.clone()).or_insert_with(|| limit.clone());
    }
}

/// Sets missing host ports to the container ports, for pods on the host network.
fn default_host_ports(container: &mut Container) {
    for port in container.ports.iter_mut().flatten() {
        let container_port = port.container_port;
        fill_nonzero(&mut port.host_port, container_port);
    }
}

impl Validate for Pod {
    fn validate(errors: &mut Errors, pod: &Self) {
        let spec = &*or_default(&pod.spec);
        let path = Path::root("spec");
        validate_whole_pod(errors, pod, spec);
        errors.portability(|errors| {
            annotations::validate_profiles_match_fields(errors, &pod.metadata, spec, &path)
        });
        if !list(&spec.ephemeral_containers).is_empty() {
            let detail = "cannot be set on create";
            errors.forbidden(&path.child("ephemeralContainers"), detail);
        }
        if !list(&spec.scheduling_gates).is_empty() && !text(&spec.node_name).is_empty() {
            let detail = "cannot be set until all schedulingGates have been cleared";
            errors.forbidden(&path.child("nodeName"), detail);
        }
    }

    /// Checks an update of a Pod or of the part that a subresource edits.
    fn validate_update(errors: &mut Errors, new: &Self, old: &Self, part: Part) {
        let new_spec = &*or_default(&new.spec);
        let old_spec = &*or_default(&old.spec);
        annotations::reject_protected_annotation_changes(errors, &new.metadata, &old.metadata);
        if part == Part::Status && new_spec == old_spec {
            annotations::validate(errors, &new.metadata, new_spec, &annotations::ANNOTATIONS_PATH);
            let new = or_default(&new.status);
            let old = or_default(&old.status);
            return status::validate(errors, &new, &old, old_spec);
        }
        // Also without a change: that is how the errors of a stored pod are found and excused.
        validate_whole_pod(errors, new, new_spec);
        if new_spec == old_spec {
            return;
        }
        let is_mirror = annotations::is_mirror_pod(&old.metadata);
        let root = Path::root("");
        match part {
            Part::Status => {
                errors.forbidden(&Path::root("status.nodeName"), "may not be changed directly")
            }
            Part::Other("ephemeralcontainers") if is_mirror => {
                errors.forbidden(&root, "static pods do not support ephemeral containers")
            }
            Part::Other("resize") if is_mirror => {
                errors.forbidden(&root, "static pods cannot be resized")
            }
            Part::Other("ephemeralcontainers") => {
                update::validate_ephemeral_update(errors, new_spec, old_spec)
            }
            Part::Other("resize") => resize::validate(errors, new_spec, old_spec),
            // A binding sets the node name, which the main resource must not.
            Part::Other(_) => {}
            Part::Main => update::validate_spec_update(errors, new_spec, old_spec),
        }
    }
}

/// Checks a pod, new or changed: the rules of templates, and those that templates may break.
fn validate_whole_pod(errors: &mut Errors, pod: &Pod, spec: &PodSpec) {
    annotations::validate(errors, &pod.metadata, spec, &annotations::ANNOTATIONS_PATH);
    spec::validate(errors, spec, &SPEC);
    volume::validate_volumes_of_pod(errors, text(&pod.metadata.name), spec);
    // Old templates may have a blank image, which is filled in later.
    for_each_container(spec, &SPEC, |container, path| {
        let image = text(&container.image);
        if image.trim() != image {
            errors.invalid(
                &path.child("image"),
                image,
                "must not have leading or trailing whitespace",
            );
        }
    });
    if annotations::is_mirror_pod(&pod.metadata) && !list(&spec.resource_claims).is_empty() {
        let detail = "static pods do not support resource claims";
        errors.portability(|errors| errors.forbidden(&Path::root(""), detail));
    }
}

/// Visits the init, regular and ephemeral containers of the specification at `path`.
fn for_each_container(
    spec: &PodSpec,
    path: &Path<'_>,
    mut visit: impl FnMut(&Container, &Path<'_>),
) {
    let ephemeral: Vec<_> =
        list(&spec.ephemeral_containers).iter().map(container::to_regular_container).collect();
    for (field, containers) in [
        ("initContainers", list(&spec.init_containers)),
        ("containers", &spec.containers),
        ("ephemeralContainers", &ephemeral),
    ] {
        for (index, container) in containers.iter().enumerate() {
            visit(container, &path.child(field).index(index));
        }
    }
}
