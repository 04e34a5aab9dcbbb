//! The checks of the `baseline` Pod Security level, which prevent known ways to escape from a
//! container.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{
    AppArmorProfile, Container, SELinuxOptions, SeccompProfile, WindowsSecurityContextOptions,
};

use super::pod::CheckedPod;
use super::restricted;
use super::words::{
    describe_violating_pod_and_containers, format_container_names, quote_and_join,
    report_violation, singular_or_plural,
};
use crate::pod_security::{Version, Violation};

pub(super) fn check_app_armor(_: Version, pod: &CheckedPod<'_>) -> Option<Violation> {
    const ANNOTATION_PREFIX: &str = "container.apparmor.security.beta.kubernetes.io/";
    let mut forbidden_types = BTreeSet::new();
    let mut violates = |profile: Option<&AppArmorProfile>| {
        let kind = profile.map_or("", |profile| profile.type_.as_str());
        let is_forbidden = !matches!(kind, "" | "RuntimeDefault" | "Localhost");
        if is_forbidden {
            forbidden_types.insert(kind.to_owned());
        }
        is_forbidden
    };
    let pod_violates = violates(pod.context.app_armor_profile.as_ref());
    let names =
        pod.violating_container_names(|context| violates(context.app_armor_profile.as_ref()));
    let mut offenders: Vec<String> =
        describe_violating_pod_and_containers(pod_violates, &names).into_iter().collect();
    let mut annotations: Vec<String> = pod
        .annotations
        .into_iter()
        .flatten()
        .filter(|(key, value)| {
            let value = value.as_str();
            let allowed =
                value.is_empty() || value == "runtime/default" || value.starts_with("localhost/");
            key.starts_with(ANNOTATION_PREFIX) && !allowed
        })
        .map(|(key, value)| format!("{key}={value:?}"))
        .collect();
    annotations.sort();
    if !annotations.is_empty() {
        offenders
            .push(singular_or_plural("annotation", "annotations", annotations.len()).to_owned());
    }
    if offenders.is_empty() {
        return None;
    }
    let forbidden_values: Vec<String> = forbidden_types.into_iter().chain(annotations).collect();
    report_violation(
        singular_or_plural(
            "forbidden AppArmor profile",
            "forbidden AppArmor profiles",
            forbidden_values.len(),
        ),
        format!(
            "{} must not set AppArmor profile type to {}",
            offenders.join(" and "),
            quote_and_join(forbidden_values.iter().map(String::as_str))
        ),
    )
}

/// Finds the containers that add capabilities outside `allowed`. Returns the names of those
/// containers and the violation's detail, or `None` if there are no such containers.
pub(super) fn find_forbidden_capabilities<'a>(
    pod: &'a CheckedPod<'_>,
    allowed: &[&str],
) -> Option<(Vec<&'a str>, String)> {
    let mut all_forbidden = BTreeSet::new();
    let names = pod.violating_container_names(|context| {
        let added =
            context.capabilities.as_ref().and_then(|capabilities| capabilities.add.as_ref());
        let added = added.into_iter().flatten().map(String::as_str);
        let forbidden: Vec<&str> =
            added.filter(|capability| !allowed.contains(capability)).collect();
        all_forbidden.extend(forbidden.iter().copied());
        !forbidden.is_empty()
    });
    let detail = format!(
        "{} must not include {} in securityContext.capabilities.add",
        format_container_names(&names),
        quote_and_join(all_forbidden)
    );
    (!names.is_empty()).then_some((names, detail))
}

pub(super) fn check_capabilities(_: Version, pod: &CheckedPod<'_>) -> Option<Violation> {
    const ALLOWED: [&str; 13] = [
        "AUDIT_WRITE",
        "CHOWN",
        "DAC_OVERRIDE",
        "FOWNER",
        "FSETID",
        "KILL",
        "MKNOD",
        "NET_BIND_SERVICE",
        "SETFCAP",
        "SETGID",
        "SETPCAP",
        "SETUID",
        "SYS_CHROOT",
    ];
    let (_, detail) = find_forbidden_capabilities(pod, &ALLOWED)?;
    report_violation("non-default capabilities", detail)
}

pub(super) fn check_host_namespaces(_: Version, pod: &CheckedPod<'_>) -> Option<Violation> {
    let fields = [
        ("hostNetwork", pod.spec.host_network),
        ("hostPID", pod.spec.host_pid),
        ("hostIPC", pod.spec.host_ipc),
    ];
    let shared: Vec<String> = fields
        .into_iter()
        .filter(|(_, is_shared)| *is_shared == Some(true))
        .map(|(field, _)| format!("{field}=true"))
        .collect();
    if shared.is_empty() { None } else { report_violation("host namespaces", shared.join(", ")) }
}

pub(super) fn check_host_path_volumes(_: Version, pod: &CheckedPod<'_>) -> Option<Violation> {
    let names: Vec<&str> = pod
        .volumes()
        .iter()
        .filter(|volume| volume.host_path.is_some())
        .map(|volume| volume.name.as_str())
        .collect();
    if names.is_empty() {
        return None;
    }
    let detail = format!(
        "{} {}",
        singular_or_plural("volume", "volumes", names.len()),
        quote_and_join(names)
    );
    report_violation("hostPath volumes", detail)
}

pub(super) fn check_host_ports(_: Version, pod: &CheckedPod<'_>) -> Option<Violation> {
    let mut ports = BTreeSet::new();
    let mut names = Vec::new();
    for container in pod.containers() {
        let host_ports: Vec<String> = container
            .ports
            .iter()
            .flatten()
            .filter_map(|port| port.host_port.filter(|port| *port != 0))
            .map(|port| port.to_string())
            .collect();
        if !host_ports.is_empty() {
            names.push(container.name.as_str());
            ports.extend(host_ports);
        }
    }
    if names.is_empty() {
        return None;
    }
    let detail = format!(
        "{} {} {} {}",
        format_container_names(&names),
        singular_or_plural("uses", "use", names.len()),
        singular_or_plural("hostPort", "hostPorts", ports.len()),
        ports.into_iter().collect::<Vec<_>>().join(", ")
    );
    report_violation("hostPort", detail)
}

/// Checks that no probe or lifecycle handler sets `host`. They must connect to the pod itself,
/// because otherwise a pod could make its node connect to any host.
pub(super) fn check_probe_hosts(version: Version, pod: &CheckedPod<'_>) -> Option<Violation> {
    if !version.is_at_least_minor_version(34) {
        return None;
    }
    let mut names = BTreeSet::new();
    let mut hosts = BTreeSet::new();
    for container in pod.containers() {
        for host in probe_and_handler_hosts(container) {
            names.insert(container.name.as_str());
            hosts.insert(host);
        }
    }
    if names.is_empty() {
        return None;
    }
    let names = names.into_iter().collect::<Vec<_>>();
    let count = hosts.len();
    let detail = format!(
        "{} {} {} {}",
        format_container_names(&names),
        singular_or_plural("uses", "use", names.len()),
        singular_or_plural("probe or lifecycle host", "probe or lifecycle hosts", count),
        quote_and_join(hosts)
    );
    report_violation("probe or lifecycle host", detail)
}

/// Returns the hosts that a container's probes and lifecycle handlers set.
fn probe_and_handler_hosts(container: &Container) -> Vec<&str> {
    let mut actions = Vec::new();
    let probes = [&container.liveness_probe, &container.readiness_probe, &container.startup_probe];
    for probe in probes.into_iter().flatten() {
        actions.push((&probe.http_get, &probe.tcp_socket));
    }
    if let Some(lifecycle) = &container.lifecycle {
        for handler in [&lifecycle.post_start, &lifecycle.pre_stop].into_iter().flatten() {
            actions.push((&handler.http_get, &handler.tcp_socket));
        }
    }
    let mut hosts = Vec::new();
    for (http_get, tcp_socket) in actions {
        hosts.extend(http_get.as_ref().and_then(|action| action.host.as_deref()));
        hosts.extend(tcp_socket.as_ref().and_then(|action| action.host.as_deref()));
    }
    hosts.retain(|host: &&str| !host.is_empty());
    hosts
}

pub(super) fn check_privileged(_: Version, pod: &CheckedPod<'_>) -> Option<Violation> {
    let names = pod.violating_container_names(|context| context.privileged == Some(true));
    let offenders = describe_violating_pod_and_containers(false, &names)?;
    report_violation(
        "privileged",
        format!("{offenders} must not set securityContext.privileged=true"),
    )
}

pub(super) fn check_proc_mount(version: Version, pod: &CheckedPod<'_>) -> Option<Violation> {
    if pod.has_user_namespace(version) { None } else { restricted::check_proc_mount(version, pod) }
}

pub(super) fn check_se_linux_options(version: Version, pod: &CheckedPod<'_>) -> Option<Violation> {
    let mut forbidden_types = BTreeSet::new();
    let mut any_sets_user = false;
    let mut any_sets_role = false;
    let mut violates = |options: Option<&SELinuxOptions>| {
        let Some(options) = options else { return false };
        let kind = options.type_.as_deref().unwrap_or_default();
        let is_allowed_type =
            matches!(kind, "" | "container_t" | "container_init_t" | "container_kvm_t")
                || kind == "container_engine_t" && version.is_at_least_minor_version(31);
        let sets_user = options.user.as_ref().is_some_and(|user| !user.is_empty());
        let sets_role = options.role.as_ref().is_some_and(|role| !role.is_empty());
        if !is_allowed_type {
            forbidden_types.insert(kind.to_owned());
        }
        any_sets_user |= sets_user;
        any_sets_role |= sets_role;
        !is_allowed_type || sets_user || sets_role
    };
    let pod_violates = violates(pod.context.se_linux_options.as_ref());
    let names =
        pod.violating_container_names(|context| violates(context.se_linux_options.as_ref()));
    let offenders = describe_violating_pod_and_containers(pod_violates, &names)?;
    let mut problems = Vec::new();
    if !forbidden_types.is_empty() {
        let word = singular_or_plural("type", "types", forbidden_types.len());
        problems
            .push(format!("{word} {}", quote_and_join(forbidden_types.iter().map(String::as_str))));
    }
    if any_sets_user {
        problems.push("user may not be set".to_owned());
    }
    if any_sets_role {
        problems.push("role may not be set".to_owned());
    }
    let detail = format!(
        "{offenders} set forbidden securityContext.seLinuxOptions: {}",
        problems.join("; ")
    );
    report_violation("seLinuxOptions", detail)
}

/// Checks that the pod and its containers set no seccomp profile other than `RuntimeDefault` or
/// `Localhost`.
pub(super) fn check_seccomp_profile(_: Version, pod: &CheckedPod<'_>) -> Option<Violation> {
    let mut forbidden_types = BTreeSet::new();
    let mut violates = |profile: Option<&SeccompProfile>| {
        let Some(profile) = profile else { return false };
        let kind = profile.type_.as_str();
        let is_forbidden = !matches!(kind, "RuntimeDefault" | "Localhost");
        if is_forbidden {
            forbidden_types.insert(kind.to_owned());
        }
        is_forbidden
    };
    let pod_violates = violates(pod.context.seccomp_profile.as_ref());
    let names = pod.violating_container_names(|context| violates(context.seccomp_profile.as_ref()));
    let offenders = describe_violating_pod_and_containers(pod_violates, &names)?;
    let quoted_types = quote_and_join(forbidden_types.iter().map(String::as_str));
    report_violation(
        "seccompProfile",
        format!("{offenders} must not set securityContext.seccompProfile.type to {quoted_types}"),
    )
}

/// The sysctls that are safe because they affect only the pod. Each number is the first minor
/// version of Kubernetes that allows the sysctl.
const SAFE_SYSCTLS: [(&str, u32); 12] = [
    ("kernel.shm_rmid_forced", 0),
    ("net.ipv4.ip_local_port_range", 0),
    ("net.ipv4.ip_unprivileged_port_start", 0),
    ("net.ipv4.ping_group_range", 0),
    ("net.ipv4.tcp_syncookies", 0),
    ("net.ipv4.ip_local_reserved_ports", 27),
    ("net.ipv4.tcp_fin_timeout", 29),
    ("net.ipv4.tcp_keepalive_intvl", 29),
    ("net.ipv4.tcp_keepalive_probes", 29),
    ("net.ipv4.tcp_keepalive_time", 29),
    ("net.ipv4.tcp_rmem", 32),
    ("net.ipv4.tcp_wmem", 32),
];

pub(super) fn check_sysctls(version: Version, pod: &CheckedPod<'_>) -> Option<Violation> {
    let is_safe = |name: &str| {
        SAFE_SYSCTLS.iter().any(|(safe_name, first_minor)| {
            *safe_name == name && version.is_at_least_minor_version(*first_minor)
        })
    };
    let names: Vec<&str> = pod
        .context
        .sysctls
        .iter()
        .flatten()
        .map(|sysctl| sysctl.name.as_str())
        .filter(|name| !is_safe(name))
        .collect();
    if names.is_empty() { None } else { report_violation("forbidden sysctls", names.join(", ")) }
}

pub(super) fn check_windows_host_process(_: Version, pod: &CheckedPod<'_>) -> Option<Violation> {
    let violates = |options: Option<&WindowsSecurityContextOptions>| {
        options.is_some_and(|options| options.host_process == Some(true))
    };
    let pod_violates = violates(pod.context.windows_options.as_ref());
    let names = pod.violating_container_names(|context| violates(context.windows_options.as_ref()));
    let offenders = describe_violating_pod_and_containers(pod_violates, &names)?;
    report_violation(
        "hostProcess",
        format!("{offenders} must not set securityContext.windowsOptions.hostProcess=true"),
    )
}
