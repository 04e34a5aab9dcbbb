//! Limits how fast an autoscaler changes the number of replicas. This module does no I/O.
//!
//! There are two kinds of limits. A stabilization window takes earlier recommendations into
//! account. A scaling policy limits the change within a period.
//!
//! Both limits need the recent history, which is kept only in memory. After a restart, the current
//! number of replicas counts as the first recommendation, so that nothing is scaled down before the
//! stabilization window is over.

use std::time::Duration;

use k8s_openapi::api::autoscaling::v2::{
    HPAScalingPolicy, HPAScalingRules, HorizontalPodAutoscalerBehavior,
};
use skiff_api::reasons;
use tokio::time::Instant;

use crate::framework::meta;

/// The stabilization window for scaling down, if the autoscaler does not specify a window.
const DEFAULT_SCALE_DOWN_WINDOW: Duration = Duration::from_secs(300);
/// The time that the history keeps an entry. The API rejects a stabilization window or policy
/// period that is longer.
const HISTORY_RETENTION: Duration = Duration::from_secs(3600);

/// The recent recommendations of one autoscaler, and its recent changes of the replica count.
#[derive(Debug)]
pub(super) struct ScalingHistory {
    /// The time of each recommendation, and the recommended number of replicas.
    recommendations: Vec<(Instant, i32)>,
    /// The time of each change, and the number of added replicas (negative if replicas were
    /// removed).
    changes: Vec<(Instant, i32)>,
}

/// The fields of an autoscaler's spec that limit the number of replicas.
#[derive(Debug, Clone, Copy)]
pub(super) struct ScalingLimits<'a> {
    /// The autoscaler's `spec.minReplicas`.
    pub(super) min: i32,
    /// The autoscaler's `spec.maxReplicas`.
    pub(super) max: i32,
    /// The autoscaler's `spec.behavior`, which contains the stabilization windows and policies.
    pub(super) behavior: Option<&'a HorizontalPodAutoscalerBehavior>,
}

/// The number of replicas after all limits were applied, with the explanations for the autoscaler's
/// conditions.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ReplicasWithinScalingLimits {
    pub(super) replicas: i32,
    /// The reason and the message of the condition `AbleToScale`.
    pub(super) able_to_scale: (&'static str, &'static str),
    /// Whether a limit changed the number of replicas. This is the status of the condition
    /// `ScalingLimited`.
    pub(super) is_limited: bool,
    /// The reason and the message of the condition `ScalingLimited`.
    pub(super) scaling_limited: (&'static str, &'static str),
}

// Each constant below is the reason and the message of an autoscaler's condition.
const READY_FOR_NEW_SCALE: (&str, &str) =
    ("ReadyForNewScale", "recommended size matches current size");
const SCALE_UP_STABILIZED: (&str, &str) = (
    "ScaleUpStabilized",
    "recent recommendations were lower than current one, applying the lowest recent recommendation",
);
const SCALE_DOWN_STABILIZED: (&str, &str) = (
    "ScaleDownStabilized",
    "recent recommendations were higher than current one, applying the highest recent \
     recommendation",
);
const DESIRED_WITHIN_RANGE: (&str, &str) =
    ("DesiredWithinRange", "the desired count is within the acceptable range");
const ABOVE_MAX_REPLICAS: (&str, &str) = (
    reasons::TOO_MANY_REPLICAS,
    "the desired replica count is more than the maximum replica count",
);
const BELOW_MIN_REPLICAS: (&str, &str) =
    ("TooFewReplicas", "the desired replica count is less than the minimum replica count");
const SCALE_UP_LIMIT: (&str, &str) =
    ("ScaleUpLimit", "the desired replica count is increasing faster than the maximum scale rate");
const SCALE_DOWN_LIMIT: (&str, &str) = (
    "ScaleDownLimit",
    "the desired replica count is decreasing faster than the maximum scale rate",
);

impl ScalingHistory {
    /// Starts the history of an autoscaler. The history stores *recommendations*, which are the
    /// numbers of replicas that the metrics asked for. The `current` number of replicas is stored
    /// as the first recommendation.
    pub(super) fn new(current: i32, now: Instant) -> Self {
        Self { recommendations: vec![(now, current)], changes: Vec::new() }
    }

    /// Records that the autoscaler changed the number of replicas.
    pub(super) fn record_change(&mut self, from: i32, to: i32, now: Instant) {
        self.changes.retain(|(changed_at, _)| now.duration_since(*changed_at) < HISTORY_RETENTION);
        self.changes.push((now, to.saturating_sub(from)));
    }

    /// Limits the `desired` number of replicas by the stabilization windows, the scaling policies,
    /// and the minimum and maximum. Also saves `desired` in the history, because the stabilization
    /// windows of later calls need it.
    pub(super) fn apply_scaling_limits_to_replicas(
        &mut self,
        limits: ScalingLimits<'_>,
        current: i32,
        desired: i32,
        now: Instant,
    ) -> ReplicasWithinScalingLimits {
        let stabilized = self.stabilize_recommendation(limits.behavior, current, desired, now);
        let able_to_scale = if stabilized == desired {
            READY_FOR_NEW_SCALE
        } else if limits.behavior.is_some() && desired >= current {
            SCALE_UP_STABILIZED
        } else {
            SCALE_DOWN_STABILIZED
        };

        // The lower bound is `minReplicas`, unless the scale-down policies are stricter.
        let mut lower_bound = limits.min;
        let mut lower_bound_reason = BELOW_MIN_REPLICAS;
        let scale_down_rules = limits.behavior.and_then(|behavior| behavior.scale_down.as_ref());
        if let Some(rules) = scale_down_rules
            && stabilized < current
        {
            let policy_minimum = self.min_replicas_by_policies(rules, current, now).min(current);
            if policy_minimum > lower_bound {
                lower_bound = policy_minimum;
                lower_bound_reason = SCALE_DOWN_LIMIT;
            }
        }

        // The upper bound is `maxReplicas`, unless the scale-up policies are stricter.
        let scale_up_rules = limits.behavior.and_then(|behavior| behavior.scale_up.as_ref());
        let policy_maximum = match scale_up_rules {
            Some(rules) => self.max_replicas_by_policies(rules, current, now).max(current),
            // Without scale-up rules, one step may double the replicas or raise them to 4.
            None => current.saturating_mul(2).max(4),
        };
        let (upper_bound, upper_bound_reason) = if limits.max > policy_maximum {
            (policy_maximum, SCALE_UP_LIMIT)
        } else {
            (limits.max, ABOVE_MAX_REPLICAS)
        };

        let (replicas, scaling_limited) = if stabilized < lower_bound {
            (lower_bound, lower_bound_reason)
        } else if stabilized > upper_bound {
            (upper_bound, upper_bound_reason)
        } else {
            (stabilized, DESIRED_WITHIN_RANGE)
        };
        let is_limited = replicas != stabilized;
        ReplicasWithinScalingLimits { replicas, able_to_scale, is_limited, scaling_limited }
    }

    /// Records `desired` as a recommendation, and returns the number of replicas that the
    /// recommendations within the stabilization windows allow.
    fn stabilize_recommendation(
        &mut self,
        behavior: Option<&HorizontalPodAutoscalerBehavior>,
        current: i32,
        desired: i32,
        now: Instant,
    ) -> i32 {
        let window_or_default = |rules: Option<&HPAScalingRules>, default| {
            let seconds = rules.and_then(|rules| rules.stabilization_window_seconds);
            seconds.map_or(default, meta::seconds)
        };
        let scale_up_rules = behavior.and_then(|behavior| behavior.scale_up.as_ref());
        let scale_down_rules = behavior.and_then(|behavior| behavior.scale_down.as_ref());
        let scale_up_window = window_or_default(scale_up_rules, Duration::ZERO);
        let scale_down_window = window_or_default(scale_down_rules, DEFAULT_SCALE_DOWN_WINDOW);

        self.recommendations
            .retain(|(made_at, _)| now.duration_since(*made_at) < HISTORY_RETENTION);
        let recommendations_within = |window: Duration| {
            self.recommendations
                .iter()
                .filter(move |(made_at, _)| now.duration_since(*made_at) < window)
                .map(|(_, replicas)| *replicas)
        };
        let lowest = recommendations_within(scale_up_window).fold(desired, i32::min);
        let highest = recommendations_within(scale_down_window).fold(desired, i32::max);
        self.recommendations.push((now, desired));

        // Without `spec.behavior`, use the highest number of replicas that the metrics have
        // recently asked for. This delays scaling down, but not scaling up. That number is used
        // even if the workload never reached it because of the scale-up limit.
        if behavior.is_none() { highest } else { current.clamp(lowest, highest) }
    }

    /// Returns the largest number of replicas that the scale-up policies in `rules` allow now.
    fn max_replicas_by_policies(&self, rules: &HPAScalingRules, current: i32, now: Instant) -> i32 {
        let allowed_by_policy = |policy: &HPAScalingPolicy| {
            let initial_replicas = self.replicas_at_start_of_policy_period(policy, current, now);
            match policy.type_.as_str() {
                "Percent" => {
                    let factor = 1.0 + f64::from(policy.value) / 100.0;
                    (f64::from(initial_replicas) * factor).ceil() as i32
                }
                _ => initial_replicas.saturating_add(policy.value),
            }
        };
        let allowed = rules.policies.iter().flatten().map(allowed_by_policy);
        let selected = match rules.select_policy.as_deref() {
            Some("Disabled") => None,
            Some("Min") => allowed.min(),
            _ => allowed.max(),
        };
        selected.unwrap_or(current)
    }

    /// Returns the smallest number of replicas that the scale-down policies in `rules` allow now.
    fn min_replicas_by_policies(&self, rules: &HPAScalingRules, current: i32, now: Instant) -> i32 {
        let allowed_by_policy = |policy: &HPAScalingPolicy| {
            let initial_replicas = self.replicas_at_start_of_policy_period(policy, current, now);
            match policy.type_.as_str() {
                "Percent" => {
                    let factor = 1.0 - f64::from(policy.value) / 100.0;
                    (f64::from(initial_replicas) * factor) as i32
                }
                _ => initial_replicas.saturating_sub(policy.value),
            }
        };
        let allowed = rules.policies.iter().flatten().map(allowed_by_policy);
        let selected = match rules.select_policy.as_deref() {
            Some("Disabled") => None,
            // `selectPolicy: Min` chooses the policy that removes the fewest pods. That is the
            // policy with the highest number of remaining replicas, so use `max`.
            Some("Min") => allowed.max(),
            _ => allowed.min(),
        };
        selected.unwrap_or(current)
    }

    /// Returns the number of replicas at the start of the policy's period. It is computed by
    /// undoing the changes that were made within the period.
    fn replicas_at_start_of_policy_period(
        &self,
        policy: &HPAScalingPolicy,
        current: i32,
        now: Instant,
    ) -> i32 {
        let period = meta::seconds(policy.period_seconds);
        let recent_changes =
            self.changes.iter().filter(|(changed_at, _)| now.duration_since(*changed_at) < period);
        recent_changes.fold(current, |replicas, (_, change)| replicas.saturating_sub(*change))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn behavior_from_json(value: Value) -> HorizontalPodAutoscalerBehavior {
        serde_json::from_value(value).unwrap()
    }

    fn policy_json(type_: &str, value: i32, period: i32) -> Value {
        json!({ "type": type_, "value": value, "periodSeconds": period })
    }

    /// Simulates an autoscaler that applies one recommendation from `desired` every 15 seconds.
    /// Returns the number of replicas after each step, with the reason that explains the number.
    fn simulate_scaling(
        behavior: Option<&HorizontalPodAutoscalerBehavior>,
        start: i32,
        desired: &[i32],
    ) -> Vec<(i32, &'static str)> {
        let limits = ScalingLimits { min: 1, max: 20, behavior };
        let mut now = Instant::now();
        let mut history = ScalingHistory::new(start, now);
        let mut current = start;
        let mut step = |desired: &i32| {
            now += Duration::from_secs(15);
            let limited = history.apply_scaling_limits_to_replicas(limits, current, *desired, now);
            if limited.replicas != current {
                history.record_change(current, limited.replicas, now);
                current = limited.replicas;
            }
            let reason = if limited.able_to_scale == READY_FOR_NEW_SCALE {
                limited.scaling_limited.0
            } else {
                limited.able_to_scale.0
            };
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
        assert_eq!(simulate_scaling(None, 1, &[30, 30, 30, 30, 2]), expected);
        let mut low = vec![2; 22];
        low[0] = 9;
        let steps = simulate_scaling(None, 9, &low);
        assert_eq!((steps[19].0, steps[21]), (9, (2, "DesiredWithinRange")), "after 5 minutes");
        assert_eq!(simulate_scaling(None, 1, &[0]), [(1, "ScaleDownStabilized")]);
    }

    #[tokio::test]
    async fn policies_limit_the_change_per_period() {
        let up = behavior_from_json(json!({
            "scaleUp": { "policies": [policy_json("Pods", 2, 30), policy_json("Percent", 50, 30)],
                "selectPolicy": "Max" },
            "scaleDown": { "policies": [policy_json("Percent", 100, 15)], "stabilizationWindowSeconds": 0 },
        }));
        let expected = [
            (3, "ScaleUpLimit"),
            (3, "ScaleUpLimit"),
            (5, "ScaleUpLimit"),
            (1, "DesiredWithinRange"),
        ];
        assert_eq!(simulate_scaling(Some(&up), 1, &[9, 9, 9, 1]), expected);

        let down = |select: &str| {
            behavior_from_json(json!({
                "scaleUp": { "policies": [policy_json("Pods", 4, 15)] },
                "scaleDown": { "policies": [policy_json("Pods", 1, 15), policy_json("Percent", 50, 15)],
                    "selectPolicy": select, "stabilizationWindowSeconds": 0 },
            }))
        };
        let replicas = |select| -> Vec<i32> {
            simulate_scaling(Some(&down(select)), 16, &[1, 1, 1])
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
        let rules = behavior_from_json(json!({
            "scaleUp": { "policies": [policy_json("Percent", 900, 15)], "stabilizationWindowSeconds": 20 },
            "scaleDown": { "policies": [policy_json("Percent", 100, 15)], "stabilizationWindowSeconds": 40 },
        }));
        let expected = [
            (2, "ScaleUpStabilized"),
            (5, "ScaleUpStabilized"),
            (5, "ScaleDownStabilized"),
            (5, "ScaleDownStabilized"),
            (3, "ScaleDownStabilized"),
        ];
        assert_eq!(simulate_scaling(Some(&rules), 2, &[5, 7, 1, 3, 1]), expected);
    }
}
