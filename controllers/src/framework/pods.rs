//! Helpers for the controllers that work with pods.
//!
//! Many controllers have the same questions: which pods belong to an owner, which pods count as
//! replicas, and which pods are available? This file answers these questions in one place. It also
//! defines the index keys of the pod cache, and builds new pods from templates. No function here
//! performs I/O.
//!
//! The helpers that other components need too are in `skiff_api::pod`.

use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{
    Container, ContainerPort, ContainerStatus, Pod, PodSpec, PodTemplateSpec, Volume,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
pub(crate) use skiff_api::pod::{condition, is_ready, is_sidecar, is_terminal, node_name, phase};
use skiff_api::volume::claim_name;

use crate::framework::cache::Cache;
use crate::framework::meta;

/// Returns a cache's index key for the objects that `owner` controls.
pub(crate) fn index_key_for_owner(owner: &ObjectMeta) -> String {
    index_key_for_owner_uid(meta::namespace(owner), meta::uid(owner))
}

/// Returns a cache's index key for the objects in `namespace` whose controlling owner has this uid.
///
/// The string includes the namespace, because a user of another namespace could write any uid into
/// an owner reference.
fn index_key_for_owner_uid(namespace: &str, uid: &str) -> String {
    format!("controller/{namespace}/{uid}")
}

/// Returns a cache's index key for the objects in `namespace` that have no controlling owner.
pub(crate) fn index_key_for_orphans(namespace: &str) -> String {
    format!("orphan/{namespace}")
}

/// Returns the cache's index key for the pods that are bound to `node`. With an empty node name,
/// the lookup finds the unscheduled pods.
pub(crate) fn index_key_for_node(node: &str) -> String {
    format!("node/{node}")
}

/// Returns the index key that lets a cache find an object by its controlling owner. In each
/// namespace, all objects without such an owner share one key.
pub(crate) fn index_key_from_owner_reference(meta: &ObjectMeta) -> String {
    match meta::controller_of(meta) {
        Some(owner) => index_key_for_owner_uid(meta::namespace(meta), &owner.uid),
        None => index_key_for_orphans(meta::namespace(meta)),
    }
}

/// Returns all keys of a pod for the cache's index. A pod can be found by its owner, by its node,
/// and by the claims that it uses. It can also be found as a finished pod.
pub(crate) fn pod_index_keys(pod: &Pod) -> Vec<String> {
    let mut terms =
        vec![index_key_from_owner_reference(&pod.metadata), index_key_for_node(node_name(pod))];
    for claim in claim_keys(pod) {
        terms.push(index_key_for_pods_using_claim(&claim));
    }
    if is_terminal(pod) {
        terms.push(TERMINAL_PODS_INDEX_KEY.to_owned());
    }
    terms
}

/// The cache's index key for the pods that have succeeded or failed.
pub(crate) const TERMINAL_PODS_INDEX_KEY: &str = "ended";

/// Returns the cache's index key for the pods that use the PersistentVolumeClaim `claim`.
pub(crate) fn index_key_for_pods_using_claim(claim: &meta::Key) -> String {
    format!("claim/{claim}")
}

/// Returns the keys of the PersistentVolumeClaims that a pod uses.
///
/// A pod without a node counts as using no claims, so it does not delay the deletion of a claim.
/// This is safe, because the agent does not start a pod whose claim is being deleted.
pub(crate) fn claim_keys(pod: &Pod) -> impl Iterator<Item = meta::Key> {
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    let namespace = meta::namespace(&pod.metadata);
    let pod_name = meta::name(&pod.metadata);
    let is_scheduled = !node_name(pod).is_empty();

    let used_volumes = volumes.filter(move |_| is_scheduled);
    used_volumes.filter_map(move |volume| {
        let claim = claim_name(pod_name, volume)?;
        Some(meta::Key::new(namespace, &claim))
    })
}

/// Removes the fields that no controller reads from a pod before it is cached, to save memory.
pub(crate) fn strip_unused_fields(pod: &mut Pod) {
    let Some(spec) = &mut pod.spec else { return };

    // Keep only the volumes that refer to a claim, because controllers read no other volumes.
    let is_claim =
        |volume: &Volume| volume.persistent_volume_claim.is_some() || volume.ephemeral.is_some();
    if let Some(volumes) = spec.volumes.take() {
        let claim_volumes: Vec<Volume> = volumes.into_iter().filter(is_claim).collect();
        if !claim_volumes.is_empty() {
            spec.volumes = Some(claim_volumes);
        }
    }

    // Keep the node affinity, because a DaemonSet's pod specifies its node there.
    if let Some(affinity) = &mut spec.affinity {
        affinity.pod_affinity = None;
        affinity.pod_anti_affinity = None;
    }

    // Controllers do not need the settings that describe how to run a container.
    spec.ephemeral_containers = None;
    let init_containers = spec.init_containers.iter_mut().flatten();
    for container in spec.containers.iter_mut().chain(init_containers) {
        container.env = None;
        container.env_from = None;
        container.command = None;
        container.args = None;
        container.volume_mounts = None;
        container.liveness_probe = None;
        container.readiness_probe = None;
        container.startup_probe = None;
        container.security_context = None;
        container.lifecycle = None;
    }
}

/// Returns the number and protocol of each `hostPort` that the pod's node forwards from the network
/// to the pod.
///
/// The node forwards these ports without opening a socket. An attempt to reserve such a port would
/// therefore succeed, although the port is in use.
pub(crate) fn host_ports(pod: &Pod) -> impl Iterator<Item = (i32, &str)> {
    // The node forwards no ports to a pod that uses the host's network or has finished.
    let spec = pod.spec.iter().filter(|spec| spec.host_network != Some(true) && !is_terminal(pod));
    let containers = spec.flat_map(main_and_sidecar_containers);
    let ports = containers.flat_map(|container| container.ports.iter().flatten());

    // A port on a loopback address cannot be reached from the network.
    let reachable_ports = ports.filter(|port| !has_loopback_host_ip(port));
    reachable_ports.filter_map(|port| {
        let number = port.host_port?;
        let protocol = port.protocol.as_deref().unwrap_or("TCP");
        Some((number, protocol))
    })
}

/// Returns the containers that keep running after the pod has started.
fn main_and_sidecar_containers(spec: &PodSpec) -> impl Iterator<Item = &Container> {
    let init_containers = spec.init_containers.iter().flatten();
    let sidecars = init_containers.filter(|container| is_sidecar(container));
    spec.containers.iter().chain(sidecars)
}

/// Returns whether the port's `hostIP` is a loopback address, such as 127.0.0.1.
fn has_loopback_host_ip(port: &ContainerPort) -> bool {
    let Some(host_ip) = &port.host_ip else { return false };
    host_ip.parse::<std::net::IpAddr>().is_ok_and(|address| address.is_loopback())
}

/// Returns the cached pods that are controlled by the owner with this uid. Also returns the orphans
/// in `namespace`, which the owner might adopt.
pub(crate) fn owned_or_orphaned(pods: &Cache<Pod>, namespace: &str, uid: &str) -> Vec<Arc<Pod>> {
    let owned = index_key_for_owner_uid(namespace, uid);
    let orphaned = index_key_for_orphans(namespace);
    pods.find_by_index_keys(&[&owned, &orphaned])
}

/// Returns whether `pods` contains a pod with this uid that is not terminating.
pub(crate) fn has_non_terminating_pod(pods: &[Arc<Pod>], uid: &str) -> bool {
    pods.iter().any(|pod| meta::uid(&pod.metadata) == uid && !meta::is_deleting(&pod.metadata))
}

/// Returns whether the pod counts as a replica, which means that it has not finished and is not
/// terminating. A terminating pod is therefore replaced at once, and not only after its grace
/// period.
pub(crate) fn is_active(pod: &Pod) -> bool {
    !is_terminal(pod) && !meta::is_deleting(&pod.metadata)
}

/// Returns the time at which the pod became ready. Returns `None` if the pod is not ready, or if
/// its `Ready` condition has no timestamp.
pub(crate) fn ready_since(pod: &Pod) -> Option<Timestamp> {
    let ready = condition(pod, "Ready")?;
    if ready.status != "True" {
        return None;
    }
    ready.last_transition_time.as_ref().map(|time| time.0)
}

/// Tells whether a pod is available, which means that it has been ready for at least
/// `minReadySeconds`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Availability {
    /// The pod has been ready for at least `minReadySeconds`.
    Available,
    /// The pod is ready. It becomes available after this time, if it stays ready.
    In(Duration),
    /// The pod is not ready.
    Unready,
}

/// Returns the pod's availability at the time `now`. `min_ready` is the workload's
/// `minReadySeconds`.
pub(crate) fn availability(pod: &Pod, min_ready: Duration, now: Timestamp) -> Availability {
    if !is_ready(pod) {
        return Availability::Unready;
    }
    if min_ready.is_zero() {
        return Availability::Available;
    }

    // Without a timestamp, it is unknown how long the pod has been ready.
    let Some(became_ready) = ready_since(pod) else {
        return Availability::Unready;
    };
    let ready_for = skiff_util::clock::elapsed(became_ready, now);
    let remaining = min_ready.saturating_sub(ready_for);
    if remaining.is_zero() { Availability::Available } else { Availability::In(remaining) }
}

/// Returns the statuses of the pod's sidecars, which are the init containers that keep running.
pub(crate) fn sidecar_statuses(pod: &Pod) -> impl Iterator<Item = &ContainerStatus> {
    let init_statuses =
        pod.status.iter().flat_map(|status| status.init_container_statuses.iter().flatten());
    init_statuses.filter(move |status| {
        // Only the pod's spec tells whether an init container is a sidecar.
        let mut init_containers =
            pod.spec.iter().flat_map(|spec| spec.init_containers.iter().flatten());
        init_containers.any(|container| container.name == status.name && is_sidecar(container))
    })
}

/// Returns two numbers: the highest restart count among the pod's main containers, and the highest
/// restart count among its sidecars.
pub(crate) fn max_restart_counts(pod: &Pod) -> [i32; 2] {
    let main_statuses =
        pod.status.iter().flat_map(|status| status.container_statuses.iter().flatten());
    let main_restarts = main_statuses.map(|status| status.restart_count).max();
    let sidecar_restarts = sidecar_statuses(pod).map(|status| status.restart_count).max();
    [main_restarts.unwrap_or(0), sidecar_restarts.unwrap_or(0)]
}

/// Builds a new pod from `template`, with `owner` as its controller. The pod has only a
/// `generateName`, and the API server appends a random suffix to it.
pub(crate) fn from_template(
    template: &PodTemplateSpec,
    namespace: &str,
    owner_name: &str,
    owner: OwnerReference,
) -> Pod {
    let template_metadata = template.metadata.clone().unwrap_or_default();
    Pod {
        metadata: ObjectMeta {
            generate_name: Some(meta::name_with_suffix(owner_name, "", meta::LONGEST_NAME)),
            namespace: Some(namespace.to_owned()),
            labels: template_metadata.labels,
            annotations: template_metadata.annotations,
            finalizers: template_metadata.finalizers,
            owner_references: Some(vec![owner]),
            ..ObjectMeta::default()
        },
        spec: template.spec.clone(),
        status: None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing;

    #[test]
    fn availability_waits_for_min_ready() {
        let now = Timestamp::from_second(1_000).unwrap();
        let ready_at =
            |second| testing::ready_pod("web-1", Timestamp::from_second(second).unwrap());
        let second = Duration::from_secs(1);
        let cases = [
            ("no wait asked", ready_at(1_000), 0, Availability::Available),
            ("just ready", ready_at(1_000), 10, Availability::In(10 * second)),
            ("half way", ready_at(995), 10, Availability::In(5 * second)),
            ("exactly", ready_at(990), 10, Availability::Available),
            ("not ready", testing::pod("web-1"), 0, Availability::Unready),
        ];
        for (name, pod, min_ready, expected) in cases {
            assert_eq!(availability(&pod, min_ready * second, now), expected, "{name}");
        }
    }

    #[test]
    fn a_pod_of_another_namespace_is_no_candidate() {
        for (namespace, expected) in [("default", 1), ("other", 0)] {
            let pods = crate::framework::context::Caches::new().pods;
            let mut pod = testing::pod("a");
            pod.metadata.namespace = Some(namespace.into());
            pod.metadata.owner_references = Some(testing::controlled_by("ReplicaSet", "uid-web"));
            pods.apply(pod);
            assert_eq!(
                owned_or_orphaned(&pods, "default", "uid-web").len(),
                expected,
                "{namespace}"
            );
        }
    }
}
