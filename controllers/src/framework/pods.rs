//! Pods as the controllers see them: cache index, replica counts, availability,
//! and new pods from templates. Pure.
//!
//! `skiff_api::pod` has the questions that other components ask as well.

use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{ContainerStatus, Pod, PodTemplateSpec, Volume};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
pub(crate) use skiff_api::pod::{condition, is_ready, is_sidecar, is_terminal, node_name, phase};
use skiff_api::volume::claim_name;

use crate::framework::cache::Cache;
use crate::framework::meta;

/// Index term of the objects that `owner` controls.
pub(crate) fn controlled_by(owner: &ObjectMeta) -> String {
    by_controller(meta::namespace(owner), meta::uid(owner))
}

/// Anybody can write any uid into a reference, so it counts only in its own namespace.
fn by_controller(namespace: &str, uid: &str) -> String {
    format!("controller/{namespace}/{uid}")
}

/// Index term of a namespace's pods without a controller.
pub(crate) fn orphans_in(namespace: &str) -> String {
    format!("orphan/{namespace}")
}

/// Index term of the pods bound to `node`; empty for unscheduled pods.
pub(crate) fn on_node(node: &str) -> String {
    format!("node/{node}")
}

/// Index term of an object by its controller, or by its namespace when it has none.
pub(crate) fn owner_term(meta: &ObjectMeta) -> String {
    match meta::controller_of(meta) {
        Some(owner) => by_controller(meta::namespace(meta), &owner.uid),
        None => orphans_in(meta::namespace(meta)),
    }
}

/// The index terms of a cached pod.
pub(crate) fn index(pod: &Pod) -> Vec<String> {
    let mut terms = vec![owner_term(&pod.metadata), on_node(node_name(pod))];
    terms.extend(claims(pod).map(|claim| with_claim(&claim)));
    terms.extend(is_terminal(pod).then(|| ENDED.to_owned()));
    terms
}

/// Index term of the pods that have succeeded or failed.
pub(crate) const ENDED: &str = "ended";

/// Index term of the pods that use a claim.
pub(crate) fn with_claim(claim: &meta::Key) -> String {
    format!("claim/{claim}")
}

/// The claims that a pod uses, none before it has a node: the agent does not start a
/// pod whose claim is being deleted.
pub(crate) fn claims(pod: &Pod) -> impl Iterator<Item = meta::Key> {
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    let namespace = meta::namespace(&pod.metadata);
    let name = meta::name(&pod.metadata);
    volumes
        .filter(|_| !node_name(pod).is_empty())
        .filter_map(move |volume| Some(meta::Key::new(namespace, &claim_name(name, volume)?)))
}

/// Drops the fields that only the kubelet reads.
pub(crate) fn strip(pod: &mut Pod) {
    let Some(spec) = &mut pod.spec else { return };
    // Of the volumes, controllers read only the claims.
    let is_claim =
        |volume: &Volume| volume.persistent_volume_claim.is_some() || volume.ephemeral.is_some();
    spec.volumes = spec
        .volumes
        .take()
        .map(|volumes| volumes.into_iter().filter(is_claim).collect())
        .filter(|volumes: &Vec<Volume>| !volumes.is_empty());
    // The pods of DaemonSets name their node by node affinity.
    if let Some(affinity) = &mut spec.affinity {
        affinity.pod_affinity = None;
        affinity.pod_anti_affinity = None;
    }
    spec.ephemeral_containers = None;
    for container in spec.containers.iter_mut().chain(spec.init_containers.iter_mut().flatten()) {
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

/// The ports that the pod's node forwards to it from the network. They have no socket, so reserving
/// them would succeed.
pub(crate) fn host_ports(pod: &Pod) -> impl Iterator<Item = (i32, &str)> {
    let spec = pod
        .spec
        .iter()
        .filter(|spec| spec.host_network != Some(true) && !skiff_api::pod::is_terminal(pod));
    let containers = spec.flat_map(|spec| {
        let inits = spec.init_containers.iter().flatten();
        spec.containers.iter().chain(inits.filter(|init| skiff_api::pod::is_sidecar(init)))
    });
    let is_loopback = |ip: &String| ip.parse().is_ok_and(|ip: std::net::IpAddr| ip.is_loopback());
    let ports = containers.flat_map(|container| container.ports.iter().flatten());
    let ports = ports.filter(move |port| !port.host_ip.as_ref().is_some_and(is_loopback));
    ports.filter_map(|port| Some((port.host_port?, port.protocol.as_deref().unwrap_or("TCP"))))
}

/// The live pods that count for or might be adopted by the controller `uid`.
pub(crate) fn candidates(pods: &Cache<Pod>, namespace: &str, uid: &str) -> Vec<Arc<Pod>> {
    pods.indexed_each(&[&by_controller(namespace, uid), &orphans_in(namespace)])
}

/// Whether the pod of this uid is among `pods` and not being deleted.
pub(crate) fn is_staying(pods: &[Arc<Pod>], uid: &str) -> bool {
    pods.iter().any(|pod| meta::uid(&pod.metadata) == uid && !meta::is_deleting(&pod.metadata))
}

/// Whether the pod counts towards a replica count: it runs or will run, and is not
/// being deleted. A pod being deleted is replaced at once, not after its grace
/// period.
pub(crate) fn is_active(pod: &Pod) -> bool {
    !is_terminal(pod) && !meta::is_deleting(&pod.metadata)
}

/// Time since which the pod is ready.
pub(crate) fn ready_since(pod: &Pod) -> Option<Timestamp> {
    condition(pod, "Ready")
        .filter(|ready| ready.status == "True")
        .and_then(|ready| ready.last_transition_time.as_ref())
        .map(|time| time.0)
}

/// A pod's availability: ready for at least `minReadySeconds`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Availability {
    /// It has been ready for long enough.
    Available,
    /// It is ready, and will be available after this long if it stays so.
    In(Duration),
    /// It is not ready.
    Unready,
}

/// The pod's availability at `now`.
pub(crate) fn availability(pod: &Pod, min_ready: Duration, now: Timestamp) -> Availability {
    if !is_ready(pod) {
        return Availability::Unready;
    }
    if min_ready.is_zero() {
        return Availability::Available;
    }
    match ready_since(pod) {
        Some(since) => match min_ready.checked_sub(skiff_clock::elapsed(since, now)) {
            Some(rest) if !rest.is_zero() => Availability::In(rest),
            _ => Availability::Available,
        },
        None => Availability::Unready,
    }
}

/// The statuses of the pod's sidecars.
pub(crate) fn sidecar_statuses(pod: &Pod) -> impl Iterator<Item = &ContainerStatus> {
    let all = pod.status.iter().flat_map(|status| status.init_container_statuses.iter().flatten());
    all.filter(move |status| {
        let mut inits = pod.spec.iter().flat_map(|spec| spec.init_containers.iter().flatten());
        inits.any(|init| init.name == status.name && is_sidecar(init))
    })
}

/// The most restarts of any main container of the pod, and of any sidecar.
pub(crate) fn restarts(pod: &Pod) -> [i32; 2] {
    let count = |status: &ContainerStatus| status.restart_count;
    let main = pod.status.iter().flat_map(|status| status.container_statuses.iter().flatten());
    [main.map(count).max(), sidecar_statuses(pod).map(count).max()].map(Option::unwrap_or_default)
}

/// A new pod made from `template` and controlled by `owner`. The server
/// completes the name.
pub(crate) fn from_template(
    template: &PodTemplateSpec,
    namespace: &str,
    owner_name: &str,
    owner: OwnerReference,
) -> Pod {
    let made = template.metadata.clone().unwrap_or_default();
    Pod {
        metadata: ObjectMeta {
            generate_name: Some(meta::derived_name(owner_name, "", meta::LONGEST_NAME)),
            namespace: Some(namespace.to_owned()),
            labels: made.labels,
            annotations: made.annotations,
            finalizers: made.finalizers,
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
            assert_eq!(candidates(&pods, "default", "uid-web").len(), expected, "{namespace}");
        }
    }
}
