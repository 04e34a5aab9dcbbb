//! Helper functions that read properties of a Pod, such as its phase, readiness and resource
//! requests. The controllers, the scheduler and the agent use them.
//!
//! These functions are pure, and take the typed `Pod`. [`crate::quota`] and [`crate::table`] read
//! pods as JSON instead, because that is faster.

pub mod confinement;
pub mod mountable_secrets;

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::LazyLock;

use k8s_openapi::api::core::v1::{
    Container, EphemeralContainer, Pod, PodCondition, PodSpec, PodStatus,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use crate::conditions;
use crate::quantity::Quantity as Amount;

pub use crate::kinds::core::pod::defaults::same_spec;
pub use crate::kinds::core::pod::resources::qos_class;

/// The lowest priority of a system-critical pod, which is a pod that the cluster itself depends on.
pub const SYSTEM_CRITICAL: i32 = 2_000_000_000;
/// The annotation that records where a pod comes from. Its value is `file` for a static pod.
pub const CONFIG_SOURCE: &str = "kubernetes.io/config.source";
/// The annotation that identifies a mirror pod. Its value is the UID of the static pod.
pub const CONFIG_MIRROR: &str = "kubernetes.io/config.mirror";
/// The annotation with which a new Node requests the CIDRs that its pods already use. The Node gets
/// those CIDRs if they lie within the cluster CIDR and are still free.
pub const PREFERRED_POD_CIDRS: &str = "skiff.dev/preferred-pod-cidrs";

static EMPTY_SPEC: LazyLock<PodSpec> = LazyLock::new(PodSpec::default);

/// Returns the pod's spec, or an empty spec if it is missing. Every pod that comes from the API
/// server has a spec.
pub fn spec(pod: &Pod) -> &PodSpec {
    pod.spec.as_ref().unwrap_or(&EMPTY_SPEC)
}

/// Returns the pod's UID, or an empty string if no UID has been assigned yet.
pub fn uid(pod: &Pod) -> &str {
    pod.metadata.uid.as_deref().unwrap_or_default()
}

/// Returns the name of the node that the pod is bound to, or an empty string if the pod is not
/// scheduled yet.
pub fn node_name(pod: &Pod) -> &str {
    spec(pod).node_name.as_deref().unwrap_or_default()
}

/// Returns the pod's phase, or `Pending` if no phase has been reported yet.
pub fn phase(pod: &Pod) -> &str {
    pod.status.as_ref().and_then(|status| status.phase.as_deref()).unwrap_or("Pending")
}

/// Whether `phase` is `Succeeded` or `Failed`. In these phases, all containers have terminated and
/// will not restart.
pub fn is_terminal_phase(phase: &str) -> bool {
    matches!(phase, "Succeeded" | "Failed")
}

/// Whether all of the pod's containers have terminated and will not restart.
pub fn is_terminal(pod: &Pod) -> bool {
    is_terminal_phase(phase(pod))
}

/// Whether the pod is being deleted.
pub fn is_deleting(pod: &Pod) -> bool {
    pod.metadata.deletion_timestamp.is_some()
}

/// Returns the pod's condition of the given type, such as `Ready`, if the pod has that condition.
pub fn condition<'a>(pod: &'a Pod, type_: &str) -> Option<&'a PodCondition> {
    conditions::find(pod.status.as_ref()?.conditions.as_ref()?, type_)
}

/// Whether the pod's `Ready` condition is `True`, which means that its readiness probes and
/// readiness gates pass.
pub fn is_ready(pod: &Pod) -> bool {
    condition(pod, "Ready").is_some_and(|ready| ready.status == "True")
}

/// Whether an init container is a sidecar, which keeps running beside the main containers.
pub fn is_sidecar(container: &Container) -> bool {
    container.restart_policy.as_deref() == Some("Always")
}

/// Returns the pod's init, main and ephemeral containers, in that order.
pub fn all_containers(pod: &Pod) -> Vec<Cow<'_, Container>> {
    let spec = spec(pod);
    let init_and_main =
        spec.init_containers.iter().flatten().chain(&spec.containers).map(Cow::Borrowed);
    let ephemeral = spec.ephemeral_containers.iter().flatten();
    init_and_main
        .chain(ephemeral.map(|container| Cow::Owned(ephemeral_as_container(container))))
        .collect()
}

/// Whether any container of the pod mounts the pod's volume `name` with write access.
pub fn mounts_writable(pod: &Pod, name: &str) -> bool {
    all_containers(pod).iter().any(|container| {
        let mut mounts = container.volume_mounts.iter().flatten();
        mounts.any(|mount| mount.name == name && mount.read_only != Some(true))
    })
}

/// Returns the pod's init, main or ephemeral container with the given name.
pub fn container_named<'a>(pod: &'a Pod, name: &str) -> Option<Cow<'a, Container>> {
    all_containers(pod).into_iter().find(|container| container.name == name)
}

/// Converts an ephemeral container to a regular `Container`, because both types are run in the same
/// way.
pub fn ephemeral_as_container(ephemeral: &EphemeralContainer) -> Container {
    let ephemeral = ephemeral.clone();
    Container {
        args: ephemeral.args,
        command: ephemeral.command,
        env: ephemeral.env,
        env_from: ephemeral.env_from,
        image: ephemeral.image,
        image_pull_policy: ephemeral.image_pull_policy,
        lifecycle: ephemeral.lifecycle,
        liveness_probe: ephemeral.liveness_probe,
        name: ephemeral.name,
        ports: ephemeral.ports,
        readiness_probe: ephemeral.readiness_probe,
        resize_policy: ephemeral.resize_policy,
        resources: ephemeral.resources,
        restart_policy: ephemeral.restart_policy,
        restart_policy_rules: ephemeral.restart_policy_rules,
        security_context: ephemeral.security_context,
        startup_probe: ephemeral.startup_probe,
        stdin: ephemeral.stdin,
        stdin_once: ephemeral.stdin_once,
        termination_message_path: ephemeral.termination_message_path,
        termination_message_policy: ephemeral.termination_message_policy,
        tty: ephemeral.tty,
        volume_devices: ephemeral.volume_devices,
        volume_mounts: ephemeral.volume_mounts,
        working_dir: ephemeral.working_dir,
    }
}

/// Whether the pod is a static pod, which comes from a manifest file on its node.
///
/// A pod from the API server cannot pretend to be static by setting annotations. The API server
/// generates that pod's UID, and only such generated UIDs contain dashes.
pub fn is_static(pod: &Pod) -> bool {
    !uid(pod).contains('-')
        && annotation_value(pod, CONFIG_SOURCE) == Some("file")
        && mirrored_uid(pod).is_none()
}

/// If `pod` is a mirror pod, returns the UID of its static pod.
pub fn mirrored_uid(pod: &Pod) -> Option<&str> {
    annotation_value(pod, CONFIG_MIRROR)
}

fn annotation_value<'a>(pod: &'a Pod, key: &str) -> Option<&'a str> {
    pod.metadata.annotations.as_ref()?.get(key).map(String::as_str)
}

/// Whether the pod is critical, which means that its node never evicts it. Pods with a
/// system-critical priority are critical. Static pods are critical too, because no controller would
/// replace them.
pub fn is_critical(pod: &Pod) -> bool {
    is_static(pod) || spec(pod).priority.is_some_and(|priority| priority >= SYSTEM_CRITICAL)
}

/// Whether the node may evict the pod. This is true unless the pod is critical, is being deleted or
/// has already terminated.
pub fn is_evictable(pod: &Pod) -> bool {
    !is_critical(pod) && !is_deleting(pod) && !is_terminal(pod)
}

/// Resolves a port to its number. A port name is looked up in the ports of `container`. Returns
/// `None` if the name is unknown or the number is out of range.
pub fn port_number(port: &IntOrString, container: &Container) -> Option<u16> {
    match port {
        IntOrString::Int(number) => u16::try_from(*number).ok(),
        IntOrString::String(name) => {
            let mut ports = container.ports.iter().flatten();
            let named = ports.find(|port| port.name.as_deref() == Some(name));
            named
                .and_then(|port| u16::try_from(port.container_port).ok())
                .or_else(|| name.parse().ok())
        }
    }
}

/// Parses a resource quantity such as `100m`. Returns `None` if the quantity is malformed, which
/// the API server's validation prevents.
pub fn parse_quantity(quantity: &Quantity) -> Option<Amount> {
    quantity.0.parse().ok()
}

/// Returns the pod's total request for each resource, in thousandths of the resource's unit.
///
/// The total is the sum of the main containers and sidecars, unless the pod needs more while an
/// init container runs. An init container is counted together with the sidecars that start before
/// it. Pod-level requests replace this total, and the pod's overhead is added.
///
/// If `status` is given, a container's `allocatedResources` in that status replace the container's
/// requests.
pub fn requests(pod: &Pod, status: Option<&PodStatus>) -> BTreeMap<String, i64> {
    let container_statuses = status.into_iter().flat_map(|status| {
        status.container_statuses.iter().chain(&status.init_container_statuses).flatten()
    });
    let allocated_by_container: BTreeMap<&str, _> = container_statuses
        .filter_map(|status| Some((status.name.as_str(), status.allocated_resources.as_ref()?)))
        .collect();
    let empty = BTreeMap::new();
    let requests_of = |container: &Container| -> BTreeMap<String, i64> {
        let allocated = allocated_by_container.get(container.name.as_str()).copied();
        let in_spec =
            container.resources.as_ref().and_then(|resources| resources.requests.as_ref());
        let quantities = allocated.or(in_spec).unwrap_or(&empty);
        quantities
            .iter()
            .filter_map(|(name, amount)| Some((name.clone(), parse_quantity(amount)?.millis())))
            .collect()
    };
    let add = |sum: &mut BTreeMap<String, i64>, more: BTreeMap<String, i64>| {
        for (name, amount) in more {
            let total: &mut i64 = sum.entry(name).or_default();
            *total = total.saturating_add(amount);
        }
    };

    // Add up the requests in the containers' start order. `running` is the total request of the
    // containers that keep running. `peak` is the largest total that the pod has needed so far.
    let spec = spec(pod);
    let mut running = BTreeMap::new();
    let mut peak = BTreeMap::new();
    for init in spec.init_containers.iter().flatten() {
        if is_sidecar(init) {
            add(&mut running, requests_of(init));
            continue;
        }
        let mut while_init_runs = running.clone();
        add(&mut while_init_runs, requests_of(init));
        raise(&mut peak, while_init_runs);
    }
    for container in &spec.containers {
        add(&mut running, requests_of(container));
    }
    raise(&mut peak, running);

    // A pod-level request replaces the containers' total for that resource.
    let pod_requests = spec.resources.as_ref().and_then(|resources| resources.requests.as_ref());
    for (name, amount) in pod_requests.into_iter().flatten() {
        peak.insert(name.clone(), parse_quantity(amount).map_or(0, Amount::millis));
    }
    for (name, amount) in spec.overhead.iter().flatten() {
        let amount = parse_quantity(amount).map_or(0, Amount::millis);
        let total = peak.entry(name.clone()).or_default();
        *total = total.saturating_add(amount);
    }
    peak
}

/// Returns the number of bytes of memory that the pod's containers may use together. Returns `None`
/// if there is no pod-level memory limit and some container has no limit either.
pub fn memory_limit(pod: &Pod) -> Option<i64> {
    let limit_of = |container: &Container| {
        let limits = container.resources.as_ref().and_then(|resources| resources.limits.as_ref());
        memory_bytes(limits).filter(|bytes| *bytes > 0)
    };
    let spec = spec(pod);
    let pod_limits = spec.resources.as_ref().and_then(|resources| resources.limits.as_ref());
    if let Some(pod_limit) = memory_bytes(pod_limits) {
        return Some(pod_limit);
    }
    let mut running = 0_i64;
    let mut peak = 0;
    for init in spec.init_containers.iter().flatten() {
        let limit = limit_of(init)?;
        peak = peak.max(running.saturating_add(limit));
        if is_sidecar(init) {
            running = running.saturating_add(limit);
        }
    }
    for container in &spec.containers {
        running = running.saturating_add(limit_of(container)?);
    }
    Some(peak.max(running))
}

/// For each resource in `other`, sets the amount in `peak` to the larger of the two maps' amounts.
pub fn raise(peak: &mut BTreeMap<String, i64>, other: BTreeMap<String, i64>) {
    for (name, amount) in other {
        let current = peak.entry(name).or_default();
        *current = amount.max(*current);
    }
}

fn memory_bytes(amounts: Option<&BTreeMap<String, Quantity>>) -> Option<i64> {
    amounts?.get("memory").and_then(parse_quantity).map(Amount::bytes)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn pod_from_json(value: serde_json::Value) -> Pod {
        serde_json::from_value(value).unwrap()
    }

    #[test]
    fn a_pod_without_status_is_pending_and_not_ready() {
        let fresh = pod_from_json(json!({"metadata": {"name": "a"}}));
        assert_eq!((phase(&fresh), node_name(&fresh), uid(&fresh)), ("Pending", "", ""));
        assert!(!is_terminal(&fresh) && !is_ready(&fresh) && !is_deleting(&fresh));
    }

    #[test]
    fn phase_and_ready_condition_decide() {
        for (phase, ready, terminal) in
            [("Running", "True", false), ("Succeeded", "False", true), ("Failed", "False", true)]
        {
            let pod = pod_from_json(json!({"status": {
                "phase": phase, "conditions": [{"type": "Ready", "status": ready}],
            }}));
            assert_eq!((is_terminal(&pod), is_ready(&pod)), (terminal, ready == "True"), "{phase}");
        }
    }

    #[test]
    fn containers_of_every_sort_are_listed_in_order() {
        let pod = pod_from_json(json!({"spec": {
            "initContainers": [{"name": "init"}, {"name": "sidecar", "restartPolicy": "Always"}],
            "containers": [{"name": "main"}],
            "ephemeralContainers": [{"name": "debug", "tty": true}],
        }}));
        let all = all_containers(&pod);
        let names: Vec<&str> = all.iter().map(|container| container.name.as_str()).collect();
        assert_eq!(names, ["init", "sidecar", "main", "debug"]);
        assert_eq!(all.iter().filter(|container| is_sidecar(container)).count(), 1);
        assert_eq!(container_named(&pod, "debug").unwrap().tty, Some(true));
    }

    #[test]
    fn requests_are_the_sum_or_the_largest_init_container() {
        let requesting = |cpu: &str| json!({"requests": {"cpu": cpu}});
        let pod = pod_from_json(json!({"spec": {
            "overhead": {"cpu": "10m"},
            "initContainers": [
                {"name": "s", "restartPolicy": "Always", "resources": requesting("100m")},
                {"name": "i", "resources": requesting("500m")},
            ],
            "containers": [{"name": "a", "resources": requesting("200m")}, {"name": "b"}],
        }}));
        assert_eq!(requests(&pod, None), BTreeMap::from([("cpu".into(), 610)]));
        let status: PodStatus = serde_json::from_value(json!({"containerStatuses": [{"name": "a",
            "image": "", "imageID": "", "ready": true, "restartCount": 0,
            "allocatedResources": {"cpu": "1"}}]}))
        .unwrap();
        assert_eq!(requests(&pod, Some(&status)), BTreeMap::from([("cpu".into(), 1110)]));
    }
}
