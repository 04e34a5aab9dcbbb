//! Computes the number of replicas that one metric recommends. This module does no I/O.
//!
//! The result is the number of ready pods, multiplied by the ratio of their usage to the target.
//!
//! Pods without a reading make the change smaller. They count as fully used if the number of
//! replicas would fall, and as idle if the number would rise. Pods that are not ready yet also
//! count as idle if the number would rise.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use skiff_api::pod::parse_quantity;

use super::error::MetricError::{self, Unusable};
use crate::framework::{meta, pods};

/// For this long after a pod has started, its CPU usage may be caused by its start-up and not by
/// its work.
const CPU_INITIALIZATION_PERIOD: Duration = Duration::from_secs(300);
/// A pod counts as never having been ready if its `Ready` condition last became false within this
/// time after the pod's start.
const INITIAL_READINESS_DELAY: Duration = Duration::from_secs(30);

/// The deviations from a metric's target that cause no scaling. They are fractions of the target,
/// so 0.1 means 10%.
#[derive(Debug, Clone, Copy)]
pub(super) struct MetricTargetTolerance {
    /// How far a metric may be below its target value before the autoscaler scales down. 0.1 means
    /// 10%.
    pub(super) down: f64,
    /// How far a metric may be above its target value before the autoscaler scales up. 0.1 means
    /// 10%.
    pub(super) up: f64,
}

impl MetricTargetTolerance {
    fn tolerates_usage_to_target_ratio(self, ratio: f64) -> bool {
        (1.0 - self.down..=1.0 + self.up).contains(&ratio)
    }
}

/// The workload that an autoscaler scales, with the other inputs that all its metrics share.
#[derive(Debug, Clone, Copy)]
pub(super) struct ScaledWorkload<'a> {
    /// The workload's pods, including pods that have finished.
    pub(super) pods: &'a [Arc<Pod>],
    /// The `spec.replicas` of the workload's `scale` subresource.
    pub(super) replicas: i32,
    /// The `status.replicas` of the workload's `scale` subresource.
    pub(super) observed_replicas: i32,
    /// The deviations from a metric's target that cause no scaling.
    pub(super) tolerance: MetricTargetTolerance,
    pub(super) now: Timestamp,
}

/// One measurement of a metric for one pod.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct PodMetricReading {
    /// The measured value, in thousandths of the metric's unit.
    pub(super) value: i64,
    /// The time at which the value was measured.
    pub(super) measured_at: Timestamp,
    /// The value is the average over this period, which ends at `measured_at`.
    pub(super) window: Duration,
}

/// The readings of one metric. The key is the name of the pod.
pub(super) type ReadingsByPod = HashMap<String, PodMetricReading>;

/// The target of a metric that is measured per pod. Amounts are in thousandths of the metric's
/// unit.
#[derive(Debug)]
pub(super) enum TargetUsagePerPod<'a> {
    /// The target is this average usage per pod.
    Average(i64),
    /// The target is this percentage of the pods' resource requests. The map contains the request
    /// of each pod, by the pod's name.
    Utilization(i32, HashMap<&'a str, i64>),
}

/// The combined usage, such as of CPU, of the ready pods that have a value for the metric.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct CombinedUsage {
    /// The usage divided by the target. A ratio above 1 means that more replicas are needed.
    ratio: f64,
    /// The usage in percent of the pods' requests. It is `None` unless the target is a utilization.
    pub(super) percent: Option<i32>,
    /// The average usage per pod, in thousandths of the metric's unit.
    pub(super) average: i64,
}

impl TargetUsagePerPod<'_> {
    /// Combines the usage of the pods in `usage_by_pod`, and compares the result with the target.
    fn compare_with_usage(
        &self,
        usage_by_pod: &BTreeMap<&str, i64>,
    ) -> Result<CombinedUsage, MetricError> {
        let total: f64 = usage_by_pod.values().map(|value| *value as f64).sum();
        let average = (total / usage_by_pod.len() as f64).trunc();
        let (ratio, percent) = match self {
            Self::Average(target_average) => (average / *target_average as f64, None),
            Self::Utilization(target_percent, requests) => {
                let requests = usage_by_pod.keys().filter_map(|pod| requests.get(pod));
                let requested: f64 = requests.map(|request| *request as f64).sum();
                if requested <= 0.0 {
                    return Err("no metrics returned matched known pods".into());
                }
                let percent = (total * 100.0 / requested).trunc();
                (percent / f64::from(*target_percent), Some(percent as i32))
            }
        };
        Ok(CombinedUsage { ratio, percent, average: average as i64 })
    }

    /// Returns the usage to assume for a pod without metrics when the autoscaler is about to scale
    /// down. A high value is assumed, so that fewer pods are removed.
    ///
    /// For an average target, this is the target value. For a utilization target, it is the target
    /// percentage of the pod's request, but at least 100%.
    fn usage_to_assume_when_scaling_down(&self, pod: &str) -> i64 {
        match self {
            Self::Average(target_average) => *target_average,
            Self::Utilization(target_percent, requests) => {
                let request = requests.get(pod).copied().unwrap_or(0) as f64;
                let percent = f64::from((*target_percent).max(100));
                (request * percent / 100.0) as i64
            }
        }
    }
}

/// The category of a pod, which decides how the pod counts when the replicas are computed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PodMetricUsability {
    /// The pod is ready, so the autoscaler uses its metric value.
    Ready,
    /// The pod is still starting, so the autoscaler does not use its metric value.
    Unready,
    /// The metrics API returned no value for the pod.
    Unmeasured,
    /// The pod has failed or is terminating, so it is ignored.
    Ignored,
}

fn categorize_pod(
    pod: &Pod,
    reading: Option<&PodMetricReading>,
    is_cpu: bool,
    now: Timestamp,
) -> PodMetricUsability {
    let phase = pods::phase(pod);
    if meta::is_deleting(&pod.metadata) || phase == "Failed" {
        return PodMetricUsability::Ignored;
    }
    if phase == "Pending" {
        return PodMetricUsability::Unready;
    }
    let Some(reading) = reading else { return PodMetricUsability::Unmeasured };
    if is_cpu && may_be_startup_usage(pod, reading, now) {
        PodMetricUsability::Unready
    } else {
        PodMetricUsability::Ready
    }
}

/// Returns whether the pod's CPU usage may be caused by its start-up and not by its work.
fn may_be_startup_usage(pod: &Pod, reading: &PodMetricReading, now: Timestamp) -> bool {
    let Some(start_time) = pod.status.as_ref().and_then(|status| status.start_time.as_ref()) else {
        return true;
    };
    let Some(ready) = pods::condition(pod, "Ready") else { return true };
    let started_at = start_time.0;
    let readiness_changed_at =
        ready.last_transition_time.as_ref().map_or(started_at, |time| time.0);
    let is_unready = ready.status == "False";

    let is_initializing = skiff_util::clock::later(started_at, CPU_INITIALIZATION_PERIOD) > now;
    if is_initializing {
        // The CPU value is an average over the period `reading.window`. For a young pod, trust the
        // value only if that whole period lies after the pod became ready.
        return is_unready
            || reading.measured_at
                < skiff_util::clock::later(readiness_changed_at, reading.window);
    }
    // The pod started longer ago than `CPU_INITIALIZATION_PERIOD`. Distrust its CPU value only if
    // the pod has never been ready.
    is_unready
        && skiff_util::clock::later(started_at, INITIAL_READINESS_DELAY) > readiness_changed_at
}

/// Computes the number of replicas for a metric that is measured per pod. Returns this number and
/// the combined usage of the ready pods.
pub(super) fn replicas_for_per_pod_metric(
    workload: ScaledWorkload<'_>,
    readings: &ReadingsByPod,
    target: &TargetUsagePerPod<'_>,
    is_cpu: bool,
) -> Result<(i32, CombinedUsage), MetricError> {
    if workload.pods.is_empty() {
        return Err("no pods returned by selector while calculating replica count".into());
    }
    let mut usage_by_pod: BTreeMap<&str, i64> = BTreeMap::new();
    let mut unready_pods = Vec::new();
    let mut unmeasured_pods = Vec::new();
    for pod in workload.pods {
        let name = meta::name(&pod.metadata);
        let reading = readings.get(name);
        match (categorize_pod(pod, reading, is_cpu, workload.now), reading) {
            (PodMetricUsability::Ready, Some(reading)) => {
                usage_by_pod.insert(name, reading.value);
            }
            (PodMetricUsability::Unready, _) => unready_pods.push(name),
            (PodMetricUsability::Unmeasured, _) => unmeasured_pods.push(name),
            _ => {}
        }
    }
    if usage_by_pod.is_empty() {
        return Err("did not receive metrics for targeted pods (pods might be unready)".into());
    }
    let usage = target.compare_with_usage(&usage_by_pod)?;
    let scales_up = usage.ratio > 1.0;
    let scales_down = usage.ratio < 1.0;

    // Use the measured usage directly if all pods have a metric value. Unready pods prevent this
    // only when scaling up, because they then have to be counted as idle.
    if unmeasured_pods.is_empty() && (unready_pods.is_empty() || !scales_up) {
        if workload.tolerance.tolerates_usage_to_target_ratio(usage.ratio) {
            return Ok((workload.replicas, usage));
        }
        let replicas = round_up(usage.ratio * usage_by_pod.len() as f64);
        return Ok((replicas, usage));
    }

    // Some pods have no usable metric value, so scale cautiously. When scaling down, assume that
    // pods without a value are fully used. When scaling up, assume that these pods and the unready
    // pods are idle.
    if scales_down {
        usage_by_pod.extend(
            unmeasured_pods.iter().map(|pod| (*pod, target.usage_to_assume_when_scaling_down(pod))),
        );
    } else if scales_up {
        let idle_pods = unmeasured_pods.iter().chain(&unready_pods);
        usage_by_pod.extend(idle_pods.map(|pod| (*pod, 0)));
    }
    let adjusted_ratio = target.compare_with_usage(&usage_by_pod)?.ratio;
    let replicas = round_up(adjusted_ratio * usage_by_pod.len() as f64);

    // The values that were assumed for pods without metrics must not turn a scale-down into a
    // scale-up, or the reverse. If they would, keep the current number of replicas.
    let reverses_scale_down = scales_down && (adjusted_ratio > 1.0 || replicas > workload.replicas);
    let reverses_scale_up = scales_up && (adjusted_ratio < 1.0 || replicas < workload.replicas);
    if reverses_scale_down
        || reverses_scale_up
        || workload.tolerance.tolerates_usage_to_target_ratio(adjusted_ratio)
    {
        return Ok((workload.replicas, usage));
    }
    Ok((replicas, usage))
}

/// Computes the number of replicas for a metric with the target type `Value`. Such a metric has a
/// single `value`, which is compared directly with `target` and is not divided by the number of
/// pods.
pub(super) fn replicas_for_value_target(
    workload: ScaledWorkload<'_>,
    value: i64,
    target: i64,
) -> Result<i32, MetricError> {
    let ratio = value as f64 / target as f64;
    if workload.tolerance.tolerates_usage_to_target_ratio(ratio) {
        return Ok(workload.replicas);
    }
    if workload.pods.is_empty() {
        return Err("unable to calculate ready pods: no pods returned by selector while \
                    calculating replica count"
            .into());
    }
    let is_ready = |pod: &&Arc<Pod>| pods::phase(pod) == "Running" && pods::is_ready(pod);
    let ready_pods = workload.pods.iter().filter(is_ready).count();
    Ok(round_up(ratio * ready_pods as f64))
}

/// Computes the number of replicas for a metric with the target type `AverageValue`. Such a metric
/// has a single value, and the target applies to each pod's share of the value. Returns the number
/// of replicas and the current share per pod.
pub(super) fn replicas_for_average_value_target(
    workload: ScaledWorkload<'_>,
    value: i64,
    target: i64,
) -> (i32, i64) {
    let value = value as f64;
    let observed_replicas = workload.observed_replicas.max(1);
    let ratio = value / (target as f64 * f64::from(observed_replicas));
    let replicas = if workload.tolerance.tolerates_usage_to_target_ratio(ratio) {
        observed_replicas
    } else {
        round_up(value / target as f64)
    };
    let value_per_pod = (value / f64::from(observed_replicas)).ceil() as i64;
    (replicas, value_per_pod)
}

/// Returns how much of `resource` each pod requests, in thousandths, by the pod's name. If
/// `container` is given, only that container of each pod counts.
pub(super) fn resource_requests_by_pod<'a>(
    pods: &'a [Arc<Pod>],
    resource: &str,
    container: Option<&str>,
) -> Result<HashMap<&'a str, i64>, MetricError> {
    pods.iter()
        .map(|pod| Ok((meta::name(&pod.metadata), pod_resource_request(pod, resource, container)?)))
        .collect()
}

/// Returns how much of `resource` the pod requests, in thousandths. If `container` is given, only
/// that container counts.
fn pod_resource_request(
    pod: &Pod,
    resource: &str,
    container: Option<&str>,
) -> Result<i64, MetricError> {
    type Requests = BTreeMap<String, Quantity>;
    let name = meta::name(&pod.metadata);
    let amount_in = |requests: Option<&Requests>| {
        let quantity = requests?.get(resource)?;
        Some(parse_quantity(quantity)?.millis())
    };
    let Some(spec) = &pod.spec else { return Ok(0) };
    let pod_level_requests =
        spec.resources.as_ref().and_then(|resources| resources.requests.as_ref());
    if container.is_none()
        && let Some(amount) = amount_in(pod_level_requests)
    {
        return Ok(amount);
    }
    // If the pod has pod-level requests, its containers do not need to have requests.
    let is_optional =
        container.is_none() && pod_level_requests.is_some_and(|requests| !requests.is_empty());

    let init_containers = spec.init_containers.iter().flatten();
    let sidecars = init_containers.filter(|init_container| pods::is_sidecar(init_container));
    let candidates = spec.containers.iter().chain(sidecars);
    let counted_containers: Vec<_> = candidates
        .filter(|candidate| container.is_none_or(|name| candidate.name == name))
        .collect();
    if let Some(container) = container
        && counted_containers.is_empty()
    {
        return Err(Unusable(format!("container {container} not found in Pod {name}")));
    }

    let mut total = 0_i64;
    for counted in counted_containers {
        let requests = counted.resources.as_ref().and_then(|resources| resources.requests.as_ref());
        match amount_in(requests) {
            Some(amount) => total = total.saturating_add(amount),
            None if is_optional => {}
            None => {
                return Err(Unusable(format!(
                    "missing request for {resource} in container {} of Pod {name}",
                    counted.name
                )));
            }
        }
    }
    if is_optional && total == 0 {
        return Err(Unusable(format!("missing pod-level request for {resource} in Pod {name}")));
    }
    Ok(total)
}

/// Rounds up to a whole number of replicas. A number that is too large becomes `i32::MAX`.
fn round_up(replicas: f64) -> i32 {
    replicas.ceil() as i32
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing;
    use crate::testing::{at, typed};

    const TOLERANCE: MetricTargetTolerance = MetricTargetTolerance { down: 0.1, up: 0.1 };

    /// Returns a pod that requests 100m of CPU and has been ready since second 0.
    fn ready_pod(name: &str) -> Pod {
        let mut pod = testing::ready_pod(name, at(0));
        pod.status.as_mut().unwrap().start_time = Some(meta::time(at(0)));
        pod.spec = typed(json!({ "containers": [
            { "name": "web", "resources": { "requests": { "cpu": "60m" } } },
            { "name": "log", "resources": { "requests": { "cpu": "40m" } } },
        ] }));
        pod
    }

    fn pending_pod(name: &str) -> Pod {
        let mut pod = ready_pod(name);
        pod.status.as_mut().unwrap().phase = Some("Pending".into());
        pod
    }

    fn workload(pods: &[Arc<Pod>], replicas: i32) -> ScaledWorkload<'_> {
        ScaledWorkload {
            pods,
            replicas,
            observed_replicas: replicas,
            tolerance: TOLERANCE,
            now: at(1000),
        }
    }

    fn readings_by_pod(values: &[i64]) -> ReadingsByPod {
        let reading = |value| PodMetricReading {
            value,
            measured_at: at(990),
            window: Duration::from_secs(15),
        };
        values
            .iter()
            .enumerate()
            .map(|(nth, value)| (format!("web-{nth}"), reading(*value)))
            .collect()
    }

    #[test]
    fn replicas_follow_the_usage_of_pods() {
        let pods = |ready_count: usize, pending_count: usize| -> Vec<Arc<Pod>> {
            let name = |nth: usize| format!("web-{nth}");
            (0..ready_count + pending_count)
                .map(|nth| {
                    Arc::new(if nth < ready_count {
                        ready_pod(&name(nth))
                    } else {
                        pending_pod(&name(nth))
                    })
                })
                .collect()
        };
        // Each case has a name, the pods, their readings in thousandths of a core, and the expected
        // replicas for a target utilization of 50%.
        let cases = [
            ("twice the target", pods(2, 0), vec![100, 100], 4),
            ("half the target", pods(4, 0), vec![25, 25, 25, 25], 2),
            ("within the tolerance", pods(2, 0), vec![54, 54], 2),
            ("one pod is starting, as if idle", pods(2, 1), vec![100, 100], 4),
            ("starting pods turn no direction", pods(1, 3), vec![60], 4),
            ("starting pods do not matter when it shrinks", pods(4, 1), vec![10, 10, 10, 10], 1),
            ("an unmeasured pod counts as used when it shrinks", pods(3, 0), vec![10, 10], 3),
            ("an unmeasured pod counts as idle when it grows", pods(3, 0), vec![200, 200], 8),
        ];
        for (name, pods, values, expected) in cases {
            let target = TargetUsagePerPod::Utilization(
                50,
                resource_requests_by_pod(&pods, "cpu", None).unwrap(),
            );
            let replicas = i32::try_from(pods.len()).unwrap();
            let (proposed, _) = replicas_for_per_pod_metric(
                workload(&pods, replicas),
                &readings_by_pod(&values),
                &target,
                true,
            )
            .unwrap();
            assert_eq!(proposed, expected, "{name}");
        }
    }

    #[test]
    fn usage_is_reported_for_the_measured_pods() {
        let pods = [Arc::new(ready_pod("web-0")), Arc::new(ready_pod("web-1"))];
        let target = TargetUsagePerPod::Utilization(
            50,
            resource_requests_by_pod(&pods, "cpu", None).unwrap(),
        );
        let (_, usage) = replicas_for_per_pod_metric(
            workload(&pods, 2),
            &readings_by_pod(&[30, 61]),
            &target,
            true,
        )
        .unwrap();
        assert_eq!((usage.percent, usage.average), (Some(45), 45));
        let (replicas, usage) = replicas_for_per_pod_metric(
            workload(&pods, 2),
            &readings_by_pod(&[30, 60]),
            &TargetUsagePerPod::Average(15),
            false,
        )
        .unwrap();
        assert_eq!((replicas, usage.percent, usage.average), (6, None, 45));
    }

    #[test]
    fn the_cpu_of_a_starting_pod_does_not_count() {
        let reading = |second| PodMetricReading {
            value: 1,
            measured_at: at(second),
            window: Duration::from_secs(15),
        };
        let mut ready_late = ready_pod("web");
        let set_readiness = |pod: &mut Pod, status: &str, second| {
            let condition = &mut pod.status.as_mut().unwrap().conditions.as_mut().unwrap()[0];
            condition.status = status.into();
            condition.last_transition_time = Some(meta::time(at(second)));
        };
        set_readiness(&mut ready_late, "True", 50);
        let mut failing = ready_late.clone();
        let mut never_ready = ready_late.clone();
        set_readiness(&mut failing, "False", 600);
        set_readiness(&mut never_ready, "False", 10);
        let cases = [
            ("measured while it started", &ready_late, reading(60), 61, true),
            ("measured since", &ready_late, reading(65), 66, false),
            ("running for long", &ready_late, reading(60), 400, false),
            ("it was ready before", &failing, reading(700), 700, false),
            ("it has never been ready", &never_ready, reading(700), 700, true),
        ];
        for (name, pod, reading, now, expected) in cases {
            assert_eq!(may_be_startup_usage(pod, &reading, at(now)), expected, "{name}");
        }
    }

    #[test]
    fn replicas_follow_a_single_number() {
        let pods: Vec<Arc<Pod>> =
            (0..3).map(|nth| Arc::new(ready_pod(&format!("web-{nth}")))).collect();
        for (value, by_value, by_share) in
            [(100, 3, 3), (200, 6, 6), (10, 1, 1), (i64::MAX, i32::MAX, i32::MAX)]
        {
            assert_eq!(
                replicas_for_value_target(workload(&pods, 3), value, 100).unwrap(),
                by_value,
                "{value}"
            );
            assert_eq!(
                replicas_for_average_value_target(workload(&pods, 3), 3 * (value / 3), 33).0,
                by_share,
                "{value}"
            );
        }
        assert_eq!(replicas_for_average_value_target(workload(&pods, 0), 100, 10), (10, 100));
        assert!(replicas_for_value_target(workload(&[], 3), 500, 100).is_err());
    }

    #[test]
    fn requests_are_needed_for_a_utilization() {
        let pods = [Arc::new(ready_pod("web-0"))];
        assert_eq!(resource_requests_by_pod(&pods, "cpu", None).unwrap()["web-0"], 100);
        assert_eq!(resource_requests_by_pod(&pods, "cpu", Some("log")).unwrap()["web-0"], 40);
        let error_for = |resource, container| {
            resource_requests_by_pod(&pods, resource, container).unwrap_err().to_string()
        };
        assert_eq!(
            error_for("memory", None),
            "missing request for memory in container web of Pod web-0"
        );
        assert_eq!(error_for("cpu", Some("x")), "container x not found in Pod web-0");
        let mut pod = ready_pod("web-0");
        pod.spec.as_mut().unwrap().resources = typed(json!({ "requests": { "cpu": "1" } }));
        assert_eq!(pod_resource_request(&pod, "cpu", None).unwrap(), 1000);
        assert!(
            pod_resource_request(&pod, "memory", None)
                .unwrap_err()
                .to_string()
                .starts_with("missing pod-level")
        );
        pod.spec.as_mut().unwrap().containers[0].resources =
            typed(json!({ "requests": { "memory": "5" } }));
        assert_eq!(pod_resource_request(&pod, "memory", None).unwrap(), 5000);
    }
}
