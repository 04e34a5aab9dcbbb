//! Keeps a pod's pauses apart from everything else that the agent does with the pod.
//!
//! Each pod has a *gate*, which is closed while the pod is paused. Work that a pause would disturb,
//! such as the stop of a container, waits at the gate and then holds a [`PauseBlocker`]. A pause
//! begins only when the pod has no blockers. Work that already waits counts as a blocker too, so a
//! series of pauses cannot starve it.

use std::collections::{BTreeSet, HashMap};
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::runtime::Runtime;

/// The gates of all pods on this node. A gate exists only as long as somebody uses it.
#[derive(Clone, Default)]
pub(crate) struct PauseGates {
    by_uid: Arc<Mutex<HashMap<String, Weak<watch::Sender<GateState>>>>>,
}

impl PauseGates {
    /// Returns the gate of the pod with this UID.
    pub(crate) fn of(&self, uid: &str) -> PauseGate {
        let mut gates = self.by_uid.lock();
        if let Some(state_tx) = gates.get(uid).and_then(Weak::upgrade) {
            return PauseGate { state_tx };
        }
        gates.retain(|_, gate| gate.strong_count() > 0);
        let gate = PauseGate::default();
        gates.insert(uid.to_owned(), Arc::downgrade(&gate.state_tx));
        gate
    }

    /// Waits until no other snapshot has reserved any of these pods, and reserves them all. All
    /// callers use the same order, so two callers cannot deadlock.
    pub(super) async fn reserve_all(&self, uids: &[String]) -> Vec<Reservation> {
        let mut reservations = Vec::new();
        for gate in self.in_order(uids) {
            let try_reserve =
                |state: &mut GateState| !std::mem::replace(&mut state.is_reserved, true);
            while !gate.state_tx.send_if_modified(try_reserve) {
                gate.wait_until(|state| !state.is_reserved).await;
            }
            reservations.push(Reservation { gate });
        }
        reservations
    }

    /// Waits until none of these pods has a blocker or another pause, and closes all their gates.
    /// No gate is closed during the wait, so two callers cannot deadlock.
    pub(super) async fn close_all(&self, uids: &[String]) -> Vec<ClosedGate> {
        // All callers use the same order, so that one of two competing callers always succeeds.
        let gates = self.in_order(uids);
        loop {
            for gate in &gates {
                gate.wait_until(GateState::can_close).await;
            }
            if let Some(closed) = gates.iter().map(PauseGate::try_close).collect() {
                return closed;
            }
        }
    }

    fn in_order(&self, uids: &[String]) -> Vec<PauseGate> {
        BTreeSet::from_iter(uids).into_iter().map(|uid| self.of(uid)).collect()
    }
}

/// The gate of one pod. The default value belongs to no pod, and so it is always open.
#[derive(Clone, Default)]
pub struct PauseGate {
    state_tx: Arc<watch::Sender<GateState>>,
}

#[derive(Default)]
struct GateState {
    blockers: usize,
    /// Whether a [`Reservation`] exists.
    is_reserved: bool,
    /// Whether a pause owns the pod. This outlasts `closed_at` if the pod cannot be resumed.
    has_pause: bool,
    /// The time at which the gate was closed, or `None` if it is open.
    closed_at: Option<Instant>,
    /// The total length of the pauses that have ended.
    paused_time: Duration,
}

impl GateState {
    fn is_open(&self) -> bool {
        self.closed_at.is_none()
    }

    fn can_close(&self) -> bool {
        self.blockers == 0 && !self.has_pause
    }
}

impl PauseGate {
    /// Waits until the pod is not paused. No pause begins until the result is dropped.
    pub(crate) async fn block_pauses(&self) -> PauseBlocker {
        self.state_tx.send_modify(|state| state.blockers += 1);
        let blocker = PauseBlocker { gate: self.clone() };
        self.wait_until(GateState::is_open).await;
        blocker
    }

    /// Returns the total length of the pod's pauses that have ended. Only the difference between two
    /// results has a meaning.
    pub(crate) fn paused_time(&self) -> Duration {
        self.state_tx.borrow().paused_time
    }

    /// Runs `work`, unless the pod has been paused since `paused_time` was read from this gate. If a
    /// pause comes before or during the work, this waits for the pause's end and returns `None`.
    pub(crate) async fn run_unless_paused<T>(
        &self,
        paused_time: Duration,
        work: impl Future<Output = T>,
    ) -> Option<T> {
        if !self.has_closed_since(paused_time) {
            let output = work.await;
            if !self.has_closed_since(paused_time) {
                return Some(output);
            }
        }
        self.wait_until(GateState::is_open).await;
        None
    }

    fn has_closed_since(&self, paused_time: Duration) -> bool {
        let state = self.state_tx.borrow();
        !state.is_open() || state.paused_time != paused_time
    }

    fn try_close(&self) -> Option<ClosedGate> {
        let has_closed = self.state_tx.send_if_modified(|state| {
            if !state.can_close() {
                return false;
            }
            state.has_pause = true;
            state.closed_at = Some(Instant::now());
            true
        });
        has_closed.then(|| ClosedGate { gate: self.clone() })
    }

    async fn wait_until(&self, condition: fn(&GateState) -> bool) {
        // The wait cannot fail, because this gate keeps the channel open.
        let _ = self.state_tx.subscribe().wait_for(condition).await;
    }
}

/// Keeps a pod from being paused until this value is dropped.
pub(crate) struct PauseBlocker {
    gate: PauseGate,
}

impl PauseBlocker {
    /// Runs `work`, and blocks pauses only until the command of the exec session `session` has
    /// started. A command cannot start in a paused container, but a pause does not harm it later.
    pub(crate) async fn release_when_started<T>(
        self,
        runtime: &dyn Runtime,
        session: &str,
        work: impl Future<Output = T>,
    ) -> T {
        // An error means that the command will not start, so the blocker is not needed either.
        self.release_when(runtime.exec_outlasts(session, Duration::ZERO), work).await
    }

    /// Runs `work`, and blocks pauses only until `event` has finished.
    pub(crate) async fn release_when<T>(
        self,
        event: impl Future,
        work: impl Future<Output = T>,
    ) -> T {
        let mut work = pin!(work);
        let release = async move {
            let _ = event.await;
            drop(self);
        };
        tokio::select! {
            biased;
            output = &mut work => output,
            () = release => work.await,
        }
    }
}

impl Drop for PauseBlocker {
    fn drop(&mut self) {
        self.gate.state_tx.send_modify(|state| state.blockers -= 1);
    }
}

/// Makes other snapshots wait for a pod until this value is dropped. The pod's gate stays open.
pub(crate) struct Reservation {
    gate: PauseGate,
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.gate.state_tx.send_modify(|state| state.is_reserved = false);
    }
}

/// Keeps a pod's gate closed, and other pauses away from the pod, until this value is dropped.
pub(super) struct ClosedGate {
    gate: PauseGate,
}

impl ClosedGate {
    /// Lets the waiting work continue. Other pauses still wait until this value is dropped.
    pub(super) fn open(&self) {
        self.gate.state_tx.send_modify(|state| {
            if let Some(closed_at) = state.closed_at.take() {
                state.paused_time = state.paused_time.saturating_add(closed_at.elapsed());
            }
        });
    }
}

impl Drop for ClosedGate {
    fn drop(&mut self) {
        self.open();
        self.gate.state_tx.send_modify(|state| state.has_pause = false);
    }
}
