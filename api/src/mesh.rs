//! Names and rules that the mesh shares with its controller, the agent and the API server.

use k8s_openapi::api::core::v1::Pod;

/// Name of the mesh's DaemonSet and its ServiceAccount.
pub const NAME: &str = "skiff-mesh";
/// Namespace of the mesh's pods.
pub const NAMESPACE: &str = "kube-system";
/// User name of the mesh's ServiceAccount.
pub const USER: &str = "system:serviceaccount:kube-system:skiff-mesh";
/// Controller name in the statuses of routes and policies.
pub const CONTROLLER: &str = "skiff.dev/mesh";
/// Label of a namespace or pod that switches the mesh on with [`ENABLED`] or off with [`DISABLED`].
/// A pod's own label wins.
pub const LABEL: &str = "skiff.dev/mesh";
/// Value of [`LABEL`] that switches the mesh on.
pub const ENABLED: &str = "enabled";
/// Value of [`LABEL`] that switches the mesh off.
pub const DISABLED: &str = "disabled";
/// Condition of a pod, set by its agent. While it is true, the pod is in the mesh, and new TCP
/// connections to it from other pods in the mesh use mutual TLS.
pub const CONDITION: &str = "skiff.dev/Mesh";
/// Reason of the false [`CONDITION`] of a running pod that waits for its node's mesh process.
pub const JOINING: &str = "Joining";
/// Reason of the false [`CONDITION`] of a pod that accepts mutual TLS for a little longer.
pub const LEAVING: &str = "Leaving";
/// Condition of a TrafficPolicy. Its message is JSON with the last selector of each Service that
/// the policy targets. The policy uses that selector if the Service is deleted or loses its own.
pub const LAST_SELECTORS: &str = "skiff.dev/LastSelectors";
/// Annotation of [`NAMESPACE`] while pods may be members. It makes the gateway look for them.
pub const RUNNING: &str = "skiff.dev/mesh-running";
/// SPIFFE id of the API server. It names no ServiceAccount, so no node can get it.
pub const MASTER: &str = "spiffe://cluster.local/master";
/// Trust domain of all identities.
pub const TRUST_DOMAIN: &str = "cluster.local";
/// Port of the mesh's pods for metrics.
pub const METRICS_PORT: u16 = 10265;
/// Port of the mesh's pods for statistics, taps and shared rate limits, behind mutual TLS.
pub const ADMIN_PORT: u16 = 10264;

/// Whether the values of [`LABEL`] on a pod and on its namespace ask for the mesh.
pub fn is_selected(of_pod: Option<&str>, of_namespace: Option<&str>) -> bool {
    of_pod != Some(DISABLED) && [of_pod, of_namespace].contains(&Some(ENABLED))
}

/// Whether a pod should be a member. It needs a network namespace and an account of its own.
pub fn is_wanted(pod: &Pod, of_namespace: Option<&str>) -> bool {
    let label = pod.metadata.labels.as_ref().and_then(|labels| labels.get(LABEL));
    let can_join = pod.spec.as_ref().is_some_and(|spec| {
        spec.host_network != Some(true)
            && spec.service_account_name.as_ref().is_some_and(|name| !name.is_empty())
    });
    can_join && is_selected(label.map(String::as_str), of_namespace)
}

/// Whether the agent reports a pod as a member.
pub fn is_member(pod: &Pod) -> bool {
    let mut conditions = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|condition| condition.type_ == CONDITION && condition.status == "True")
}

/// The SPIFFE id of a ServiceAccount.
pub fn spiffe_id(namespace: &str, account: &str) -> String {
    format!("spiffe://{TRUST_DOMAIN}/ns/{namespace}/sa/{account}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_exact_word_takes_a_pod_out_of_its_namespaces_mesh() {
        for (of_pod, of_namespace, expected) in [
            (None, None, false),
            (None, Some(ENABLED), true),
            (Some(ENABLED), Some(DISABLED), true),
            (Some(DISABLED), Some(ENABLED), false),
            (Some("off"), Some(ENABLED), true),
        ] {
            assert_eq!(is_selected(of_pod, of_namespace), expected, "{of_pod:?} {of_namespace:?}");
        }
    }
}
