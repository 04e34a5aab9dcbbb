//! Default values for the spec of a pod or pod template.
//!
//! A template gets only the defaults of a `PodSpec`. A Pod has additional defaults: host ports,
//! service links, and requests that are copied from limits. These are set when a pod is created
//! from the template. If they were set in the template, `kubectl diff` would show differences for
//! unchanged objects.

mod image;
pub(crate) mod volume;

use k8s_openapi::api::core::v1::{
    Container, EnvVar, EphemeralContainer, HTTPGetAction, LifecycleHandler, PodSpec,
    PodTemplateSpec, Probe,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

use super::resources::round_up_to_millis;
use crate::field::{fill_nonzero, fill_text, set_default_if_none};
use crate::shape::equal;

/// Fills in the defaults of a workload's pod template.
pub(crate) fn fill_pod_template_defaults(template: &mut PodTemplateSpec) {
    fill_pod_spec(template.spec.get_or_insert_default());
}

/// Whether two pod specs are equal after their defaults are filled in. A stored template may lack a
/// default that a newer template has, and that difference must not start a rollout.
pub fn same_spec(first: &PodSpec, second: &PodSpec) -> bool {
    let with_defaults = |spec: &PodSpec| {
        let mut spec = spec.clone();
        fill_pod_spec(&mut spec);
        spec
    };
    first == second || equal(&with_defaults(first), &with_defaults(second))
}

/// Fills in the defaults that apply to both pods and pod templates.
pub(super) fn fill_pod_spec(spec: &mut PodSpec) {
    fill_text(&mut spec.dns_policy, "ClusterFirst");
    fill_text(&mut spec.restart_policy, "Always");
    set_default_if_none(&mut spec.security_context, Default::default());
    set_default_if_none(&mut spec.termination_grace_period_seconds, 30);
    fill_text(&mut spec.scheduler_name, "default-scheduler");
    sync_service_account_fields(spec);
    round_up_to_millis([&mut spec.overhead]);
    if let Some(pod) = &mut spec.resources {
        round_up_to_millis([&mut pod.limits, &mut pod.requests]);
    }
    for volume in spec.volumes.iter_mut().flatten() {
        volume::fill_volume_defaults(volume);
    }
    for container in spec.containers.iter_mut().chain(spec.init_containers.iter_mut().flatten()) {
        fill_container_defaults(container);
    }
    for container in spec.ephemeral_containers.iter_mut().flatten() {
        fill_ephemeral_container_defaults(container);
    }
}

/// Gives `serviceAccountName` and its deprecated alias `serviceAccount` the same value. If both
/// fields are set, `serviceAccountName` wins.
fn sync_service_account_fields(spec: &mut PodSpec) {
    let name = [&spec.service_account_name, &spec.service_account]
        .into_iter()
        .flatten()
        .find(|name| !name.is_empty())
        .cloned();
    spec.service_account_name.clone_from(&name);
    spec.service_account = name;
}

fn fill_container_defaults(container: &mut Container) {
    let image = container.image.as_deref().unwrap_or_default();
    fill_text(&mut container.image_pull_policy, image::default_pull_policy(image));
    fill_text(&mut container.termination_message_path, "/dev/termination-log");
    fill_text(&mut container.termination_message_policy, "File");
    let resources = container.resources.get_or_insert_default();
    round_up_to_millis([&mut resources.limits, &mut resources.requests]);
    for port in container.ports.iter_mut().flatten() {
        fill_text(&mut port.protocol, "TCP");
    }
    fill_env_var_defaults(&mut container.env);
    let probes = [
        &mut container.liveness_probe,
        &mut container.readiness_probe,
        &mut container.startup_probe,
    ];
    probes.into_iter().flatten().for_each(fill_probe_defaults);
    if let Some(lifecycle) = &mut container.lifecycle {
        let handlers = [&mut lifecycle.post_start, &mut lifecycle.pre_stop];
        handlers.into_iter().flatten().for_each(fill_lifecycle_handler_defaults);
    }
}

fn fill_ephemeral_container_defaults(container: &mut EphemeralContainer) {
    let image = container.image.as_deref().unwrap_or_default();
    fill_text(&mut container.image_pull_policy, image::default_pull_policy(image));
    fill_text(&mut container.termination_message_path, "/dev/termination-log");
    fill_text(&mut container.termination_message_policy, "File");
    set_default_if_none(&mut container.resources, Default::default());
    fill_env_var_defaults(&mut container.env);
}

fn fill_env_var_defaults(vars: &mut Option<Vec<EnvVar>>) {
    for source in vars.iter_mut().flatten().filter_map(|var| var.value_from.as_mut()) {
        if let Some(field) = &mut source.field_ref {
            fill_text(&mut field.api_version, "v1");
        }
        if let Some(resource) = &mut source.resource_field_ref {
            set_default_if_none(&mut resource.divisor, Quantity("0".to_owned()));
        }
        if let Some(file) = &mut source.file_key_ref {
            set_default_if_none(&mut file.optional, false);
        }
    }
}

fn fill_probe_defaults(probe: &mut Probe) {
    fill_nonzero(&mut probe.timeout_seconds, 1);
    fill_nonzero(&mut probe.period_seconds, 10);
    fill_nonzero(&mut probe.success_threshold, 1);
    fill_nonzero(&mut probe.failure_threshold, 3);
    if let Some(action) = &mut probe.http_get {
        fill_http_get_defaults(action);
    }
    if let Some(action) = &mut probe.grpc {
        set_default_if_none(&mut action.service, String::new());
    }
}

fn fill_lifecycle_handler_defaults(handler: &mut LifecycleHandler) {
    if let Some(action) = &mut handler.http_get {
        fill_http_get_defaults(action);
    }
}

fn fill_http_get_defaults(action: &mut HTTPGetAction) {
    fill_text(&mut action.path, "/");
    fill_text(&mut action.scheme, "HTTP");
}
