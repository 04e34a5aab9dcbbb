//! Numbers from a Deployment's spec: replicas, surge, unavailable pods, deadline.

use std::time::Duration;

use k8s_openapi::api::apps::v1::{Deployment, DeploymentSpec, ReplicaSet};
use k8s_openapi::api::core::v1::PodTemplateSpec;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

/// Number of pods that the Deployment wants.
pub(crate) fn replicas(deployment: &Deployment) -> i32 {
    deployment.spec.as_ref().and_then(|spec| spec.replicas).unwrap_or(1)
}

pub(crate) fn template(deployment: &Deployment) -> Option<&PodTemplateSpec> {
    deployment.spec.as_ref().map(|spec| &spec.template)
}

/// Time for which a pod must be ready to be available.
pub(crate) fn min_ready_seconds(deployment: &Deployment) -> Option<i32> {
    deployment.spec.as_ref().and_then(|spec| spec.min_ready_seconds).filter(|seconds| *seconds != 0)
}

pub(crate) fn is_paused(deployment: &Deployment) -> bool {
    deployment.spec.as_ref().and_then(|spec| spec.paused).unwrap_or(false)
}

/// Whether all old pods must be gone before new ones come.
pub(crate) fn is_recreate(deployment: &Deployment) -> bool {
    let strategy = deployment.spec.as_ref().and_then(|spec| spec.strategy.as_ref());
    strategy.and_then(|strategy| strategy.type_.as_deref()) == Some("Recreate")
}

/// Longest time that a rollout may take without progress; `None` is no limit.
pub(crate) fn progress_deadline(deployment: &Deployment) -> Option<Duration> {
    let seconds = deployment.spec.as_ref()?.progress_deadline_seconds?;
    // The largest value is how upstream spells "no deadline".
    (seconds != i32::MAX).then(|| Duration::from_secs(u64::try_from(seconds).unwrap_or(0)))
}

/// Number of pods allowed beyond `replicas` during a rollout.
pub(crate) fn max_surge(deployment: &Deployment) -> i32 {
    if is_recreate(deployment) { 0 } else { fenceposts(deployment).surge }
}

/// Number of `replicas` that may be unavailable during a rollout.
pub(crate) fn max_unavailable(deployment: &Deployment) -> i32 {
    let replicas = replicas(deployment);
    if is_recreate(deployment) || replicas == 0 {
        0
    } else {
        fenceposts(deployment).unavailable.min(replicas)
    }
}

struct Fenceposts {
    surge: i32,
    unavailable: i32,
}

/// Both bounds in pods. Surge rounds up and unavailable down. If both are zero, one
/// pod may be unavailable; otherwise the rollout could never begin.
fn fenceposts(deployment: &Deployment) -> Fenceposts {
    let spec: Option<&DeploymentSpec> = deployment.spec.as_ref();
    let rolling = spec
        .and_then(|spec| spec.strategy.as_ref())
        .and_then(|strategy| strategy.rolling_update.as_ref());
    let quarter = IntOrString::String("25%".into());
    let of = replicas(deployment);
    let surge = rolling.and_then(|rolling| rolling.max_surge.as_ref()).unwrap_or(&quarter);
    let unavailable =
        rolling.and_then(|rolling| rolling.max_unavailable.as_ref()).unwrap_or(&quarter);
    let surge = scaled(surge, of, Rounding::Up);
    let unavailable = scaled(unavailable, of, Rounding::Down);
    if surge == 0 && unavailable == 0 {
        return Fenceposts { surge: 0, unavailable: 1 };
    }
    Fenceposts { surge, unavailable }
}

/// Rounding of a percentage of pods.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Rounding {
    /// To more pods.
    Up,
    /// To fewer pods.
    Down,
}

/// An absolute number, or a percentage `of` a number of pods. Validation rejects
/// everything else; an unreadable value counts as zero.
pub(crate) fn scaled(value: &IntOrString, of: i32, rounding: Rounding) -> i32 {
    match value {
        IntOrString::Int(number) => *number,
        IntOrString::String(text) => {
            let percent: i64 =
                text.strip_suffix('%').and_then(|digits| digits.parse().ok()).unwrap_or(0);
            let product = percent.saturating_mul(i64::from(of));
            let pods = match rounding {
                Rounding::Up => product.saturating_add(99) / 100,
                Rounding::Down => product / 100,
            };
            i32::try_from(pods).unwrap_or(i32::MAX)
        }
    }
}

/// The saturating sum of numbers of pods.
pub(crate) fn sum(numbers: impl Iterator<Item = i32>) -> i32 {
    numbers.fold(0, i32::saturating_add)
}

/// Number of pods in a set's spec.
pub(crate) fn size(set: &ReplicaSet) -> i32 {
    set.spec.as_ref().and_then(|spec| spec.replicas).unwrap_or(1)
}

/// Number of pods that a set has.
pub(crate) fn actual(set: &ReplicaSet) -> i32 {
    set.status.as_ref().map_or(0, |status| status.replicas)
}

/// Number of available pods in a set's status.
pub(crate) fn available(set: &ReplicaSet) -> i32 {
    set.status.as_ref().and_then(|status| status.available_replicas).unwrap_or(0)
}

/// Number of available pods that will stay: after a resize the status is old, and
/// the pods beyond the new size are about to be deleted.
pub(crate) fn serving(set: &ReplicaSet) -> i32 {
    available(set).min(size(set))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workloads::deployment::fixtures::{rolling, with_strategy};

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
            let deployment = rolling(replicas, "web:1", surge, unavailable);
            assert_eq!((max_surge(&deployment), max_unavailable(&deployment)), expected, "{name}");
        }
        let recreate = with_strategy(4, "web:1", "Recreate");
        assert_eq!((max_surge(&recreate), max_unavailable(&recreate)), (0, 0));
    }
}
