//! Circuit breakers, which stop sending requests to a backend that keeps failing.
//!
//! After too many failures in a row, the circuit is *open* and rejects requests. It lets one trial
//! request through in each period, and closes again when a request succeeds.

use std::collections::HashMap;
use std::time::Instant;

use parking_lot::Mutex;

use crate::table::policy::CircuitBreaker;

/// The state of the circuit breakers by name. A circuit has an entry only if its last request
/// failed.
#[derive(Default)]
pub(crate) struct CircuitBreakerStates(Mutex<HashMap<String, CircuitBreakerState>>);

struct CircuitBreakerState {
    failures: u32,
    next_trial: Instant,
}

impl CircuitBreakerStates {
    /// Returns whether the circuit breaker `name` lets a request through to its backend. After too
    /// many failures in a row, it allows only one request in each period `settings.open_for`. That
    /// request tests whether the backend has recovered.
    pub(super) fn allows_request(
        &self,
        name: &str,
        settings: &CircuitBreaker,
        now: Instant,
    ) -> bool {
        let mut circuits = self.0.lock();
        let is_open =
            |circuit: &&mut CircuitBreakerState| circuit.failures >= settings.consecutive_failures;
        let Some(open) = circuits.get_mut(name).filter(is_open) else {
            return true;
        };
        let is_trial_due = now >= open.next_trial;
        if is_trial_due {
            open.next_trial = skiff_util::clock::after(now, settings.open_for);
        }
        is_trial_due
    }

    pub(crate) fn record_outcome(
        &self,
        name: String,
        settings: &CircuitBreaker,
        failed: bool,
        now: Instant,
    ) {
        let mut circuits = self.0.lock();
        let failures =
            circuits.remove(&name).map_or(1, |circuit| circuit.failures.saturating_add(1));
        if failed {
            if failures == 1 {
                // Remove the state of circuit breakers that have been unused for more than an hour,
                // such as those of deleted routes.
                circuits
                    .retain(|_, circuit| now.duration_since(circuit.next_trial).as_secs() < 3600);
            }
            circuits.insert(
                name,
                CircuitBreakerState {
                    failures,
                    next_trial: skiff_util::clock::after(now, settings.open_for),
                },
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn one_trial_closes_an_open_circuit() {
        let settings = CircuitBreaker {
            consecutive_failures: 2,
            open_for: Duration::from_secs(5),
            max_concurrent: None,
        };
        let circuits = CircuitBreakerStates::default();
        let now = Instant::now();
        let later = skiff_util::clock::after(now, settings.open_for);
        for failed in [true, false, true, true] {
            assert!(circuits.allows_request("a", &settings, now));
            circuits.record_outcome("a".into(), &settings, failed, now);
        }
        assert_eq!(
            [now, later, later].map(|time| circuits.allows_request("a", &settings, time)),
            [false, true, false]
        );
        circuits.record_outcome("a".into(), &settings, false, later);
        assert!(circuits.allows_request("a", &settings, later));
    }
}
