//! Limits how fast an autoscaler changes the number of replicas. Pure.
//!
//! A stabilization window defers to earlier recommendations, and policies limit the
//! change within a period. Both need the recent past, which is kept in memory: after
//! a restart the first recommendation is the present number, so that nothing is
//! scaled down before the window is over.

use std::time::Duration;

use k8s_openapi::api::autoscaling::v2::{
    HPAScalingPolicy, HPAScalingRules, HorizontalPodAutoscalerBehavior,
};
use skiff_api::reasons;
use tokio::time::Instant;

use crate::framework::meta;

/// Stabilization window for scaling down, unless the autoscaler sets one.
const SCALE_DOWN_WINDOW: Duration = Duration::from_secs(300);
/// The longest stabilization window and the longest period that the API accepts.
const LONGEST: Duration = Duration::from_secs(3600);

/// Recent recommendations and changes of one autoscaler.
#[derive(Debug)]
pub(super) struct History {
    recommendations: Vec<(Instant, i32)>,
    changes: Vec<(Instant, i32)>,
}

/// The limits of one autoscaler.
#[derive(Debug, Clone, Copy)]
pub(super) struct Limits<'a> {
    /// `spec.minReplicas`.
    pub(super) min: i32,
    /// `spec.maxReplicas`.
    pub(super) max: i32,
    /// `spec.behavior`.
    pub(super) behavior: Option<&'a HorizontalPodAutoscalerBehavior>,
}

/// A number of replicas within the limits.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Limited {
    pub(super) replicas: i32,
    /// Reason and message of the condition `AbleToScale`.
    pub(super) able: (&'static str, &'static str),
    /// Whether a limit changed the number: status of the condition `ScalingLimited`.
    pub(super) is_limited: bool,
    /// Reason and message of that condition.
    pub(super) limit: (&'static str, &'static str),
}

const READY: (&str, &str) = ("ReadyForNewScale", "recommended size matches current size");
const LOWEST: (&str, &str) = (
    "ScaleUpStabilized",
    "recent recommendations were lower than current one, applying the lowest recent recommendation",
);
const HIGHEST: (&str, &str) = (
    "ScaleDownStabilized",
    "recent recommendations were higher than current one, applying the highest recent recommendation",
);
const WITHIN: (&str, &str) =
    ("DesiredWithinRange", "the desired count is within the acceptable range");
const TOO_MANY: (&str, &str) = (
    reasons::TOO_MANY_REPLICAS,
    "the desired replica count is more than the maximum replica count",
);
const TOO_FEW: (&str, &str) =
    ("TooFewReplicas", "the desired replica count is less than the minimum replica count");
const TOO_FAST_UP: (&str, &str) =
    ("ScaleUpLimit", "the desired replica count is increasing faster than the maximum scale rate");
const TOO_FAST_DOWN: (&str, &str) = (
    "ScaleDownLimit",
    "the desired replica count is decreasing faster than the maximum scale rate",
);

impl History {
    /// The past of an autoscaler whose target has `current` replicas.
    pub(super) fn new(current: i32, now: Instant) -> Self {
        Self { recommendations: vec![(now, current)], changes: Vec::new() }
    }

    /// Remembers that the number of replicas was changed.
    pub(super) fn changed(&mut self, from: i32, to: i32, now: Instant) {
        self.changes.retain(|(at, _)| now.duration_since(*at) < LONGEST);
        self.changes.push((now, to.saturating_sub(from)));
    }

    /// Brings the `desired` number of replicas within the limits.
    pub(super) fn limit(
        &mut self,
        limits: Limits<'_>,
        current: i32,
        desired: i32,
        now: Instant,
    ) -> Limited {
        let stable = self.stabilize(limits.behavior, current, desired, now);
        let able = match stable {
            _ if stable == desired => READY,
            _ if limits.behavior.is_some() && desired >= current => LOWEST,
            _ => HIGHEST,
        };
        let least = limits.min;
        let below = TOO_FEW;
        let (least, below) = match limits.behavior.and_then(|rules| rules.scale_down.as_ref()) {
            Some(rules) if stable < current => {
                let slowest = self.lowest(rules, current, now).min(current);
                if slowest > least { (slowest, TOO_FAST_DOWN) } else { (least, below) }
            }
            _ => (least, below),
        };
        let fastest = match limits.behavior.and_then(|rules| rules.scale_up.as_ref()) {
            Some(rules) => self.highest(rules, current, now).max(current),
            None => current.saturating_mul(2).max(4),
        };
        let (most, above) =
            if limits.max > fastest { (fastest, TOO_FAST_UP) } else { (limits.max, TOO_MANY) };
        let (replicas, limit) = match stable {
            _ if stable < least => (least, below),
            _ if stable > most => (most, above),
            _ => (stable, WITHIN),
        };
        Limited { replicas, able, is_limited: replicas != stable, limit }
    }

    /// The number that the recommendations within the stabilization windows allow.
    fn stabilize(
        &mut self,
        behavior: Option<&HorizontalPodAutoscalerBehavior>,
        current: i32,
        desired: i32,
        now: Instant,
    ) -> i32 {
        let window = |rules: Option<&HPAScalingRules>, default| {
            let seconds = rules.and_then(|rules| rules.stabilization_window_seconds);
            seconds.map_or(default, meta::seconds)
        };
        let up = window(behavior.and_then(|rules| rules.scale_up.as_ref()), Duration::ZERO);
        let down = window(behavior.and_then(|rules| rules.scale_down.as_ref()), SCALE_DOWN_WINDOW);
        self.recommendations.retain(|(at, _)| now.duration_since(*at) < LONGEST);
        let within = |window: Duration| {
            let recent =
                self.recommendations.iter().filter(move |(at, _)| now.duration_since(*at) < window);
            recent.map(|(_, replicas)| *replicas)
        };
        let lowest = within(up).fold(desired, i32::min);
        let highest = within(down).fold(desired, i32::max);
        self.recommendations.push((now, desired));
        // Without a behaviour only scaling down is stabilized, also after the limit on
        // scaling up has cut an earlier recommendation.
        if behavior.is_none() { highest } else { current.clamp(lowest, highest) }
    }

    /// The most replicas that the policies allow.
    fn highest(&self, rules: &HPAScalingRules, current: i32, now: Instant) -> i32 {
        let allowed = |policy: &HPAScalingPolicy| {
            let start = self.start_of_period(policy, current, now);
            match policy.type_.as_str() {
                "Percent" => {
                    (f64::from(start) * (1.0 + f64::from(policy.value) / 100.0)).ceil() as i32
                }
                _ => start.saturating_add(policy.value),
            }
        };
        let allowed = rules.policies.iter().flatten().map(allowed);
        match rules.select_policy.as_deref() {
            Some("Disabled") => None,
            Some("Min") => allowed.min(),
            _ => allowed.max(),
        }
        .unwrap_or(current)
    }

    /// The fewest replicas that the policies allow.
    fn lowest(&self, rules: &HPAScalingRules, current: i32, now: Instant) -> i32 {
        let allowed = |policy: &HPAScalingPolicy| {
            let start = self.start_of_period(policy, current, now);
            match policy.type_.as_str() {
                "Percent" => (f64::from(start) * (1.0 - f64::from(policy.value) / 100.0)) as i32,
                _ => start.saturating_sub(policy.value),
            }
        };
        let allowed = rules.policies.iter().flatten().map(allowed);
        match rules.select_policy.as_deref() {
            Some("Disabled") => None,
            Some("Min") => allowed.max(),
            _ => allowed.min(),
        }
        .unwrap_or(current)
    }

    /// The number of replicas when the policy's period began.
    fn start_of_period(&self, policy: &HPAScalingPolicy, current: i32, now: Instant) -> i32 {
        let period = meta::seconds(policy.period_seconds);
        let recent = self.changes.iter().filter(|(at, _)| now.duration_since(*at) < period);
        recent.fold(current, |replicas, (_, change)| replicas.saturating_sub(*change))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn behavior(value: Value) -> HorizontalPodAutoscalerBehavior {
        serde_json::from_value(value).unwrap()
    }

    fn policy(type_: &str, value: i32, period: i32) -> Value {
        json!({ "type": type_, "value": value, "periodSeconds": period })
    }

    /// An autoscaler whose recommendations are applied every 15 seconds. Returns the
    /// replicas and the reason of their limit.
    fn run(
        behavior: Option<&HorizontalPodAutoscalerBehavior>,
        start: i32,
        desired: &[i32],
    ) -> Vec<(i32, &'static str)> {
        let limits = Limits { min: 1, max: 20, behavior };
        let mut now = Instant::now();
        let mut history = History::new(start, now);
        let mut current = start;
        let mut step = |desired: &i32| {
            now += Duration::from_secs(15);
            let limited = history.limit(limits, current, *desired, now);
            if limited.replicas != current {
                history.changed(current, limited.replicas, now);
                current = limited.replicas;
            }
            let reason = if limited.able == READY { limited.limit.0 } else { limited.able.0 };
            (current, reason)
        };
        desired.iter().map(&mut step).collect()
    }

    #[tokio::test]
    async fn the_usual_limits() {
        let expected = [
            (4, "ScaleUpLimit"),
            (8, "ScaleUpLimit"),
            (16, "ScaleUpLimit"),
            (20, "TooManyReplicas"),
            (20, "ScaleDownStabilized"),
        ];
        assert_eq!(run(None, 1, &[30, 30, 30, 30, 2]), expected);
        let mut low = vec![2; 22];
        low[0] = 9;
        let steps = run(None, 9, &low);
        assert_eq!((steps[19].0, steps[21]), (9, (2, "DesiredWithinRange")), "after 5 minutes");
        assert_eq!(run(None, 1, &[0]), [(1, "ScaleDownStabilized")]);
    }

    #[tokio::test]
    async fn policies_limit_the_change_per_period() {
        let up = behavior(json!({
            "scaleUp": { "policies": [policy("Pods", 2, 30), policy("Percent", 50, 30)],
                "selectPolicy": "Max" },
            "scaleDown": { "policies": [policy("Percent", 100, 15)], "stabilizationWindowSeconds": 0 },
        }));
        let expected = [
            (3, "ScaleUpLimit"),
            (3, "ScaleUpLimit"),
            (5, "ScaleUpLimit"),
            (1, "DesiredWithinRange"),
        ];
        assert_eq!(run(Some(&up), 1, &[9, 9, 9, 1]), expected);

        let down = |select: &str| {
            behavior(json!({
                "scaleUp": { "policies": [policy("Pods", 4, 15)] },
                "scaleDown": { "policies": [policy("Pods", 1, 15), policy("Percent", 50, 15)],
                    "selectPolicy": select, "stabilizationWindowSeconds": 0 },
            }))
        };
        let replicas = |select| -> Vec<i32> {
            run(Some(&down(select)), 16, &[1, 1, 1])
                .into_iter()
                .map(|(replicas, _)| replicas)
                .collect()
        };
        assert_eq!(replicas("Max"), [8, 4, 2]);
        assert_eq!(replicas("Min"), [15, 14, 13]);
        assert_eq!(replicas("Disabled"), [16, 16, 16]);
    }

    #[tokio::test]
    async fn windows_defer_to_earlier_recommendations() {
        let rules = behavior(json!({
            "scaleUp": { "policies": [policy("Percent", 900, 15)], "stabilizationWindowSeconds": 20 },
            "scaleDown": { "policies": [policy("Percent", 100, 15)], "stabilizationWindowSeconds": 40 },
        }));
        let expected = [
            (2, "ScaleUpStabilized"),
            (5, "ScaleUpStabilized"),
            (5, "ScaleDownStabilized"),
            (5, "ScaleDownStabilized"),
            (3, "ScaleDownStabilized"),
        ];
        assert_eq!(run(Some(&rules), 2, &[5, 7, 1, 3, 1]), expected);
    }
}
