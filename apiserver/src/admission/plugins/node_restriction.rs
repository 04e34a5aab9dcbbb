//! NodeRestriction: limits a node's writes to its own objects and its pods'.
//!
//! The Node authorizer decides by kind; this plug-in checks the contents.

use k8s_openapi::api::authentication::v1::TokenRequestSpec;
use k8s_openapi::api::core::v1::{NodeSpec, PersistentVolume, PersistentVolumeClaim, Pod, Volume};
use k8s_openapi::api::storage::v1::CSIDriver;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::{Value, json};
use skiff_api::node::HOLLOW;
use skiff_api::pod::{CONFIG_MIRROR, PREFERRED_POD_CIDRS};
use skiff_api::untyped::Place as _;
use skiff_api::volume::claim_name;
use skiff_api::{gateway, mesh, meta};

use crate::admission::typed::label;
use crate::admission::{Attributes, Operation, Plugin};
use crate::authz::node::{node_name, node_of, refers_to_objects};
use crate::error::ApiError;
use crate::request::user::UserInfo;
use crate::stored::node_ranges::cidrs;

const HOSTNAME: &str = "kubernetes.io/hostname";
const POD_CIDR_FIELDS: [&str; 2] = ["podCIDR", "podCIDRs"];
const LEASES: &str = "kube-node-lease";

pub(crate) struct NodeRestriction;

impl Plugin for NodeRestriction {
    fn mutate(&self, request: &Attributes<'_>, object: &mut Value) -> Result<(), ApiError> {
        match node_name(request.user) {
            Some(node) if request.creates("", "pods") => own_mirror_pod(request, node, object)?,
            Some(_) if request.creates("", "nodes") => prefer_pod_cidrs(request, object),
            _ => {}
        }
        Ok(())
    }

    fn validate(&self, request: &Attributes<'_>, object: &Value) -> Result<(), ApiError> {
        let Some(node) = node_name(request.user) else { return Ok(()) };
        match (request.info.api_group.as_str(), request.info.resource.as_str()) {
            ("", "pods") => check_pod(request, node, object),
            ("", "nodes") => check_node(request, node, object),
            ("", "persistentvolumeclaims") => check_claim(request, node, object),
            ("", "serviceaccounts") if request.info.subresource == "token" => {
                check_token(request, node, object)
            }
            ("coordination.k8s.io", "leases") => request
                .ensure(request.info.namespace == LEASES && request.info.name == node, || {
                    "can only access node lease with the same name as the requesting node".into()
                }),
            ("storage.k8s.io", "csinodes") => request.ensure(request.info.name == node, || {
                "can only access CSINode with the same name as the requesting node".into()
            }),
            _ => Ok(()),
        }
    }
}

/// Refuses a node's change of another node's pod before a patch is applied to it. The errors of
/// a patch and of validation quote the stored object.
pub(crate) fn check_target(user: &UserInfo, name: &str, pod: &Value) -> Result<(), ApiError> {
    let Some(node) = node_name(user) else { return Ok(()) };
    if node_of(pod) == Some(node) {
        return Ok(());
    }
    Err(ApiError::forbidden("", "pods", name, &foreign_status(node)))
}

fn foreign_status(node: &str) -> String {
    format!("node {node:?} can only update pod status for pods with spec.nodeName set to itself")
}

/// Gives a mirror pod its Node as the owner. A ReplicaSet would adopt one without an owner,
/// and the node could so displace real pods until one of them is scheduled to it.
fn own_mirror_pod(request: &Attributes<'_>, name: &str, pod: &mut Value) -> Result<(), ApiError> {
    if request.metadata(pod)?.owner_references.unwrap_or_default().is_empty()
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

/// Turns the ranges that a registering node names into a preference, because all nodes route
/// them to it. A refusal would lock out the agents of the second release, which name theirs.
fn prefer_pod_cidrs(request: &Attributes<'_>, node: &mut Value) {
    let named = Vec::from_iter(cidrs(node).iter().map(ToString::to_string)).join(",");
    if let Some(spec) = node.get_mut("spec").and_then(Value::as_object_mut) {
        spec.retain(|field, _| !POD_CIDR_FIELDS.contains(&field.as_str()));
    }
    if !named.is_empty() {
        request.recorder.warn(format!(
            "spec.podCIDR: the node gets {named} only if that is a free part of the cluster CIDR"
        ));
        node.put(&["metadata", "annotations", PREFERRED_POD_CIDRS], named);
    }
}

fn check_pod(request: &Attributes<'_>, node: &str, object: &Value) -> Result<(), ApiError> {
    let own_pod = |pod: &Value| node_of(pod) == Some(node);
    match (request.operation, request.info.subresource.as_str()) {
        (Operation::Create, "") => check_mirror_pod(request, object, node),
        (Operation::Create, "eviction") => {
            let namespace = &request.info.namespace;
            let name = &request.info.name;
            let stored = request.objects.get("", "pods", namespace, name);
            request.ensure(stored.as_ref().is_some_and(own_pod), || {
                format!("node {node:?} can only evict pods with spec.nodeName set to itself")
            })
        }
        (Operation::Update, "status") => {
            let old = request.old_or_null();
            request.ensure(own_pod(old), || foreign_status(node))?;
            request
                .ensure(request.metadata(old)?.labels == request.metadata(object)?.labels, || {
                    format!("node {node:?} cannot update labels through pod status")
                })
        }
        (Operation::Delete, "") => request.ensure(own_pod(object), || {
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
    let is_mirror =
        metadata.annotations.as_ref().is_some_and(|all| all.contains_key(CONFIG_MIRROR));
    request.ensure(is_mirror, || {
        format!(
            "pod does not have {CONFIG_MIRROR:?} annotation, node {node:?} can only create mirror pods"
        )
    })?;
    request.ensure(spec.node_name.as_deref() == Some(node), || {
        format!("node {node:?} can only create pods with spec.nodeName set to itself")
    })?;
    // Controllers know their pods by the uid alone.
    let own = request.objects.get("", "nodes", "", node);
    let owners = metadata.owner_references.as_deref().unwrap_or_default();
    for owner in owners {
        let is_itself = owner.api_version == "v1"
            && owner.kind == "Node"
            && owner.name == node
            && own.as_ref().is_some_and(|own| owner.uid == meta::uid(own));
        request.ensure(
            is_itself && owner.controller == Some(true) && owner.block_owner_deletion != Some(true),
            || format!("node {node:?} can only create pods with an owner reference set to itself"),
        )?;
    }
    let poses_as = |namespace, name| {
        metadata.namespace.as_deref() == Some(namespace)
            && label(&metadata, gateway::POD_LABEL) == Some(name)
    };
    // The gateway's pods send their admin token to each other.
    request.ensure(!poses_as(gateway::NAMESPACE, gateway::NAME), || {
        format!("node {node:?} can not create pods with the gateway's label")
    })?;
    // The oldest of the mesh's pods writes the statuses, and they share rate limits.
    request.ensure(!poses_as(mesh::NAMESPACE, mesh::NAME), || {
        format!("node {node:?} can not create pods with the mesh's label")
    })?;
    let projects = spec.volumes.iter().flatten().any(|volume| volume.projected.is_some());
    request.ensure(!projects && !refers_to_objects(object), || {
        format!("node {node:?} can not create pods that reference API objects")
    })?;
    request.ensure(!owners.is_empty(), || {
        format!("node {node:?} must register before it creates mirror pods, which its Node owns")
    })
}

fn check_node(request: &Attributes<'_>, node: &str, object: &Value) -> Result<(), ApiError> {
    let name = &request.info.name;
    request
        .ensure(name == node, || format!("node {node:?} is not allowed to modify node {name:?}"))?;
    let old = request.metadata(request.old_or_null())?;
    let new = request.metadata(object)?;
    match request.operation {
        Operation::Create => {}
        Operation::Update => {
            check_node_spec(request, node, object)?;
            request.ensure(old.owner_references == new.owner_references, || {
                format!("node {node:?} is not allowed to modify ownerReferences")
            })?;
        }
        operation => return Err(request.forbidden(format!("unexpected operation {operation:?}"))),
    }
    let mut forbidden = changed_labels(&old, &new);
    forbidden.retain(|key| !may_label_itself(key) || attracts_pods(request, key, label(&new, key)));
    request.ensure(forbidden.is_empty(), || {
        format!("is not allowed to modify labels: {}", forbidden.join(", "))
    })
}

fn check_node_spec(request: &Attributes<'_>, node: &str, object: &Value) -> Result<(), ApiError> {
    let old: NodeSpec = request.spec(request.old_or_null())?;
    let new: NodeSpec = request.spec(object)?;
    request.ensure(old.taints.iter().flatten().eq(new.taints.iter().flatten()), || {
        format!("node {node:?} is not allowed to modify taints")
    })?;
    // Validation keeps a range that is set.
    let has_range = |spec: &NodeSpec| spec.pod_cidr.as_ref().is_some_and(|it| !it.is_empty());
    request.ensure(has_range(&old) || !has_range(&new), || {
        format!("node {node:?} is not allowed to set its podCIDR; the master assigns it")
    })?;
    request.ensure(new.unschedulable == Some(true) || old.unschedulable != Some(true), || {
        format!("node {node:?} is not allowed to uncordon itself")
    })
}

/// Whether a label's new value brings the node pods, and so Secrets, that were kept off it.
fn attracts_pods(request: &Attributes<'_>, label: &str, value: Option<&str>) -> bool {
    match label {
        gateway::NODE_LABEL => request.old.is_some() && value != Some("false"),
        HOLLOW => value.is_none(),
        // Local volumes name their node by it, also a node that is deleted or has yet to join.
        HOSTNAME => value.filter(|name| *name != request.info.name).is_some_and(|name| {
            let has_it = |node: &Value| {
                meta::name(node) == name || meta::label(node, HOSTNAME) == Some(name)
            };
            request.old.is_some() || request.objects.list("", "nodes", "").iter().any(has_it)
        }),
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

/// Whether a node may set this label itself. Labels in Kubernetes' domains influence
/// scheduling, so a node can only set those that describe the machine, and no role.
fn may_label_itself(label: &str) -> bool {
    let Some((prefix, _)) = label.split_once('/') else { return true };
    let is_under = |domain: &str| prefix == domain || prefix.ends_with(&format!(".{domain}"));
    if is_under("node-restriction.kubernetes.io") {
        return false;
    }
    let kubernetes = is_under("kubernetes.io") || is_under("k8s.io");
    let open = is_under("kubelet.kubernetes.io") || is_under("node.kubernetes.io");
    !kubernetes
        || open
        || matches!(
            label,
            HOSTNAME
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

/// Allows a node only to report the expansion of a claim's volume.
fn check_claim(request: &Attributes<'_>, node: &str, claim: &Value) -> Result<(), ApiError> {
    // The parts that must stay. The status subresource keeps the spec.
    let rest = |claim: &Value| -> Result<_, ApiError> {
        let PersistentVolumeClaim { mut metadata, status, .. } = request.decode(claim)?;
        (metadata.resource_version, metadata.managed_fields) = (None, None);
        let mut status = status.unwrap_or_default();
        (status.capacity, status.conditions) = (None, None);
        (status.allocated_resources, status.allocated_resource_statuses) = (None, None);
        Ok((metadata, status))
    };
    let is_status = request.info.subresource == "status" && request.old.is_some();
    request.ensure(is_status && rest(request.old_or_null())? == rest(claim)?, || {
        format!(
            "node {node:?} can only update these fields of a claim's status: \
             capacity, conditions, allocatedResources, allocatedResourceStatuses"
        )
    })
}

/// Allows a node only tokens for its own pods' ServiceAccounts, bound to the pod.
fn check_token(request: &Attributes<'_>, node: &str, review: &Value) -> Result<(), ApiError> {
    let TokenRequestSpec { audiences, bound_object_ref, .. } = request.spec(review)?;
    let bound = bound_object_ref.unwrap_or_default();
    let is_bound = bound.kind.as_deref() == Some("Pod")
        && bound.api_version.as_deref() == Some("v1")
        && bound.uid.as_ref().is_some_and(|uid| !uid.is_empty());
    request.ensure(is_bound, || {
        format!("node {node:?} can only request tokens bound to a pod, by its uid")
    })?;
    let namespace = &request.info.namespace;
    let account = &request.info.name;
    let name = bound.name.unwrap_or_default();
    let pod: Pod = request.stored("", "pods", namespace, &name)?.unwrap_or_default();
    let spec = pod.spec.unwrap_or_default();
    let fits = pod.metadata.uid == bound.uid
        && spec.node_name.as_deref() == Some(node)
        && spec.service_account_name.as_ref() == Some(account);
    request.ensure(fits, || {
        format!("node {node:?} requested token bound to a pod that is not its own")
    })?;
    let volumes = spec.volumes.unwrap_or_default();
    // Without an audience the token is for the API server.
    for audience in if audiences.is_empty() { vec![String::new()] } else { audiences } {
        let verb = "request-serviceaccounts-token-audience";
        request.ensure(
            names_audience(request, &name, &volumes, &audience)?
                || request.may(verb, "", &audience, namespace, account),
            || format!("audience {audience:?} not found in pod spec volume"),
        )?;
    }
    Ok(())
}

/// Whether a volume of the pod projects a token for this audience, or its driver asks for one.
fn names_audience(
    request: &Attributes<'_>,
    pod: &str,
    volumes: &[Volume],
    audience: &str,
) -> Result<bool, ApiError> {
    for volume in volumes {
        let sources = volume.projected.iter().flat_map(|it| it.sources.iter().flatten());
        let mut tokens = sources.filter_map(|source| source.service_account_token.as_ref());
        if tokens.any(|token| token.audience.as_deref().unwrap_or_default() == audience) {
            return Ok(true);
        }
        let Some(name) = csi_driver(request, pod, volume)? else { continue };
        let driver: CSIDriver =
            request.stored("storage.k8s.io", "csidrivers", "", &name)?.unwrap_or_default();
        if driver.spec.token_requests.iter().flatten().any(|token| token.audience == audience) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The name of the CSI driver of a pod's volume, inline or behind a claim.
fn csi_driver(
    request: &Attributes<'_>,
    pod: &str,
    volume: &Volume,
) -> Result<Option<String>, ApiError> {
    let Some(claim) = claim_name(pod, volume) else {
        return Ok(volume.csi.as_ref().map(|csi| csi.driver.clone()));
    };
    let claim: Option<PersistentVolumeClaim> =
        request.stored("", "persistentvolumeclaims", &request.info.namespace, &claim)?;
    let Some(name) = claim.and_then(|claim| claim.spec?.volume_name) else { return Ok(None) };
    let volume: Option<PersistentVolume> = request.stored("", "persistentvolumes", "", &name)?;
    Ok(volume.and_then(|volume| Some(volume.spec?.csi?.driver)))
}
