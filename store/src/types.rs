//! The data types of the store: keys, revisions, entries, transactions, events and errors.
//!
//! Several clients may change the same key at the same time. No client may overwrite a change that
//! it has not seen. So a client sends a transaction ([`Txn`]) with conditions, such as "this key
//! was last written at revision 7". If the conditions are met, the writes get the next
//! [`Revision`], and watches receive an [`Event`] for each changed key.

use std::sync::Arc;

use bytes::Bytes;

use crate::disk_error::DiskError;

/// The store's counter of writes, which Kubernetes calls `resourceVersion`. Every committed
/// transaction that changes something gets the next revision, so revisions have no gaps and never
/// repeat.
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
    /// The first key after the range. `None` means that the range has no upper limit.
    pub end: Option<Key>,
}

impl KeyRange {
    /// Returns the range that contains every key.
    pub fn all() -> Self {
        Self { start: Key::from(""), end: None }
    }

    /// Returns the range that contains only `key`.
    pub fn one(key: &str) -> Self {
        Self { start: Key::from(key), end: Some(Key::from(format!("{key}\0"))) }
    }

    /// Returns the range of all keys that begin with `prefix`.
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
    // Increase the prefix's last character by one, so that the result sorts after every key with
    // the prefix. If that character is already the highest Unicode character, drop it and try the
    // character before it.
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

/// A value that a transaction wants to write. It does not have a revision yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Draft {
    /// The bytes to store.
    pub bytes: Bytes,
    /// The offset in `bytes` at which the store inserts the write's revision as decimal digits. A
    /// Kubernetes object contains its own `resourceVersion`, which is unknown before the commit.
    /// With this offset, the object is encoded only once, and all later readers share the result.
    pub revision_at: Option<u32>,
    /// Whether the value is encrypted on disk and in messages between members. In memory and for
    /// readers, the value is always plaintext.
    pub encrypted: bool,
}

/// A key that exists in the store, with its value. Entries are immutable, so readers share them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// The key.
    pub key: Key,
    /// The stored value. If the writer has set [`Draft::revision_at`], the value contains the
    /// revision of the write as decimal digits.
    pub value: Bytes,
    /// The revision at which the key was created. If the key was deleted and created again, this is
    /// the latest creation.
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
    /// The key must exist, and its last write must have this revision.
    Unchanged(Key, Revision),
    /// The key must exist.
    Present(Key),
    /// The transaction's log entry must have this Raft term. This keeps the decisions of an old
    /// leader from taking effect after a new leader has been elected.
    Term(u64),
}

/// One write of a transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Write {
    /// Creates or replaces a key.
    Put(Key, Draft),
    /// Deletes a key. Has no effect if the key does not exist.
    Delete(Key),
}

/// A transaction. If all its conditions are met, all its writes take effect at one revision.
/// Otherwise no write takes effect.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Txn {
    /// Conditions, checked in order when the transaction is applied.
    pub compares: Vec<Compare>,
    /// The writes. Each key may be written only once.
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
    /// The revision of the transaction. A transaction that changed nothing gets no new revision,
    /// and reports the store's newest revision here.
    pub revision: Revision,
    /// The entries that the transaction created or replaced, in the order of its writes.
    pub entries: Vec<Arc<Entry>>,
    /// The entries that the transaction deleted, in the order of its writes.
    pub deleted: Vec<Arc<Entry>>,
}

/// The current Raft term and leader, as far as this member knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Leadership {
    /// The Raft term.
    pub term: u64,
    /// The member that leads in this term, if known.
    pub leader: Option<u64>,
    /// Whether this member is the leader and has already committed a log entry in its term. Only
    /// then may the member act for the cluster.
    pub is_leader: bool,
}

/// A change of one key, as reported to watches. `entry` is `None` for a deletion, and `previous` is
/// `None` for a creation. At least one of the two is always set.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event {
    /// The revision of the change.
    pub revision: Revision,
    /// The key's entry after the change, or `None` if the key was deleted.
    pub entry: Option<Arc<Entry>>,
    /// The key's entry before the change, or `None` if the key was created.
    pub previous: Option<Arc<Entry>>,
}

impl Event {
    /// The key that changed.
    pub fn key(&self) -> &Key {
        match (&self.entry, &self.previous) {
            (Some(entry), _) | (None, Some(entry)) => &entry.key,
            (None, None) => unreachable!("an event always has a previous or a new entry"),
        }
    }
}

/// Errors of the store.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StoreError {
    /// A condition of the transaction, such as "this key is unchanged", was not met, because
    /// another client wrote first. The caller should read the key again and repeat its change.
    #[error(
        "the key {key} is not in the state that the write expected, because another client has \
         created, changed or deleted it"
    )]
    Conflict {
        /// The key that was not in the state that the transaction required.
        key: Key,
        /// The key's current entry, or `None` if the key does not exist.
        current: Option<Arc<Entry>>,
    },
    /// The transaction requires a Raft term that has ended, so its sender is no longer the leader.
    #[error("the leader of term {term} has been replaced")]
    Deposed {
        /// A transaction can demand that it takes effect only during one Raft term. This is the
        /// term that the rejected transaction demanded.
        term: u64,
    },
    /// The requested change of the Raft group's members is not allowed.
    #[error("the members cannot be changed: {0}")]
    Membership(String),
    /// The members cannot be changed now, because another change or a transfer of the leadership is
    /// in progress. The same change may succeed a little later.
    #[error("the members cannot be changed now: {0}; try again")]
    MembershipBusy(String),
    /// This member has been removed from its group. The process must stop.
    #[error("this member was removed from the group of masters that share the store")]
    Removed,
    /// The revision is older than the history window. The client must list the keys again.
    #[error("revision {wanted} has been compacted, the oldest one kept is {oldest}")]
    Compacted {
        /// The requested revision.
        wanted: Revision,
        /// The oldest revision that a watch may resume from.
        oldest: Revision,
    },
    /// The revision does not exist yet. Try again later.
    #[error("revision {wanted} has not been reached, the newest one is {newest}")]
    Future {
        /// The requested revision.
        wanted: Revision,
        /// The newest revision.
        newest: Revision,
    },
    /// No leader responded in time. If the request was a write, it may still take effect later.
    #[error("the store has no quorum: {0}")]
    Unavailable(String),
    /// The transaction can never succeed, for example because it is too large or writes a key
    /// twice.
    #[error("the transaction is not valid: {0}")]
    Invalid(String),
    /// etcd refused the request. The text is etcd's own message, which may be shown to clients.
    #[error("the transaction is not valid: {0}")]
    EtcdRefused(String),
    /// etcd refused a write, because its database has reached its quota. The text is etcd's own
    /// message.
    #[error("the transaction is not valid: {0}")]
    EtcdFull(String),
    /// The disk failed. The process must stop; it can restart once the disk
    /// works.
    #[error("the store's disk failed: {0}")]
    Disk(DiskError),
    /// The disk does not contain what was written to it. The process must stop, and must get its
    /// data from the other members or from a backup.
    #[error("{0}; acknowledged writes may be lost, so this member refuses to use its data")]
    Damaged(String),
    /// Another process, or another open store in this process, uses the store's directory.
    #[error("{0} is in use by another process")]
    Locked(String),
    /// The store is shutting down.
    #[error("the store is closed")]
    Closed,
}

impl StoreError {
    /// Whether the same call may succeed later without being changed.
    pub fn is_retryable(&self) -> bool {
        // There is no `_` arm, so that the compiler demands a decision for each new variant.
        match self {
            Self::Future { .. } | Self::Unavailable(_) | Self::Locked(_) => true,
            Self::MembershipBusy(_) => true,
            Self::Conflict { .. } | Self::Compacted { .. } | Self::Invalid(_) => false,
            Self::Deposed { .. } | Self::Membership(_) | Self::Removed => false,
            Self::Disk(_) | Self::Damaged(_) | Self::Closed => false,
            Self::EtcdRefused(_) | Self::EtcdFull(_) => false,
        }
    }

    /// Whether the store's disk has no space left.
    pub fn is_disk_full(&self) -> bool {
        matches!(self, Self::Disk(error) if error.is_full)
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
