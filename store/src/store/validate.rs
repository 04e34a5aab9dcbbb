//! Validates transactions before they enter the log.
//!
//! A committed log entry cannot be taken back, so every member must be able to apply it, at any
//! later time. The checks in this file reject a transaction unless that is certain. They run on the
//! caller's task.

use std::collections::HashSet;

use crate::types::{Compare, StoreError, Txn, Write};

/// The maximum length of a key. For comparison, each Kubernetes name in a key has at most 253
/// characters.
const MAX_KEY_BYTES: usize = 4096;

/// Maximum number of conditions and writes in one transaction.
const MAX_OPERATIONS: usize = 4096;

/// The limits on transactions that the store's configuration can change.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TxnLimits {
    /// The maximum total size of the keys and values in one transaction.
    pub(crate) txn_bytes: usize,
}

/// Rejects a transaction that is too large or malformed, and so could never be applied.
pub(crate) fn validate_txn(txn: &Txn, limits: &TxnLimits) -> Result<(), StoreError> {
    let invalid = |reason: String| Err(StoreError::Invalid(reason));
    if txn.compares.len() + txn.writes.len() > MAX_OPERATIONS {
        return invalid(format!("the transaction has more than {MAX_OPERATIONS} operations"));
    }

    // Check that each key in the transaction's conditions is valid, and add up the keys' sizes.
    let mut total_bytes = 0;
    for compare in &txn.compares {
        let key = match compare {
            Compare::Absent(key) | Compare::Unchanged(key, _) | Compare::Present(key) => key,
            Compare::Term(_) => continue,
        };
        validate_key(key)?;
        total_bytes += key.len();
    }

    // Check the keys and values of the writes.
    let mut written_keys = HashSet::with_capacity(txn.writes.len());
    for write in &txn.writes {
        let (Write::Put(key, _) | Write::Delete(key)) = write;
        validate_key(key)?;
        total_bytes += key.len();

        let is_first_write = written_keys.insert(&**key);
        if !is_first_write {
            return invalid(format!("the key {key} is written twice"));
        }

        if let Write::Put(_, draft) = write {
            total_bytes += draft.bytes.len();
            if draft.revision_at.is_some_and(|offset| offset as usize > draft.bytes.len()) {
                return invalid(format!(
                    "the offset for the revision is outside the value of {key}"
                ));
            }
        }
    }

    // Check the total size.
    let max_bytes = limits.txn_bytes;
    if total_bytes > max_bytes {
        return invalid(format!(
            "the keys and values have {total_bytes} bytes, at most {max_bytes} are allowed"
        ));
    }
    Ok(())
}

/// Rejects a key that is empty, is too long, or contains a NUL character.
fn validate_key(key: &str) -> Result<(), StoreError> {
    let invalid = |reason: String| Err(StoreError::Invalid(reason));
    if key.is_empty() {
        return invalid("a key is empty".into());
    }
    if key.len() > MAX_KEY_BYTES {
        let length = key.len();
        return invalid(format!("a key has {length} bytes, at most {MAX_KEY_BYTES} are allowed"));
    }
    if key.contains('\0') {
        return invalid("a key contains a NUL character".into());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Draft, Key, Revision};
    use bytes::Bytes;

    fn put_of_length(key: &str, len: usize, revision_at: Option<u32>) -> Write {
        Write::Put(
            Key::from(key),
            Draft { bytes: Bytes::from(vec![b'x'; len]), revision_at, encrypted: false },
        )
    }

    #[test]
    fn refuses_invalid_transactions() {
        let limits = TxnLimits { txn_bytes: 100 };
        let txn = |writes: Vec<Write>| Txn { compares: Vec::new(), writes };
        let cases = [
            ("empty", Txn::default(), None),
            ("largest", txn(vec![put_of_length("a", 99, None)]), None),
            (
                "too large",
                txn(vec![put_of_length("a", 100, None)]),
                Some("the keys and values have 101 bytes, at most 100 are allowed"),
            ),
            ("hole at the end", txn(vec![put_of_length("a", 5, Some(5))]), None),
            (
                "hole outside",
                txn(vec![put_of_length("a", 5, Some(6))]),
                Some("the offset for the revision is outside the value of a"),
            ),
            (
                "key twice",
                txn(vec![put_of_length("a", 1, None), Write::Delete(Key::from("a"))]),
                Some("the key a is written twice"),
            ),
            ("empty key", txn(vec![put_of_length("", 1, None)]), Some("a key is empty")),
            (
                "NUL in a key",
                txn(vec![put_of_length("a\0", 1, None)]),
                Some("a key contains a NUL character"),
            ),
            (
                "bad key in a compare",
                Txn {
                    compares: vec![Compare::Unchanged(Key::from(""), Revision(1))],
                    writes: Vec::new(),
                },
                Some("a key is empty"),
            ),
        ];
        for (name, txn, expected) in cases {
            let observed = match validate_txn(&txn, &limits) {
                Ok(()) => None,
                Err(StoreError::Invalid(reason)) => Some(reason),
                Err(other) => panic!("{name}: {other}"),
            };
            assert_eq!(observed.as_deref(), expected, "{name}");
        }
    }
}
