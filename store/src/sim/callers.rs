//! Simulated clients: callers, each with one request at a time, and watchers.

use std::sync::Arc;

use bytes::Bytes;
use rand::Rng as _;
use rand::rngs::StdRng;

use crate::checker::{Change, History, Operation, Outcome};
use crate::types::{Compare, Draft, Key, KeyRange, Leadership, Revision, StoreError, Txn, Write};
use crate::view::Shared;
use crate::view::watch::Watch;

const KEYS: [&str; 6] = ["a/1", "a/2", "a/3", "b/1", "b/2", "c"];

/// Kinds of requests that a caller makes.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Workload {
    /// Reads, and writes of all kinds.
    #[default]
    Mixed,
    /// Writes without conditions: only a fault of the group can make them fail.
    Writes,
    /// Reads only.
    Reads,
}

/// Makes a request, waits for the answer, and repeats.
#[derive(Default)]
pub(super) struct Caller {
    /// Last known revision of each key.
    known_revisions: [Option<u64>; KEYS.len()],
    /// Kinds of requests that it makes.
    pub(super) workload: Workload,
}

impl Caller {
    /// Chooses the next request; without a transaction it is a read.
    pub(super) fn begin_random_request(
        &mut self,
        rng: &mut StdRng,
        history: &mut History,
        leadership: Leadership,
    ) -> (usize, Option<Txn>) {
        let is_read = match self.workload {
            Workload::Mixed => rng.random_bool(0.3),
            Workload::Writes => false,
            Workload::Reads => true,
        };
        if is_read {
            return (history.begin(Operation::Read), None);
        }
        let key_index = rng.random_range(0..KEYS.len());
        let key = Key::from(KEYS[key_index]);
        // The value is the number of the call.
        let draft = Draft {
            bytes: Bytes::from(history.next_call().to_string()),
            revision_at: None,
            encrypted: rng.random_bool(0.2),
        };
        let put = Txn::default().write(Write::Put(key.clone(), draft.clone()));
        let txn = match rng.random_range(0..10) {
            _ if self.workload == Workload::Writes => put,
            0..3 => put,
            3 => put.when(Compare::Absent(key)),
            4..6 => match self.known_revisions[key_index] {
                Some(modified) => put.when(Compare::Unchanged(key, Revision(modified))),
                None => put,
            },
            6 => Txn::default().write(Write::Delete(key)),
            7 => Txn::default().when(Compare::Present(key.clone())).write(Write::Delete(key)),
            8 => {
                let other = Key::from(KEYS[(key_index + 1) % KEYS.len()]);
                put.write(Write::Put(other, draft))
            }
            // Controllers on the leader write like this.
            _ if leadership.is_leader => put.when(Compare::Term(leadership.term)),
            _ => put,
        };
        (history.begin(Operation::Write(txn.clone())), Some(txn))
    }

    pub(super) fn update_known_revisions(&mut self, outcome: &Outcome) {
        match outcome {
            Outcome::Read { entries, .. } => {
                for (key, modified) in KEYS.iter().zip(&mut self.known_revisions) {
                    let entry = entries.iter().find(|(entry_key, ..)| entry_key == key);
                    *modified = entry.map(|(_, revision, _)| *revision);
                }
            }
            Outcome::Conflict { key, modified } => {
                if let Some(key_index) = KEYS.iter().position(|known| known == key) {
                    self.known_revisions[key_index] = *modified;
                }
            }
            Outcome::Written { .. }
            | Outcome::Refused
            | Outcome::Deposed
            | Outcome::Got(_)
            | Outcome::Unknown => {}
        }
    }
}

/// Watches a range of keys, through any running member.
pub(super) struct Watcher {
    prefix: &'static str,
    /// Member and watch in use.
    open_watch: Option<(u64, Arc<Shared>, Watch)>,
    /// Revision up to which all events were received.
    seen_revision: u64,
    /// Number of events received.
    pub(super) received: usize,
}

impl Watcher {
    pub(super) fn new(prefix: &'static str) -> Self {
        Self { prefix, open_watch: None, seen_revision: 0, received: 0 }
    }

    /// Takes new events and compares them with the published ones. If the
    /// member is gone, the watch continues at another.
    pub(super) fn receive_and_check_events(
        &mut self,
        fallback_member: u64,
        shared_state_of: impl Fn(u64) -> Option<Arc<Shared>>,
        history: &History,
    ) -> Result<(), String> {
        let is_same_process = |(id, opened, _): &(u64, Arc<Shared>, Watch)| {
            shared_state_of(*id).is_some_and(|current| Arc::ptr_eq(opened, &current))
        };
        if !self.open_watch.as_ref().is_some_and(is_same_process) {
            self.open_watch = None;
            let Some(shared) = shared_state_of(fallback_member) else { return Ok(()) };
            let range = KeyRange::prefix(self.prefix);
            match Watch::new(shared.clone(), vec![range], Revision(self.seen_revision)) {
                Ok(watch) => self.open_watch = Some((fallback_member, shared, watch)),
                // List, and watch from there.
                Err(StoreError::Compacted { .. }) => self.relist(&shared),
                // That member is behind. The next attempt is later or
                // elsewhere.
                Err(StoreError::Future { .. }) => {}
                Err(error) => return Err(format!("a watch is refused: {error}")),
            }
        }
        let Some((_, shared, watch)) = &mut self.open_watch else { return Ok(()) };
        let events = match watch.try_next() {
            Ok(events) => events,
            Err(StoreError::Compacted { .. }) => {
                let shared = shared.clone();
                self.open_watch = None;
                self.relist(&shared);
                return Ok(());
            }
            Err(error) => return Err(format!("a watch ends: {error}")),
        };
        let reached = watch.revision().0;
        let received: Vec<_> =
            (events.iter()).map(|event| (event.revision.0, Change::of(event))).collect();
        history.check_watch(self.prefix, self.seen_revision, reached, &received)?;
        self.received += received.len();
        self.seen_revision = reached;
        Ok(())
    }

    fn relist(&mut self, shared: &Shared) {
        // A member that is behind must not send a client back.
        self.seen_revision = self.seen_revision.max(shared.view.read().snapshot.revision().0);
    }
}
