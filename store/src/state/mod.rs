//! Defines the interface of the saved state, which is a copy of the applied state on disk.
//!
//! The copy can always be rebuilt from a snapshot and the log. So the copy may be out of date, and
//! it may be rejected as damaged. But wrong data must never be loaded from it.
//! [`verify_loaded_state`] compares the loaded entries with the count and the digest that were
//! saved with them.
//!
//! There are two implementations, which pass the same tests: [`tree::SledStateDatabase`] uses the database
//! `sled`, and a fake works in memory. The module `snapshot_file` writes the snapshots.

mod checksums;
#[cfg(test)]
pub(crate) mod memory;
pub(crate) mod snapshot_file;
pub(crate) mod tree;

use std::collections::HashMap;
use std::sync::Arc;

use crate::disk_error::DiskError;
use crate::log::LogPosition;
use crate::members::Members;
use crate::state_machine::{Entries, StateMachine};
use crate::types::{Entry, Event, Key, Revision};
use crate::view::AppliedLogState;
use crate::wire::{self, Kind, WireError, put_u64, put_u128};

/// The reason why the saved state cannot be loaded or written.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StateError {
    /// The state on disk differs from what was saved. The caller should delete it and rebuild it.
    #[error("the state tree is damaged: {0}")]
    Damaged(String),
    /// A disk operation failed.
    #[error("the state tree cannot be {doing}: {reason}")]
    Io {
        doing: &'static str,
        #[source]
        reason: DiskError,
    },
}

/// A summary of a saved copy of the store's data: its log position, revision, number of entries and
/// checksum. The summary is saved in the same atomic step as the entries.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SavedDataSummary {
    pub(crate) applied: AppliedLogState,
    pub(crate) revision: Revision,
    /// The lower limit ("floor") of the saved watch history. The history contains only the events
    /// after this revision.
    pub(crate) floor: Revision,
    pub(crate) count: u64,
    pub(crate) digest: u128,
}

impl SavedDataSummary {
    /// Counts the store's entries in `machine`, and returns that count together with their checksum
    /// and the log position `applied`. The result has `revision` as its current revision, and an
    /// empty watch history.
    pub(crate) fn from_machine(
        machine: &StateMachine,
        applied: AppliedLogState,
        revision: Revision,
    ) -> Self {
        let count = machine.entries().len() as u64;
        Self { applied, revision, floor: revision, count, digest: machine.digest() }
    }
}

/// The change of one key since the last save. `old` is the entry in the saved state, and `new` is
/// the current entry. `None` means that the key is absent.
#[derive(Debug, Clone)]
pub(crate) struct EntryChange {
    pub(crate) old: Option<Arc<Entry>>,
    pub(crate) new: Option<Arc<Entry>>,
}

/// The data that one save writes: everything that has changed since the previous save.
#[derive(Debug)]
pub(crate) struct StateUpdate {
    pub(crate) changes: Vec<EntryChange>,
    /// Events since the last save.
    pub(crate) events: Vec<Arc<Event>>,
    pub(crate) meta: SavedDataSummary,
}

/// The store's entries and watch events as they were read from disk, before their checksum is
/// verified.
#[derive(Debug, Default)]
pub(crate) struct UnverifiedStoreData {
    pub(crate) meta: Option<SavedDataSummary>,
    pub(crate) entries: Entries,
    /// The saved watch events, each as `(event, index, count)`. One revision can have several
    /// events. `count` is their number, and `index` is this event's place among them.
    pub(crate) events: Vec<(Event, u32, u32)>,
}

/// A state that was read from disk and has been verified.
#[derive(Debug)]
pub(crate) struct LoadedStoreData {
    pub(crate) machine: StateMachine,
    pub(crate) applied: AppliedLogState,
    pub(crate) floor: Revision,
    pub(crate) events: Vec<Arc<Event>>,
}

/// A durable copy of the applied state.
pub(crate) trait StateStore: Send {
    /// Reads the whole saved state, without verifying it.
    fn load(&mut self) -> Result<UnverifiedStoreData, StateError>;

    /// Saves the changes durably. If the save is interrupted, a later load finds no usable data. A
    /// load therefore never returns only a part of the changes.
    fn save(&mut self, save: &StateUpdate) -> Result<(), StateError>;

    /// Deletes this saved copy of the store's data, with all its entries and watch events.
    fn delete_all(&mut self) -> Result<(), StateError>;

    /// Returns the disk space that the saved state takes, in bytes.
    fn size_bytes(&self) -> u64;
}

/// Checks that the store's data from disk is complete, and matches the entry count and checksum
/// that were saved with it. Returns `None` if no data was ever saved.
pub(crate) fn verify_loaded_state(
    unverified: UnverifiedStoreData,
) -> Result<Option<LoadedStoreData>, StateError> {
    let Some(meta) = unverified.meta else {
        if unverified.entries.is_empty() && unverified.events.is_empty() {
            return Ok(None);
        }
        return Err(StateError::Damaged(
            "the database has data, but its summary is missing".into(),
        ));
    };
    let machine = StateMachine::restore(unverified.entries, meta.revision);
    let count = machine.entries().len() as u64;
    if (count, machine.digest()) != (meta.count, meta.digest) {
        return Err(StateError::Damaged(format!(
            "the {count} loaded entries do not match the count or digest of the {} entries that \
             were saved",
            meta.count
        )));
    }
    if machine.entries().values().any(|entry| entry.modified > meta.revision) {
        return Err(StateError::Damaged(
            "the store's data on disk is inconsistent: an entry has a newer revision than the \
             saved state itself"
                .into(),
        ));
    }
    check_watch_history_has_no_gaps(&unverified.events, meta.floor, meta.revision)?;
    let events = deduplicate_event_entries(unverified.events, machine.entries());
    Ok(Some(LoadedStoreData { machine, applied: meta.applied, floor: meta.floor, events }))
}

/// Checks that the saved watch history has no gaps. `events` must contain all events from revision
/// `floor + 1` to revision `newest`, in order.
fn check_watch_history_has_no_gaps(
    events: &[(Event, u32, u32)],
    floor: Revision,
    newest: Revision,
) -> Result<(), StateError> {
    // The revision of the next event, and its index among the events of that revision.
    let mut expected = (Revision(floor.0 + 1), 0);
    for (event, index, count) in events {
        if (event.revision, *index) != expected || index >= count {
            return Err(StateError::Damaged(format!(
                "the watch history has a gap at revision {}",
                expected.0
            )));
        }
        expected = if index + 1 == *count {
            (Revision(event.revision.0 + 1), 0)
        } else {
            (event.revision, index + 1)
        };
    }
    if expected != (Revision(newest.0 + 1), 0) {
        return Err(StateError::Damaged(format!(
            "the watch history ends before revision {newest}"
        )));
    }
    Ok(())
}

/// After loading from disk, the same version of a key can exist several times: in the store's
/// current entries, and in watch events. This function saves memory by making these copies share
/// one allocation, as they did before they were saved.
fn deduplicate_event_entries(events: Vec<(Event, u32, u32)>, entries: &Entries) -> Vec<Arc<Event>> {
    let mut newest: HashMap<Key, Arc<Entry>> = HashMap::new();
    let reuse_if_same = |known: Option<&Arc<Entry>>, read: Arc<Entry>| match known {
        Some(known) if known.modified == read.modified => known.clone(),
        _ => read,
    };
    events
        .into_iter()
        .map(|(mut event, _, _)| {
            event.previous =
                event.previous.map(|entry| reuse_if_same(newest.get(&entry.key), entry));
            event.entry = event.entry.map(|entry| {
                let entry = reuse_if_same(entries.get(&*entry.key), entry);
                newest.insert(entry.key.clone(), entry.clone());
                entry
            });
            Arc::new(event)
        })
        .collect()
}

/// Encodes the summary of the store's saved data as a record. In the `sled` database, a save writes
/// this record last. The same record is the header of a snapshot file, and the content of a
/// leader's offer of a snapshot.
pub(crate) fn encode_meta(meta: &SavedDataSummary) -> Vec<u8> {
    wire::frame(Kind::Applied, |out| {
        put_u64(out, meta.applied.position.index);
        put_u64(out, meta.applied.position.term);
        meta.applied.members.encode(out);
        put_u64(out, meta.revision.0);
        put_u64(out, meta.floor.0);
        put_u64(out, meta.count);
        put_u128(out, meta.digest);
    })
}

/// Reads what [`encode_meta`] wrote.
pub(crate) fn decode_meta(bytes: &[u8]) -> Result<SavedDataSummary, WireError> {
    let mut reader = wire::verify_frame_and_read_body(Kind::Applied, bytes)?;
    let position = LogPosition { index: reader.u64()?, term: reader.u64()? };
    let members = Arc::new(Members::decode(&mut reader)?);
    let meta = SavedDataSummary {
        applied: AppliedLogState { position, members },
        revision: Revision(reader.u64()?),
        floor: Revision(reader.u64()?),
        count: reader.u64()?,
        digest: reader.u128()?,
    };
    reader.expect_end()?;
    Ok(meta)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::encryption::Cipher;
    use crate::log::FIRST_POSITION;
    use crate::types::{Draft, Txn, Write};
    use crate::view::history::WatchEventHistory;

    /// A state machine with its watch history, and the entries and revision of its last save.
    struct TestState {
        machine: StateMachine,
        history: WatchEventHistory,
        saved: Entries,
        saved_revision: Revision,
    }

    impl TestState {
        fn new() -> Self {
            let history =
                WatchEventHistory::new(Revision(0), std::time::Duration::from_secs(300), 4_000);
            Self {
                machine: StateMachine::default(),
                history,
                saved: Entries::new(),
                saved_revision: Revision(0),
            }
        }

        fn put(&mut self, key: &str, len: usize, encrypted: bool) {
            let draft = Draft { bytes: Bytes::from(vec![b'v'; len]), revision_at: None, encrypted };
            self.apply(Txn::default().write(Write::Put(Key::from(key), draft)));
        }

        fn apply(&mut self, txn: Txn) {
            let outcome = self.machine.apply(txn).unwrap();
            self.history.push(outcome.events, std::time::Duration::ZERO);
        }

        fn take_update(&mut self) -> StateUpdate {
            let entries = self.machine.entries().clone();
            let meta = SavedDataSummary {
                applied: AppliedLogState {
                    position: FIRST_POSITION,
                    members: Arc::new(Members::with_single_voter(1)),
                },
                revision: self.machine.revision(),
                floor: self.history.oldest_resumable_revision(),
                count: entries.len() as u64,
                digest: self.machine.digest(),
            };
            let events =
                self.history.events_after(self.saved_revision.max(meta.floor)).cloned().collect();
            let changes = crate::checkpointer::diff_entries(&self.saved, &entries);
            self.saved = entries;
            self.saved_revision = meta.revision;
            StateUpdate { changes, events, meta }
        }
    }

    fn test_both_implementations(test: impl Fn(&str, &mut dyn StateStore)) {
        test("memory", &mut memory::MemoryState::default());
        let dir = tempfile::tempdir().unwrap();
        let cipher = Arc::new(Cipher::new(&[1; 32]).unwrap());
        test("tree", &mut tree::SledStateDatabase::new(&dir.path().join("state"), cipher));
    }

    #[test]
    fn saved_state_is_loaded() {
        test_both_implementations(|kind, state| {
            assert!(
                verify_loaded_state(state.load().unwrap()).unwrap().is_none(),
                "{kind}: nothing yet"
            );
            let mut source = TestState::new();
            for round in 0..30usize {
                source.put("grows and shrinks", (round * 30_011) % 100_000, false);
                source.put(&format!("k{}", round % 7), round, round % 2 == 0);
                source.put("two", 1, false);
                let delete_two_keys = Txn::default()
                    .write(Write::Delete(Key::from("two")))
                    .write(Write::Delete(Key::from(format!("k{}", round % 5))));
                source.apply(delete_two_keys);
                state.save(&source.take_update()).unwrap();
                let loaded = verify_loaded_state(state.load().unwrap()).unwrap().unwrap();
                assert!(loaded.machine.entries() == source.machine.entries(), "{kind}");
                assert_eq!(loaded.machine.digest(), source.machine.digest(), "{kind}");
                assert_eq!(loaded.floor, source.history.oldest_resumable_revision(), "{kind}");
                let events: Vec<_> = source
                    .history
                    .events_after(source.history.oldest_resumable_revision())
                    .cloned()
                    .collect();
                assert_eq!(loaded.events, events, "{kind}");
            }
            assert!(
                source.history.oldest_resumable_revision() > Revision(0),
                "the window has moved"
            );
            state.delete_all().unwrap();
            assert!(verify_loaded_state(state.load().unwrap()).unwrap().is_none(), "{kind}: wiped");
        });
    }

    #[test]
    fn a_large_save_is_loaded_whole() {
        test_both_implementations(|kind, state| {
            let mut source = TestState::new();
            for n in 0..20_000 {
                source.put(&format!("k{n}"), 3, false);
            }
            state.save(&source.take_update()).unwrap();
            let loaded = verify_loaded_state(state.load().unwrap()).unwrap().unwrap();
            assert_eq!(loaded.machine.entries().len(), 20_000, "{kind}");
        });
    }

    #[test]
    fn incomplete_and_changed_states_are_refused() {
        let mut source = TestState::new();
        (0..10).for_each(|n| source.put(&format!("k{n}"), n, false));
        let mut state = memory::MemoryState::default();
        state.save(&source.take_update()).unwrap();
        type Spoil = fn(&mut UnverifiedStoreData);
        let cases: [(&str, Spoil); 7] = [
            ("an entry is missing", |raw| drop(raw.entries.remove("k3"))),
            ("an entry is older", |raw| {
                let old = Entry { modified: Revision(1), ..raw.entries["k3"].as_ref().clone() };
                raw.entries.insert(old.key.clone(), Arc::new(old));
            }),
            ("the summary is missing", |raw| raw.meta = None),
            ("an event is missing", |raw| drop(raw.events.remove(4))),
            ("the newest event is missing", |raw| drop(raw.events.pop())),
            ("the oldest event is missing", |raw| drop(raw.events.remove(0))),
            ("an event of a revision is missing", |raw| raw.events[9].2 = 2),
        ];
        for (name, spoil) in cases {
            let mut raw = state.load().unwrap();
            spoil(&mut raw);
            assert!(matches!(verify_loaded_state(raw), Err(StateError::Damaged(_))), "{name}");
        }
        assert!(verify_loaded_state(state.load().unwrap()).unwrap().is_some());
    }

    #[test]
    fn loaded_events_share_their_entries() {
        let mut source = TestState::new();
        source.put("a", 10, false);
        source.put("a", 20, false);
        let mut state = memory::MemoryState::default();
        state.save(&source.take_update()).unwrap();
        let dir = tempfile::tempdir().unwrap();
        let cipher = Arc::new(Cipher::new(&[1; 32]).unwrap());
        let mut tree = tree::SledStateDatabase::new(&dir.path().join("state"), cipher);
        source.saved = Entries::new();
        source.saved_revision = Revision(0);
        tree.save(&source.take_update()).unwrap();
        let loaded = verify_loaded_state(tree.load().unwrap()).unwrap().unwrap();
        let first = loaded.events[0].entry.as_ref().unwrap();
        let before = loaded.events[1].previous.as_ref().unwrap();
        let last = loaded.events[1].entry.as_ref().unwrap();
        assert!(Arc::ptr_eq(first, before));
        assert!(Arc::ptr_eq(last, &loaded.machine.entries()["a"]));
    }
}
