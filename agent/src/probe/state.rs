//! Decides from the results of a probe whether its container counts as healthy.
//!
//! One failed run of a probe may be an accident. So a probe's state changes only after enough equal
//! results in a row: `failureThreshold` failures, or `successThreshold` successes. This file only
//! counts results. It reads no clock and does no I/O.

use std::time::Duration;

use k8s_openapi::api::core::v1::Probe;

/// The settings of one probe of one container, and the probe's state after its recent results.
#[derive(Debug, Clone)]
pub(super) struct ProbeState {
    /// The time between two runs of the probe.
    period: Duration,
    /// The time between the container's start and the first run of the probe.
    initial_delay: Duration,
    /// The number of successes in a row after which the container counts as healthy.
    success_threshold: u32,
    /// The number of failures in a row after which the container counts as unhealthy.
    failure_threshold: u32,
    /// Whether the container currently counts as healthy for this probe.
    is_healthy: bool,
    /// Whether `step` has returned a state yet. Until then, `is_healthy` is only an assumption.
    has_reported_state: bool,
    /// Whether the most recent run of the probe has succeeded.
    last_was_success: bool,
    /// How many times in a row the probe has had its most recent result (success or failure).
    streak_length: u32,
}

/// The new state of a probe that has reached one of its thresholds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Change {
    /// The probe has succeeded `successThreshold` times in a row.
    Healthy,
    /// The probe has failed `failureThreshold` times in a row.
    Unhealthy,
}

impl ProbeState {
    /// Reads the settings of `probe`, with Kubernetes' defaults. `is_healthy` is the state that is
    /// assumed until a threshold is reached.
    pub(super) fn new(probe: &Probe, is_healthy: bool) -> Self {
        let period_seconds = non_negative_or(probe.period_seconds, 10).max(1);
        let initial_delay_seconds = non_negative_or(probe.initial_delay_seconds, 0);
        Self {
            period: Duration::from_secs(u64::from(period_seconds)),
            initial_delay: Duration::from_secs(u64::from(initial_delay_seconds)),
            success_threshold: non_negative_or(probe.success_threshold, 1).max(1),
            failure_threshold: non_negative_or(probe.failure_threshold, 3).max(1),
            is_healthy,
            has_reported_state: false,
            last_was_success: is_healthy,
            streak_length: 0,
        }
    }

    pub(super) fn period(&self) -> Duration {
        self.period
    }

    pub(super) fn initial_delay(&self) -> Duration {
        self.initial_delay
    }

    /// Counts one success or failure of the probe. Returns the new state (healthy or unhealthy) if
    /// this result changes the state, and `None` otherwise.
    ///
    /// The state is always returned when the probe first reaches its success or failure threshold.
    /// This holds even if the state equals the initial state that was passed to `new`.
    pub(super) fn step(&mut self, success: bool) -> Option<Change> {
        // Count how often in a row the probe has had this result.
        if self.last_was_success == success {
            self.streak_length = self.streak_length.saturating_add(1);
        } else {
            self.last_was_success = success;
            self.streak_length = 1;
        }

        // The container's health does not change until the probe has had the same result
        // `successThreshold` or `failureThreshold` times in a row.
        let threshold = if success { self.success_threshold } else { self.failure_threshold };
        if self.streak_length < threshold {
            return None;
        }

        // Do not report the same state twice in a row.
        if self.has_reported_state && self.is_healthy == success {
            return None;
        }
        self.is_healthy = success;
        self.has_reported_state = true;
        Some(if success { Change::Healthy } else { Change::Unhealthy })
    }
}

/// Returns the value of a probe's field, or `default` if the field is not set. A negative value
/// counts as 0.
fn non_negative_or(field: Option<i32>, default: u32) -> u32 {
    match field {
        Some(value) => u32::try_from(value).unwrap_or(0),
        None => default,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thresholds_count_results_in_a_row() {
        use Change::{Healthy, Unhealthy};
        type Case<'a> = (&'a str, i32, i32, bool, &'a str, &'a [Option<Change>]);
        let cases: [Case<'_>; 5] = [
            ("one success is enough", 1, 3, false, "+", &[Some(Healthy)]),
            ("three failures", 1, 3, true, "---", &[None, None, Some(Unhealthy)]),
            (
                "a success between starts over",
                1,
                2,
                true,
                "-+--",
                &[None, Some(Healthy), None, Some(Unhealthy)],
            ),
            ("two successes", 2, 3, false, "+-++", &[None, None, None, Some(Healthy)]),
            ("reported once", 1, 1, true, "--+", &[Some(Unhealthy), None, Some(Healthy)]),
        ];
        for (name, success, failure, healthy, results, expected) in cases {
            let probe = Probe {
                success_threshold: Some(success),
                failure_threshold: Some(failure),
                ..Probe::default()
            };
            let mut state = ProbeState::new(&probe, healthy);
            let changes: Vec<_> = results.chars().map(|result| state.step(result == '+')).collect();
            assert_eq!(changes, expected, "{name}");
        }
    }

    #[test]
    fn periods_and_thresholds_have_the_kubelets_defaults() {
        let state = ProbeState::new(&Probe::default(), true);
        assert_eq!(
            (state.period(), state.initial_delay()),
            (Duration::from_secs(10), Duration::ZERO)
        );
        assert_eq!((state.success_threshold, state.failure_threshold), (1, 3));
    }
}
