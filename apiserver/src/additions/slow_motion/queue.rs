//! The queue of slow motion. The actions of paused components wait here until the user lets them
//! run. The queue contains the waiting actions in the order of their arrival, and a history of the
//! actions that have run.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use skiff_diagnosis::slow::{ObjectName, Progress, Step};
use tokio::sync::{Mutex, Notify, watch};
use tokio::time::timeout;

/// The queue may be empty when the user asks to run the next action of a paused component. The
/// request then waits this long for an action to arrive. The previous action may need a moment to
/// cause the next one.
const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(3);
/// The user's request to run one action of a paused component waits at most this long for the
/// action to finish. An action can be slow, for example when it pulls an image or stops a
/// container.
const COMPLETION_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum length of the history. The history lists the actions of paused components that the
/// user has let run.
const MAX_KEPT_STEPS: usize = 100;
/// The user can see which actions of paused components are waiting to run. This is the maximum
/// number of actions in that list.
const MAX_SHOWN_ACTIONS: usize = 20;

/// The id that a paused component receives when the user lets one of its actions run. The id is
/// random, so that a new leading master does not mistake it for the id of another action.
pub(super) type ActionTicket = u64;

/// The result of a paused component's action, which the user has let run. The result is reported
/// when the action has finished.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Outcome {
    pub(super) ticket: ActionTicket,
    /// Whether the paused component's action changed nothing when it ran. Such an action is removed
    /// from the history that the user sees.
    pub(super) void: bool,
    /// A new text that describes what the component did. It replaces the text from before the
    /// action ran. That old text lacks the generated name of a new object.
    pub(super) action: Option<String>,
    /// The object that the action has created, if any.
    pub(super) created: Option<ObjectName>,
    /// Further lines that show the user the information behind the component's decision. They are
    /// appended to `Step::saw`.
    pub(super) saw: Vec<String>,
    pub(super) diff: Vec<String>,
    pub(super) error: Option<String>,
}

#[derive(Default)]
pub(super) struct PausedActionQueue {
    state_tx: watch::Sender<QueueState>,
    /// This lock is held while a user's request lets the next waiting action run. So two requests
    /// at the same time run two different actions.
    step_lock: Mutex<()>,
}

#[derive(Default)]
struct QueueState {
    version: u64,
    waiting: VecDeque<(ActionTicket, Step, Arc<Notify>)>,
    taken: VecDeque<(ActionTicket, Step)>,
}

/// Removes a waiting action from the queue when this guard is dropped. That happens when the paused
/// component that submitted the action stops waiting.
struct RemoveFromQueueOnDrop<'a>(&'a PausedActionQueue, ActionTicket);

impl Drop for RemoveFromQueueOnDrop<'_> {
    fn drop(&mut self) {
        self.0.modify_state(|state| state.waiting.retain(|(ticket, ..)| *ticket != self.1));
    }
}

impl PausedActionQueue {
    /// Adds the action of a paused component to the queue, and waits until the user lets the action
    /// run. This method is cancel-safe.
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
        let Outcome { ticket, void, action, created, saw, diff, error } = outcome;
        self.modify_state(|state| {
            if void {
                state.taken.retain(|(step_ticket, _)| *step_ticket != ticket);
            } else if let Some((_, step)) =
                state.taken.iter_mut().find(|(step_ticket, _)| *step_ticket == ticket)
            {
                if let Some(action) = action {
                    step.action = action;
                }
                if created.is_some() {
                    step.object = created;
                }
                step.saw.extend(saw);
                step.diff = diff;
                step.error = error;
                step.finished = true;
            }
        });
    }

    /// Lets the queued actions of paused components run one by one, oldest first, until one of them
    /// changes something. Returns the description of that action. Returns `None` if the queue is
    /// empty and no action arrives in time.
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

    /// Clears the history of the actions that the user has let run. It is called when the user
    /// pauses the components again, because the history belongs to the previous pause.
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

    #[tokio::test(start_paused = true)]
    async fn a_finished_step_names_the_object_that_it_has_changed_or_created() {
        let pod = ObjectName { kind: "Pod".into(), namespace: "shop".into(), name: "web".into() };
        for (object, created) in [(Some(pod.clone()), None), (None, Some(pod.clone()))] {
            let queue = PausedActionQueue::default();
            let act = async {
                let step = Step { object, ..Step::default() };
                let ticket = queue.enqueue_and_wait_for_permission(step).await;
                queue.record_outcome(Outcome { ticket, created, ..Outcome::default() });
            };
            let ((), step) = futures::join!(act, queue.release_next_step());
            assert_eq!(step.unwrap().object.as_ref(), Some(&pod));
        }
    }
}
