//! The queue of slow motion. It contains the waiting actions in the order of their arrival, and the
//! steps that have been taken.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use skiff_observability::slow::{Progress, Step};
use tokio::sync::{Mutex, Notify, watch};
use tokio::time::timeout;

/// The time for which a step waits for an action to arrive in the queue. The previous step may need
/// a moment to cause the next action.
const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(3);
/// The time for which a step waits for its action to finish. An action can be slow, for example
/// when it pulls an image or stops a container.
const COMPLETION_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum number of taken steps that are kept in the history.
const MAX_KEPT_STEPS: usize = 100;
/// The maximum number of waiting actions that are shown to the user.
const MAX_SHOWN_ACTIONS: usize = 20;

/// The id of a released action. It is random, so that a new leader does not mistake it for the id
/// of another action.
pub(super) type ActionTicket = u64;

/// The result of a released action, which its component reports when the action has finished.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Outcome {
    pub(super) ticket: ActionTicket,
    /// Whether the action had no effect. Such an action does not count as a step.
    pub(super) void: bool,
    /// A new description of the action. It replaces the step's description, which lacks the
    /// generated name of a new object.
    pub(super) action: Option<String>,
    /// Further lines about what the component saw. They are appended to the step's `saw`.
    pub(super) saw: Vec<String>,
    pub(super) diff: Vec<String>,
    pub(super) error: Option<String>,
}

#[derive(Default)]
pub(super) struct PausedActionQueue {
    state_tx: watch::Sender<QueueState>,
    /// This lock is held during a step, so that two clients that step at the same time release two
    /// different actions.
    step_lock: Mutex<()>,
}

#[derive(Default)]
struct QueueState {
    version: u64,
    waiting: VecDeque<(ActionTicket, Step, Arc<Notify>)>,
    taken: VecDeque<(ActionTicket, Step)>,
}

/// Removes an action from the queue when it is dropped, that is, when the action's component stops
/// waiting.
struct RemoveFromQueueOnDrop<'a>(&'a PausedActionQueue, ActionTicket);

impl Drop for RemoveFromQueueOnDrop<'_> {
    fn drop(&mut self) {
        self.0.modify_state(|state| state.waiting.retain(|(ticket, ..)| *ticket != self.1));
    }
}

impl PausedActionQueue {
    /// Adds an action to the queue, and waits until the user releases it. This method is
    /// cancel-safe.
    pub(super) async fn enqueue_and_wait_for_permission(&self, step: Step) -> ActionTicket {
        let ticket = rand::random();
        let released = Arc::new(Notify::new());
        let _guard = RemoveFromQueueOnDrop(self, ticket);
        self.modify_state(|state| {
            state.waiting.push_back((ticket, step.clone(), released.clone()))
        });
        released.notified().await;
        self.modify_state(|state| {
            let number = state.taken.back().map_or(1, |(_, last)| last.number + 1);
            state.taken.push_back((ticket, Step { number, ..step }));
            if state.taken.len() > MAX_KEPT_STEPS {
                state.taken.pop_front();
            }
        });
        ticket
    }

    pub(super) fn record_outcome(&self, outcome: Outcome) {
        let Outcome { ticket, void, action, saw, diff, error } = outcome;
        self.modify_state(|state| {
            if void {
                state.taken.retain(|(step_ticket, _)| *step_ticket != ticket);
            } else if let Some((_, step)) =
                state.taken.iter_mut().find(|(step_ticket, _)| *step_ticket == ticket)
            {
                if let Some(action) = action {
                    step.action = action;
                }
                step.saw.extend(saw);
                step.diff = diff;
                step.error = error;
                step.finished = true;
            }
        });
    }

    /// Releases the waiting actions, oldest first, until one of them has an effect, and returns
    /// that step. Returns `None` if no action arrives in time.
    pub(super) async fn release_next_step(&self) -> Option<Step> {
        let _step_guard = self.step_lock.lock().await;
        let mut state_rx = self.state_tx.subscribe();
        loop {
            let arrived =
                timeout(ARRIVAL_TIMEOUT, state_rx.wait_for(|state| !state.waiting.is_empty()));
            let (ticket, _, released) = arrived.await.ok()?.ok()?.waiting.front()?.clone();
            released.notify_one();
            let find_taken_step = |state: &QueueState| {
                state
                    .taken
                    .iter()
                    .find(|(step_ticket, _)| *step_ticket == ticket)
                    .map(|(_, step)| step.clone())
            };
            let is_over = |state: &QueueState| {
                state.waiting.front().is_none_or(|(first, ..)| *first != ticket)
                    && find_taken_step(state).is_none_or(|step| step.finished)
            };
            let _ = timeout(COMPLETION_TIMEOUT, state_rx.wait_for(is_over)).await;
            if let Some(step) = find_taken_step(&state_rx.borrow()) {
                return Some(step);
            }
        }
    }

    /// Clears the history of steps, which belongs to an earlier pause.
    pub(super) fn clear_action_history(&self) {
        self.modify_state(|state| state.taken.clear());
    }

    pub(super) fn describe_past_and_waiting_actions(&self, paused: Vec<String>) -> Progress {
        let state = self.state_tx.borrow();
        Progress {
            version: format!("{} {}", state.version, paused.join(" ")),
            paused,
            taken: state.taken.iter().map(|(_, step)| step.clone()).collect(),
            next: state
                .waiting
                .iter()
                .take(MAX_SHOWN_ACTIONS)
                .map(|(_, step, _)| step.clone())
                .collect(),
            waiting: state.waiting.len(),
        }
    }

    /// Returns a future that completes at the first change of the queue after this call.
    pub(super) fn wait_for_change(&self) -> impl Future<Output = ()> {
        let mut state_rx = self.state_tx.subscribe();
        async move { state_rx.changed().await.unwrap_or_default() }
    }

    fn modify_state(&self, edit: impl FnOnce(&mut QueueState)) {
        self.state_tx.send_modify(|state| {
            state.version = rand::random();
            edit(state);
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn steps_skip_withdrawn_and_void_actions_and_outlast_a_silent_actor() {
        let queue = PausedActionQueue::default();
        let turn = |action: &str| {
            queue.enqueue_and_wait_for_permission(Step { action: action.into(), ..Step::default() })
        };
        let act = async |action, void| {
            queue.record_outcome(Outcome {
                ticket: turn(action).await,
                void,
                ..Outcome::default()
            });
        };
        let steps = async {
            tokio::time::sleep(Duration::from_secs(3600)).await;
            assert_eq!(queue.describe_past_and_waiting_actions(Vec::new()).waiting, 3);
            for expected in [(1, "real", true), (2, "silent", false)] {
                let step = queue.release_next_step().await.unwrap();
                assert_eq!((step.number, step.action.as_str(), step.finished), expected);
            }
            assert_eq!(queue.release_next_step().await, None);
        };
        let withdrawn = async { timeout(ARRIVAL_TIMEOUT, turn("withdrawn")).await.unwrap_err() };
        futures::join!(withdrawn, act("void", true), act("real", false), turn("silent"), steps);
    }
}
