//! Computes the replicas that one metric asks for. Pure.
//!
//! The result is the number of ready pods times the ratio of usage to target. Pods
//! without a reading damp the change: they count as fully used if the number would
//! fall, and as idle if it would rise. So do pods that are not ready yet if it would
//! rise.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use skiff_api::pod::parse_quantity;

use super::error::MetricError::{self, Unusable};
use crate::framework::{meta, pods};

/// Time after its start in which the CPU usage of a pod may come from its start.
const CPU_INITIALIZATION: Duration = Duration::from_secs(300);
/// Time after its start in which a pod that is not ready has never been ready.
const INITIAL_READINESS: Duration = Duration::from_secs(30);

/// Deviations from the target that change nothing, as parts of one.
#[derive(Debug, Clone, Copy)]
pub(super) struct Tolerance {
    /// Below the target.
    pub(super) down: f64,
    /// Above the target.
    pub(super) up: f64,
}

impl Tolerance {
    fn allows(self, ratio: f64) -> bool {
        (1.0 - self.down..=1.0 + self.up).contains(&ratio)
    }
}

/// The scaled object.
#[derive(Debug, Clone, Copy)]
pub(super) struct Workload<'a> {
    /// Its pods, ended ones too.
    pub(super) pods: &'a [Arc<Pod>],
    /// `spec.replicas` of its scale.
    pub(super) replicas: i32,
    /// `status.replicas` of its scale.
    pub(super) observed: i32,
    /// Deviations from a target that change nothing.
    pub(super) tolerance: Tolerance,
    pub(super) now: Timestamp,
}

/// The usage of a pod.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Reading {
    /// The usage in thousandths.
    pub(super) value: i64,
    /// When it was measured.
    pub(super) at: Timestamp,
    /// The time before `at` over which it is the mean.
    pub(super) window: Duration,
}

/// Readings by the name of their pod.
pub(super) type Readings = HashMap<String, Reading>;

/// The target of a metric that is measured per pod, in thousandths.
#[derive(Debug)]
pub(super) enum Goal<'a> {
    /// The mean usage.
    Average(i64),
    /// The usage in percent of the pods' requests, and these by the pod's name.
    Utilization(i32, HashMap<&'a str, i64>),
}

/// The usage of the pods that have a reading and are ready.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Usage {
    /// Usage divided by the target.
    ratio: f64,
    /// Usage in percent of the requests, if the target is.
    pub(super) percent: Option<i32>,
    /// Mean usage in thousandths.
    pub(super) average: i64,
}

impl Goal<'_> {
    fn usage(&self, used: &BTreeMap<&str, i64>) -> Result<Usage, MetricError> {
        let total: f64 = used.values().map(|value| *value as f64).sum();
        let average = (total / used.len() as f64).trunc();
        let (ratio, percent) = match self {
            Self::Average(goal) => (average / *goal as f64, None),
            Self::Utilization(goal, requests) => {
                let requests = used.keys().filter_map(|pod| requests.get(pod));
                let requested: f64 = requests.map(|request| *request as f64).sum();
                if requested <= 0.0 {
                    return Err("no metrics returned matched known pods".into());
                }
                let percent = (total * 100.0 / requested).trunc();
                (percent / f64::from(*goal), Some(percent as i32))
            }
        };
        Ok(Usage { ratio, percent, average: average as i64 })
    }

    /// The usage of a pod that needs no change.
    fn of_pod(&self, pod: &str) -> i64 {
        match self {
            Self::Average(goal) => *goal,
            Self::Utilization(goal, requests) => {
                let request = requests.get(pod).copied().unwrap_or(0) as f64;
                (request * f64::from((*goal).max(100)) / 100.0) as i64
            }
        }
    }
}

/// The part that a pod plays in the computation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PodGroup {
    /// Its reading counts.
    Ready,
    /// It is starting: its reading does not count.
    Unready,
    /// It has no reading.
    Unmeasured,
    /// It has failed or is being deleted.
    Gone,
}

fn group_of(pod: &Pod, reading: Option<&Reading>, is_cpu: bool, now: Timestamp) -> PodGroup {
    let phase = pods::phase(pod);
    if meta::is_deleting(&pod.metadata) || phase == "Failed" {
        return PodGroup::Gone;
    }
    if phase == "Pending" {
        return PodGroup::Unready;
    }
    let Some(reading) = reading else { return PodGroup::Unmeasured };
    if is_cpu && is_starting(pod, reading, now) { PodGroup::Unready } else { PodGroup::Ready }
}

/// Whether the CPU usage may come from the pod's start rather than from its work.
fn is_starting(pod: &Pod, reading: &Reading, now: Timestamp) -> bool {
    let started = pod.status.as_ref().and_then(|status| status.start_time.as_ref());
    let (Some(started), Some(ready)) = (started, pods::condition(pod, "Ready")) else {
        return true;
    };
    let changed = ready.last_transition_time.as_ref().map_or(started.0, |time| time.0);
    let unready = ready.status == "False";
    if skiff_clock::later(started.0, CPU_INITIALIZATION) > now {
        return unready || reading.at < skiff_clock::later(changed, reading.window);
    }
    unready && skiff_clock::later(started.0, INITIAL_READINESS) > changed
}

/// The replicas for a metric that is measured per pod.
pub(super) fn for_pods(
    workload: Workload<'_>,
    readings: &Readings,
    goal: &Goal<'_>,
    is_cpu: bool,
) -> Result<(i32, Usage), MetricError> {
    if workload.pods.is_empty() {
        return Err("no pods returned by selector while calculating replica count".into());
    }
    let mut used: BTreeMap<&str, i64> = BTreeMap::new();
    let mut unready = Vec::new();
    let mut unmeasured = Vec::new();
    for pod in workload.pods {
        let name = meta::name(&pod.metadata);
        let reading = readings.get(name);
        match (group_of(pod, reading, is_cpu, workload.now), reading) {
            (PodGroup::Ready, Some(reading)) => drop(used.insert(name, reading.value)),
            (PodGroup::Unready, _) => unready.push(name),
            (PodGroup::Unmeasured, _) => unmeasured.push(name),
            _ => {}
        }
    }
    if used.is_empty() {
        return Err("did not receive metrics for targeted pods (pods might be unready)".into());
    }
    let usage = goal.usage(&used)?;
    let grows = usage.ratio > 1.0;
    if unmeasured.is_empty() && (unready.is_empty() || !grows) {
        let replicas = round_up(usage.ratio * used.len() as f64);
        let stays = workload.tolerance.allows(usage.ratio);
        return Ok((if stays { workload.replicas } else { replicas }, usage));
    }
    if usage.ratio < 1.0 {
        used.extend(unmeasured.iter().map(|pod| (*pod, goal.of_pod(pod))));
    } else if grows {
        used.extend(unmeasured.iter().chain(&unready).map(|pod| (*pod, 0)));
    }
    let damped = goal.usage(&used)?.ratio;
    let replicas = round_up(damped * used.len() as f64);
    // The pods without a reading may not turn the direction.
    let turns = (usage.ratio < 1.0 && (damped > 1.0 || replicas > workload.replicas))
        || (grows && (damped < 1.0 || replicas < workload.replicas));
    let stays = turns || workload.tolerance.allows(damped);
    Ok((if stays { workload.replicas } else { replicas }, usage))
}

/// The replicas for a metric that is one number, whose target is a number as well.
pub(super) fn for_value(workload: Workload<'_>, value: i64, goal: i64) -> Result<i32, MetricError> {
    let ratio = value as f64 / goal as f64;
    if workload.tolerance.allows(ratio) {
        return Ok(workload.replicas);
    }
    if workload.pods.is_empty() {
        return Err("unable to calculate ready pods: no pods returned by selector while \
                    calculating replica count"
            .into());
    }
    let is_ready = |pod: &&Arc<Pod>| pods::phase(pod) == "Running" && pods::is_ready(pod);
    Ok(round_up(ratio * workload.pods.iter().filter(is_ready).count() as f64))
}

/// The replicas for a metric that is one number, whose target is a share per pod; and
/// the present share.
pub(super) fn for_share(workload: Workload<'_>, value: i64, goal: i64) -> (i32, i64) {
    let value = value as f64;
    let observed = f64::from(workload.observed.max(1));
    let stays = workload.tolerance.allows(value / (goal as f64 * observed));
    let replicas = if stays { workload.observed.max(1) } else { round_up(value / goal as f64) };
    (replicas, (value / observed).ceil() as i64)
}

/// The requests of the pods, or of one container of each, in thousandths.
pub(super) fn requests<'a>(
    pods: &'a [Arc<Pod>],
    resource: &str,
    container: Option<&str>,
) -> Result<HashMap<&'a str, i64>, MetricError> {
    pods.iter()
        .map(|pod| Ok((meta::name(&pod.metadata), request(pod, resource, container)?)))
        .collect()
}

fn request(pod: &Pod, resource: &str, container: Option<&str>) -> Result<i64, MetricError> {
    type Requests = BTreeMap<String, Quantity>;
    let name = meta::name(&pod.metadata);
    let amount =
        |requests: Option<&Requests>| Some(parse_quantity(requests?.get(resource)?)?.millis());
    let Some(spec) = &pod.spec else { return Ok(0) };
    let whole = spec.resources.as_ref().and_then(|resources| resources.requests.as_ref());
    if let (None, Some(amount)) = (container, amount(whole)) {
        return Ok(amount);
    }
    // With requests of the whole pod, containers need none of their own.
    let is_optional = container.is_none() && whole.is_some_and(|whole| !whole.is_empty());
    let sidecars = spec.init_containers.iter().flatten().filter(|one| pods::is_sidecar(one));
    let all = spec.containers.iter().chain(sidecars);
    let counted: Vec<_> = all.filter(|one| container.is_none_or(|name| one.name == name)).collect();
    if let (Some(container), true) = (container, counted.is_empty()) {
        return Err(Unusable(format!("container {container} not found in Pod {name}")));
    }
    let mut total = 0_i64;
    for one in counted {
        let requests = one.resources.as_ref().and_then(|resources| resources.requests.as_ref());
        let amount = amount(requests).or(is_optional.then_some(0)).ok_or_else(|| {
            Unusable(format!(
                "missing request for {resource} in container {} of Pod {name}",
                one.name
            ))
        })?;
        total = total.saturating_add(amount);
    }
    if is_optional && total == 0 {
        return Err(Unusable(format!("missing pod-level request for {resource} in Pod {name}")));
    }
    Ok(total)
}

/// The next whole number; the greatest one if it does not fit.
fn round_up(replicas: f64) -> i32 {
    replicas.ceil() as i32
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing;
    use crate::testing::{at, typed};

    const TOLERANCE: Tolerance = Tolerance { down: 0.1, up: 0.1 };

    /// A pod that requests 100m of CPU and has been ready since second 0.
    fn ready(name: &str) -> Pod {
        let mut pod = testing::ready_pod(name, at(0));
        pod.status.as_mut().unwrap().start_time = Some(meta::time(at(0)));
        pod.spec = typed(json!({ "containers": [
            { "name": "web", "resources": { "requests": { "cpu": "60m" } } },
            { "name": "log", "resources": { "requests": { "cpu": "40m" } } },
        ] }));
        pod
    }

    fn pending(name: &str) -> Pod {
        let mut pod = ready(name);
        pod.status.as_mut().unwrap().phase = Some("Pending".into());
        pod
    }

    fn workload(pods: &[Arc<Pod>], replicas: i32) -> Workload<'_> {
        Workload { pods, replicas, observed: replicas, tolerance: TOLERANCE, now: at(1000) }
    }

    fn readings(values: &[i64]) -> Readings {
        let reading = |value| Reading { value, at: at(990), window: Duration::from_secs(15) };
        values
            .iter()
            .enumerate()
            .map(|(nth, value)| (format!("web-{nth}"), reading(*value)))
            .collect()
    }

    #[test]
    fn replicas_follow_the_usage_of_pods() {
        let pods = |ready_: usize, pending_: usize| -> Vec<Arc<Pod>> {
            let name = |nth: usize| format!("web-{nth}");
            (0..ready_ + pending_)
                .map(|nth| {
                    Arc::new(if nth < ready_ { ready(&name(nth)) } else { pending(&name(nth)) })
                })
                .collect()
        };
        // Pods, readings in thousandths of a core, and the replicas for 50%.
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
            let goal = Goal::Utilization(50, requests(&pods, "cpu", None).unwrap());
            let replicas = i32::try_from(pods.len()).unwrap();
            let (proposed, _) =
                for_pods(workload(&pods, replicas), &readings(&values), &goal, true).unwrap();
            assert_eq!(proposed, expected, "{name}");
        }
    }

    #[test]
    fn usage_is_reported_for_the_measured_pods() {
        let pods = [Arc::new(ready("web-0")), Arc::new(ready("web-1"))];
        let goal = Goal::Utilization(50, requests(&pods, "cpu", None).unwrap());
        let (_, usage) = for_pods(workload(&pods, 2), &readings(&[30, 61]), &goal, true).unwrap();
        assert_eq!((usage.percent, usage.average), (Some(45), 45));
        let (replicas, usage) =
            for_pods(workload(&pods, 2), &readings(&[30, 60]), &Goal::Average(15), false).unwrap();
        assert_eq!((replicas, usage.percent, usage.average), (6, None, 45));
    }

    #[test]
    fn the_cpu_of_a_starting_pod_does_not_count() {
        let reading =
            |second| Reading { value: 1, at: at(second), window: Duration::from_secs(15) };
        let mut late = ready("web");
        let ready_at = |pod: &mut Pod, status: &str, second| {
            let condition = &mut pod.status.as_mut().unwrap().conditions.as_mut().unwrap()[0];
            condition.status = status.into();
            condition.last_transition_time = Some(meta::time(at(second)));
        };
        ready_at(&mut late, "True", 50);
        let mut failing = late.clone();
        let mut never = late.clone();
        ready_at(&mut failing, "False", 600);
        ready_at(&mut never, "False", 10);
        let cases = [
            ("measured while it started", &late, reading(60), 61, true),
            ("measured since", &late, reading(65), 66, false),
            ("running for long", &late, reading(60), 400, false),
            ("it was ready before", &failing, reading(700), 700, false),
            ("it has never been ready", &never, reading(700), 700, true),
        ];
        for (name, pod, reading, now, expected) in cases {
            assert_eq!(is_starting(pod, &reading, at(now)), expected, "{name}");
        }
    }

    #[test]
    fn replicas_follow_a_single_number() {
        let pods: Vec<Arc<Pod>> =
            (0..3).map(|nth| Arc::new(ready(&format!("web-{nth}")))).collect();
        for (value, by_value, by_share) in
            [(100, 3, 3), (200, 6, 6), (10, 1, 1), (i64::MAX, i32::MAX, i32::MAX)]
        {
            assert_eq!(for_value(workload(&pods, 3), value, 100).unwrap(), by_value, "{value}");
            assert_eq!(for_share(workload(&pods, 3), 3 * (value / 3), 33).0, by_share, "{value}");
        }
        assert_eq!(for_share(workload(&pods, 0), 100, 10), (10, 100));
        assert!(for_value(workload(&[], 3), 500, 100).is_err());
    }

    #[test]
    fn requests_are_needed_for_a_utilization() {
        let pods = [Arc::new(ready("web-0"))];
        assert_eq!(requests(&pods, "cpu", None).unwrap()["web-0"], 100);
        assert_eq!(requests(&pods, "cpu", Some("log")).unwrap()["web-0"], 40);
        let refused =
            |resource, container| requests(&pods, resource, container).unwrap_err().to_string();
        assert_eq!(
            refused("memory", None),
            "missing request for memory in container web of Pod web-0"
        );
        assert_eq!(refused("cpu", Some("x")), "container x not found in Pod web-0");
        let mut whole = ready("web-0");
        whole.spec.as_mut().unwrap().resources = typed(json!({ "requests": { "cpu": "1" } }));
        assert_eq!(request(&whole, "cpu", None).unwrap(), 1000);
        assert!(
            request(&whole, "memory", None)
                .unwrap_err()
                .to_string()
                .starts_with("missing pod-level")
        );
        whole.spec.as_mut().unwrap().containers[0].resources =
            typed(json!({ "requests": { "memory": "5" } }));
        assert_eq!(request(&whole, "memory", None).unwrap(), 5000);
    }
}
