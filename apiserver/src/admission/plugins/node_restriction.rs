//! NodeRestriction: allows a node to write only its own objects and the objects of its pods.
//!
//! The Node authorizer decides which kinds a node may write. This plug-in checks the contents of
//! the objects.

use k8s_openapi::api::authentication::v1::TokenRequestSpec;
use k8s_openapi::api::core::v1::{NodeSpec, PersistentVolume, PersistentVolumeClaim, Pod, Volume};
use k8s_openapi::api::storage::v1::CSIDriver;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::{Value, json};
use skiff_api::node::HOLLOW;
use skiff_api::pod::CONFIG_MIRROR;
use skiff_api::untyped::Place as _;
use skiff_api::volume::claim_name;
use skiff_api::{gateway, mesh, meta};

use crate::admission::typed::label;
use crate::admission::{Attributes, Operation, Plugin};
use crate::authz::node::{node_name, node_of, pod_refers_to_other_api_objects};
use crate::error::ApiError;
use crate::request::user::UserInfo;

const HOSTNAME_LABEL: &str = "kubernetes.io/hostname";
const NODE_LEASE_NAMESPACE: &str = "kube-node-lease";

pub(crate) struct NodeRestriction;

impl Plugin for NodeRestriction {
    fn mutate(&self, request: &Attributes<'_>, object: &mut Value) -> Result<(), ApiError> {
        match node_name(request.user) {
            Some(node) if request.creates("", "pods") => {
                set_mirror_pod_owner(request, node, object)
            }
            _ => Ok(()),
        }
    }

    fn validate(&self, request: &Attributes<'_>, object: &Value) -> Result<(), ApiError> {
        let Some(node) = node_name(request.user) else { return Ok(()) };
        match (request.info.api_group.as_str(), request.info.resource.as_str()) {
            ("", "pods") => check_node_may_write_pod(request, node, object),
            ("", "nodes") => check_node_may_write_node_object(request, node, object),
            ("", "persistentvolumeclaims") => check_claim_update(request, node, object),
            ("", "serviceaccounts") if request.info.subresource == "token" => {
                check_token_request(request, node, object)
            }
            ("coordination.k8s.io", "leases") => {
                let is_own_lease =
                    request.info.namespace == NODE_LEASE_NAMESPACE && request.info.name == node;
                request.reject_request_unless_allowed(is_own_lease, || {
                    "can only access node lease with the same name as the requesting node".into()
                })
            }
            ("storage.k8s.io", "csinodes") => request
                .reject_request_unless_allowed(request.info.name == node, || {
                    "can only access CSINode with the same name as the requesting node".into()
                }),
            _ => Ok(()),
        }
    }
}

/// Rejects a node's request to change a pod that is not bound to that node.
///
/// This check runs before a patch is applied to the pod. Errors from patching and from validation
/// quote the stored object, so they could reveal the pod's contents.
pub(crate) fn check_pod_belongs_to_node(
    user: &UserInfo,
    name: &str,
    pod: &Value,
) -> Result<(), ApiError> {
    let Some(node) = node_name(user) else { return Ok(()) };
    if node_of(pod) == Some(node) {
        return Ok(());
    }
    Err(ApiError::forbidden("", "pods", name, &message_for_pod_of_another_node(node)))
}

fn message_for_pod_of_another_node(node: &str) -> String {
    format!("node {node:?} can only update pod status for pods with spec.nodeName set to itself")
}

/// Makes the Node the owner of a mirror pod that has no owner, so that no controller can adopt the
/// pod.
///
/// This prevents an attack by a malicious node. The node creates a mirror pod with the labels of a
/// ReplicaSet. The ReplicaSet adopts the pod, has one pod too many, and deletes a real pod. The
/// node repeats this until a replacement for a real pod is scheduled to it.
fn set_mirror_pod_owner(
    request: &Attributes<'_>,
    name: &str,
    pod: &mut Value,
) -> Result<(), ApiError> {
    if request.decode_metadata(pod)?.owner_references.unwrap_or_default().is_empty()
        && let Some(node) = request.objects.get("", "nodes", "", name)
    {
        let owners = json!([{
            "apiVersion": "v1", "kind": "Node", "name": name, "uid": meta::uid(&node),
            "controller": true,
        }]);
        pod.put(&["metadata", "ownerReferences"], owners);
    }
    Ok(())
}

fn check_node_may_write_pod(
    request: &Attributes<'_>,
    node: &str,
    object: &Value,
) -> Result<(), ApiError> {
    let is_own_pod = |pod: &Value| node_of(pod) == Some(node);
    match (request.operation, request.info.subresource.as_str()) {
        (Operation::Create, "") => check_mirror_pod(request, object, node),
        (Operation::Create, "eviction") => {
            let namespace = &request.info.namespace;
            let name = &request.info.name;
            let stored = request.objects.get("", "pods", namespace, name);
            request.reject_request_unless_allowed(stored.as_ref().is_some_and(is_own_pod), || {
                format!("node {node:?} can only evict pods with spec.nodeName set to itself")
            })
        }
        (Operation::Update, "status") => {
            let old = request.old_object_or_null();
            request.reject_request_unless_allowed(is_own_pod(old), || {
                message_for_pod_of_another_node(node)
            })?;
            let old_labels = request.decode_metadata(old)?.labels;
            let new_labels = request.decode_metadata(object)?.labels;
            request.reject_request_unless_allowed(old_labels == new_labels, || {
                format!("node {node:?} cannot update labels through pod status")
            })
        }
        (Operation::Delete, "") => request
            .reject_request_unless_allowed(is_own_pod(object), || {
                format!("node {node:?} can only delete pods with spec.nodeName set to itself")
            }),
        (operation, subresource) => {
            Err(request
                .forbidden(format!("unexpected operation {operation:?} on pods/{subresource}")))
        }
    }
}

fn check_mirror_pod(request: &Attributes<'_>, object: &Value, node: &str) -> Result<(), ApiError> {
    let Pod { metadata, spec, .. } = request.decode(object)?;
    let spec = spec.unwrap_or_default();
    let is_mirror = metadata
        .annotations
        .as_ref()
        .is_some_and(|annotations| annotations.contains_key(CONFIG_MIRROR));
    request.reject_request_unless_allowed(is_mirror, || {
        format!(
            "pod does not have {CONFIG_MIRROR:?} annotation, node {node:?} can only create mirror \
             pods"
        )
    })?;
    request.reject_request_unless_allowed(spec.node_name.as_deref() == Some(node), || {
        format!("node {node:?} can only create pods with spec.nodeName set to itself")
    })?;
    // Each owner reference must refer to this Node. The UID must match too, because controllers
    // recognize their pods only by the UID in the owner reference.
    let stored_node = request.objects.get("", "nodes", "", node);
    let owners = metadata.owner_references.as_deref().unwrap_or_default();
    for owner in owners {
        let is_itself = owner.api_version == "v1"
            && owner.kind == "Node"
            && owner.name == node
            && stored_node.as_ref().is_some_and(|stored| owner.uid == meta::uid(stored));
        request.reject_request_unless_allowed(
            is_itself && owner.controller == Some(true) && owner.block_owner_deletion != Some(true),
            || format!("node {node:?} can only create pods with an owner reference set to itself"),
        )?;
    }
    let poses_as = |namespace, name| {
        metadata.namespace.as_deref() == Some(namespace)
            && label(&metadata, gateway::POD_LABEL) == Some(name)
    };
    // A mirror pod must not pretend to be a gateway pod, because the gateway's pods send their
    // admin token to each other.
    request.reject_request_unless_allowed(!poses_as(gateway::NAMESPACE, gateway::NAME), || {
        format!("node {node:?} can not create pods with the gateway's label")
    })?;
    // A mirror pod must not pretend to be one of the service mesh's proxy pods. These pods trust
    // each other: they share rate limits, and the oldest of them writes the status of routes and
    // TrafficPolicies.
    request.reject_request_unless_allowed(!poses_as(mesh::NAMESPACE, mesh::NAME), || {
        format!("node {node:?} can not create pods with the mesh's label")
    })?;
    let has_projected_volume =
        spec.volumes.iter().flatten().any(|volume| volume.projected.is_some());
    request.reject_request_unless_allowed(
        !has_projected_volume && !pod_refers_to_other_api_objects(&spec),
        || format!("node {node:?} can not create pods that reference API objects"),
    )?;
    request.reject_request_unless_allowed(!owners.is_empty(), || {
        format!(
            "node {node:?} must register before it creates mirror pods, because a mirror pod \
             needs the Node object as its owner"
        )
    })
}

fn check_node_may_write_node_object(
    request: &Attributes<'_>,
    node: &str,
    object: &Value,
) -> Result<(), ApiError> {
    let name = &request.info.name;
    request.reject_request_unless_allowed(name == node, || {
        format!("node {node:?} is not allowed to modify node {name:?}")
    })?;
    let old = request.decode_metadata(request.old_object_or_null())?;
    let new = request.decode_metadata(object)?;
    match request.operation {
        Operation::Create => {
            let spec: NodeSpec = request.decode_spec(object)?;
            check_pod_cidr(request, node, &NodeSpec::default(), &spec)?;
        }
        Operation::Update => {
            check_node_spec(request, node, object)?;
            request.reject_request_unless_allowed(
                old.owner_references == new.owner_references,
                || format!("node {node:?} is not allowed to modify ownerReferences"),
            )?;
        }
        operation => return Err(request.forbidden(format!("unexpected operation {operation:?}"))),
    }
    let mut forbidden = changed_labels(&old, &new);
    forbidden.retain(|key| {
        !node_may_set_label(key) || label_change_attracts_pods(request, key, label(&new, key))
    });
    request.reject_request_unless_allowed(forbidden.is_empty(), || {
        format!("is not allowed to modify labels: {}", forbidden.join(", "))
    })
}

fn check_node_spec(request: &Attributes<'_>, node: &str, object: &Value) -> Result<(), ApiError> {
    let old: NodeSpec = request.decode_spec(request.old_object_or_null())?;
    let new: NodeSpec = request.decode_spec(object)?;
    request.reject_request_unless_allowed(
        old.taints.iter().flatten().eq(new.taints.iter().flatten()),
        || format!("node {node:?} is not allowed to modify taints"),
    )?;
    check_pod_cidr(request, node, &old, &new)?;
    request.reject_request_unless_allowed(
        new.unschedulable == Some(true) || old.unschedulable != Some(true),
        || format!("node {node:?} is not allowed to uncordon itself"),
    )
}

/// A node must not choose its own pod CIDRs, because all other nodes route these ranges to it.
///
/// Only the first assignment is checked here, because validation already rejects a change of an
/// assigned `podCIDR`.
fn check_pod_cidr(
    request: &Attributes<'_>,
    node: &str,
    old: &NodeSpec,
    new: &NodeSpec,
) -> Result<(), ApiError> {
    let has_pod_cidr = |spec: &NodeSpec| {
        let mut cidrs = spec.pod_cidr.iter().chain(spec.pod_cidrs.iter().flatten());
        cidrs.any(|cidr| !cidr.is_empty())
    };
    request.reject_request_unless_allowed(has_pod_cidr(old) || !has_pod_cidr(new), || {
        format!("node {node:?} is not allowed to set its podCIDR; the master assigns it")
    })
}

/// Whether a node could attract additional pods by setting its own label `label` to `value`. That
/// is dangerous, because a node can read the Secrets of the pods that run on it.
fn label_change_attracts_pods(request: &Attributes<'_>, label: &str, value: Option<&str>) -> bool {
    match label {
        gateway::NODE_LABEL => request.old.is_some() && value != Some("false"),
        HOLLOW => value.is_none(),
        // A local volume identifies its node by the hostname label, even if that node was deleted
        // or has not joined yet.
        HOSTNAME_LABEL => {
            let Some(hostname) = value.filter(|hostname| *hostname != request.info.name) else {
                return false;
            };
            let has_hostname = |node: &Value| {
                meta::name(node) == hostname || meta::label(node, HOSTNAME_LABEL) == Some(hostname)
            };
            request.old.is_some() || request.objects.list("", "nodes", "").iter().any(has_hostname)
        }
        _ => false,
    }
}

fn changed_labels<'a>(old: &'a ObjectMeta, new: &'a ObjectMeta) -> Vec<&'a str> {
    let keys = old.labels.iter().chain(&new.labels).flatten().map(|(key, _)| key.as_str());
    let mut changed: Vec<_> = keys.filter(|key| label(old, key) != label(new, key)).collect();
    changed.sort();
    changed.dedup();
    changed
}

/// Whether a node may set this label on its own Node object.
///
/// Labels in the domains `kubernetes.io` and `k8s.io` influence scheduling. In these domains, a
/// node may only set labels that describe the machine, and no role labels.
fn node_may_set_label(label: &str) -> bool {
    let Some((prefix, _)) = label.split_once('/') else { return true };
    let is_under = |domain: &str| prefix == domain || prefix.ends_with(&format!(".{domain}"));
    if is_under("node-restriction.kubernetes.io") {
        return false;
    }
    let is_kubernetes_domain = is_under("kubernetes.io") || is_under("k8s.io");
    let is_open_to_nodes = is_under("kubelet.kubernetes.io") || is_under("node.kubernetes.io");
    !is_kubernetes_domain
        || is_open_to_nodes
        || matches!(
            label,
            HOSTNAME_LABEL
                | "kubernetes.io/arch"
                | "kubernetes.io/os"
                | "beta.kubernetes.io/arch"
                | "beta.kubernetes.io/os"
                | "beta.kubernetes.io/instance-type"
                | "topology.kubernetes.io/region"
                | "topology.kubernetes.io/zone"
                | "failure-domain.beta.kubernetes.io/region"
                | "failure-domain.beta.kubernetes.io/zone"
        )
}

/// Checks a node's update of a PersistentVolumeClaim. A node may only change the status fields that
/// report the expansion of the claim's volume.
fn check_claim_update(request: &Attributes<'_>, node: &str, claim: &Value) -> Result<(), ApiError> {
    // Returns the parts of a claim that the node must not change. The spec is left out, because an
    // update of the status subresource cannot change it.
    let protected_parts = |claim: &Value| -> Result<_, ApiError> {
        let PersistentVolumeClaim { mut metadata, status, .. } = request.decode(claim)?;
        metadata.resource_version = None;
        metadata.managed_fields = None;
        let mut status = status.unwrap_or_default();
        status.capacity = None;
        status.conditions = None;
        status.allocated_resources = None;
        status.allocated_resource_statuses = None;
        Ok((metadata, status))
    };
    let is_status = request.info.subresource == "status" && request.old.is_some();
    request.reject_request_unless_allowed(
        is_status && protected_parts(request.old_object_or_null())? == protected_parts(claim)?,
        || {
            format!(
                "node {node:?} can only update these fields of a claim's status: \
             capacity, conditions, allocatedResources, allocatedResourceStatuses"
            )
        },
    )
}

/// Checks a node's TokenRequest. The token must be bound to a pod on this node, and must be for
/// that pod's ServiceAccount.
fn check_token_request(
    request: &Attributes<'_>,
    node: &str,
    token_request: &Value,
) -> Result<(), ApiError> {
    let TokenRequestSpec { audiences, bound_object_ref, .. } =
        request.decode_spec(token_request)?;
    let bound = bound_object_ref.unwrap_or_default();
    let is_bound = bound.kind.as_deref() == Some("Pod")
        && bound.api_version.as_deref() == Some("v1")
        && bound.uid.as_ref().is_some_and(|uid| !uid.is_empty());
    request.reject_request_unless_allowed(is_bound, || {
        format!(
            "node {node:?} can only request tokens bound to a pod, and must specify the pod's uid"
        )
    })?;
    let namespace = &request.info.namespace;
    let account = &request.info.name;
    let name = bound.name.unwrap_or_default();
    let pod: Pod = request.decode_stored_object("", "pods", namespace, &name)?.unwrap_or_default();
    let spec = pod.spec.unwrap_or_default();
    let is_own_pod = pod.metadata.uid == bound.uid
        && spec.node_name.as_deref() == Some(node)
        && spec.service_account_name.as_ref() == Some(account);
    request.reject_request_unless_allowed(is_own_pod, || {
        format!(
            "node {node:?} requested token bound to a pod that does not run on this node with \
             this service account"
        )
    })?;
    let volumes = spec.volumes.unwrap_or_default();
    // If the TokenRequest lists no audience, the token is meant for the API server. The check below
    // represents that audience by an empty string.
    let audiences = if audiences.is_empty() { vec![String::new()] } else { audiences };
    for audience in audiences {
        let verb = "request-serviceaccounts-token-audience";
        request.reject_request_unless_allowed(
            volumes_need_token_for_audience(request, &name, &volumes, &audience)?
                || request.user_has_permission(verb, "", &audience, namespace, account),
            || format!("audience {audience:?} not found in pod spec volume"),
        )?;
    }
    Ok(())
}

/// Whether one of the pod's volumes needs a token for `audience`. That is the case if the volume
/// projects such a token, or if the volume's CSI driver requests one.
fn volumes_need_token_for_audience(
    request: &Attributes<'_>,
    pod: &str,
    volumes: &[Volume],
    audience: &str,
) -> Result<bool, ApiError> {
    for volume in volumes {
        let sources =
            volume.projected.iter().flat_map(|projected| projected.sources.iter().flatten());
        let mut tokens = sources.filter_map(|source| source.service_account_token.as_ref());
        if tokens.any(|token| token.audience.as_deref().unwrap_or_default() == audience) {
            return Ok(true);
        }
        let Some(name) = csi_driver_name(request, pod, volume)? else { continue };
        let driver: CSIDriver = request
            .decode_stored_object("storage.k8s.io", "csidrivers", "", &name)?
            .unwrap_or_default();
        if driver.spec.token_requests.iter().flatten().any(|token| token.audience == audience) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns the name of the CSI driver of a pod's volume, if it has one. Either the volume itself
/// specifies the driver, or the PersistentVolume of the volume's bound claim does.
fn csi_driver_name(
    request: &Attributes<'_>,
    pod: &str,
    volume: &Volume,
) -> Result<Option<String>, ApiError> {
    let Some(claim) = claim_name(pod, volume) else {
        return Ok(volume.csi.as_ref().map(|csi| csi.driver.clone()));
    };
    let claim: Option<PersistentVolumeClaim> = request.decode_stored_object(
        "",
        "persistentvolumeclaims",
        &request.info.namespace,
        &claim,
    )?;
    let Some(name) = claim.and_then(|claim| claim.spec?.volume_name) else { return Ok(None) };
    let volume: Option<PersistentVolume> =
        request.decode_stored_object("", "persistentvolumes", "", &name)?;
    Ok(volume.and_then(|volume| Some(volume.spec?.csi?.driver)))
}
