//! Questions that controllers, the scheduler and the agent ask about a Pod.
//!
//! Pure, over the typed object. [`crate::quota`] and [`crate::table`] read JSON
//! instead, for speed.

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

/// Smallest priority of the pods that the cluster itself depends on.
pub const SYSTEM_CRITICAL: i32 = 2_000_000_000;
/// Annotation with the source of a pod: `file` for a static pod.
pub const CONFIG_SOURCE: &str = "kubernetes.io/config.source";
/// Annotation of a mirror pod: the UID of its static pod.
pub const CONFIG_MIRROR: &str = "kubernetes.io/config.mirror";
/// Annotation of a new Node with the CIDRs that its pods already use. It gets them if
/// they are free parts of the cluster CIDR.
pub const PREFERRED_POD_CIDRS: &str = "skiff.dev/preferred-pod-cidrs";

static EMPTY_SPEC: LazyLock<PodSpec> = LazyLock::new(PodSpec::default);

/// The pod's spec. Every pod from the API has one.
pub fn spec(pod: &Pod) -> &PodSpec {
    pod.spec.as_ref().unwrap_or(&EMPTY_SPEC)
}

/// The pod's UID, empty for one that no API server has seen.
pub fn uid(pod: &Pod) -> &str {
    pod.metadata.uid.as_deref().unwrap_or_default()
}

/// The node that the pod is bound to, empty before scheduling.
pub fn node_name(pod: &Pod) -> &str {
    spec(pod).node_name.as_deref().unwrap_or_default()
}

/// The pod's phase, `Pending` until its node reports one.
pub fn phase(pod: &Pod) -> &str {
    pod.status.as_ref().and_then(|status| status.phase.as_deref()).unwrap_or("Pending")
}

/// Whether a phase is final: all containers ended and none restarts.
pub fn is_terminal_phase(phase: &str) -> bool {
    matches!(phase, "Succeeded" | "Failed")
}

/// Whether all containers ended and none restarts.
pub fn is_terminal(pod: &Pod) -> bool {
    is_terminal_phase(phase(pod))
}

/// Whether the pod is being deleted.
pub fn is_deleting(pod: &Pod) -> bool {
    pod.metadata.deletion_timestamp.is_some()
}

/// The pod's condition of this type.
pub fn condition<'a>(pod: &'a Pod, type_: &str) -> Option<&'a PodCondition> {
    conditions::find(pod.status.as_ref()?.conditions.as_ref()?, type_)
}

/// Whether the pod's readiness probes and gates pass.
pub fn is_ready(pod: &Pod) -> bool {
    condition(pod, "Ready").is_some_and(|ready| ready.status == "True")
}

/// Whether an init container is a sidecar, which runs beside the main ones.
pub fn is_sidecar(container: &Container) -> bool {
    container.restart_policy.as_deref() == Some("Always")
}

/// Init, main and ephemeral containers of the pod.
pub fn all_containers(pod: &Pod) -> Vec<Cow<'_, Container>> {
    let spec = spec(pod);
    let init_and_main =
        spec.init_containers.iter().flatten().chain(&spec.containers).map(Cow::Borrowed);
    let ephemeral = spec.ephemeral_containers.iter().flatten();
    init_and_main
        .chain(ephemeral.map(|container| Cow::Owned(ephemeral_as_container(container))))
        .collect()
}

/// The container of this name, of any sort.
pub fn container_named<'a>(pod: &'a Pod, name: &str) -> Option<Cow<'a, Container>> {
    all_containers(pod).into_iter().find(|container| container.name == name)
}

/// An ephemeral container as a common one, which is how it runs.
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

/// Whether the pod comes from a manifest on its node. No pod of the API does, whatever
/// its annotations say: the server chooses its UID, and only such UIDs have dashes.
pub fn is_static(pod: &Pod) -> bool {
    !uid(pod).contains('-')
        && annotation_value(pod, CONFIG_SOURCE) == Some("file")
        && mirrored_uid(pod).is_none()
}

/// The UID of the static pod that `pod` mirrors.
pub fn mirrored_uid(pod: &Pod) -> Option<&str> {
    annotation_value(pod, CONFIG_MIRROR)
}

fn annotation_value<'a>(pod: &'a Pod, key: &str) -> Option<&'a str> {
    pod.metadata.annotations.as_ref()?.get(key).map(String::as_str)
}

/// Whether the node never evicts the pod: a static pod, which no controller would
/// replace, or one of system-critical priority.
pub fn is_critical(pod: &Pod) -> bool {
    is_static(pod) || spec(pod).priority.is_some_and(|priority| priority >= SYSTEM_CRITICAL)
}

/// Whether the node may evict the pod: not critical, not ended, not being deleted.
pub fn is_evictable(pod: &Pod) -> bool {
    !is_critical(pod) && !is_deleting(pod) && !is_terminal(pod)
}

/// The number of a port that is given by number or by its name in the container.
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

/// Parses an amount. The API accepts only valid quantities; anything else is `None`.
pub fn parse_quantity(quantity: &Quantity) -> Option<Amount> {
    quantity.0.parse().ok()
}

/// Resources that the pod requests, in thousandths: the sum of its containers and
/// sidecars, or the largest init container with the sidecars before it. With
/// `status`, the `allocatedResources` in that status replace a container's requests.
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

    // Follow the order in which the containers start. `running` is the sum of the containers that
    // keep running, and `peak` is the largest amount that the pod has needed so far.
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

/// Memory that the pod's containers may use together, in bytes; `None` unless each
/// of them is limited.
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

/// Raises each amount in `peak` to that in `other`, if it is larger.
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
