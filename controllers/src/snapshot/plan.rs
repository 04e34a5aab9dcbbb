//! Decides what follows a round of copying while the writers run.

use std::time::Duration;

use skiff_api::volume_snapshot::Outcome;

/// The largest number of rounds before the pause.
const MAX_ROUNDS: usize = 5;
/// If a round takes less than this, another round cannot shorten the pause noticeably.
const SHORT_ROUND: Duration = Duration::from_millis(200);

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Next {
    CopyAgain,
    /// The copy shows one instant already.
    Finish,
    Pause,
    /// A pause would clearly exceed its limit, so it would disturb the pods for nothing.
    GiveUp {
        needed: Duration,
    },
}

/// The first round copies everything. Each later round copies what has changed during the round
/// before it, so its time predicts the pause.
pub(crate) fn plan_next_step(rounds: &[Outcome], pause_limit: Duration) -> Next {
    let [.., previous, last] = rounds else { return Next::CopyAgain };
    if !last.has_changes {
        return Next::Finish;
    }
    let needed = last.copy_time;
    // The copy is faster during the pause, when it does not compete with the writers.
    let is_hopeless = needed * 2 / 3 >= pause_limit;
    // The second round may have seen a single write, so try a third before giving up.
    let deserves_another_try = is_hopeless && rounds.len() == 2;
    let is_shrinking = needed > SHORT_ROUND && needed < previous.copy_time / 2;
    if rounds.len() < MAX_ROUNDS && (is_shrinking || deserves_another_try) {
        return Next::CopyAgain;
    }
    if is_hopeless { Next::GiveUp { needed } } else { Next::Pause }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pods_are_paused_only_if_that_is_needed_and_can_succeed() {
        let give_up = |millis| Next::GiveUp { needed: Duration::from_millis(millis) };
        // Each round is its time in milliseconds, or 0 if it has found no change.
        for (rounds, limit_seconds, expected) in [
            (&[0][..], 5, Next::CopyAgain),
            (&[9000], 5, Next::CopyAgain),
            (&[9000, 0], 0, Next::Finish),
            (&[9000, 50], 5, Next::Pause),
            (&[9000, 2000], 5, Next::CopyAgain),
            (&[9000, 2000, 1500], 5, Next::Pause),
            (&[9000, 6000], 5, Next::Pause),
            (&[9000, 8000], 5, Next::CopyAgain),
            (&[9000, 8000, 8000], 5, give_up(8000)),
            (&[9000, 8000], 30, Next::Pause),
            (&[9000, 50, 50], 0, give_up(50)),
            (&[90_000, 27_000, 9000, 3000, 1000], 5, Next::Pause),
        ] {
            let outcome = |millis: &u64| Outcome {
                has_changes: *millis > 0,
                copy_time: Duration::from_millis(*millis),
                is_too_late: false,
            };
            let outcomes = Vec::from_iter(rounds.iter().map(outcome));
            let limit = Duration::from_secs(limit_seconds);
            assert_eq!(plan_next_step(&outcomes, limit), expected, "{rounds:?}");
        }
    }
}
