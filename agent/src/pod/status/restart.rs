//! Decides what the status shows between two runs of a container. The functions here have no side
//! effects.
//!
//! Users read the cause of a crash in the output of `kubectl get pod`. So a crashed container first
//! shows that cause, such as `Error` or `OOMKilled`, and only later `CrashLoopBackOff`:
//!
//! ```text
//! Running -> OOMKilled -> CrashLoopBackOff -> Running, with one more restart
//! ```
//!
//! The kubelet has no timer for this change. It reports the back-off the next time that it looks at
//! the pod, which a kubelet of 1.34 does after 10 to 15 seconds. The constants in this file give
//! the same picture, so that a learner sees both states in every round.
//!
//! A container that the agent has stopped, for example after a failed liveness probe, has not
//! crashed. It goes from `Running` directly to its next run, or to `CrashLoopBackOff`.

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Container, ContainerState, Pod};
use skiff_api::pod::container_named;
use skiff_api::reasons;

use super::container::waiting_state;
use super::{CRASH_BACK_OFF, StatusBuilder};
use crate::pod::model::fields;
use crate::pod::model::{Attempt, Observed, waits_until};
use crate::pod::plan::outcome;
use crate::pod::restart_policy::{restarts, should_restart_after_exit};

/// The longest time for which the status shows the cause of a crash, before it shows the back-off.
const CAUSE_SHOWN_AT_MOST: SignedDuration = SignedDuration::from_secs(15);
/// Even a short back-off shows as `CrashLoopBackOff` for this long, just before the restart.
const BACK_OFF_SHOWN_AT_LEAST: SignedDuration = SignedDuration::from_secs(3);
/// The status shows `PostStartHookError` for this long, before it shows the back-off.
const HOOK_ERROR_SHOWN: SignedDuration = SignedDuration::from_secs(3);

/// The delay before the next run of a container that has exited repeatedly.
pub(in crate::pod) struct CrashBackOff {
    /// The length of the whole delay.
    delay: SignedDuration,
    /// The status shows the cause of the exit until this time. It is `None` if the status shows
    /// `CrashLoopBackOff` now.
    cause_shown_until: Option<Timestamp>,
}

/// Returns the back-off that delays the next run of `container`, or `None` if there is none. The
/// back-off lasts until the next run has started.
pub(in crate::pod) fn crash_back_off(
    pod: &Pod,
    container: &Container,
    observed: &Observed,
    now: Timestamp,
) -> Option<CrashBackOff> {
    // A container that has stopped together with an earlier sandbox has no back-off.
    let attempt = observed.current(&container.name)?;
    let finished = attempt.finished()?;
    let is_pod_ending =
        pod.metadata.deletion_timestamp.is_some() || outcome(pod, observed, now).is_some();
    if is_pod_ending || !should_restart_after_exit(pod, container, attempt, observed) {
        return None;
    }

    let delay = observed.restart_delay(container, attempt);
    let is_waiting = waits_until(finished, delay, now).is_some();
    let is_starting = observed.busy.contains_key(&container.name);
    if delay.is_zero() || !(is_waiting || is_starting) {
        return None;
    }

    let cause_shown_for = time_to_show_cause(pod, attempt, observed, delay);
    Some(CrashBackOff { delay, cause_shown_until: waits_until(finished, cause_shown_for, now) })
}

/// Returns the next time at which the status of one of the pod's containers changes to
/// `CrashLoopBackOff`. The pod's worker must wake up then, to report the change.
pub(in crate::pod) fn next_back_off_shown_at(
    pod: &Pod,
    observed: &Observed,
    now: Timestamp,
) -> Option<Timestamp> {
    let containers = observed.containers.keys().filter_map(|name| container_named(pod, name));
    let back_offs =
        containers.filter_map(|container| crash_back_off(pod, &container, observed, now));
    back_offs.filter_map(|back_off| back_off.cause_shown_until).min()
}

/// Returns how long the status shows why `attempt` has exited, if a back-off of the length `delay`
/// follows the exit.
fn time_to_show_cause(
    pod: &Pod,
    attempt: &Attempt,
    observed: &Observed,
    delay: SignedDuration,
) -> SignedDuration {
    // The status never goes back from the back-off to the cause, even if the agent has restarted.
    let reported_waiting = attempt.state_in(pod).and_then(|state| state.waiting.as_ref());
    let reported_reason = reported_waiting.and_then(|waiting| waiting.reason.as_deref());
    if reported_reason == Some(CRASH_BACK_OFF) {
        return SignedDuration::ZERO;
    }
    if observed.has_failed_hook(attempt) {
        return HOOK_ERROR_SHOWN;
    }
    if observed.kill_request(attempt).is_some() {
        return SignedDuration::ZERO;
    }
    delay.saturating_sub(BACK_OFF_SHOWN_AT_LEAST).min(CAUSE_SHOWN_AT_MOST)
}

impl StatusBuilder<'_> {
    /// Returns the state of a container whose latest run, `attempt`, has exited. Returns `None` if
    /// the container must show as terminated.
    pub(super) fn state_before_restart(
        &self,
        container: &Container,
        attempt: &Attempt,
    ) -> Option<ContainerState> {
        if self.outcome.is_some() || self.pod.metadata.deletion_timestamp.is_some() {
            return None;
        }
        // The agent may have tried to restart the container, and failed, for example in the pull.
        if let Some(failure) = self.observed.failures.get(&container.name) {
            return Some(self.state_after_failure(container.image.as_deref(), failure));
        }
        if !should_restart_after_exit(self.pod, container, attempt, self.observed) {
            return None;
        }

        if let Some(back_off) = crash_back_off(self.pod, container, self.observed, self.now)
            && back_off.cause_shown_until.is_none()
        {
            return Some(self.back_off_state(container, back_off.delay));
        }

        // The back-off does not show yet, or there is none. Show why the last run has ended.
        if let Some(error) = attempt.start_error() {
            return Some(waiting_state("RunContainerError", error.to_owned()));
        }
        if self.observed.has_failed_hook(attempt) {
            return Some(failed_hook_state());
        }
        if let Some(running) = self.running_state_during_replacement(container, attempt) {
            return Some(running);
        }

        // The exit code alone may say that the container has finished, although the agent has
        // stopped it for a restart. Clients would take a terminated state as the final result. This
        // case is rare, because the agent normally begins the next start before it reports the exit.
        let looks_finished = !restarts(self.pod, container, attempt.exit_code()?);
        looks_finished.then(|| waiting_state(reasons::CONTAINER_CREATING, String::new()))
    }

    /// Returns the state of a container whose postStart hook has not succeeded yet, although the
    /// process of `attempt` is running. Returns `None` if the container must show as running.
    ///
    /// The kubelet writes no status while a hook runs. So users keep seeing the state from before
    /// the start.
    pub(super) fn state_during_hook(
        &self,
        container: &Container,
        attempt: &Attempt,
    ) -> Option<ContainerState> {
        if self.observed.is_in_first_hook(attempt) {
            let message = skiff_api::messages::IN_POST_START_HOOK;
            return Some(waiting_state(self.creation_reason(), message.to_owned()));
        }
        let previous = self.observed.previous(&container.name)?;
        let is_retrying_hook =
            self.observed.is_hook_pending(attempt) && self.observed.has_failed_hook(previous);
        is_retrying_hook.then(failed_hook_state)
    }

    /// The agent may have stopped `attempt`, and be starting the next run now. Like the kubelet, it
    /// then keeps the state `running` in the status. This function returns that state.
    fn running_state_during_replacement(
        &self,
        container: &Container,
        attempt: &Attempt,
    ) -> Option<ContainerState> {
        let was_stopped = self.observed.kill_request(attempt).is_some();
        let is_starting = self.observed.busy.contains_key(&container.name);
        let reported = attempt.state_in(self.pod)?;
        (was_stopped && is_starting && reported.running.is_some()).then(|| reported.clone())
    }

    /// Builds the state `CrashLoopBackOff`, with the same message as the kubelet.
    fn back_off_state(&self, container: &Container, delay: SignedDuration) -> ContainerState {
        let seconds = delay.as_secs();
        let delay = if seconds >= 60 {
            format!("{}m{}s", seconds / 60, seconds % 60)
        } else {
            format!("{seconds}s")
        };
        let pod_reference = fields::kubelet_pod_reference(self.pod);
        let subject = format!("container={} pod={pod_reference}", container.name);
        waiting_state(CRASH_BACK_OFF, format!("back-off {delay} restarting failed {subject}"))
    }
}

/// Builds the state of a container that restarts because its postStart hook has failed.
fn failed_hook_state() -> ContainerState {
    let message = "the postStart hook has failed; the Event FailedPostStartHook has the error";
    waiting_state("PostStartHookError", message.to_owned())
}
