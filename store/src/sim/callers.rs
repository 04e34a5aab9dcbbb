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
    modified: [Option<u64>; KEYS.len()],
    /// Kinds of requests that it makes.
    pub(super) workload: Workload,
}

impl Caller {
    /// Chooses the next request; without a transaction it is a read.
    pub(super) fn begin(
        &mut self,
        rng: &mut StdRng,
        history: &mut History,
        leadership: Leadership,
    ) -> (usize, Option<Txn>) {
        let reads = match self.workload {
            Workload::Mixed => rng.random_bool(0.3),
            Workload::Writes => false,
            Workload::Reads => true,
        };
        if reads {
            return (history.begin(Operation::Read), None);
        }
        let at = rng.random_range(0..KEYS.len());
        let key = Key::from(KEYS[at]);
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
            4..6 => match self.modified[at] {
                Some(modified) => put.when(Compare::Unchanged(key, Revision(modified))),
                None => put,
            },
            6 => Txn::default().write(Write::Delete(key)),
            7 => Txn::default().when(Compare::Present(key.clone())).write(Write::Delete(key)),
            8 => {
                let other = Key::from(KEYS[(at + 1) % KEYS.len()]);
                put.write(Write::Put(other, draft))
            }
            // Controllers on the leader write like this.
            _ if leadership.is_leader => put.when(Compare::Term(leadership.term)),
            _ => put,
        };
        (history.begin(Operation::Write(txn.clone())), Some(txn))
    }

    pub(super) fn learn(&mut self, outcome: &Outcome) {
        match outcome {
            Outcome::Read { entries, .. } => {
                for (key, modified) in KEYS.iter().zip(&mut self.modified) {
                    let found = entries.iter().find(|(found, ..)| found == key);
                    *modified = found.map(|(_, at, _)| *at);
                }
            }
            Outcome::Conflict { key, modified } => {
                if let Some(at) = KEYS.iter().position(|known| known == key) {
                    self.modified[at] = *modified;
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
    open: Option<(u64, Arc<Shared>, Watch)>,
    /// Revision up to which all events were received.
    seen: u64,
    /// Number of events received.
    pub(super) received: usize,
}

impl Watcher {
    pub(super) fn new(prefix: &'static str) -> Self {
        Self { prefix, open: None, seen: 0, received: 0 }
    }

    /// Takes new events and compares them with the published ones. If the
    /// member is gone, the watch continues at another.
    pub(super) fn look(
        &mut self,
        other: u64,
        shared: impl Fn(u64) -> Option<Arc<Shared>>,
        history: &History,
    ) -> Result<(), String> {
        let lives = |(id, opened, _): &(u64, Arc<Shared>, Watch)| {
            shared(*id).is_some_and(|now| Arc::ptr_eq(opened, &now))
        };
        if !self.open.as_ref().is_some_and(lives) {
            self.open = None;
            let Some(shared) = shared(other) else { return Ok(()) };
            let range = KeyRange::prefix(self.prefix);
            match Watch::new(shared.clone(), vec![range], Revision(self.seen)) {
                Ok(watch) => self.open = Some((other, shared, watch)),
                // List, and watch from there.
                Err(StoreError::Compacted { .. }) => self.list(&shared),
                // That member is behind. The next attempt is later or
                // elsewhere.
                Err(StoreError::Future { .. }) => {}
                Err(error) => return Err(format!("a watch is refused: {error}")),
            }
        }
        let Some((_, shared, watch)) = &mut self.open else { return Ok(()) };
        let events = match watch.try_next() {
            Ok(events) => events,
            Err(StoreError::Compacted { .. }) => {
                let shared = shared.clone();
                self.open = None;
                self.list(&shared);
                return Ok(());
            }
            Err(error) => return Err(format!("a watch ends: {error}")),
        };
        let reached = watch.revision().0;
        let received: Vec<_> =
            (events.iter()).map(|event| (event.revision.0, Change::of(event))).collect();
        history.check_watch(self.prefix, self.seen, reached, &received)?;
        self.received += received.len();
        self.seen = reached;
        Ok(())
    }

    fn list(&mut self, shared: &Shared) {
        // A member that is behind must not send a client back.
        self.seen = self.seen.max(shared.view.read().snapshot.revision().0);
    }
}
