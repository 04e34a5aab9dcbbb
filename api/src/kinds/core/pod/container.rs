//! Validation of a pod's regular, init and ephemeral containers.

use std::collections::{BTreeSet, HashMap, HashSet};

use k8s_openapi::api::core::v1::{
    Container, ContainerPort, ContainerResizePolicy, ContainerRestartRule, EphemeralContainer,
    PodSpec, Volume,
};

use super::{env, probe, resources};
use crate::field::{Errors, Path, list, text};
use crate::kinds::core::pod::mounts::{validate_volume_devices, validate_volume_mounts};
use crate::kinds::core::pod::probe::ProbeKind;
use crate::kinds::core::pod::security::validate_container_security_context;
use crate::validation::lists::validate_each;
use crate::validation::names;

/// The parts of a pod that are needed to validate its containers: the spec, the volumes and the
/// names of the resource claims.
pub(crate) struct PodContext<'a> {
    spec: &'a PodSpec,
    volumes: HashMap<&'a str, &'a Volume>,
    resource_claim_names: HashSet<&'a str>,
}

impl<'a> PodContext<'a> {
    pub(super) fn new(spec: &'a PodSpec) -> Self {
        // Duplicate volume names are reported elsewhere. Reverse the list here, so that the map
        // keeps the first volume of each name.
        let volumes = list(&spec.volumes).iter().rev();
        let claims = list(&spec.resource_claims).iter();
        PodContext {
            spec,
            volumes: volumes.map(|volume| (volume.name.as_str(), volume)).collect(),
            resource_claim_names: claims.map(|claim| claim.name.as_str()).collect(),
        }
    }

    pub(super) fn volume_named(&self, name: &str) -> Option<&'a Volume> {
        self.volumes.get(name).copied()
    }
}

/// Checks the regular containers of a pod. A pod needs at least one regular container.
pub(super) fn validate_containers(errors: &mut Errors, spec: &PodSpec, path: &Path<'_>) {
    if spec.containers.is_empty() {
        errors.required(path, "");
        return;
    }
    let pod = PodContext::new(spec);
    let mut seen = BTreeSet::new();
    for (index, container) in spec.containers.iter().enumerate() {
        let path = path.index(index);
        validate_common_fields(errors, container, &pod, &path);
        if !container.name.is_empty() && !seen.insert(container.name.as_str()) {
            errors.duplicate(&path.child("name"), container.name.as_str());
        }
        validate_lifecycle_and_probes(errors, container, spec, &path);
    }
    reject_duplicate_host_ports(errors, &spec.containers, 0, path);
}

/// Checks the init containers of a pod. An init container with `restartPolicy: Always` is a
/// sidecar. Only sidecars may have probes and lifecycle handlers, as regular containers do.
pub(super) fn validate_init_containers(errors: &mut Errors, spec: &PodSpec, path: &Path<'_>) {
    let containers = list(&spec.init_containers);
    let pod = PodContext::new(spec);
    let mut seen: BTreeSet<&str> =
        spec.containers.iter().map(|container| container.name.as_str()).collect();
    for (index, container) in containers.iter().enumerate() {
        let path = path.index(index);
        validate_common_fields(errors, container, &pod, &path);
        if !container.name.is_empty() && !seen.insert(container.name.as_str()) {
            errors.duplicate(&path.child("name"), container.name.as_str());
        }
        if text(&container.restart_policy) == "Always" {
            if !list(&container.restart_policy_rules).is_empty() {
                let detail = "restartPolicyRules are not allowed for init containers with restart \
                              policy Always";
                errors.check_portability_rules(|errors| {
                    errors.forbidden(&path.child("restartPolicyRules"), detail)
                });
            }
            validate_lifecycle_and_probes(errors, container, spec, &path);
            continue;
        }
        for (field, present) in [
            ("lifecycle", container.lifecycle.is_some()),
            ("livenessProbe", container.liveness_probe.is_some()),
            ("readinessProbe", container.readiness_probe.is_some()),
            ("startupProbe", container.startup_probe.is_some()),
        ] {
            if present {
                let detail = "may not be set for init containers without restartPolicy=Always";
                errors.forbidden(&path.child(field), detail);
            }
        }
    }
    for (index, container) in containers.iter().enumerate() {
        // Init containers run one after the other, so host ports can conflict only within a single
        // init container.
        reject_duplicate_host_ports(errors, std::slice::from_ref(container), index, path);
    }
}

fn validate_lifecycle_and_probes(
    errors: &mut Errors,
    container: &Container,
    spec: &PodSpec,
    path: &Path<'_>,
) {
    if let Some(lifecycle) = &container.lifecycle {
        let grace_seconds = spec.termination_grace_period_seconds.unwrap_or(30);
        probe::validate_lifecycle(errors, lifecycle, grace_seconds, &path.child("lifecycle"));
    }
    for (field, probe, purpose) in [
        ("livenessProbe", &container.liveness_probe, ProbeKind::Liveness),
        ("readinessProbe", &container.readiness_probe, ProbeKind::Readiness),
        ("startupProbe", &container.startup_probe, ProbeKind::Startup),
    ] {
        if let Some(probe) = probe {
            probe::validate_probe(errors, probe, purpose, &path.child(field));
        }
    }
}

/// Checks the ephemeral containers of a pod. They support fewer fields than regular containers.
pub(super) fn validate_ephemeral_containers(errors: &mut Errors, spec: &PodSpec, path: &Path<'_>) {
    let init = list(&spec.init_containers);
    let regular_and_init_names: BTreeSet<&str> =
        spec.containers.iter().chain(init).map(|container| container.name.as_str()).collect();
    let mut seen = regular_and_init_names.clone();
    let pod = PodContext::new(spec);
    for (index, container) in list(&spec.ephemeral_containers).iter().enumerate() {
        let path = path.index(index);
        validate_common_fields(errors, &to_regular_container(container), &pod, &path);
        if !container.name.is_empty() && !seen.insert(container.name.as_str()) {
            errors.duplicate(&path.child("name"), container.name.as_str());
        }
        let target = text(&container.target_container_name);
        if !target.is_empty() && !regular_and_init_names.contains(target) {
            errors.not_found(&path.child("targetContainerName"), target);
        }
        for (field, present) in [
            ("ports", !list(&container.ports).is_empty()),
            ("lifecycle", container.lifecycle.is_some()),
            ("livenessProbe", container.liveness_probe.is_some()),
            ("readinessProbe", container.readiness_probe.is_some()),
            ("startupProbe", container.startup_probe.is_some()),
            ("restartPolicy", container.restart_policy.is_some()),
            ("restartPolicyRules", !list(&container.restart_policy_rules).is_empty()),
            ("resizePolicy", !list(&container.resize_policy).is_empty()),
            (
                "resources",
                container
                    .resources
                    .as_ref()
                    .is_some_and(|resources| *resources != Default::default()),
            ),
        ] {
            if present {
                let detail = "cannot be set for an Ephemeral Container";
                errors.forbidden(&path.child(field), detail);
            }
        }
        let mounts_path = path.child("volumeMounts");
        for (index, mount) in list(&container.volume_mounts).iter().enumerate() {
            for (field, is_set) in [
                ("subPath", !text(&mount.sub_path).is_empty()),
                ("subPathExpr", !text(&mount.sub_path_expr).is_empty()),
            ] {
                if is_set {
                    let detail = "cannot be set for an Ephemeral Container";
                    errors.forbidden(&mounts_path.index(index).child(field), detail);
                }
            }
        }
    }
}

/// Converts an ephemeral container to a `Container`, so that both types can share validation rules.
/// Only the fields that those rules need are copied.
pub(super) fn to_regular_container(container: &EphemeralContainer) -> Container {
    let container = container.clone();
    Container {
        name: container.name,
        image: container.image,
        image_pull_policy: container.image_pull_policy,
        env: container.env,
        env_from: container.env_from,
        volume_mounts: container.volume_mounts,
        volume_devices: container.volume_devices,
        security_context: container.security_context,
        termination_message_policy: container.termination_message_policy,
        ..Container::default()
    }
}

/// Checks that each environment variable with a `fileKeyRef` refers to an `emptyDir` volume. The
/// pod's containers can write the file there.
fn validate_env_file_volumes(
    errors: &mut Errors,
    container: &Container,
    pod: &PodContext<'_>,
    path: &Path<'_>,
) {
    for (index, variable) in list(&container.env).iter().enumerate() {
        let source = variable.value_from.as_ref();
        let Some(file) = source.and_then(|source| source.file_key_ref.as_ref()) else { continue };
        let name = &file.volume_name;
        if name.is_empty() {
            continue;
        }
        let path = path.index(index);
        let path = path.child("valueFrom.fileKeyRef.volumeName");
        match pod.volume_named(name) {
            None => errors.not_found(&path, name.as_str()),
            Some(volume) if volume.empty_dir.is_none() => {
                errors.invalid(&path, name.as_str(), "referenced volume must be of type emptyDir");
            }
            Some(_) => {}
        }
    }
}

/// Checks the fields that all types of containers have.
fn validate_common_fields(
    errors: &mut Errors,
    container: &Container,
    pod: &PodContext<'_>,
    path: &Path<'_>,
) {
    errors.check_required_format(&path.child("name"), &container.name, names::dns1123_label);
    errors.check_not_empty(text(&container.image), &path.child("image"));
    errors.required_one_of(
        &path.child("terminationMessagePolicy"),
        container.termination_message_policy.as_deref(),
        &["File", "FallbackToLogsOnError"],
    );
    validate_ports(errors, list(&container.ports), pod, &path.child("ports"));
    env::validate_variables(errors, list(&container.env), &path.child("env"));
    validate_env_file_volumes(errors, container, pod, &path.child("env"));
    env::validate_env_from(errors, list(&container.env_from), &path.child("envFrom"));
    validate_volume_mounts(errors, container, pod, &path.child("volumeMounts"));
    validate_volume_devices(errors, container, pod, &path.child("volumeDevices"));
    errors.required_one_of(
        &path.child("imagePullPolicy"),
        container.image_pull_policy.as_deref(),
        &["Always", "IfNotPresent", "Never"],
    );
    if let Some(requirements) = &container.resources {
        resources::validate_container_resources(
            errors,
            requirements,
            &pod.resource_claim_names,
            &path.child("resources"),
        );
    }
    validate_resize_policies(
        errors,
        list(&container.resize_policy),
        pod.spec,
        &path.child("resizePolicy"),
    );
    validate_restart_policy(errors, container, path);
    if let Some(context) = &container.security_context {
        validate_container_security_context(errors, context, &path.child("securityContext"));
    }
}

fn validate_ports(
    errors: &mut Errors,
    ports: &[ContainerPort],
    pod: &PodContext<'_>,
    path: &Path<'_>,
) {
    let mut seen = BTreeSet::new();
    let host_network = pod.spec.host_network == Some(true);
    for (index, port) in ports.iter().enumerate() {
        let path = path.index(index);
        let name = text(&port.name);
        if !name.is_empty() {
            let messages = names::port_name(name);
            if messages.is_empty() && !seen.insert(name) {
                errors.duplicate(&path.child("name"), name);
            }
            errors.invalid_each(&path.child("name"), name, messages);
        }
        let container_port = port.container_port;
        let host_port = port.host_port.unwrap_or_default();
        if container_port == 0 {
            errors.required(&path.child("containerPort"), "");
        } else {
            errors.in_range(&path.child("containerPort"), container_port, 1, 65535);
        }
        if host_port != 0 {
            errors.in_range(&path.child("hostPort"), host_port, 1, 65535);
        }
        if host_network && host_port != 0 && host_port != container_port {
            let detail = "must match `containerPort` when `hostNetwork` is true";
            errors.invalid(&path.child("hostPort"), host_port, detail);
        }
        errors.required_one_of(
            &path.child("protocol"),
            port.protocol.as_deref(),
            &["SCTP", "TCP", "UDP"],
        );
    }
}

/// Rejects host ports that `containers` use more than once. `first_index` is the position of
/// `containers[0]` in the pod's list, which the error's field path needs.
fn reject_duplicate_host_ports(
    errors: &mut Errors,
    containers: &[Container],
    first_index: usize,
    path: &Path<'_>,
) {
    let mut seen = BTreeSet::new();
    for (index, container) in containers.iter().enumerate() {
        let container_path = path.index(first_index + index);
        let ports_path = container_path.child("ports");
        for (index, port) in list(&container.ports).iter().enumerate() {
            let number = port.host_port.unwrap_or_default();
            if number == 0 {
                continue;
            }
            let identity = format!("{}/{}/{number}", text(&port.protocol), text(&port.host_ip));
            if !seen.insert(identity.clone()) {
                errors.duplicate(&ports_path.index(index).child("hostPort"), identity);
            }
        }
    }
}

fn validate_resize_policies(
    errors: &mut Errors,
    policies: &[ContainerResizePolicy],
    spec: &PodSpec,
    path: &Path<'_>,
) {
    let mut seen = HashSet::new();
    for (index, policy) in policies.iter().enumerate() {
        let name = policy.resource_name.as_str();
        let restart = policy.restart_policy.as_str();
        errors.required_one_of(path, Some(name), &["cpu", "memory"]);
        errors.required_one_of(path, Some(restart), &["NotRequired", "RestartContainer"]);
        if !seen.insert(name) {
            errors.duplicate(&path.index(index), name);
        }
        if text(&spec.restart_policy) == "Never" && restart != "NotRequired" {
            let detail = "must be 'NotRequired' when `restartPolicy` is 'Never'";
            errors.check_portability_rules(|errors| errors.invalid(path, restart, detail));
        }
    }
}

fn validate_restart_policy(errors: &mut Errors, container: &Container, path: &Path<'_>) {
    let policy = container.restart_policy.as_deref();
    let policy_path = path.child("restartPolicy");
    errors.one_of(&policy_path, policy, &["Always", "Never", "OnFailure"]);
    let rules = list(&container.restart_policy_rules);
    if !rules.is_empty() && policy.is_none() {
        errors.required(&policy_path, "must specify restartPolicy when restart rules are used");
    }
    let path = path.child("restartPolicyRules");
    errors.check_max_items(&path, rules.len(), 20);
    validate_each(errors, rules, &path, validate_restart_rule);
}

fn validate_restart_rule(errors: &mut Errors, rule: &ContainerRestartRule, path: &Path<'_>) {
    errors.one_of(&path.child("action"), Some(&rule.action), &["Restart"]);
    let path = path.child("exitCodes");
    let Some(codes) = &rule.exit_codes else {
        errors.required(&path, "must be specified");
        return;
    };
    errors.one_of(&path.child("operator"), Some(&codes.operator), &["In", "NotIn"]);
    let values = list(&codes.values);
    errors.check_max_items(&path.child("values"), values.len(), 255);
}
