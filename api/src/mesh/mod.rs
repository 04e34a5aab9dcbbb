//! Names and rules that the mesh shares with its controller, the agent and the API server.

mod membership;

pub mod coverage;
pub mod policy;

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

pub use self::membership::{MemberSelector, Membership};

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
/// The type of a condition of a policy. Its message records, as JSON, the last known selector of
/// each Service that the policy targets. The policy uses the recorded selector if the Service is
/// deleted or no longer has a selector.
pub const LAST_SELECTORS: &str = "skiff.dev/LastSelectors";
/// The type of a condition of an access policy. The condition is false if the policy selects pods
/// or routes at which no proxy enforces it.
pub const ENFORCED: &str = "skiff.dev/Enforced";
/// The reason why the condition [`ENFORCED`] is false: the policy's pods are not members.
pub const NOT_IN_MESH: &str = "NotInMesh";
/// The reason why the condition [`ENFORCED`] is false: the labels are right, but one of the
/// policy's pods has not joined the mesh, or cannot join it.
pub const UNPROTECTED_POD: &str = "UnprotectedPod";
/// The reason why the condition [`ENFORCED`] is false: no mesh proxy runs at the policy's target.
pub const UNSUPPORTED_TARGET: &str = "UnsupportedTarget";
/// Annotation that `kube-system` has while Skiff translates Istio's kinds. It tells the agents that
/// Istio's labels select members of the mesh.
pub const TRANSLATES_ISTIO: &str = "skiff.dev/translates-istio";
/// The key and value of the label that marks an Istio CRD as handled by Skiff's mesh. The mesh
/// reads the objects of a CRD only if the CRD has this label. The GatewayClass `istio` that Skiff
/// creates has this label too.
pub const ISTIO_LABEL: (&str, &str) = ("skiff.dev/istio", "translated");
/// Istio's root namespace. The objects in this namespace apply to the whole mesh.
pub const ISTIO_ROOT_NAMESPACE: &str = "istio-system";
/// Annotation that `kube-system` has while any pod may be part of the service mesh. It tells the
/// gateway to look for such pods.
pub const RUNNING: &str = "skiff.dev/mesh-running";
/// The SPIFFE ID of the API server. This ID does not belong to any ServiceAccount, so no node can
/// obtain it.
pub const MASTER: &str = "spiffe://cluster.local/master";
/// The SPIFFE trust domain of all identities in the mesh.
pub(crate) const TRUST_DOMAIN: &str = "cluster.local";
/// The mesh proxies serve their health check on this port.
pub const METRICS_PORT: u16 = 10265;
/// The mesh proxies serve statistics, taps and shared rate limits on this port. The port requires
/// mutual TLS.
pub const ADMIN_PORT: u16 = 10264;

/// Whether Skiff translates Istio's kinds, given the metadata of the mesh's [`NAMESPACE`].
pub fn translates_istio(mesh_namespace: &ObjectMeta) -> bool {
    let annotations = mesh_namespace.annotations.as_ref();
    annotations.is_some_and(|annotations| annotations.contains_key(TRANSLATES_ISTIO))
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
