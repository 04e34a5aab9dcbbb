//! The `describe` output for the containers of a pod or a pod template.

use k8s_openapi::api::core::v1::{
    Container, ContainerState, ContainerStatus, EnvFromSource, EnvVar, Pod, Probe, SeccompProfile,
    VolumeMount,
};
use serde_json::json;

use super::format::{
    bracketed, format_bool, format_int_or_string, format_local_time, quantity_of, value_of,
};
use super::page::{Page, put};
use crate::skiffctl::shared::typed::{items, non_empty, text};

/// The object that a list of containers belongs to.
#[derive(Clone, Copy)]
pub(super) enum ContainerParent<'a> {
    /// A pod. `statuses` is the list in the pod's status that corresponds to the containers.
    Pod { pod: &'a Pod, statuses: &'a [ContainerStatus] },
    /// The pod template of a workload, whose containers have no status.
    Template,
}

/// Writes a list of containers. For the containers of a pod, also writes their states.
pub(super) fn write_containers(
    page: &mut Page,
    title: &str,
    containers: &[Container],
    parent: ContainerParent<'_>,
) {
    let none = if containers.is_empty() { " <none>" } else { "" };
    match parent {
        ContainerParent::Pod { pod, statuses } => {
            put!(page, 0, "{title}:{none}");
            for container in containers {
                let status = statuses.iter().find(|status| status.name == container.name);
                put!(page, 1, "{}:", container.name);
                write_container(page, container, Some(pod), status);
            }
        }
        ContainerParent::Template => {
            put!(page, 1, "{title}:{none}");
            for container in containers {
                put!(page, 1, " {}:", container.name);
                write_container(page, container, None, None);
            }
        }
    }
}

/// Writes the seccomp profile of a pod or container, if it has one.
pub(super) fn write_seccomp_profile(
    page: &mut Page,
    level: usize,
    profile: &Option<SeccompProfile>,
) {
    if let Some(profile) = profile {
        put!(page, level, "SeccompProfile:\t{}", profile.type_);
        page.write_if_some(level, "LocalhostProfile", profile.localhost_profile.as_ref());
    }
}

fn write_container(
    page: &mut Page,
    container: &Container,
    pod: Option<&Pod>,
    status: Option<&ContainerStatus>,
) {
    page.write_if_some(2, "Container ID", status.map(|status| text(&status.container_id)));
    put!(page, 2, "Image:\t{}", text(&container.image));
    page.write_if_some(2, "Image ID", status.map(|status| &status.image_id));
    write_ports(page, container);
    if let Some(context) = &container.security_context {
        write_seccomp_profile(page, 2, &context.seccomp_profile);
    }
    for (title, words) in [("Command", items(&container.command)), ("Args", items(&container.args))]
    {
        if !words.is_empty() {
            put!(page, 2, "{title}:");
        }
        for line in words.iter().flat_map(|word| word.split('\n')) {
            put!(page, 3, "{line}");
        }
    }
    if let Some(status) = status {
        write_status(page, status);
    }
    if let Some(resources) = &container.resources {
        page.write_resources(2, "Limits", &resources.limits);
        page.write_resources(2, "Requests", &resources.requests);
    }
    page.write_if_some(2, "Liveness", container.liveness_probe.as_ref().map(format_probe));
    page.write_if_some(2, "Readiness", container.readiness_probe.as_ref().map(format_probe));
    page.write_if_some(2, "Startup", container.startup_probe.as_ref().map(format_probe));
    write_environment_sources(page, items(&container.env_from));
    let variables = items(&container.env);
    put!(page, 2, "Environment:{}", if variables.is_empty() { "\t<none>" } else { "" });
    for variable in variables {
        write_variable(page, variable, container, pod);
    }
    write_mounts_and_devices(page, container);
}

fn write_ports(page: &mut Page, container: &Container) {
    let mut container_ports = Vec::new();
    let mut host_ports = Vec::new();
    for port in items(&container.ports) {
        let protocol = non_empty(&port.protocol).unwrap_or("TCP");
        container_ports.push(format!("{}/{protocol}", port.container_port));
        host_ports.push(format!("{}/{protocol}", port.host_port.unwrap_or(0)));
    }
    for (title, ports) in [("Port", container_ports), ("Host Port", host_ports)] {
        match ports.as_slice() {
            [] => put!(page, 2, "{title}:\t<none>"),
            [only_port] => put!(page, 2, "{title}:\t{only_port}"),
            several => put!(page, 2, "{title}s:\t{}", several.join(", ")),
        }
    }
}

fn write_status(page: &mut Page, status: &ContainerStatus) {
    write_state(page, "State", &status.state.clone().unwrap_or_default());
    if let Some(last_state) = &status.last_state
        && last_state.terminated.is_some()
    {
        write_state(page, "Last State", last_state);
    }
    put!(page, 2, "Ready:\t{}", format_bool(status.ready));
    put!(page, 2, "Restart Count:\t{}", status.restart_count);
}

fn write_state(page: &mut Page, title: &str, state: &ContainerState) {
    if let Some(running) = &state.running {
        put!(page, 2, "{title}:\tRunning");
        put!(page, 3, "Started:\t{}", format_local_time(&running.started_at));
    } else if let Some(terminated) = &state.terminated {
        put!(page, 2, "{title}:\tTerminated");
        page.write_reason_and_message(3, &terminated.reason, &terminated.message);
        put!(page, 3, "Exit Code:\t{}", terminated.exit_code);
        page.write_if_some(3, "Signal", terminated.signal.filter(|signal| *signal > 0));
        put!(page, 3, "Started:\t{}", format_local_time(&terminated.started_at));
        put!(page, 3, "Finished:\t{}", format_local_time(&terminated.finished_at));
    } else {
        put!(page, 2, "{title}:\tWaiting");
        let reason = state.waiting.as_ref().and_then(|waiting| waiting.reason.as_ref());
        page.write_if_some(3, "Reason", reason);
    }
}

fn format_probe(probe: &Probe) -> String {
    let action = if let Some(exec) = &probe.exec {
        format!("exec {}", bracketed(items(&exec.command)))
    } else if let Some(get) = &probe.http_get {
        let scheme = non_empty(&get.scheme).unwrap_or("HTTP").to_lowercase();
        let host = text(&get.host);
        let port = format_int_or_string(&get.port);
        format!("http-get {scheme}://{host}:{port}{}", text(&get.path))
    } else if let Some(tcp) = &probe.tcp_socket {
        format!("tcp-socket {}:{}", text(&tcp.host), format_int_or_string(&tcp.port))
    } else if let Some(grpc) = &probe.grpc {
        format!("grpc <pod>:{} {}", grpc.port, text(&grpc.service))
    } else {
        "unknown".into()
    };
    format!(
        "{action} delay={}s timeout={}s period={}s #success={} #failure={}",
        probe.initial_delay_seconds.unwrap_or(0),
        probe.timeout_seconds.unwrap_or(1),
        probe.period_seconds.unwrap_or(10),
        probe.success_threshold.unwrap_or(1),
        probe.failure_threshold.unwrap_or(3)
    )
}

fn write_environment_sources(page: &mut Page, sources: &[EnvFromSource]) {
    if !sources.is_empty() {
        put!(page, 2, "Environment Variables from:");
    }
    for source in sources {
        let (kind, name, optional) = match (&source.config_map_ref, &source.secret_ref) {
            (Some(config_map), _) => ("ConfigMap", &config_map.name, config_map.optional),
            (None, Some(secret)) => ("Secret", &secret.name, secret.optional),
            (None, None) => continue,
        };
        let prefix = non_empty(&source.prefix).map(|prefix| format!(" with prefix '{prefix}'"));
        let optional = optional.unwrap_or(false);
        put!(page, 3, "{name}\t{kind}{}\tOptional: {optional}", text(&prefix));
    }
}

fn write_variable(page: &mut Page, variable: &EnvVar, container: &Container, pod: Option<&Pod>) {
    let name = &variable.name;
    let source = variable.value_from.clone().unwrap_or_default();
    if let Some(field) = &source.field_ref {
        let path = &field.field_path;
        let value = pod.and_then(|pod| pod_field_value(pod, path));
        let version = non_empty(&field.api_version).unwrap_or("v1");
        put!(page, 3, "{name}:\t{} ({version}:{path})", text(&value));
    } else if let Some(field) = &source.resource_field_ref {
        let path = &field.resource;
        let value = resource_field_value(container, path).unwrap_or("node allocatable");
        put!(page, 3, "{name}:\t{value} ({path})");
    } else if let Some(secret) = &source.secret_key_ref {
        let value = format!("<set to the key '{}' in secret '{}'>", secret.key, secret.name);
        put!(page, 3, "{name}:\t{value}\tOptional: {}", secret.optional.unwrap_or(false));
    } else if let Some(map) = &source.config_map_key_ref {
        let value = format!("<set to the key '{}' of config map '{}'>", map.key, map.name);
        put!(page, 3, "{name}:\t{value}\tOptional: {}", map.optional.unwrap_or(false));
    } else {
        for (index, line) in text(&variable.value).split('\n').enumerate() {
            let name = if index == 0 { format!("{name}:") } else { String::new() };
            put!(page, 3, "{name}\t{line}");
        }
    }
}

/// Returns the value of the pod's field that an environment variable refers to with `fieldRef`.
/// The API server accepts only the paths that this function knows.
fn pod_field_value(pod: &Pod, path: &str) -> Option<String> {
    let metadata = &pod.metadata;
    if let Some((map, key)) = path.strip_suffix("']").and_then(|path| path.split_once("['")) {
        let map = if map == "metadata.labels" { &metadata.labels } else { &metadata.annotations };
        return value_of(map, key).map(str::to_owned);
    }
    let format_address = |ip: &str| json!({"ip": ip}).to_string();
    match path {
        "metadata.name" => metadata.name.clone(),
        "metadata.namespace" => metadata.namespace.clone(),
        "metadata.uid" => metadata.uid.clone(),
        "spec.nodeName" => pod.spec.as_ref()?.node_name.clone(),
        "spec.serviceAccountName" => pod.spec.as_ref()?.service_account_name.clone(),
        "status.hostIP" => pod.status.as_ref()?.host_ip.clone(),
        "status.podIP" => pod.status.as_ref()?.pod_ip.clone(),
        "status.hostIPs" => {
            let addresses = pod.status.as_ref()?.host_ips.as_ref()?.iter();
            Some(bracketed(&Vec::from_iter(addresses.map(|address| format_address(&address.ip)))))
        }
        "status.podIPs" => {
            let addresses = pod.status.as_ref()?.pod_ips.as_ref()?.iter();
            Some(bracketed(&Vec::from_iter(addresses.map(|address| format_address(&address.ip)))))
        }
        _ => None,
    }
}

/// Returns the container's request or limit that an environment variable refers to with
/// `resourceFieldRef`. An example of `path` is `limits.cpu`.
fn resource_field_value<'a>(container: &'a Container, path: &str) -> Option<&'a str> {
    let resources = container.resources.as_ref()?;
    match path.split_once('.')? {
        ("limits", resource) => quantity_of(&resources.limits, resource),
        ("requests", resource) => quantity_of(&resources.requests, resource),
        _ => None,
    }
}

fn write_mounts_and_devices(page: &mut Page, container: &Container) {
    let mut mounts: Vec<&VolumeMount> = items(&container.volume_mounts).iter().collect();
    mounts.sort_by_key(|mount| mount.mount_path.as_str());
    put!(page, 2, "Mounts:{}", if mounts.is_empty() { "\t<none>" } else { "" });
    for mount in mounts {
        let access = if mount.read_only == Some(true) { "ro" } else { "rw" };
        let sub_path = mount.sub_path.as_ref().map(|path| format!(",path={path:?}"));
        put!(page, 3, "{} from {} ({access}{})", mount.mount_path, mount.name, text(&sub_path));
    }
    let devices = items(&container.volume_devices);
    if !devices.is_empty() {
        put!(page, 2, "Devices:");
    }
    for device in devices {
        put!(page, 3, "{} from {}", device.device_path, device.name);
    }
}
