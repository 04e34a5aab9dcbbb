//! The simulated clients. A *caller* sends reads and writes, one request at a time. A *watcher*
//! receives the changes of some keys.

use std::sync::Arc;

use anyhow::bail;
use bytes::Bytes;
use rand::RngExt as _;
use rand::rngs::StdRng;

use crate::checker::{Change, History, Operation, Outcome};
use crate::types::{Compare, Draft, Key, KeyRange, Leadership, Revision, StoreError, Txn, Write};
use crate::view::SharedStoreState;
use crate::view::watch::Watch;

const KEYS: [&str; 6] = ["a/1", "a/2", "a/3", "b/1", "b/2", "c"];

/// Selects the kinds of requests that a simulated client sends.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Workload {
    /// The client sends reads and all kinds of writes.
    #[default]
    Mixed,
    /// The client sends only writes without conditions. Such a write never has a conflict, so it
    /// fails only if the simulated cluster does not work.
    Writes,
    /// The client sends only reads.
    Reads,
}

/// A simulated client that sends a request, waits for the answer, and then sends the next request.
#[derive(Default)]
pub(super) struct Caller {
    /// For each key in `KEYS`, the revision of the key's last write, as far as this client knows.
    known_revisions: [Option<u64>; KEYS.len()],
    /// The kinds of requests that this client sends.
    pub(super) workload: Workload,
}

impl Caller {
    /// Chooses a random request, and records its start in `history`. Returns the number of the
    /// call, and the transaction to commit. If the transaction is `None`, the request is a read.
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
        // Write the number of the call as the value, so that the checker can tell which call wrote
        // a value.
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
            // On the leader, add the condition that the current Raft term has not ended. The
            // controllers do the same, so that a replaced leader cannot write.
            _ if leadership.is_leader => put.when(Compare::Term(leadership.term)),
            _ => put,
        };
        (history.begin(Operation::Write(txn.clone())), Some(txn))
    }

    /// Updates the revisions that this client knows, from the result of a read or from a conflict.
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

/// A simulated client that watches all keys with one prefix, through any running member.
pub(super) struct SimulatedWatchClient {
    prefix: &'static str,
    /// The watch that is currently open, if any. The tuple has the id of the member that serves the
    /// watch, that member's shared state, and the watch itself.
    open_watch: Option<(u64, Arc<SharedStoreState>, Watch)>,
    /// This watcher has received all events up to this revision.
    seen_revision: u64,
    /// The number of events that this watcher has received.
    pub(super) received: usize,
}

impl SimulatedWatchClient {
    pub(super) fn new(prefix: &'static str) -> Self {
        Self { prefix, open_watch: None, seen_revision: 0, received: 0 }
    }

    /// Receives the new watch events, and checks them against the store's real changes in
    /// `history`. First opens a watch at `fallback_member` if no watch is open, or if the watch's
    /// member has stopped.
    pub(super) fn receive_and_check_events(
        &mut self,
        fallback_member: u64,
        shared_state_of: impl Fn(u64) -> Option<Arc<SharedStoreState>>,
        history: &History,
    ) -> anyhow::Result<()> {
        let is_same_process = |(id, opened, _): &(u64, Arc<SharedStoreState>, Watch)| {
            shared_state_of(*id).is_some_and(|current| Arc::ptr_eq(opened, &current))
        };
        if !self.open_watch.as_ref().is_some_and(is_same_process) {
            self.open_watch = None;
            let Some(shared) = shared_state_of(fallback_member) else { return Ok(()) };
            let range = KeyRange::prefix(self.prefix);
            match Watch::new(shared.clone(), vec![range], Revision(self.seen_revision)) {
                Ok(watch) => self.open_watch = Some((fallback_member, shared, watch)),
                // The watch cannot resume, because the member has already discarded events that
                // this client has not seen. List the keys again, so that the next watch starts at
                // the revision of the list.
                Err(StoreError::Compacted { .. }) => self.relist(&shared),
                // The member has not yet reached the watcher's revision. The watcher tries again
                // later, possibly at another member.
                Err(StoreError::Future { .. }) => {}
                Err(error) => bail!("cannot open a watch: {error}"),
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
            Err(error) => bail!("a watch failed unexpectedly: {error}"),
        };
        let reached = watch.revision().0;
        let received: Vec<_> =
            (events.iter()).map(|event| (event.revision.0, Change::of(event))).collect();
        history.check_watch(self.prefix, self.seen_revision, reached, &received)?;
        self.received += received.len();
        self.seen_revision = reached;
        Ok(())
    }

    /// Simulates a new list of all keys, by advancing the watcher to the member's current revision.
    fn relist(&mut self, shared: &SharedStoreState) {
        // The member may be behind the watcher, and the watcher's revision must never decrease.
        self.seen_revision = self.seen_revision.max(shared.view.read().snapshot.revision().0);
    }
}
