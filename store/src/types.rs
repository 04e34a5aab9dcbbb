//! Data types of the store: keys, revisions, entries, transactions, events.

use std::sync::Arc;

use bytes::Bytes;

/// Revision of the store: a single counter. Every committed transaction that
/// writes takes the next revision, so revisions have no gaps and never repeat.
/// Kubernetes calls it `resourceVersion`.
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Default,
    serde::Serialize,
    serde::Deserialize,
)]
pub struct Revision(pub u64);

impl std::fmt::Display for Revision {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(f)
    }
}

/// A key. Keys are ordered by their bytes; the store does not interpret them.
pub type Key = Arc<str>;

/// A half-open range of keys, `start <= key < end`.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct KeyRange {
    /// First key of the range.
    pub start: Key,
    /// First key after the range; `None` reaches to the last key.
    pub end: Option<Key>,
}

impl KeyRange {
    /// Every key.
    pub fn all() -> Self {
        Self { start: Key::from(""), end: None }
    }

    /// Exactly one key.
    pub fn one(key: &str) -> Self {
        Self { start: Key::from(key), end: Some(Key::from(format!("{key}\0"))) }
    }

    /// Every key that begins with `prefix`.
    pub fn prefix(prefix: &str) -> Self {
        Self { start: Key::from(prefix), end: first_key_after_prefix(prefix) }
    }

    /// Whether `key` lies in the range.
    pub fn contains(&self, key: &str) -> bool {
        *self.start <= *key && self.end.as_deref().is_none_or(|end| key < end)
    }
}

/// Returns the first key that sorts after all keys with this prefix, or `None` if there is no
/// such key. For example, the result for `a/` is `a0`.
fn first_key_after_prefix(prefix: &str) -> Option<Key> {
    // Replace the last character with its successor. If the character has no successor, drop it
    // and try the character before it.
    let mut key = prefix.to_owned();
    while let Some(last) = key.pop() {
        if let Some(successor) = next_char(last) {
            key.push(successor);
            return Some(Key::from(key));
        }
    }
    None
}

/// Returns the character with the next code point, or `None` after the highest one. UTF-8
/// preserves the order of code points, so the result is also the next character in byte order.
fn next_char(character: char) -> Option<char> {
    let mut code_point = u32::from(character) + 1;
    // Skip the surrogates (0xD800 to 0xDFFF), because they are not characters.
    if code_point == 0xD800 {
        code_point = 0xE000;
    }
    char::from_u32(code_point)
}

/// A value to be written.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Draft {
    /// The bytes to store.
    pub bytes: Bytes,
    /// Offset in `bytes` at which the decimal revision of the write is inserted
    /// when it is applied. A Kubernetes object contains its own
    /// `resourceVersion`, which is unknown before the commit. With this offset
    /// the object is encoded once and shared by all later readers.
    pub revision_at: Option<u32>,
    /// Encrypts the value on disk and between members. Memory and readers see
    /// plaintext.
    pub encrypted: bool,
}

/// A live key with its value. Immutable and shared.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// The key.
    pub key: Key,
    /// The value, with its revision inserted.
    pub value: Bytes,
    /// The revision that created the key (since its last deletion).
    pub created: Revision,
    /// The revision of the last write.
    pub modified: Revision,
    /// Whether the value is encrypted on disk (see [`Draft`]).
    pub encrypted: bool,
}

/// One condition of a transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Compare {
    /// The key must not exist.
    Absent(Key),
    /// The key must exist and have been written last at this revision.
    Unchanged(Key, Revision),
    /// The key must exist.
    Present(Key),
    /// The log entry of the transaction must have this Raft term: decisions of
    /// a leader must not take effect once another one leads.
    Term(u64),
}

/// One write of a transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Write {
    /// Creates or replaces a key.
    Put(Key, Draft),
    /// Deletes a key; no effect if it does not exist.
    Delete(Key),
}

/// A transaction: if all conditions hold, all writes take effect at one
/// revision; otherwise none does.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Txn {
    /// Conditions, checked in order when the transaction is applied.
    pub compares: Vec<Compare>,
    /// Writes, on distinct keys.
    pub writes: Vec<Write>,
}

impl Txn {
    /// Adds a condition.
    pub fn when(mut self, compare: Compare) -> Self {
        self.compares.push(compare);
        self
    }

    /// Adds a write.
    pub fn write(mut self, write: Write) -> Self {
        self.writes.push(write);
        self
    }
}

/// Result of a committed transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Committed {
    /// The revision of the transaction. A transaction that changed nothing
    /// takes no revision and answers with the newest one.
    pub revision: Revision,
    /// Entries written by its puts, in their order.
    pub entries: Vec<Arc<Entry>>,
    /// Entries removed by its deletes, in their order.
    pub deleted: Vec<Arc<Entry>>,
}

/// Leadership of the group, as this member knows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Leadership {
    /// The Raft term.
    pub term: u64,
    /// The member that leads in this term, if known.
    pub leader: Option<u64>,
    /// Whether this member is the leader and has committed in its own term,
    /// so that it may act for the cluster.
    pub is_leader: bool,
}

/// A change of one key, as reported to watches. `entry` is `None` for a
/// deletion, `previous` for a creation; never both.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event {
    /// The revision of the change.
    pub revision: Revision,
    /// The key after the change.
    pub entry: Option<Arc<Entry>>,
    /// The key before the change.
    pub previous: Option<Arc<Entry>>,
}

impl Event {
    /// The key that changed.
    pub fn key(&self) -> &Key {
        match (&self.entry, &self.previous) {
            (Some(entry), _) | (None, Some(entry)) => &entry.key,
            (None, None) => unreachable!("an event has a before or an after"),
        }
    }
}

/// Errors of the store.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StoreError {
    /// A condition did not hold: another client wrote first. Read again and
    /// reapply the change.
    #[error("{key} is not in the state that the write expected")]
    Conflict {
        /// Key of the condition.
        key: Key,
        /// Current entry of the key.
        current: Option<Arc<Entry>>,
    },
    /// The transaction requires a term that is over: its author no longer
    /// leads.
    #[error("the leader of term {term} has been replaced")]
    Deposed {
        /// The required term.
        term: u64,
    },
    /// The group cannot be changed in this way.
    #[error("the members cannot be changed: {0}")]
    Membership(String),
    /// The group cannot be changed now: another change or a transfer of the
    /// leadership is under way. The same change may succeed a little later.
    #[error("the members cannot be changed now: {0}; try again")]
    MembershipBusy(String),
    /// This member has been removed from its group. The process must stop.
    #[error("this member was removed from the group")]
    Removed,
    /// The revision is older than the history window. List again.
    #[error("revision {wanted} has been compacted, the oldest one kept is {oldest}")]
    Compacted {
        /// The revision asked for.
        wanted: Revision,
        /// The oldest revision from which a watch may resume.
        oldest: Revision,
    },
    /// The revision does not exist yet. Try again later.
    #[error("revision {wanted} has not been reached, the newest one is {newest}")]
    Future {
        /// The revision asked for.
        wanted: Revision,
        /// The newest revision.
        newest: Revision,
    },
    /// No leader answered in time. A write may still take effect later.
    #[error("the store has no quorum: {0}")]
    Unavailable(String),
    /// The transaction can never succeed (too large, duplicate key…).
    #[error("the transaction is not valid: {0}")]
    Invalid(String),
    /// The disk failed. The process must stop; it can restart once the disk
    /// works.
    #[error("the store's disk failed: {0}")]
    Disk(String),
    /// The disk does not hold what was written. The process must stop, and
    /// needs a state from elsewhere: from the group or a backup.
    #[error("{0}; what was acknowledged may be lost, so this member does not go on with it")]
    Damaged(String),
    /// Another process, or another handle of this one, uses the directory.
    #[error("{0} is in use by another process")]
    Locked(String),
    /// The store is shutting down.
    #[error("the store is closed")]
    Closed,
}

impl StoreError {
    /// Whether the same call may succeed later without being changed.
    pub fn is_retryable(&self) -> bool {
        // No `_` arm: each new variant gets a decision.
        match self {
            Self::Future { .. } | Self::Unavailable(_) | Self::Locked(_) => true,
            Self::MembershipBusy(_) => true,
            Self::Conflict { .. } | Self::Compacted { .. } | Self::Invalid(_) => false,
            Self::Deposed { .. } | Self::Membership(_) | Self::Removed => false,
            Self::Disk(_) | Self::Damaged(_) | Self::Closed => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_contain_the_right_keys() {
        let cases = [
            ("all", KeyRange::all(), vec!["", "a", "\u{10FFFF}"], vec![]),
            ("one", KeyRange::one("a"), vec!["a"], vec!["", "a/", "aa", "b"]),
            (
                "prefix",
                KeyRange::prefix("a/"),
                vec!["a/", "a/b", "a/\u{10FFFF}"],
                vec!["a", "a0", "b"],
            ),
            ("prefix ends in ~", KeyRange::prefix("~"), vec!["~", "~z"], vec!["}", "\u{7f}"]),
            (
                "prefix before surrogates",
                KeyRange::prefix("\u{D7FF}"),
                vec!["\u{D7FF}x"],
                vec!["\u{E000}"],
            ),
            (
                "prefix of the last character",
                KeyRange::prefix("\u{10FFFF}"),
                vec!["\u{10FFFF}a"],
                vec!["z"],
            ),
            ("carried", KeyRange::prefix("a\u{10FFFF}"), vec!["a\u{10FFFF}b"], vec!["a", "b"]),
            ("empty prefix", KeyRange::prefix(""), vec!["", "z"], vec![]),
        ];
        for (name, range, inside, outside) in cases {
            for key in inside {
                assert!(range.contains(key), "{name}: {key:?} lies inside");
            }
            for key in outside {
                assert!(!range.contains(key), "{name}: {key:?} lies outside");
            }
        }
    }
}
