//! Decides about in-place resizes, which change the CPU and memory of running containers. The
//! functions here have no side effects.
//!
//! A container's status shows the resources that it currently has: `allocatedResources` contains
//! the requests, and `resources` contains the requests and limits. The container runtime reports
//! the limits that are really enforced.
//!
//! When the spec asks for other amounts, [`judge`] checks whether they fit on the node. If they do
//! not fit, the pod keeps its current resources ([`as_given`]), and its condition
//! `PodResizePending` shows the reason. If they fit, the worker changes the limits of the running
//! container. The worker restarts the container instead if its `resizePolicy` requires that.
//!
//! Left out: resizing pod-level resources (`spec.resources`).
//!
//! If the container does not exist yet, the agent does not check whether a resize fits. This
//! differs from the kubelet.

use std::{cmp::Reverse, collections::BTreeMap};

use k8s_openapi::api::core::v1::{Container, ContainerStatus, Pod, PodSpec, PodStatus};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use skiff_api::pod::{condition, is_terminal, parse_quantity, raise, requests, spec};

use super::model::{Attempt, PendingResize};
use super::resources;
use crate::cgroup::controllers::{self, enforceable_limits};
use crate::runtime::Limits;

/// The type of the pod condition which reports that a requested resize does not fit on the node.
pub(crate) const RESIZE_PENDING: &str = "PodResizePending";

/// The resources that an in-place resize can change.
const RESIZABLE_RESOURCES: [&str; 2] = ["cpu", "memory"];

/// The amount of each resource by its name, in thousandths of the resource's unit (such as
/// millicores).
pub(crate) type Amounts = BTreeMap<String, i64>;

/// Finds the status of the main container or init container with this name.
pub(super) fn find_container_status<'a>(
    status: &'a PodStatus,
    name: &str,
) -> Option<&'a ContainerStatus> {
    let mut containers =
        status.container_statuses.iter().chain(&status.init_container_statuses).flatten();
    containers.find(|container| container.name == name)
}

/// Whether this status tells which resources the container currently has. If the container exists,
/// a missing field `resources` means that it has no requests and no limits.
fn shows_current_resources(container_status: &ContainerStatus) -> bool {
    container_status.resources.is_some() || container_status.container_id.is_some()
}

/// Returns whether the user has asked for a resize of the pod. That is the case if the pod's spec
/// has other resources than the containers have now. The status `given` shows the current
/// resources.
pub(crate) fn is_asked(pod: &Pod, given: &PodStatus) -> bool {
    let spec = spec(pod);
    let mut containers = spec.init_containers.iter().flatten().chain(&spec.containers);
    containers.any(|container| match find_container_status(given, &container.name) {
        Some(observed) if shows_current_resources(observed) => {
            needs_resize(spec, container, observed)
        }
        _ => false,
    })
}

/// Whether the requests or limits in the container's spec differ from those in its status.
fn needs_resize(spec: &PodSpec, desired: &Container, observed: &ContainerStatus) -> bool {
    let desired_limits = resources::limits(spec, desired.resources.as_ref());
    let observed_limits = resources::limits(spec, observed.resources.as_ref());

    let desired_requests =
        desired.resources.as_ref().and_then(|resources| resources.requests.as_ref());
    let observed_requests = observed.allocated_resources.as_ref();
    let requests_differ = RESIZABLE_RESOURCES.iter().any(|name| {
        let amount_in = |requests: Option<&BTreeMap<String, Quantity>>| {
            requests?.get(*name).and_then(parse_quantity)
        };
        amount_in(observed_requests) != amount_in(desired_requests)
    });

    observed_limits != desired_limits || requests_differ
}

/// Checks whether the node has room for the pod's new requests. `used` contains the resources that
/// the other pods use. Returns `None` if the resize fits, and otherwise the reason why it must
/// wait.
pub(crate) fn judge(
    pod: &Pod,
    allocatable: &BTreeMap<String, Quantity>,
    used: &Amounts,
) -> Option<PendingResize> {
    let desired = requests(pod, None);

    // The resize is infeasible if the pod would not fit even on an empty node.
    if let Some(shortage) = find_resource_shortage(&desired, allocatable, &Amounts::new()) {
        let ResourceShortage { resource, requested, capacity, .. } = shortage;
        let message = format!(
            "Node didn't have enough capacity: {resource}, requested: {requested}, \
             capacity: {capacity}"
        );
        return Some(PendingResize::Infeasible(message));
    }

    // The resize is deferred if the pod does not fit beside the other pods.
    let shortage = find_resource_shortage(&desired, allocatable, used)?;
    let ResourceShortage { resource, requested, used, capacity } = shortage;
    let message = format!(
        "Node didn't have enough resource: {resource}, requested: {requested}, used: {used}, \
         capacity: {capacity}"
    );
    Some(PendingResize::Deferred(message))
}

/// A resource that the node has too little of for a resize. The amounts are in millicores for CPU,
/// and in bytes for memory.
struct ResourceShortage {
    resource: &'static str,
    requested: i64,
    used: i64,
    capacity: i64,
}

/// Finds the first resizable resource whose `desired` amount does not fit on the node beside the
/// `used` amount.
fn find_resource_shortage(
    desired: &Amounts,
    allocatable: &BTreeMap<String, Quantity>,
    used: &Amounts,
) -> Option<ResourceShortage> {
    RESIZABLE_RESOURCES.into_iter().find_map(|resource| {
        let capacity_milli = allocatable.get(resource).and_then(parse_quantity)?.millis();
        let requested_milli = desired.get(resource).copied().unwrap_or_default();
        let used_milli = used.get(resource).copied().unwrap_or_default();
        if requested_milli == 0 || requested_milli + used_milli <= capacity_milli {
            return None;
        }
        let unit = if resource == "cpu" { 1 } else { 1000 };
        Some(ResourceShortage {
            resource,
            requested: requested_milli / unit,
            used: used_milli / unit,
            capacity: capacity_milli / unit,
        })
    })
}

/// Returns the total resources that the other pods on the node use. A resize of `pod` cannot have
/// these resources. Each of `others` comes with a flag that tells whether its resize is already
/// allowed.
///
/// The total includes the resizes that are already allowed, and the waiting resizes that take
/// precedence over the resize of `pod`. Waiting resizes are ordered by the pod's priority, then by
/// its QoS class, and then by waiting time. If an earlier resize does not fit, the next one may use
/// the free resources.
pub(crate) fn used_by_others<'a>(
    pod: &'a Pod,
    others: impl IntoIterator<Item = (&'a Pod, bool)>,
    allocatable: &BTreeMap<String, Quantity>,
) -> Amounts {
    // Sort the active pods, including `pod`, in the order in which their resizes are served.
    let others = others.into_iter().filter(|(other, _)| other.metadata.uid != pod.metadata.uid);
    let mut queue: Vec<_> = others.filter(|(other, _)| !is_terminal(other)).collect();
    queue.sort_by_cached_key(|(other, _)| resize_order_key(other));
    let pod_position =
        queue.partition_point(|(other, _)| resize_order_key(other) < resize_order_key(pod));
    queue.insert(pod_position, (pod, false));

    // Start with the resources that each pod currently has.
    let current_usage = queue.iter().map(|(queued_pod, is_resize_allowed)| {
        let mut amounts = requests(queued_pod, queued_pod.status.as_ref());
        // If the pod's resize is already allowed, its status may still show the old requests. So
        // count the larger of the requests in the status and the requests in the spec.
        if *is_resize_allowed {
            raise(&mut amounts, requests(queued_pod, None));
        }
        amounts
    });
    let mut usage: Vec<_> = current_usage.collect();

    // Go through the pods that are ahead of `pod` in the queue for resizes. If such a pod waits for
    // a resize that fits on the node, count its new requests as used.
    for (index, (earlier_pod, _)) in queue.iter().enumerate().take(pod_position) {
        let wants_resize = earlier_pod.metadata.deletion_timestamp.is_none()
            && earlier_pod.status.as_ref().is_some_and(|status| is_asked(earlier_pod, status));
        if !wants_resize {
            continue;
        }
        let used_by_rest = sum_except_index(&usage, index);
        if judge(earlier_pod, allocatable, &used_by_rest).is_none() {
            usage[index] = requests(earlier_pod, None);
        }
    }
    sum_except_index(&usage, pod_position)
}

/// Returns the sort key for pods that wait for a resize. The pod with the smallest key is served
/// first.
fn resize_order_key(pod: &Pod) -> impl Ord + use<> {
    let qos_order = match resources::qos_class(spec(pod)) {
        "Guaranteed" => 0,
        "Burstable" => 1,
        _ => 2,
    };
    let pending_since =
        condition(pod, RESIZE_PENDING).and_then(|pending| pending.last_transition_time.clone());
    let priority = spec(pod).priority.unwrap_or_default();
    // A pod that has only just asked for a resize is queued after the pods that are already
    // waiting.
    let is_not_pending = pending_since.is_none();
    (Reverse(priority), qos_order, is_not_pending, pending_since, pod.metadata.uid.clone())
}

/// Adds up the resources of all entries in `amounts`, except for the entry at the index `left_out`.
fn sum_except_index(amounts: &[Amounts], left_out: usize) -> Amounts {
    let mut sum = Amounts::new();
    let included = amounts.iter().enumerate().filter(|(index, _)| *index != left_out);
    for (name, amount) in included.flat_map(|(_, amounts)| amounts) {
        *sum.entry(name.clone()).or_default() += amount;
    }
    sum
}

/// Returns a copy of the pod with each container's current resources, instead of those that the
/// spec asks for. The current resources come from the status `given`.
pub(crate) fn as_given(pod: &Pod, given: &PodStatus) -> Pod {
    let mut pod = pod.clone();
    let Some(spec) = &mut pod.spec else { return pod };
    let init_containers = spec.init_containers.iter_mut().flatten();
    for container in init_containers.chain(&mut spec.containers) {
        if let Some(observed) = find_container_status(given, &container.name)
            && shows_current_resources(observed)
        {
            container.resources.clone_from(&observed.resources);
        }
    }
    pod
}

/// Returns the desired limits of a running container if they differ from its current limits.
/// Returns `None` if nothing needs to change. Limits that the kernel cannot enforce are ignored.
pub(crate) fn other_limits(
    spec: &PodSpec,
    container: &Container,
    attempt: &Attempt,
) -> Option<Limits> {
    let missing_controllers =
        controllers::missing_cgroup_controllers_from_labels(&attempt.container);
    let desired = enforceable_limits(
        resources::limits(spec, container.resources.as_ref()),
        &missing_controllers,
    );
    // The process limit does not come from the container's resources, so it is not compared.
    let observed = Limits { pids: desired.pids, ..attempt.container.limits.clone() };
    (enforceable_limits(observed, &missing_controllers) != desired).then_some(desired)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::super::testing::{at, container, pod};
    use super::*;
    use crate::pod::testing::from_json;
    use crate::runtime::State;

    fn pod_with_resources(resources: Value) -> Pod {
        pod(json!({"containers": [{"name": "a", "resources": resources}]}))
    }

    fn status_with_resources(resources: Value) -> PodStatus {
        let allocated = resources["requests"].clone();
        from_json(json!({"containerStatuses": [{"name": "a", "image": "", "imageID": "",
            "ready": true, "restartCount": 0, "resources": resources, "allocatedResources": allocated}]}))
    }

    #[test]
    fn changed_requests_ask_for_a_resize() {
        let base =
            json!({"requests": {"cpu": "100m", "memory": "64Mi"}, "limits": {"memory": "64Mi"}});
        let cases = [
            ("the same", base.clone(), false),
            (
                "the same in other words",
                json!({"requests": {"cpu": "0.1", "memory": "65536Ki"}, "limits": {"memory": "64Mi"}}),
                false,
            ),
            (
                "more CPU",
                json!({"requests": {"cpu": "200m", "memory": "64Mi"}, "limits": {"memory": "64Mi"}}),
                true,
            ),
            (
                "a request that no limit shows",
                json!({"requests": {"cpu": "100m", "memory": "32Mi"}, "limits": {"memory": "64Mi"}}),
                true,
            ),
            (
                "another limit",
                json!({"requests": {"cpu": "100m", "memory": "64Mi"}, "limits": {"memory": "65Mi"}}),
                true,
            ),
        ];
        for (name, resources, expected) in cases {
            assert_eq!(
                is_asked(&pod_with_resources(resources), &status_with_resources(base.clone())),
                expected,
                "{name}"
            );
        }
        let first = pod_with_resources(json!({"requests": {"memory": "1Ti"}}));
        assert!(is_asked(&first, &status_with_resources(json!({}))), "a container's first request");
        assert!(
            !is_asked(&pod_with_resources(base), &PodStatus::default()),
            "nothing was given yet"
        );
    }

    #[test]
    fn a_resize_waits_for_room() {
        let allocatable: BTreeMap<String, Quantity> =
            [("cpu", "2"), ("memory", "1Gi")].map(|(k, v)| (k.into(), Quantity(v.into()))).into();
        let used = Amounts::from([("cpu".into(), 1_500), ("memory".into(), 0)]);
        let cases = [
            ("fits", json!({"cpu": "500m", "memory": "1Gi"}), None),
            (
                "never",
                json!({"cpu": "3"}),
                Some((
                    "Infeasible",
                    "Node didn't have enough capacity: cpu, requested: 3000, capacity: 2000",
                )),
            ),
            (
                "not now",
                json!({"cpu": "600m"}),
                Some((
                    "Deferred",
                    "Node didn't have enough resource: cpu, requested: 600, used: 1500, capacity: \
                     2000",
                )),
            ),
            (
                "too much memory",
                json!({"memory": "2Gi"}),
                Some((
                    "Infeasible",
                    "Node didn't have enough capacity: memory, requested: 2147483648, capacity: \
                     1073741824",
                )),
            ),
        ];
        for (name, requests, expected) in cases {
            let pending =
                judge(&pod_with_resources(json!({"requests": requests})), &allocatable, &used);
            let actual = pending.as_ref().map(|pending| (pending.reason(), pending.message()));
            assert_eq!(actual, expected, "{name}");
        }
    }

    #[test]
    fn other_pods_count_with_their_current_resources() {
        let mut other = pod_with_resources(json!({"requests": {"cpu": "2"}}));
        other.metadata.uid = Some("other".into());
        other.status = Some(status_with_resources(json!({"requests": {"cpu": "1"}})));
        let mut done = pod_with_resources(json!({"requests": {"cpu": "8"}}));
        done.metadata.uid = Some("done".into());
        done.status = Some(PodStatus { phase: Some("Failed".into()), ..Default::default() });
        let resizing_pod = pod_with_resources(json!({"requests": {"cpu": "4"}}));
        let allocatable = BTreeMap::from([("cpu".into(), Quantity("5".into()))]);
        let used = used_by_others(
            &resizing_pod,
            [(&other, false), (&done, false), (&resizing_pod, false)],
            &allocatable,
        );
        assert_eq!(used.get("cpu"), Some(&1000));
    }

    #[test]
    fn earlier_resizes_reserve_their_room() {
        let allocatable = BTreeMap::from([("cpu".into(), Quantity("4".into()))]);
        let resizing_to = |name: &str, cpu: &str, priority: i32, since: i64| {
            let mut pod = pod_with_resources(json!({"requests": {"cpu": cpu}}));
            pod.metadata.uid = Some(name.into());
            pod.spec.as_mut().unwrap().priority = Some(priority);
            let condition = json!([{"type": "PodResizePending", "status": "True",
                "reason": "Deferred", "lastTransitionTime": at(since).to_string()}]);
            let status = status_with_resources(json!({"requests": {"cpu": "1"}}));
            let conditions = from_json(condition);
            pod.status = Some(PodStatus { conditions, ..status });
            pod
        };
        let resizing_pod = resizing_to("own", "2", 0, 100);
        let cases = [
            ("one that waits longer", resizing_to("other", "3", 0, 99), 3000),
            ("one that began later", resizing_to("other", "3", 0, 101), 1000),
            ("one of higher priority", resizing_to("other", "3", 1, 101), 3000),
            ("one that does not fit", resizing_to("other", "3500m", 1, 101), 1000),
            ("one that wants nothing", resizing_to("other", "1", 1, 101), 1000),
        ];
        for (name, other, expected) in cases {
            let used = used_by_others(
                &resizing_pod,
                [(&other, false), (&resizing_pod, false)],
                &allocatable,
            );
            assert_eq!(used.get("cpu"), Some(&expected), "{name}");
        }
        let other = resizing_to("other", "3", 0, 101);
        let used =
            used_by_others(&resizing_pod, [(&other, true), (&resizing_pod, false)], &allocatable);
        assert_eq!(used.get("cpu"), Some(&3000), "one that has begun already");
        let guaranteed = |mut pod: Pod| {
            let amounts = json!({"cpu": "3", "memory": "1Mi"});
            let resources = from_json(json!({"requests": amounts, "limits": amounts}));
            pod.spec.as_mut().unwrap().containers[0].resources = Some(resources);
            pod
        };
        let other = guaranteed(resizing_to("other", "3", 0, 101));
        let used =
            used_by_others(&resizing_pod, [(&other, false), (&resizing_pod, false)], &allocatable);
        assert_eq!(used.get("cpu"), Some(&3000), "one of better quality");
    }

    #[test]
    fn a_waiting_resize_keeps_current_resources() {
        let old = json!({"requests": {"cpu": "1"}});
        let with_current_resources = as_given(
            &pod_with_resources(json!({"requests": {"cpu": "9"}})),
            &status_with_resources(old.clone()),
        );
        assert_eq!(json!(spec(&with_current_resources).containers[0].resources), old);
    }

    #[test]
    fn limits_are_compared_with_the_running_ones() {
        let running = State::Running { pid: 1, started: at(0) };
        let mut running_container = container("a", 0, running);
        running_container.limits =
            Limits { cpu_shares: Some(102), pids: Some(7), ..Limits::default() };
        let attempt = Attempt::new(running_container);
        let changed_limits = |resources| {
            let pod = pod_with_resources(resources);
            other_limits(spec(&pod), &spec(&pod).containers[0], &attempt)
        };
        assert_eq!(changed_limits(json!({"requests": {"cpu": "100m"}})), None);
        let changed = changed_limits(json!({"requests": {"cpu": "200m"}})).unwrap();
        assert_eq!(changed.cpu_shares, Some(204));
    }
}
