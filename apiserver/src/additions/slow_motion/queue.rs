//! The waiting actions in the order of their arrival, and the steps that were taken.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use skiff_observability::slow::{Progress, Step};
use tokio::sync::{Mutex, Notify, watch};
use tokio::time::timeout;

/// Time that a step waits for an action. The last step needs a moment to cause the next.
const ARRIVAL: Duration = Duration::from_secs(3);
/// Time that a step waits for the end of its action, which may be a long pull or stop.
const COMPLETION: Duration = Duration::from_secs(10);
/// Numbers of taken steps that are kept, and of waiting actions that are shown.
const KEPT: usize = 100;
const SHOWN: usize = 20;

/// Names a released action. It is random, so that it means nothing to another leader.
pub(super) type Ticket = u64;

/// The end of a released action.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Outcome {
    pub(super) ticket: Ticket,
    /// The action had no effect, and counts as no step.
    pub(super) void: bool,
    /// Replaces the step's own, which lacks a generated name.
    pub(super) action: Option<String>,
    /// Added to the step's own.
    pub(super) saw: Vec<String>,
    pub(super) diff: Vec<String>,
    pub(super) error: Option<String>,
}

#[derive(Default)]
pub(super) struct Queue {
    state_tx: watch::Sender<State>,
    /// Held during a step, so that two clients release two actions.
    stepping: Mutex<()>,
}

#[derive(Default)]
struct State {
    version: u64,
    waiting: VecDeque<(Ticket, Step, Arc<Notify>)>,
    taken: VecDeque<(Ticket, Step)>,
}

/// Leaves the queue when an actor stops waiting.
struct Place<'a>(&'a Queue, Ticket);

impl Drop for Place<'_> {
    fn drop(&mut self) {
        self.0.change(|state| state.waiting.retain(|(ticket, ..)| *ticket != self.1));
    }
}

impl Queue {
    /// Waits until a step releases this action. Cancel-safe.
    pub(super) async fn turn(&self, step: Step) -> Ticket {
        let ticket = rand::random();
        let released = Arc::new(Notify::new());
        let _place = Place(self, ticket);
        self.change(|state| state.waiting.push_back((ticket, step.clone(), released.clone())));
        released.notified().await;
        self.change(|state| {
            let number = state.taken.back().map_or(1, |(_, last)| last.number + 1);
            state.taken.push_back((ticket, Step { number, ..step }));
            if state.taken.len() > KEPT {
                state.taken.pop_front();
            }
        });
        ticket
    }

    pub(super) fn finish(&self, outcome: Outcome) {
        let Outcome { ticket, void, action, saw, diff, error } = outcome;
        self.change(|state| {
            if void {
                state.taken.retain(|(own, _)| *own != ticket);
            } else if let Some((_, step)) = state.taken.iter_mut().find(|(own, _)| *own == ticket) {
                step.action = action.unwrap_or_else(|| step.action.clone());
                step.saw.extend(saw);
                (step.diff, step.error, step.finished) = (diff, error, true);
            }
        });
    }

    /// Releases the oldest actions until one has an effect. `None` if no action comes.
    pub(super) async fn step(&self) -> Option<Step> {
        let _alone = self.stepping.lock().await;
        let mut state_rx = self.state_tx.subscribe();
        loop {
            let arrived = timeout(ARRIVAL, state_rx.wait_for(|state| !state.waiting.is_empty()));
            let (ticket, _, released) = arrived.await.ok()?.ok()?.waiting.front()?.clone();
            released.notify_one();
            let taken = |state: &State| {
                state.taken.iter().find(|(own, _)| *own == ticket).map(|(_, step)| step.clone())
            };
            let is_over = |state: &State| {
                state.waiting.front().is_none_or(|(first, ..)| *first != ticket)
                    && taken(state).is_none_or(|step| step.finished)
            };
            let _ = timeout(COMPLETION, state_rx.wait_for(is_over)).await;
            if let Some(step) = taken(&state_rx.borrow()) {
                return Some(step);
            }
        }
    }

    /// Forgets the steps of an earlier pause.
    pub(super) fn forget(&self) {
        self.change(|state| state.taken.clear());
    }

    pub(super) fn progress(&self, paused: Vec<String>) -> Progress {
        let state = self.state_tx.borrow();
        Progress {
            version: format!("{} {}", state.version, paused.join(" ")),
            paused,
            taken: state.taken.iter().map(|(_, step)| step.clone()).collect(),
            next: state.waiting.iter().take(SHOWN).map(|(_, step, _)| step.clone()).collect(),
            waiting: state.waiting.len(),
        }
    }

    /// Waits for the first change after this call.
    pub(super) fn changed(&self) -> impl Future<Output = ()> {
        let mut state_rx = self.state_tx.subscribe();
        async move { state_rx.changed().await.unwrap_or_default() }
    }

    fn change(&self, edit: impl FnOnce(&mut State)) {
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
        let queue = Queue::default();
        let turn = |action: &str| queue.turn(Step { action: action.into(), ..Step::default() });
        let act = async |action, void| {
            queue.finish(Outcome { ticket: turn(action).await, void, ..Outcome::default() });
        };
        let steps = async {
            tokio::time::sleep(Duration::from_secs(3600)).await;
            assert_eq!(queue.progress(Vec::new()).waiting, 3);
            for expected in [(1, "real", true), (2, "silent", false)] {
                let step = queue.step().await.unwrap();
                assert_eq!((step.number, step.action.as_str(), step.finished), expected);
            }
            assert_eq!(queue.step().await, None);
        };
        let withdrawn = async { timeout(ARRIVAL, turn("withdrawn")).await.unwrap_err() };
        futures::join!(withdrawn, act("void", true), act("real", false), turn("silent"), steps);
    }
}
