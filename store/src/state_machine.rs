//! The state machine: applies committed transactions to the store's data.
//!
//! Raft only makes the members agree on the order of the transactions. Each member must then
//! compute the same data from them. Therefore the state machine is deterministic. The same
//! transactions in the same order give the same entries, revisions, events and digest. This is true
//! on every member and in every replay of the log. The state machine uses no clock, no disk and no
//! randomness.
//!
//! Invariants:
//!
//! - A transaction takes effect as a whole or not at all.
//! - A transaction gets the next revision only if it changes something.
//! - Each change has exactly one event, which contains the entry before and after the change.
//!
//! The entries are in a persistent ordered map, whose copies share their unchanged parts. So a
//! snapshot is a clone that takes constant time, and a list never blocks a write.
//!
//! The *digest* is a checksum of all data: the wrapping sum of one hash for each entry. Each write
//! updates the digest at constant cost, and the order of writes to different keys does not matter.
//! The digest verifies a whole state tree after loading from disk. Even a silently lost key changes
//! the sum.

use std::ops::Bound;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use imbl::OrdMap;
use ring::digest::{Context, SHA256};

use crate::types::{
    Committed, Compare, Draft, Entry, Event, Key, KeyRange, Revision, StoreError, Txn, Write,
};

/// The entries that currently exist, ordered by key.
pub(crate) type Entries = OrdMap<Key, Arc<Entry>>;

/// The store's data: all current entries and the newest revision.
#[derive(Clone, Default, Debug)]
pub(crate) struct StateMachine {
    entries: Entries,
    revision: Revision,
    /// A checksum of the store's data. It is the wrapping sum of one hash for each key-value entry.
    digest: u128,
    /// The total size of all keys and values.
    bytes: u64,
}

/// The result of applying one transaction.
#[derive(Debug)]
pub(crate) struct TxnOutcome {
    /// The reply for the client: the transaction's revision, and the entries that it wrote and
    /// deleted.
    pub(crate) committed: Committed,
    /// The events for watches, in the order of the writes. Empty if nothing changed.
    pub(crate) events: Vec<Arc<Event>>,
}

/// Describes the first condition of a transaction that was not met.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Conflict {
    pub(crate) key: Key,
    /// The key's current entry, or `None` if the key does not exist.
    pub(crate) current: Option<Arc<Entry>>,
}

impl StateMachine {
    /// Creates a state machine from saved entries.
    pub(crate) fn restore(entries: Entries, revision: Revision) -> Self {
        let mut digest = 0u128;
        let mut bytes = 0;
        for entry in entries.values() {
            digest = digest.wrapping_add(entry_digest(entry));
            bytes += entry_bytes(entry);
        }
        Self { entries, revision, digest, bytes }
    }

    /// Applies a transaction from a log entry that has the Raft term `term`. Fails if the
    /// transaction requires another term, or if one of its other conditions is not met.
    pub(crate) fn apply_in_term(&mut self, txn: Txn, term: u64) -> Result<TxnOutcome, StoreError> {
        // Reject the transaction if it requires another Raft term than that of its log entry. The
        // entry has the same term on every member, so either all members reject the transaction or
        // none does.
        for compare in &txn.compares {
            if let Compare::Term(required) = *compare
                && required != term
            {
                return Err(StoreError::Deposed { term: required });
            }
        }

        self.apply(txn).map_err(|Conflict { key, current }| StoreError::Conflict { key, current })
    }

    /// Applies one transaction. If all its conditions are met, all its writes take effect at one
    /// new revision. Otherwise nothing changes.
    pub(crate) fn apply(&mut self, txn: Txn) -> Result<TxnOutcome, Conflict> {
        // Check all conditions before the first write, because a write is never rolled back.
        for compare in &txn.compares {
            self.check_condition(compare)?;
        }

        // Apply all writes at the next revision. None of them can fail.
        let next_revision = Revision(self.revision.0 + 1);
        let mut outcome = TxnOutcome {
            committed: Committed {
                revision: self.revision,
                entries: Vec::new(),
                deleted: Vec::new(),
            },
            events: Vec::with_capacity(txn.writes.len()),
        };
        for write in txn.writes {
            match write {
                Write::Put(key, draft) => self.apply_put(key, draft, next_revision, &mut outcome),
                Write::Delete(key) => self.apply_delete(&key, next_revision, &mut outcome),
            }
        }

        // Increment the revision only if something has changed. Otherwise watches would wait for an
        // event that never comes.
        if !outcome.events.is_empty() {
            self.revision = next_revision;
            outcome.committed.revision = next_revision;
        }
        Ok(outcome)
    }

    /// Checks one condition of a transaction against the current entries. `Compare::Term`, which
    /// requires a certain Raft term, always passes here, because `apply_in_term` has already
    /// checked it.
    fn check_condition(&self, compare: &Compare) -> Result<(), Conflict> {
        let (key, is_met) = match compare {
            Compare::Absent(key) => (key, !self.entries.contains_key(&**key)),
            Compare::Present(key) => (key, self.entries.contains_key(&**key)),
            Compare::Unchanged(key, expected_revision) => {
                let entry = self.entries.get(&**key);
                (key, entry.is_some_and(|entry| entry.modified == *expected_revision))
            }
            Compare::Term(_) => return Ok(()),
        };
        if is_met {
            return Ok(());
        }

        let current = self.entries.get(&**key).cloned();
        Err(Conflict { key: key.clone(), current })
    }

    /// Creates or replaces the entry of `key`, and records the change in `outcome`.
    fn apply_put(&mut self, key: Key, draft: Draft, revision: Revision, outcome: &mut TxnOutcome) {
        // Build the new entry. If the key exists, keep its creation revision. Also reuse the
        // map's copy of the key, so that the key's text is in memory only once.
        let previous = self.entries.get(&*key).cloned();
        let (key, created) = match &previous {
            Some(previous) => (previous.key.clone(), previous.created),
            None => (key, revision),
        };
        let encrypted = draft.encrypted;
        let value = insert_revision_into_value(draft, revision);
        let entry = Arc::new(Entry { key, value, created, modified: revision, encrypted });

        // Replace the previous entry with the new entry.
        if let Some(previous) = &previous {
            self.subtract_from_totals(previous);
        }
        self.insert_entry(&entry);

        // Report the change to the client and to watches.
        outcome.committed.entries.push(entry.clone());
        outcome.events.push(Arc::new(Event { revision, entry: Some(entry), previous }));
    }

    /// Removes the entry of `key` if it exists, and records the change in `outcome`.
    fn apply_delete(&mut self, key: &str, revision: Revision, outcome: &mut TxnOutcome) {
        let Some(previous) = self.entries.remove(key) else { return };
        self.subtract_from_totals(&previous);

        // Report the change to the client and to watches.
        outcome.committed.deleted.push(previous.clone());
        outcome.events.push(Arc::new(Event { revision, entry: None, previous: Some(previous) }));
    }

    /// Inserts an entry into the map, and adds it to the digest and the total size.
    fn insert_entry(&mut self, entry: &Arc<Entry>) {
        self.digest = self.digest.wrapping_add(entry_digest(entry));
        self.bytes += entry_bytes(entry);
        self.entries.insert(entry.key.clone(), entry.clone());
    }

    /// Subtracts a replaced or deleted entry from the digest and the total size.
    fn subtract_from_totals(&mut self, entry: &Entry) {
        self.digest = self.digest.wrapping_sub(entry_digest(entry));
        self.bytes -= entry_bytes(entry);
    }

    /// Applies a change that does not come from a transaction, such as a change that etcd has
    /// reported. `new_entry` is `None` for a deletion. Returns the event for watches, or `None` if
    /// the key to delete did not exist.
    pub(crate) fn set_or_delete_entry(
        &mut self,
        key: &str,
        new_entry: Option<Entry>,
        revision: Revision,
    ) -> Option<Arc<Event>> {
        let previous = self.entries.get(key).cloned();
        if let Some(previous) = &previous {
            self.subtract_from_totals(previous);
        }

        let entry = match new_entry {
            Some(mut entry) => {
                // If the key is already in `self.entries`, share that copy of the key, so that its
                // text is in memory only once.
                if let Some(previous) = &previous {
                    entry.key = previous.key.clone();
                }
                let entry = Arc::new(entry);
                self.insert_entry(&entry);
                Some(entry)
            }
            None => {
                self.entries.remove(key);
                None
            }
        };
        self.advance_to(revision);

        if entry.is_none() && previous.is_none() {
            return None;
        }
        Some(Arc::new(Event { revision, entry, previous }))
    }

    /// Raises the newest revision to `revision` without changing any entry.
    pub(crate) fn advance_to(&mut self, revision: Revision) {
        self.revision = self.revision.max(revision);
    }

    pub(crate) fn entries(&self) -> &Entries {
        &self.entries
    }

    pub(crate) fn revision(&self) -> Revision {
        self.revision
    }

    /// Returns the digest, which is a checksum of all keys and values in the store.
    pub(crate) fn digest(&self) -> u128 {
        self.digest
    }

    /// Returns the total size of all keys and values.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }
}

/// Reverts the change that `event` describes. `entries` must be the state directly after that
/// change.
pub(crate) fn undo_event(entries: &mut Entries, event: &Event) {
    match &event.previous {
        Some(previous) => entries.insert(previous.key.clone(), previous.clone()),
        None => entries.remove(&**event.key()),
    };
}

/// Returns the entries whose keys are in `range`, in key order.
pub(crate) fn entries_in_range<'a>(
    entries: &'a Entries,
    range: &KeyRange,
) -> impl Iterator<Item = &'a Arc<Entry>> + use<'a> {
    let start = Bound::Included(&*range.start);
    let end = match range.end.as_deref() {
        // Treat a range that ends before its start as empty, to avoid a panic.
        Some(end) if *end < *range.start => Bound::Excluded(&*range.start),
        Some(end) => Bound::Excluded(end),
        None => Bound::Unbounded,
    };
    entries.range::<_, str>((start, end)).map(|(_, entry)| entry)
}

/// Returns the final value to store. `draft` is the value as the client wrote it, before its
/// revision was known. The decimal `revision` is inserted at the offset `draft.revision_at`.
/// Without an offset, the bytes are returned unchanged.
pub(crate) fn insert_revision_into_value(draft: Draft, revision: Revision) -> Bytes {
    // If no revision must be inserted, return the bytes without cloning them. A clone would make
    // `Bytes` allocate a reference count.
    let Some(offset) = draft.revision_at else { return draft.bytes };

    let (before, after) = draft.bytes.split_at(offset as usize);
    let digits = revision.to_string();
    let mut value = BytesMut::with_capacity(draft.bytes.len() + digits.len());
    value.extend_from_slice(before);
    value.extend_from_slice(digits.as_bytes());
    value.extend_from_slice(after);
    value.freeze()
}

/// Returns the hash that one entry adds to the digest. It is the first half of a SHA-256 hash over
/// all fields of the entry.
pub(crate) fn entry_digest(entry: &Entry) -> u128 {
    let mut context = Context::new(&SHA256);
    context.update(&(entry.key.len() as u64).to_le_bytes());
    context.update(entry.key.as_bytes());
    context.update(&entry.created.0.to_le_bytes());
    context.update(&entry.modified.0.to_le_bytes());
    context.update(&[u8::from(entry.encrypted)]);
    context.update(&entry.value);
    let hash = context.finish();

    let mut first_half = [0; 16];
    first_half.copy_from_slice(&hash.as_ref()[..16]);
    u128::from_le_bytes(first_half)
}

/// Returns the size of an entry's key and value.
fn entry_bytes(entry: &Entry) -> u64 {
    (entry.key.len() + entry.value.len()) as u64
}

#[cfg(test)]
pub(crate) mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    /// A reference model of the state machine. It implements the same rules on a plain map, as
    /// simply as possible.
    #[derive(Default)]
    struct ReferenceStateMachine {
        /// Maps each key to its value, its creation revision and the revision of its last write.
        live: BTreeMap<String, (String, u64, u64)>,
        revision: u64,
    }

    impl ReferenceStateMachine {
        /// Applies a transaction to this simplified copy of the state machine. Returns the revision
        /// after the transaction, or the key whose condition failed.
        fn apply(&mut self, txn: &Txn) -> Result<u64, String> {
            for compare in &txn.compares {
                let (key, is_met) = match compare {
                    Compare::Absent(key) => (key, !self.live.contains_key(&**key)),
                    Compare::Present(key) => (key, self.live.contains_key(&**key)),
                    Compare::Unchanged(key, revision) => {
                        (key, self.live.get(&**key).is_some_and(|live| live.2 == revision.0))
                    }
                    Compare::Term(_) => continue,
                };
                if !is_met {
                    return Err(key.to_string());
                }
            }
            let next = self.revision + 1;
            let mut changed = false;
            for write in &txn.writes {
                match write {
                    Write::Put(key, draft) => {
                        let mut text = String::from_utf8(draft.bytes.to_vec()).unwrap();
                        if let Some(offset) = draft.revision_at {
                            text.insert_str(offset as usize, &next.to_string());
                        }
                        let created = self.live.get(&**key).map_or(next, |live| live.1);
                        self.live.insert(key.to_string(), (text, created, next));
                        changed = true;
                    }
                    Write::Delete(key) => changed |= self.live.remove(&**key).is_some(),
                }
            }
            if changed {
                self.revision = next;
            }
            Ok(self.revision)
        }
    }

    fn arbitrary_key() -> impl Strategy<Value = Key> {
        (0..6u8).prop_map(|n| Key::from(format!("k{n}")))
    }

    fn arbitrary_compare() -> impl Strategy<Value = Compare> {
        prop_oneof![
            arbitrary_key().prop_map(Compare::Absent),
            arbitrary_key().prop_map(Compare::Present),
            (arbitrary_key(), 0..20u64)
                .prop_map(|(key, revision)| Compare::Unchanged(key, Revision(revision))),
        ]
    }

    fn arbitrary_write() -> impl Strategy<Value = Write> {
        let draft =
            ("[a-c]{0,4}", any::<bool>(), 0..5u32).prop_map(|(text, encrypted, offset)| Draft {
                revision_at: (offset as usize <= text.len()).then_some(offset),
                bytes: Bytes::from(text),
                encrypted,
            });
        let put = (arbitrary_key(), draft).prop_map(|(key, draft)| Write::Put(key, draft));
        let delete = arbitrary_key().prop_map(Write::Delete);
        prop_oneof![3 => put, 1 => delete]
    }

    pub(crate) fn arbitrary_txns() -> impl Strategy<Value = Vec<Txn>> {
        let txn = (
            prop::collection::vec(arbitrary_compare(), 0..2),
            prop::collection::vec(arbitrary_write(), 0..4),
        )
            .prop_map(|(compares, mut writes)| {
                // A valid transaction writes each key at most once.
                let mut seen = std::collections::HashSet::new();
                writes.retain(|(Write::Put(key, _) | Write::Delete(key))| seen.insert(key.clone()));
                Txn { compares, writes }
            });
        prop::collection::vec(txn, 0..60)
    }

    proptest! {
        #[test]
        fn behaves_like_the_model(txns in arbitrary_txns()) {
            let mut machine = StateMachine::default();
            let mut model = ReferenceStateMachine::default();
            let mut undoing = Vec::new();
            for txn in txns {
                let before = machine.entries().clone();
                let expected = model.apply(&txn);
                match machine.apply(txn) {
                    Ok(outcome) => {
                        prop_assert_eq!(Ok(outcome.committed.revision.0), expected);
                        for event in &outcome.events {
                            prop_assert_eq!(event.revision, outcome.committed.revision);
                            prop_assert_eq!(event.previous.as_ref(), before.get(event.key()));
                            prop_assert_eq!(event.entry.as_ref(), machine.entries().get(event.key()));
                        }
                        undoing.push((before, outcome.events));
                    }
                    Err(refusal) => {
                        prop_assert_eq!(refusal.current.as_ref(), before.get(&refusal.key));
                        prop_assert_eq!(Err(refusal.key.to_string()), expected);
                        prop_assert!(machine.entries().ptr_eq(&before) || *machine.entries() == before);
                    }
                }
            }
            let observed: BTreeMap<_, _> = machine
                .entries()
                .values()
                .map(|entry| {
                    let text = String::from_utf8(entry.value.to_vec()).unwrap();
                    (entry.key.to_string(), (text, entry.created.0, entry.modified.0))
                })
                .collect();
            prop_assert_eq!(&observed, &model.live);
            prop_assert_eq!(machine.revision().0, model.revision);

            // Each write has updated the checksum and the total size. Compute both again from all
            // entries, and check that the results are the same.
            let restored = StateMachine::restore(machine.entries().clone(), machine.revision());
            prop_assert_eq!((restored.digest(), restored.bytes()), (machine.digest(), machine.bytes()));

            // Undo the watch events of each transaction, newest first. Check that this restores the
            // entries as they were before that transaction.
            let mut entries = machine.entries().clone();
            for (before, events) in undoing.into_iter().rev() {
                events.iter().rev().for_each(|event| undo_event(&mut entries, event));
                prop_assert!(entries == before);
            }
        }
    }

    #[test]
    fn the_digest_covers_every_field() {
        let entry = Entry {
            key: Key::from("a"),
            value: Bytes::from_static(b"1"),
            created: Revision(1),
            modified: Revision(2),
            encrypted: false,
        };
        let others = [
            ("key", Entry { key: Key::from("b"), ..entry.clone() }),
            ("value", Entry { value: Bytes::from_static(b"2"), ..entry.clone() }),
            ("created", Entry { created: Revision(2), ..entry.clone() }),
            ("modified", Entry { modified: Revision(3), ..entry.clone() }),
            ("encrypted", Entry { encrypted: true, ..entry.clone() }),
        ];
        for (name, other) in others {
            assert_ne!(entry_digest(&entry), entry_digest(&other), "{name}");
        }
    }
}
