//! Sysctls of pods: the safe ones, and those that a node allows besides.

use k8s_openapi::api::core::v1::PodSpec;

/// Sysctls that a pod may set, because a namespace isolates them. Kubernetes' list for
/// 1.35.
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

/// Beginnings of the sysctls that belong to an IPC namespace, and to a network namespace.
const OF_IPC: [&str; 4] = ["kernel.shm", "kernel.msg", "kernel.sem", "fs.mqueue."];
const OF_NETWORK: &str = "net.";

/// A sysctl's name with dots; slashes are equivalent.
pub fn sysctl_name(name: &str) -> String {
    name.replace('/', ".")
}

/// Reads a name or a prefix with `*` that a node may allow. Only sysctls of a pod's own
/// namespaces qualify; the error lists them.
pub fn sysctl_pattern(text: &str) -> Result<String, &'static str> {
    let pattern = sysctl_name(text.trim());
    let name = pattern.strip_suffix('*').unwrap_or(&pattern);
    let is_name = name.chars().all(|c| matches!(c, 'a'..='z' | '0'..='9' | '.' | '_' | '-'));
    let is_namespaced = OF_IPC.iter().chain([&OF_NETWORK]).any(|start| name.starts_with(start));
    // An empty list of the flag is one empty pattern, which matches nothing.
    ((is_name && is_namespaced) || pattern.is_empty()).then_some(pattern).ok_or(
        "expected a sysctl within net.*, kernel.shm*, kernel.msg*, kernel.sem or fs.mqueue.*; \
         all others would change the whole machine",
    )
}

/// The kubelet's message about the first sysctl that a pod may not set.
pub(super) fn forbidden(spec: &PodSpec, allowed: &[String]) -> Option<String> {
    spec.security_context.as_ref()?.sysctls.iter().flatten().find_map(|sysctl| {
        let name = sysctl_name(&sysctl.name);
        let matches = |pattern: &String| {
            pattern.strip_suffix('*').map_or(name == *pattern, |prefix| name.starts_with(prefix))
        };
        let is_of_network = name.starts_with(OF_NETWORK);
        let why = if !SAFE_SYSCTLS.contains(&name.as_str()) && !allowed.iter().any(matches) {
            "not allowlisted"
        } else if is_of_network && spec.host_network == Some(true) {
            "not allowed with host net enabled"
        } else if !is_of_network && spec.host_ipc == Some(true) {
            "not allowed with host ipc enabled"
        } else {
            return None;
        };
        Some(format!("forbidden sysctl: {name:?} {why}"))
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
            ["net/core/somaxconn", " fs.mqueue.*", ""].map(|one| sysctl_pattern(one).unwrap());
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
            let found = forbidden(&serde_json::from_value(spec).unwrap(), &allowed);
            assert_eq!(found.is_none(), is_admitted, "{name} with {shared}");
        }
    }
}
