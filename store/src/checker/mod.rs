//! Checks that the operations of clients are linearizable. This means that each operation appears
//! to take effect at one moment between its start and its end.
//!
//! Every change of the store has a revision, and the revisions put all changes in order. So the
//! checker does not have to search for an order that explains the results, which would be hard.
//! Because the order is given, checking a history takes linear time.
//!
//! A history is linearizable if all of these rules are true:
//!
//! - Each revision is the effect of exactly one call. Each call has at most one effect, whatever
//!   its outcome is.
//! - A call that reported success took effect at the reported revision, and its conditions were
//!   true just before that revision.
//! - The result of a read, or of a failed condition, shows the state at one revision.
//! - Real time is respected. The result or the effect of a call is not older than any revision that
//!   a client knew when the call began.
//!
//! A write with an unknown outcome may take effect at any later time.
//!
//! A watch is checked for one range of revisions at a time. The watch must report exactly the
//! changes within that range, in the right order.
//!
//! The simulation uses this checker. Tests of real processes use it too, through the feature
//! `checker`. The clients of those tests see the store only through an API. Therefore not every
//! change is recorded ([`History::of_some_keys`]), and some responses contain less information
//! ([`Outcome::Refused`], [`Outcome::Got`]).

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{anyhow, bail};

use crate::types::{Compare, Event, Txn, Write};

/// One operation that a client has started, together with its outcome once the outcome is recorded.
#[derive(Debug)]
struct RecordedOperation {
    operation: Operation,
    /// The newest revision that any client knew when this operation began.
    known_revision: u64,
    outcome: Option<Outcome>,
}

/// An operation that a client requests from the store.
#[derive(Debug)]
pub enum Operation {
    /// Commits a transaction. The value of each put must be the operation's number from
    /// `History::next_call`. Each stored value can then be traced to the operation that wrote it.
    Write(Txn),
    /// Reads the newest state of all keys.
    Read,
    /// Reads the newest state of one key.
    Get(String),
}

/// The outcome of an operation, as the client sees it.
#[derive(Debug)]
pub enum Outcome {
    /// The transaction succeeded.
    Written {
        /// The revision of the transaction. If the transaction changed nothing, this is the store's
        /// newest revision.
        revision: u64,
        /// Whether the transaction changed at least one key.
        changed: bool,
    },
    /// The transaction failed, because one key was not in the state that the transaction required.
    /// The store reported the current state of that key.
    Conflict {
        /// The key that was not in the state that the transaction required.
        key: String,
        /// The revision at which the key was last written, or `None` if the key does not exist.
        modified: Option<u64>,
    },
    /// A condition of the transaction was false, but the response does not report the key's current
    /// state.
    Refused,
    /// The transaction required a certain Raft term, and that term has ended.
    Deposed,
    /// The result of reading all keys of the store.
    Read {
        /// The revision at which the keys were read.
        revision: u64,
        /// For each key: its name, the revision at which it was last written, and its value.
        entries: Vec<(String, u64, Vec<u8>)>,
    },
    /// The result of reading one key: the revision at which the key was last written, and its
    /// value. Contains `None` if the key does not exist.
    Got(Option<(u64, Vec<u8>)>),
    /// The client received no response, or a response that does not tell whether the operation took
    /// effect.
    Unknown,
}

/// One change of one key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change {
    /// The key that was written or deleted.
    pub key: String,
    /// The key's new value, or `None` if the key was deleted.
    pub value: Option<Vec<u8>>,
}

/// A record of all calls of clients, and of all changes of the store, during one test run.
#[derive(Default)]
pub struct History {
    calls: Vec<RecordedOperation>,
    /// The committed changes that were observed on the store's members, by revision.
    changes: BTreeMap<u64, Vec<Change>>,
    /// The newest revision that has been observed so far, either on a member of the store or by a
    /// client.
    newest_known_revision: u64,
    /// Whether only the changes of some keys are recorded. If so, the revisions that changed other
    /// keys are missing from the history.
    has_only_some_keys: bool,
}

impl History {
    /// Creates a history that records only the changes of some keys. Such a history may have gaps
    /// between its revisions.
    pub fn of_some_keys() -> Self {
        Self { has_only_some_keys: true, ..Self::default() }
    }

    /// Returns the number that will identify the next client operation in this history.
    #[cfg(test)]
    pub(crate) fn next_call(&self) -> usize {
        self.calls.len()
    }

    /// Records that a client has started `operation`. Returns the number that identifies the
    /// operation in this history.
    pub fn begin(&mut self, operation: Operation) -> usize {
        self.calls.push(RecordedOperation {
            operation,
            known_revision: self.newest_known_revision,
            outcome: None,
        });
        self.calls.len() - 1
    }

    /// Returns the recorded client operation that has the number `call`.
    pub fn operation(&self, call: usize) -> &Operation {
        &self.calls[call].operation
    }

    /// Records the outcome of the client operation that has the number `call`.
    pub fn complete(&mut self, call: usize, outcome: Outcome) {
        let revision_seen = match &outcome {
            Outcome::Written { revision, .. } | Outcome::Read { revision, .. } => *revision,
            Outcome::Conflict { modified, .. } => modified.unwrap_or(0),
            Outcome::Got(entry) => entry.as_ref().map_or(0, |(revision, _)| *revision),
            Outcome::Refused | Outcome::Deposed | Outcome::Unknown => 0,
        };
        self.newest_known_revision = self.newest_known_revision.max(revision_seen);
        self.calls[call].outcome = Some(outcome);
    }

    /// Records the events that a member has published. Returns an error if different events were
    /// already recorded for the same revision.
    pub fn publish(&mut self, events: &[Event]) -> anyhow::Result<()> {
        for same_revision in events.chunk_by(|a, b| a.revision == b.revision) {
            self.record(
                same_revision[0].revision.0,
                same_revision.iter().map(Change::of).collect(),
            )?;
        }
        Ok(())
    }

    /// Records all changes that the store made at one revision. Returns an error if different
    /// changes were already recorded for this revision.
    pub fn record(&mut self, revision: u64, changes: Vec<Change>) -> anyhow::Result<()> {
        // Only committed changes are published, so every operation that begins later must see this
        // revision.
        self.newest_known_revision = self.newest_known_revision.max(revision);
        match self.changes.get(&revision) {
            None => {
                self.changes.insert(revision, changes);
                Ok(())
            }
            Some(recorded) if *recorded == changes => Ok(()),
            Some(recorded) => Err(anyhow!(
                "revision {revision} was published with two different sets of changes: \
                 {changes:?} and {recorded:?}"
            )),
        }
    }

    /// Returns the newest published revision, or 0 if nothing was published.
    pub fn newest(&self) -> u64 {
        self.changes.last_key_value().map_or(0, |(revision, _)| *revision)
    }

    /// Counts the write operations that the store has acknowledged, which means that it reported
    /// success to the client.
    pub fn acknowledged(&self) -> usize {
        self.calls
            .iter()
            .filter(|call| matches!(call.outcome, Some(Outcome::Written { .. })))
            .count()
    }

    /// Checks that a watch of the key prefix `prefix` has received exactly the store's changes to
    /// those keys. The checked range of revisions excludes `after` and includes `to`.
    pub fn check_watch(
        &self,
        prefix: &str,
        after: u64,
        to: u64,
        received: &[(u64, Change)],
    ) -> anyhow::Result<()> {
        let changes_in_range = self.changes.range(after + 1..to.max(after) + 1);
        let expected: Vec<(u64, &Change)> = changes_in_range
            .flat_map(|(revision, changes)| changes.iter().map(|change| (*revision, change)))
            .filter(|(_, change)| change.key.starts_with(prefix))
            .collect();
        let reported = received.iter().map(|(revision, change)| (*revision, change));
        if reported.eq(expected.iter().copied()) {
            return Ok(());
        }
        Err(anyhow!(
            "a watch of {prefix:?} reported {received:?} after revision {after} and up to \
             revision {to}, but the real changes were {expected:?}"
        ))
    }

    /// Checks that the whole history is linearizable. Call this at the end of the run. The error
    /// describes the first violation that is found.
    pub fn check(&self) -> anyhow::Result<()> {
        if !self.has_only_some_keys {
            for (revision, expected) in self.changes.keys().zip(1..) {
                if *revision != expected {
                    bail!(
                        "revision {expected} is missing from the published changes, which are \
                         the changes that the store's members have shown to watches"
                    );
                }
            }
        }
        let states = StateHistory::from_changes(&self.changes);
        let mut acknowledged_deletes = Vec::new();
        let mut terms_by_revision: BTreeMap<u64, u64> = BTreeMap::new();
        for (number, call) in self.calls.iter().enumerate() {
            let violation = |why: String| {
                Err(anyhow!("call {number} {:?} {:?}: {why}", call.operation, call.outcome))
            };
            match (&call.operation, &call.outcome) {
                (Operation::Write(txn), Some(Outcome::Written { revision, changed })) => {
                    if *revision > self.newest()
                        || *revision < call.known_revision + u64::from(*changed)
                    {
                        return violation(format!(
                            "the call's revision is stale or was never published; revision {} \
                             was known before it began",
                            call.known_revision
                        ));
                    }
                    if let Some(why) =
                        self.reason_write_is_impossible(txn, *revision, *changed, &states)
                    {
                        return violation(why);
                    }
                    let is_delete = |write: &Write| matches!(write, Write::Delete(_));
                    if *changed && txn.writes.iter().any(is_delete) {
                        acknowledged_deletes.push(*revision);
                    }
                    for compare in &txn.compares {
                        if let Compare::Term(term) = compare {
                            terms_by_revision.insert(*revision, *term);
                        }
                    }
                }
                (Operation::Write(txn), Some(Outcome::Conflict { key, modified })) => {
                    let is_on_key = |compare: &&Compare| condition_key(compare) == Some(key);
                    let Some(compare) = txn.compares.iter().find(is_on_key) else {
                        return violation(
                            "the conflict refers to a key on which the transaction has no \
                             condition"
                                .into(),
                        );
                    };
                    if is_condition_true(compare, *modified) {
                        return violation(
                            "the call reported a conflict, but the condition is true for the \
                             reported state of the key"
                                .into(),
                        );
                    }
                    if !states.had_state_since(key, *modified, call.known_revision) {
                        return violation(format!(
                            "the key was never in the reported state at revision {} or later",
                            call.known_revision
                        ));
                    }
                }
                (Operation::Write(txn), Some(Outcome::Refused)) => {
                    if !states.could_txn_have_failed_since(&txn.compares, call.known_revision) {
                        return violation(format!(
                            "the transaction was refused, but all its conditions were true at \
                             revision {} and later",
                            call.known_revision
                        ));
                    }
                }
                (Operation::Get(key), Some(Outcome::Got(entry))) => {
                    let modified = entry.as_ref().map(|(revision, _)| *revision);
                    if !states.had_state_since(key, modified, call.known_revision) {
                        return violation(format!(
                            "the key was never in the reported state at revision {} or later",
                            call.known_revision
                        ));
                    }
                    if let Some((revision, value)) = entry
                        && states
                            .last_change_up_to(key, *revision)
                            .and_then(|(_, value)| value.as_ref())
                            != Some(value)
                    {
                        return violation(format!(
                            "the value that was read is not the value that revision {revision} \
                             wrote"
                        ));
                    }
                }
                (Operation::Read, Some(Outcome::Read { revision, entries })) => {
                    let is_unpublished = !self.has_only_some_keys && *revision > self.newest();
                    if *revision < call.known_revision || is_unpublished {
                        return violation(format!(
                            "the read's revision is stale or was never published; revision {} \
                             was known before it began",
                            call.known_revision
                        ));
                    }
                    if states.entries_at_revision(*revision) != *entries {
                        return violation(format!(
                            "the read returned wrong entries; the state at its revision was {:?}",
                            states.entries_at_revision(*revision)
                        ));
                    }
                }
                (Operation::Write(_), Some(Outcome::Deposed))
                | (_, None | Some(Outcome::Unknown)) => {}
                (operation, outcome) => {
                    return violation(format!(
                        "the operation {operation:?} cannot have the outcome {outcome:?}"
                    ));
                }
            }
        }
        let mut terms = terms_by_revision.values();
        if !terms.clone().is_sorted() {
            bail!(
                "a deposed leader has written, because the terms of successive writes decrease: \
                 {:?}; a leader must not write after it has been replaced",
                terms.by_ref().collect::<Vec<_>>()
            );
        }
        acknowledged_deletes.sort_unstable();
        if let Some(duplicate) = acknowledged_deletes.windows(2).find(|pair| pair[0] == pair[1]) {
            bail!(
                "two calls both reported that they made the deletion at revision {}, but only \
                 one client request can have deleted keys at one revision",
                duplicate[0]
            );
        }
        self.check_each_write_was_requested(&acknowledged_deletes)
    }

    /// Returns the reason why a transaction cannot have succeeded at `revision`, or `None` if the
    /// reported success agrees with the history.
    fn reason_write_is_impossible(
        &self,
        txn: &Txn,
        revision: u64,
        changed: bool,
        states: &StateHistory,
    ) -> Option<String> {
        let before = if changed { revision - 1 } else { revision };
        for compare in &txn.compares {
            if let Some(key) = condition_key(compare)
                && !is_condition_true(compare, states.last_write_revision(key, before))
            {
                return Some(format!(
                    "the transaction succeeded, but its condition {compare:?} was false at \
                     revision {before}"
                ));
            }
        }
        let mut expected = Vec::new();
        for write in &txn.writes {
            match write {
                Write::Put(key, draft) => {
                    let value = Some(draft.bytes.to_vec());
                    expected.push(Change { key: key.to_string(), value });
                }
                Write::Delete(key) if states.last_write_revision(key, before).is_some() => {
                    expected.push(Change { key: key.to_string(), value: None });
                }
                Write::Delete(_) => {}
            }
        }
        let no_changes = Vec::new();
        let recorded =
            if changed { self.changes.get(&revision).unwrap_or(&no_changes) } else { &no_changes };
        (*recorded != expected).then(|| {
            format!(
                "the changes at revision {revision} differ from the transaction's writes: \
                 {recorded:?}"
            )
        })
    }

    /// Checks that a client's operation caused each change of a key. Also checks that each
    /// operation took effect at most once. Each written value is the number of the operation that
    /// wrote it.
    fn check_each_write_was_requested(&self, acknowledged_deletes: &[u64]) -> anyhow::Result<()> {
        let acknowledged: BTreeSet<u64> = acknowledged_deletes.iter().copied().collect();
        let mut revision_by_value: BTreeMap<Vec<u8>, u64> = BTreeMap::new();
        let mut unacknowledged_deletes: BTreeMap<&str, usize> = BTreeMap::new();
        for (revision, changes) in &self.changes {
            for change in changes {
                match &change.value {
                    Some(value) => {
                        let call = self.find_operation_that_wrote_value(value, *revision)?;
                        if let Some(before) = revision_by_value.insert(value.clone(), *revision)
                            && before != *revision
                        {
                            bail!(
                                "the client's call {call} took effect twice, at revisions \
                                 {before} and {revision}; a write request must be applied at \
                                 most once"
                            );
                        }
                    }
                    None if acknowledged.contains(revision) => {}
                    None => *unacknowledged_deletes.entry(&change.key).or_default() += 1,
                }
            }
        }
        // A deletion stores no value, so it cannot be traced to its request. Compare counts
        // instead. If no client was told about a deletion, a delete request with an unknown outcome
        // must have caused it. So for each key, there must be at least one such request per
        // unacknowledged deletion.
        for (key, count) in unacknowledged_deletes {
            let deletes_key = |write: &Write| matches!(write, Write::Delete(k) if **k == *key);
            let may_have_deleted_key = |call: &&RecordedOperation| {
                let Operation::Write(txn) = &call.operation else { return false };
                let is_unanswered = matches!(call.outcome, None | Some(Outcome::Unknown));
                is_unanswered && txn.writes.iter().any(deletes_key)
            };
            let requests = self.calls.iter().filter(may_have_deleted_key).count();
            if count > requests {
                bail!(
                    "some deletions were never requested: {key} was deleted {count} times \
                     without an acknowledgement, but only {requests} unanswered calls tried to \
                     delete it"
                );
            }
        }
        Ok(())
    }

    /// Returns the number of the client operation that wrote `value`. Returns an error if there is
    /// no such operation, or if the operation cannot have taken effect at `revision`.
    fn find_operation_that_wrote_value(
        &self,
        value: &[u8],
        revision: u64,
    ) -> anyhow::Result<usize> {
        let number: usize =
            (std::str::from_utf8(value).ok()).and_then(|text| text.parse().ok()).ok_or_else(
                || anyhow!("revision {revision} contains the value {value:?}, which no call wrote"),
            )?;
        let call = self.calls.get(number).ok_or_else(|| {
            anyhow!("a stored value refers to call {number}, but there is no such call")
        })?;
        let is_possible = match &call.outcome {
            Some(Outcome::Written { revision: written, changed }) => {
                *changed && *written == revision
            }
            Some(Outcome::Unknown) | None => revision > call.known_revision,
            Some(
                Outcome::Conflict { .. }
                | Outcome::Refused
                | Outcome::Deposed
                | Outcome::Read { .. }
                | Outcome::Got(_),
            ) => false,
        };
        if is_possible {
            Ok(number)
        } else {
            Err(anyhow!(
                "a stored write contradicts the client's record: call {number} had the outcome \
                 {:?}, so it cannot have written revision {revision}, but that revision \
                 contains its value",
                call.outcome
            ))
        }
    }
}

impl Change {
    /// Creates the `Change` that a watch event describes.
    pub fn of(event: &Event) -> Self {
        Self {
            key: event.key().to_string(),
            value: event.entry.as_ref().map(|entry| entry.value.to_vec()),
        }
    }
}

/// Returns the key that a transaction's condition checks, or `None` if the condition checks the
/// Raft term instead.
fn condition_key(compare: &Compare) -> Option<&str> {
    match compare {
        Compare::Absent(key) | Compare::Unchanged(key, _) | Compare::Present(key) => Some(key),
        Compare::Term(_) => None,
    }
}

/// Returns whether a condition is true for a key that was last written at the revision `modified`.
/// `None` means that the key does not exist. A condition on the Raft term always counts as true.
fn is_condition_true(compare: &Compare, modified: Option<u64>) -> bool {
    match compare {
        Compare::Absent(_) => modified.is_none(),
        Compare::Present(_) => modified.is_some(),
        Compare::Unchanged(_, expected) => modified == Some(expected.0),
        Compare::Term(_) => true,
    }
}

/// All changes of one key, oldest first. Each change is a revision and the new value, which is
/// `None` for a deletion.
type KeyHistory = Vec<(u64, Option<Vec<u8>>)>;

/// The changes of each key. They allow looking up the store's state at any revision.
struct StateHistory(BTreeMap<String, KeyHistory>);

impl StateHistory {
    fn from_changes(changes: &BTreeMap<u64, Vec<Change>>) -> Self {
        let mut keys: BTreeMap<String, KeyHistory> = BTreeMap::new();
        for (revision, changes) in changes {
            for change in changes {
                let history = keys.entry(change.key.clone()).or_default();
                history.push((*revision, change.value.clone()));
            }
        }
        Self(keys)
    }

    /// Returns the key's newest change at or before `revision`. The change may be a deletion.
    fn last_change_up_to(&self, key: &str, revision: u64) -> Option<&(u64, Option<Vec<u8>>)> {
        let history = self.0.get(key)?;
        history[..history.partition_point(|(changed_at, _)| *changed_at <= revision)].last()
    }

    /// Returns the revision at which the key was last written, as seen at `revision`. Returns
    /// `None` if the key does not exist at `revision`.
    fn last_write_revision(&self, key: &str, revision: u64) -> Option<u64> {
        self.last_change_up_to(key, revision)
            .filter(|(_, value)| value.is_some())
            .map(|(changed_at, _)| *changed_at)
    }

    /// Returns each state that the key had at the revision `from` or later. A state is the revision
    /// of the key's last write, or `None` while the key does not exist.
    fn key_versions_since(&self, key: &str, from: u64) -> impl Iterator<Item = Option<u64>> {
        let history = self.0.get(key).map_or(&[][..], Vec::as_slice);
        let later = &history[history.partition_point(|(changed_at, _)| *changed_at <= from)..];
        std::iter::once(self.last_write_revision(key, from))
            .chain(later.iter().map(|(changed_at, value)| value.is_some().then_some(*changed_at)))
    }

    /// Returns whether the key had the state `modified` at the revision `from` or at any later
    /// point. `modified` is the revision of the key's last write, or `None` for an absent key.
    fn had_state_since(&self, key: &str, modified: Option<u64>, from: u64) -> bool {
        self.key_versions_since(key, from).any(|state| state == modified)
    }

    /// Returns whether at least one of the conditions was ever false, at the revision `from` or
    /// later.
    fn could_txn_have_failed_since(&self, compares: &[Compare], from: u64) -> bool {
        compares.iter().any(|compare| {
            let Some(key) = condition_key(compare) else { return false };
            self.key_versions_since(key, from).any(|state| !is_condition_true(compare, state))
        })
    }

    /// Returns each key that exists at `revision`, with the revision of its last write and its
    /// value.
    fn entries_at_revision(&self, revision: u64) -> Vec<(String, u64, Vec<u8>)> {
        (self.0.keys())
            .filter_map(|key| {
                let (changed_at, value) = self.last_change_up_to(key, revision)?;
                Some((key.clone(), *changed_at, value.clone()?))
            })
            .collect()
    }
}

#[cfg(test)]
mod tests;
