//! Reads the numbers that a rollout needs from Deployments and ReplicaSets.
//!
//! Most of these fields are optional, and `maxSurge` and `maxUnavailable` can be percentages. The
//! functions in this file apply the defaults and convert the percentages, so that the rest of the
//! controller can work with plain numbers of pods.

use std::time::Duration;

use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet};
use k8s_openapi::api::core::v1::PodTemplateSpec;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

/// Returns the Deployment's `spec.replicas`, which is 1 by default.
pub(crate) fn desired_pod_count(deployment: &Deployment) -> i32 {
    deployment.spec.as_ref().and_then(|spec| spec.replicas).unwrap_or(1)
}

/// Returns the Deployment's current pod template.
pub(crate) fn template(deployment: &Deployment) -> Option<&PodTemplateSpec> {
    deployment.spec.as_ref().map(|spec| &spec.template)
}

/// Returns how many seconds a pod must be ready before it counts as available. Zero is returned as
/// `None`.
pub(crate) fn min_ready_seconds(deployment: &Deployment) -> Option<i32> {
    deployment.spec.as_ref().and_then(|spec| spec.min_ready_seconds).filter(|seconds| *seconds != 0)
}

/// Returns the ReplicaSet's `minReadySeconds`. Zero is returned as `None`, as for a Deployment.
pub(crate) fn replica_set_min_ready_seconds(replica_set: &ReplicaSet) -> Option<i32> {
    replica_set.spec.as_ref()?.min_ready_seconds.filter(|seconds| *seconds != 0)
}

/// Returns true if a user has paused the Deployment's rollout.
pub(crate) fn is_paused(deployment: &Deployment) -> bool {
    deployment.spec.as_ref().and_then(|spec| spec.paused).unwrap_or(false)
}

/// Returns true if the Deployment has the strategy `Recreate`, in which all old pods must stop
/// before new pods are created.
pub(crate) fn uses_recreate_strategy(deployment: &Deployment) -> bool {
    let strategy = deployment.spec.as_ref().and_then(|spec| spec.strategy.as_ref());
    strategy.and_then(|strategy| strategy.type_.as_deref()) == Some("Recreate")
}

/// Returns how long a rollout may go without progress before it counts as stalled. `None` means
/// that there is no limit.
pub(crate) fn progress_deadline(deployment: &Deployment) -> Option<Duration> {
    let seconds = deployment.spec.as_ref()?.progress_deadline_seconds?;
    // In Kubernetes, the largest possible value means that there is no deadline.
    if seconds == i32::MAX {
        return None;
    }
    Some(Duration::from_secs(u64::try_from(seconds).unwrap_or(0)))
}

/// Returns how many pods the Deployment may have in addition to `spec.replicas` during a rollout.
pub(crate) fn max_surge(deployment: &Deployment) -> i32 {
    if uses_recreate_strategy(deployment) {
        return 0;
    }
    rolling_update_limits(deployment).surge
}

/// Returns the maximum number of pods during a rollout, which is `spec.replicas` plus `maxSurge`.
pub(crate) fn max_total_pod_count(deployment: &Deployment) -> i32 {
    desired_pod_count(deployment).saturating_add(max_surge(deployment))
}

/// Returns how many of the Deployment's desired pods may be unavailable during a rollout.
pub(crate) fn max_unavailable(deployment: &Deployment) -> i32 {
    let desired = desired_pod_count(deployment);
    if uses_recreate_strategy(deployment) || desired == 0 {
        return 0;
    }
    rolling_update_limits(deployment).unavailable.min(desired)
}

/// The `maxSurge` and `maxUnavailable` of a rolling update, as numbers of pods.
struct MaxSurgeAndMaxUnavailable {
    surge: i32,
    unavailable: i32,
}

/// Converts the Deployment's `maxSurge` and `maxUnavailable` to numbers of pods.
fn rolling_update_limits(deployment: &Deployment) -> MaxSurgeAndMaxUnavailable {
    let strategy = deployment.spec.as_ref().and_then(|spec| spec.strategy.as_ref());
    let rolling_update = strategy.and_then(|strategy| strategy.rolling_update.as_ref());
    let surge_setting = rolling_update.and_then(|update| update.max_surge.as_ref());
    let unavailable_setting = rolling_update.and_then(|update| update.max_unavailable.as_ref());

    // Percentages are rounded in the direction that keeps more pods running.
    let default = IntOrString::String("25%".into());
    let desired = desired_pod_count(deployment);
    let surge = resolve_int_or_percent(surge_setting.unwrap_or(&default), desired, Rounding::Up);
    let unavailable =
        resolve_int_or_percent(unavailable_setting.unwrap_or(&default), desired, Rounding::Down);

    // If both limits were zero, the rollout could neither add nor remove a pod. In that case, allow
    // one unavailable pod.
    if surge == 0 && unavailable == 0 {
        return MaxSurgeAndMaxUnavailable { surge: 0, unavailable: 1 };
    }
    MaxSurgeAndMaxUnavailable { surge, unavailable }
}

/// The direction in which a percentage is rounded to a whole number of pods.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Rounding {
    /// Round up to the next whole number of pods.
    Up,
    /// Round down to the previous whole number of pods.
    Down,
}

/// Converts `value` to a number of pods. The value is either a number, or a percentage of `total`,
/// such as `25%`. The API server's validation rejects any other text, and here such a text counts
/// as zero.
pub(crate) fn resolve_int_or_percent(value: &IntOrString, total: i32, rounding: Rounding) -> i32 {
    match value {
        IntOrString::Int(number) => *number,
        IntOrString::String(text) => {
            let digits = text.strip_suffix('%');
            let percent: i64 = digits.and_then(|digits| digits.parse().ok()).unwrap_or(0);
            let hundredths = percent.saturating_mul(i64::from(total));
            let pods = match rounding {
                Rounding::Up => hundredths.saturating_add(99) / 100,
                Rounding::Down => hundredths / 100,
            };
            i32::try_from(pods).unwrap_or(i32::MAX)
        }
    }
}

/// Adds up numbers of pods. The sum stops at the limits of `i32` instead of overflowing.
pub(crate) fn saturating_sum(numbers: impl Iterator<Item = i32>) -> i32 {
    numbers.fold(0, i32::saturating_add)
}

/// Returns the ReplicaSet's *size*, which is the number of pods that its `spec.replicas` requests.
pub(crate) fn replica_set_size(replica_set: &ReplicaSet) -> i32 {
    replica_set.spec.as_ref().and_then(|spec| spec.replicas).unwrap_or(1)
}

/// Returns the number of pods that the ReplicaSet has according to its status. Terminating and
/// finished pods do not count.
pub(crate) fn live_pod_count(replica_set: &ReplicaSet) -> i32 {
    replica_set.status.as_ref().map_or(0, |status| status.replicas)
}

/// Returns the number of ready pods in the ReplicaSet's status.
pub(crate) fn ready_pod_count(replica_set: &ReplicaSet) -> i32 {
    replica_set.status.as_ref().and_then(|status| status.ready_replicas).unwrap_or(0)
}

/// Returns the number of terminating pods in the ReplicaSet's status.
pub(crate) fn terminating_pod_count(replica_set: &ReplicaSet) -> i32 {
    replica_set.status.as_ref().and_then(|status| status.terminating_replicas).unwrap_or(0)
}

/// Returns the number of available pods in the ReplicaSet's status.
pub(crate) fn available_pod_count(replica_set: &ReplicaSet) -> i32 {
    replica_set.status.as_ref().and_then(|status| status.available_replicas).unwrap_or(0)
}

/// Returns the number of *serving* pods. A pod is serving if it is available and the ReplicaSet
/// will keep it.
///
/// Just after a ReplicaSet is scaled down, its status still counts the pods that are about to be
/// deleted. The result is therefore never larger than the ReplicaSet's size.
pub(crate) fn serving_pod_count(replica_set: &ReplicaSet) -> i32 {
    available_pod_count(replica_set).min(replica_set_size(replica_set))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workloads::deployment::fixtures::{deployment_with_strategy, rolling_deployment};

    #[test]
    fn surge_rounds_up_and_unavailable_down() {
        let number = IntOrString::Int;
        let percent = |text: &str| IntOrString::String(text.into());
        let cases = [
            ("defaults of 4", 4, percent("25%"), percent("25%"), (1, 1)),
            ("defaults of 3", 3, percent("25%"), percent("25%"), (1, 0)),
            ("defaults of 1", 1, percent("25%"), percent("25%"), (1, 0)),
            ("numbers", 10, number(3), number(2), (3, 2)),
            ("both zero", 10, number(0), number(0), (0, 1)),
            ("zero after rounding", 3, number(0), percent("10%"), (0, 1)),
            ("unavailable above replicas", 2, number(1), number(5), (1, 2)),
            ("no replicas", 0, percent("25%"), percent("25%"), (0, 0)),
        ];
        for (name, replicas, surge, unavailable, expected) in cases {
            let deployment = rolling_deployment(replicas, "web:1", surge, unavailable);
            assert_eq!((max_surge(&deployment), max_unavailable(&deployment)), expected, "{name}");
        }
        let recreate = deployment_with_strategy(4, "web:1", "Recreate");
        assert_eq!((max_surge(&recreate), max_unavailable(&recreate)), (0, 0));
    }
}
