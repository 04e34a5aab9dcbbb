//! Decides which sysctls (kernel parameters) a pod may set. The safe sysctls are always allowed,
//! and a node can allow further ones.

use k8s_openapi::api::core::v1::PodSpec;

/// The sysctls that every pod may set, because a Linux namespace isolates their effect. This is the
/// list of Kubernetes 1.35.
const SAFE_SYSCTLS: [&str; 12] = [
    "kernel.shm_rmid_forced",
    "net.ipv4.ip_local_port_range",
    "net.ipv4.tcp_syncookies",
    "net.ipv4.ping_group_range",
    "net.ipv4.ip_unprivileged_port_start",
    "net.ipv4.ip_local_reserved_ports",
    "net.ipv4.tcp_keepalive_time",
    "net.ipv4.tcp_fin_timeout",
    "net.ipv4.tcp_keepalive_intvl",
    "net.ipv4.tcp_keepalive_probes",
    "net.ipv4.tcp_rmem",
    "net.ipv4.tcp_wmem",
];

/// The prefixes of the sysctls that belong to an IPC namespace.
const IPC_SYSCTL_PREFIXES: [&str; 4] = ["kernel.shm", "kernel.msg", "kernel.sem", "fs.mqueue."];
/// The prefix of the sysctls that belong to a network namespace.
const NETWORK_SYSCTL_PREFIX: &str = "net.";

/// Returns the sysctl's name with dots as separators. A name may also use slashes, which mean the
/// same.
pub(crate) fn sysctl_name(name: &str) -> String {
    name.replace('/', ".")
}

/// The error for a sysctl that a node cannot allow its pods to set.
#[derive(Debug, thiserror::Error)]
#[error(
    "expected a sysctl within net.*, kernel.shm*, kernel.msg*, kernel.sem or fs.mqueue.*, \
     because all other sysctls would change the whole machine"
)]
pub struct InvalidSysctlPattern;

/// Parses one entry of a node's list of allowed unsafe sysctls. An entry is a sysctl's name, or a
/// prefix followed by `*`.
///
/// Only sysctls that belong to a pod's own Linux namespaces are accepted. The error message lists
/// them.
pub fn sysctl_pattern(text: &str) -> Result<String, InvalidSysctlPattern> {
    let pattern = sysctl_name(text.trim());
    let name = pattern.strip_suffix('*').unwrap_or(&pattern);
    let is_valid_name = name.chars().all(|c| matches!(c, 'a'..='z' | '0'..='9' | '.' | '_' | '-'));
    let is_namespaced = name.starts_with(NETWORK_SYSCTL_PREFIX)
        || IPC_SYSCTL_PREFIXES.iter().any(|prefix| name.starts_with(prefix));
    // Also accept an empty pattern, which matches nothing. It occurs if `--allowed-unsafe-sysctls`
    // is set to an empty list.
    if (is_valid_name && is_namespaced) || pattern.is_empty() {
        return Ok(pattern);
    }
    Err(InvalidSysctlPattern)
}

/// Looks for the first sysctl that the pod may not set, and returns the kubelet's message about it.
/// `allowed` contains the patterns of the unsafe sysctls that the node allows.
pub(super) fn forbidden_sysctl_message(spec: &PodSpec, allowed: &[String]) -> Option<String> {
    let pod_context = spec.security_context.as_ref()?;
    pod_context.sysctls.iter().flatten().find_map(|sysctl| {
        let name = sysctl_name(&sysctl.name);
        let matches_name = |pattern: &String| match pattern.strip_suffix('*') {
            Some(prefix) => name.starts_with(prefix),
            None => name == *pattern,
        };
        let is_allowed = SAFE_SYSCTLS.contains(&name.as_str()) || allowed.iter().any(matches_name);
        let is_network_sysctl = name.starts_with(NETWORK_SYSCTL_PREFIX);

        // Reject a sysctl that is not on the list. Also reject an allowed sysctl if the pod uses
        // the host's network or IPC namespace. The sysctl would then change the host.
        let reason = if !is_allowed {
            "not allowlisted"
        } else if is_network_sysctl && spec.host_network == Some(true) {
            "not allowed with host net enabled"
        } else if !is_network_sysctl && spec.host_ipc == Some(true) {
            "not allowed with host ipc enabled"
        } else {
            return None;
        };
        Some(format!("forbidden sysctl: {name:?} {reason}"))
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_node_allows_only_sysctls_of_a_pods_own_namespaces() {
        for refused in ["*", "kernel.*", "net*", "vm.swappiness", "net.*.forwarding", "net.a b"] {
            assert!(sysctl_pattern(refused).is_err(), "{refused}");
        }
        let allowed =
            ["net/core/somaxconn", " fs.mqueue.*", ""].map(|text| sysctl_pattern(text).unwrap());
        let cases = [
            ("net.core.somaxconn", "hostIPC", true),
            ("net.core.somaxconn", "hostNetwork", false),
            ("net.core.somaxconn2", "hostIPC", false),
            ("fs/mqueue/msg_max", "hostNetwork", true),
            ("fs.mqueue.msg_max", "hostIPC", false),
        ];
        for (name, shared, is_admitted) in cases {
            let context = json!({"sysctls": [{"name": name, "value": "1"}]});
            let spec = json!({"containers": [], shared: true, "securityContext": context});
            let message =
                forbidden_sysctl_message(&serde_json::from_value(spec).unwrap(), &allowed);
            assert_eq!(message.is_none(), is_admitted, "{name} with {shared}");
        }
    }
}
