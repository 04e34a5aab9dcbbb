//! Defaults, validation and table columns of the Pod kind. A pod is a group of containers that run
//! together on one node.

pub(crate) mod annotations;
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
    PROXY_VERBS, STATUS_VERBS, STREAM_VERBS, new_subresource, status_subresource,
};
use crate::catalogue::typed::validate_metadata_update;
use crate::catalogue::{InitialStatus, Part, Resource, Rules, Typed, Validate};
use crate::field::{
    Errors, FieldError, Path, SPEC, fill_nonzero, json, list, or_default, set_default_if_none, text,
};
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
        status_subresource("Pod", "", "v1"),
    ],
    behaviour: &Typed::<Pod> {
        default: Some(set_defaults),
        status: Some(initial_status),
        precheck_update: Some(precheck_binding_or_resize),
        rules: Rules { initial_status: InitialStatus::Phase("Pending"), ..Rules::FULL },
        printer: &columns::PRINTER,
        selectable: SELECTABLE_FIELDS,
        ..Typed::with_validation()
    },
    ..Resource::BASE
};

/// The fields of a Pod that a field selector can use.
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
    // Kubernetes accepts `status.podIPs` in a field selector, but always treats its value as empty.
    "status.podIPs",
];

/// Returns the status of a new Pod, including its QoS class. If the pod has scheduling gates, the
/// status also gets a `PodScheduled` condition that is `False`.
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
    // Kubernetes replaces a negative grace period with one second.
    spec.termination_grace_period_seconds =
        spec.termination_grace_period_seconds.map(|seconds| if seconds < 0 { 1 } else { seconds });
    set_default_if_none(&mut spec.enable_service_links, true);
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

/// For each resource that has a limit but no request, sets the request to the limit.
fn default_requests_to_limits(resources: Option<&mut ResourceRequirements>) {
    let Some(resources) = resources else { return };
    let Some(limits) = &resources.limits else { return };
    let requests = resources.requests.get_or_insert_with(BTreeMap::new);
    for (name, limit) in limits {
        requests.entry(name.clone()).or_insert_with(|| limit.clone());
    }
}

/// Sets each missing `hostPort` to the `containerPort`. This default applies only to pods that use
/// the host network.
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
        validate_pod_spec_and_annotations(errors, pod, spec);
        errors.check_portability_rules(|errors| {
            annotations::validate_annotations_match_security_context(
                errors,
                &pod.metadata,
                spec,
                &path,
            )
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

    /// Checks an update of a Pod, or an update through a subresource such as `status` or `resize`.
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
        // Check the whole pod even if its spec is unchanged. An update is rejected only for the
        // errors that it introduces. Kubernetes calls this *validation ratcheting*. To find the
        // existing errors, this function is also called with the stored pod as both `new` and
        // `old`.
        validate_pod_spec_and_annotations(errors, new, new_spec);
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
            Part::Other("ephemeralcontainers") => {
                update::validate_ephemeral_update(errors, new_spec, old_spec)
            }
            Part::Other("resize") => {
                resize::validate_resizable(errors, old);
                resize::validate(errors, new_spec, old_spec)
            }
            // The `binding` subresource sets `spec.nodeName`. An ordinary update of the pod may not
            // change that field.
            Part::Other(_) => {}
            Part::Main => update::validate_spec_update(errors, new_spec, old_spec),
        }
    }
}

/// Decides about a binding, and about the resize of a pod that cannot be resized at all.
fn precheck_binding_or_resize(new: &Value, old: &Value, part: Part) -> Option<Vec<FieldError>> {
    match part {
        // For a binding, only the metadata needs validation, because the annotations are the only
        // part that comes from the client.
        Part::Other("binding") => Some(validate_metadata_update(new, old)),
        // The usual validation accepts an update that changes nothing. An impossible resize often
        // looks like that, because the changes that `resize` must not make have already been
        // reverted.
        Part::Other("resize") => {
            let pod = skiff_codec::decode::<Pod>(old).ok()?;
            let mut errors = Errors::new();
            resize::validate_resizable(&mut errors, &pod);
            Some(errors.into_vec()).filter(|errors| !errors.is_empty())
        }
        Part::Main | Part::Status | Part::Other(_) => None,
    }
}

/// Checks a new or updated pod. This applies the rules for pod templates, and also the rules that
/// apply only to actual pods.
fn validate_pod_spec_and_annotations(errors: &mut Errors, pod: &Pod, spec: &PodSpec) {
    annotations::validate(errors, &pod.metadata, spec, &annotations::ANNOTATIONS_PATH);
    spec::validate(errors, spec, &SPEC);
    volume::validate_volumes_of_pod(errors, text(&pod.metadata.name), spec);
    // Reject an image name with leading or trailing whitespace. Pod templates are not checked for
    // this, because an old template may have a blank image that is filled in later.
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
        errors.check_portability_rules(|errors| errors.forbidden(&Path::root(""), detail));
    }
}

/// Calls `visit` with each init, regular and ephemeral container, and with that container's field
/// path. `path` is the field path of `spec`.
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
