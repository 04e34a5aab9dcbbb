//! Encodes and decodes transactions, and the batches of transactions that log entries contain.

use super::frame::{
    Kind, Reader, WireError, append_entry_value, frame, put_bytes, put_u32, put_u64,
    verify_frame_and_read_body,
};
use crate::encryption::{Cipher, EncryptionError};
use crate::types::{Compare, Draft, Revision, Txn, Write};

/// The transactions of one log entry.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct TransactionBatch {
    /// Identifies the process that proposed this log entry's transactions. Each process chooses a
    /// random number when it starts.
    pub(crate) origin: u64,
    /// The sequence number that the proposing process gave to this batch.
    pub(crate) seq: u64,
    pub(crate) txns: Vec<Txn>,
}

/// Encodes one transaction, and encrypts the values that are marked `encrypted`. This runs on the
/// caller's task, so that encryption never has to wait for writes to the log.
pub(crate) fn encode_txn(txn: &Txn, cipher: &Cipher) -> Result<Vec<u8>, EncryptionError> {
    let mut out =
        Vec::with_capacity(64 + txn.writes.iter().map(estimated_write_bytes).sum::<usize>());
    put_u32(&mut out, txn.compares.len() as u32);
    for compare in &txn.compares {
        match compare {
            Compare::Absent(key) => {
                out.push(1);
                put_bytes(&mut out, key.as_bytes());
            }
            Compare::Unchanged(key, revision) => {
                out.push(2);
                put_bytes(&mut out, key.as_bytes());
                put_u64(&mut out, revision.0);
            }
            Compare::Present(key) => {
                out.push(3);
                put_bytes(&mut out, key.as_bytes());
            }
            Compare::Term(term) => {
                out.push(4);
                put_u64(&mut out, *term);
            }
        }
    }
    put_u32(&mut out, txn.writes.len() as u32);
    for write in &txn.writes {
        match write {
            Write::Put(key, draft) => {
                out.push(1);
                put_bytes(&mut out, key.as_bytes());
                out.push(u8::from(draft.encrypted));
                // `u32::MAX` encodes `None`. It cannot be a real offset, because no value is that
                // long.
                put_u32(&mut out, draft.revision_at.unwrap_or(u32::MAX));
                append_entry_value(&mut out, key, &draft.bytes, draft.encrypted, cipher)?;
            }
            Write::Delete(key) => {
                out.push(2);
                put_bytes(&mut out, key.as_bytes());
            }
        }
    }
    Ok(out)
}

/// Combines already encoded transactions into one frame, which becomes the content of a log entry.
pub(crate) fn encode_batch<'a>(
    origin: u64,
    seq: u64,
    txns: impl ExactSizeIterator<Item = &'a [u8]>,
) -> Vec<u8> {
    frame(Kind::Batch, |out| {
        put_u64(out, origin);
        put_u64(out, seq);
        put_u32(out, txns.len() as u32);
        for txn in txns {
            put_bytes(out, txn);
        }
    })
}

/// Decodes the batch of transactions in one log entry.
pub(crate) fn decode_batch(bytes: &[u8], cipher: &Cipher) -> Result<TransactionBatch, WireError> {
    let mut reader = verify_frame_and_read_body(Kind::Batch, bytes)?;
    let origin = reader.u64()?;
    let seq = reader.u64()?;
    let count = reader.count()?;
    let mut txns = Vec::with_capacity(count);
    for _ in 0..count {
        txns.push(decode_txn(reader.bytes()?, cipher)?);
    }
    reader.expect_end()?;
    Ok(TransactionBatch { origin, seq, txns })
}

/// Decodes the result of [`encode_txn`].
pub(crate) fn decode_txn(bytes: &[u8], cipher: &Cipher) -> Result<Txn, WireError> {
    let mut reader = Reader::new(bytes);
    let mut txn = Txn::default();
    for _ in 0..reader.count()? {
        txn.compares.push(match reader.u8()? {
            1 => Compare::Absent(reader.key()?),
            2 => Compare::Unchanged(reader.key()?, Revision(reader.u64()?)),
            3 => Compare::Present(reader.key()?),
            4 => Compare::Term(reader.u64()?),
            _ => return Err(WireError::Invalid("a transaction has an unknown type of condition")),
        });
    }
    for _ in 0..reader.count()? {
        let tag = reader.u8()?;
        let key = reader.key()?;
        txn.writes.push(match tag {
            1 => {
                let encrypted = reader.flag()?;
                let revision_at = Some(reader.u32()?).filter(|offset| *offset != u32::MAX);
                let bytes = reader.read_entry_value(&key, encrypted, cipher)?;
                if revision_at.is_some_and(|offset| offset as usize > bytes.len()) {
                    return Err(WireError::Invalid(
                        "a write names the place at which its resourceVersion is inserted, but \
                         the offset for the revision is outside the value",
                    ));
                }
                Write::Put(key, Draft { bytes, revision_at, encrypted })
            }
            2 => Write::Delete(key),
            _ => return Err(WireError::Invalid("a transaction has an unknown type of write")),
        });
    }
    reader.expect_end()?;
    Ok(txn)
}

fn estimated_write_bytes(write: &Write) -> usize {
    match write {
        Write::Put(key, draft) => 48 + key.len() + draft.bytes.len(),
        Write::Delete(key) => 8 + key.len(),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::state_machine::tests::arbitrary_txns;

    fn cipher() -> Cipher {
        Cipher::new(&[9; 32]).unwrap()
    }

    fn encode_as_batch(txns: &[Txn], cipher: &Cipher) -> Vec<u8> {
        let encoded: Vec<_> = txns.iter().map(|txn| encode_txn(txn, cipher).unwrap()).collect();
        encode_batch(7, 8, encoded.iter().map(Vec::as_slice))
    }

    proptest! {
        #[test]
        fn batches_survive_encoding(txns in arbitrary_txns()) {
            let cipher = cipher();
            let bytes = encode_as_batch(&txns, &cipher);
            prop_assert_eq!(decode_batch(&bytes, &cipher), Ok(TransactionBatch { origin: 7, seq: 8, txns }));
        }

        #[test]
        fn damaged_batches_are_refused(txns in arbitrary_txns(), at: prop::sample::Index, bit in 0..8u8, cut: prop::sample::Index) {
            let cipher = cipher();
            let bytes = encode_as_batch(&txns, &cipher);
            let mut flipped = bytes.clone();
            flipped[at.index(bytes.len())] ^= 1 << bit;
            prop_assert!(decode_batch(&flipped, &cipher).is_err());
            prop_assert!(decode_batch(&bytes[..cut.index(bytes.len())], &cipher).is_err());
        }
    }
}
