//! Recognizes the exit code 0 that Docker makes up for a container whose exit it has missed.
//!
//! A `docker stop`, or Docker's own shutdown, can reach such a container before the agent has
//! marked it as lost. Docker cannot deliver its signal, waits for the container's stop timeout, and
//! gives up. It then reports the exit code 0, with the current time as the time of the exit. See
//! `killWithSignal` and `handleContainerExit` in Docker's source.
//!
//! A real exit code comes with the time at which the shim saw the process exit, however late Docker
//! learns of it. The process disappears from the kernel's list at the same moment. So if Docker's
//! time is a whole stop timeout later than that disappearance, the exit code is a guess.

use jiff::{SignedDuration, Timestamp};

use super::super::convert::limit_stop_timeout;
use crate::runtime::{Container, State, labels};

/// On a busy machine, the agent may notice the exit of a process this much too late.
const NOTICE_DELAY: SignedDuration = SignedDuration::from_secs(1);

/// Docker's shutdown waits this much longer than the stop timeout.
const SHUTDOWN_MARGIN: SignedDuration = SignedDuration::from_secs(5);

/// Whether Docker reports a success that it has made up. `gone_at` is the time at which the agent
/// noticed that the container's process had gone.
pub(super) fn is_guessed_success(container: &Container, gone_at: Timestamp) -> bool {
    let State::Exited { exit_code: 0, started, finished, .. } = container.state else {
        return false;
    };
    // If a user has started the container again, `gone_at` belongs to the earlier run.
    if started.is_some_and(|started| started > gone_at) {
        return false;
    }
    finished.duration_since(gone_at) >= stop_timeout(container).saturating_sub(NOTICE_DELAY)
}

/// Whether one shutdown of Docker can explain that `container` has exited so long after its
/// sandbox. If the delay is longer, the sandbox has died alone, and the container has run on.
pub(super) fn is_within_one_shutdown(
    container: &Container,
    sandbox_finished: Timestamp,
    finished: Timestamp,
) -> bool {
    let delay = finished.duration_since(sandbox_finished);
    delay <= stop_timeout(container).saturating_add(SHUTDOWN_MARGIN)
}

fn stop_timeout(container: &Container) -> SignedDuration {
    let grace_seconds = container.label(labels::STOP_TIMEOUT).parse().unwrap_or(0);
    SignedDuration::from_secs(limit_stop_timeout(grace_seconds))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_success_that_is_a_stop_timeout_late_is_a_guess() {
        let time = |second| Timestamp::from_second(second).unwrap();
        // The process has gone at the second 100.
        let cases = [
            ("a real success", "30", 0, 10, 100, false),
            ("a success that the agent noticed late", "30", 0, 10, 50, false),
            ("a success that a busy shim noticed late", "30", 0, 10, 110, false),
            ("Docker has given up", "30", 0, 10, 130, true),
            ("a short grace period", "2", 0, 10, 105, true),
            ("a long grace period", "3600", 0, 10, 180, true),
            ("a failure", "30", 255, 10, 130, false),
            ("a later run", "30", 0, 120, 200, false),
        ];
        for (name, grace, exit_code, started, finished, expected) in cases {
            let container = Container {
                id: "id".to_owned(),
                name: String::new(),
                labels: [(labels::STOP_TIMEOUT.to_owned(), grace.to_owned())].into(),
                image: String::new(),
                image_id: String::new(),
                created: Timestamp::UNIX_EPOCH,
                state: State::Exited {
                    exit_code,
                    oom_killed: false,
                    error: String::new(),
                    started: Some(time(started)),
                    finished: time(finished),
                },
                limits: Default::default(),
                user: None,
            };
            assert_eq!(is_guessed_success(&container, time(100)), expected, "{name}");
        }
    }
}
