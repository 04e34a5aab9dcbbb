//! Names and rules that the mesh shares with its controller, the agent and the API server.

use k8s_openapi::api::core::v1::Pod;

/// Name of the mesh's DaemonSet and its ServiceAccount.
pub const NAME: &str = "skiff-mesh";
/// Namespace of the mesh's pods.
pub const NAMESPACE: &str = "kube-system";
/// User name of the mesh's ServiceAccount.
pub const USER: &str = "system:serviceaccount:kube-system:skiff-mesh";
/// The controller name that the mesh writes into the status of routes and policies.
pub const CONTROLLER: &str = "skiff.dev/mesh";
/// Label of a namespace or pod that switches the mesh on with [`ENABLED`] or off with [`DISABLED`].
/// A pod's label takes precedence over the label of its namespace.
pub const LABEL: &str = "skiff.dev/mesh";
/// Value of [`LABEL`] that switches the mesh on.
pub const ENABLED: &str = "enabled";
/// Value of [`LABEL`] that switches the mesh off.
pub const DISABLED: &str = "disabled";
/// The type of a pod condition that the agent sets. While the condition is true, the pod is a mesh
/// member, and new TCP connections from other mesh members to the pod use mutual TLS.
pub const CONDITION: &str = "skiff.dev/Mesh";
/// The reason why a pod's mesh [`CONDITION`] is false: the pod is running, but is still waiting for
/// the mesh proxy on its node.
pub const JOINING: &str = "Joining";
/// The reason why a pod's mesh [`CONDITION`] is false: the pod is leaving the mesh, but still
/// accepts mutual TLS for a short time.
pub const LEAVING: &str = "Leaving";
/// The type of a TrafficPolicy condition whose message records, as JSON, the last known selector of
/// each Service that the policy targets. The policy uses the recorded selector if the Service is
/// deleted or no longer has a selector.
pub const LAST_SELECTORS: &str = "skiff.dev/LastSelectors";
/// Annotation that `kube-system` has while any pod may be part of the service mesh. It tells the
/// gateway to look for such pods.
pub const RUNNING: &str = "skiff.dev/mesh-running";
/// The SPIFFE ID of the API server. This ID does not belong to any ServiceAccount, so no node can
/// obtain it.
pub const MASTER: &str = "spiffe://cluster.local/master";
/// The SPIFFE trust domain of all identities in the mesh.
pub const TRUST_DOMAIN: &str = "cluster.local";
/// The mesh proxies serve metrics on this port.
pub const METRICS_PORT: u16 = 10265;
/// The mesh proxies serve statistics, taps and shared rate limits on this port. The port requires
/// mutual TLS.
pub const ADMIN_PORT: u16 = 10264;

/// Whether a pod's labels select it for the mesh. The arguments are the values of [`LABEL`] on the
/// pod and on the pod's namespace.
pub fn is_selected(of_pod: Option<&str>, of_namespace: Option<&str>) -> bool {
    of_pod != Some(DISABLED) && [of_pod, of_namespace].contains(&Some(ENABLED))
}

/// Whether the pod should be a mesh member. The labels must select the pod, the pod must not use
/// the host's network, and it must have a ServiceAccount. `of_namespace` is the value of [`LABEL`]
/// on the pod's namespace.
pub fn is_wanted(pod: &Pod, of_namespace: Option<&str>) -> bool {
    let label = pod.metadata.labels.as_ref().and_then(|labels| labels.get(LABEL));
    let can_join = pod.spec.as_ref().is_some_and(|spec| {
        spec.host_network != Some(true)
            && spec.service_account_name.as_ref().is_some_and(|name| !name.is_empty())
    });
    can_join && is_selected(label.map(String::as_str), of_namespace)
}

/// Whether the agent reports in the pod's status that the pod is a mesh member.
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
