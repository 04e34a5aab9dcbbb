//! Encodes and decodes stored values: the values in etcd, the store's current key-value entries,
//! and the events in the watch history.

use std::sync::Arc;

use super::frame::{
    Kind, Reader, WireError, append_entry_value, frame, put_bytes, put_u32, put_u64,
    verify_frame_and_read_body,
};
use crate::encryption::{Cipher, ENCRYPTION_OVERHEAD_BYTES, EncryptionError};
use crate::types::{Draft, Entry, Event, Revision};

/// Encodes a value for etcd. `draft` is the value as the client has written it, without a revision.
/// The result contains no revisions either, because etcd stores the revisions of each key itself.
pub(crate) fn encode_etcd_value(
    key: &str,
    draft: &Draft,
    cipher: &Cipher,
) -> Result<Vec<u8>, EncryptionError> {
    let mut result = Ok(());
    let frame = frame(Kind::Draft, |out| {
        out.push(u8::from(draft.encrypted));
        put_u32(out, draft.revision_at.unwrap_or(u32::MAX));
        result = append_entry_value(out, key, &draft.bytes, draft.encrypted, cipher);
    });
    result.map(|()| frame)
}

/// Decodes a value that was stored in etcd, and decrypts it if necessary. The result does not
/// contain the key's revision.
pub(crate) fn decode_etcd_value(
    key: &str,
    bytes: &[u8],
    cipher: &Cipher,
) -> Result<Draft, WireError> {
    let mut reader = verify_frame_and_read_body(Kind::Draft, bytes)?;
    let encrypted = reader.flag()?;
    let revision_at = Some(reader.u32()?).filter(|offset| *offset != u32::MAX);
    let bytes = reader.read_entry_value(key, encrypted, cipher)?;
    reader.expect_end()?;
    if revision_at.is_some_and(|offset| offset as usize > bytes.len()) {
        return Err(WireError::Invalid(
            "a stored value names the place at which its resourceVersion is inserted, but the \
             offset for the revision is outside the value",
        ));
    }
    Ok(Draft { bytes, revision_at, encrypted })
}

/// Encodes one entry of the store as a frame with a checksum.
pub(crate) fn encode_entry(entry: &Entry, cipher: &Cipher) -> Result<Vec<u8>, EncryptionError> {
    let mut result = Ok(());
    let frame = frame(Kind::Entry, |out| result = put_entry(out, entry, cipher));
    result.map(|()| frame)
}

/// Computes how many bytes [`encode_entry`] would return for this key-value entry, without encoding
/// it.
pub(crate) fn entry_frame_len(entry: &Entry) -> usize {
    // Every encoded entry has these parts of fixed size: the version and the kind (2 bytes), the
    // key's length (4), two revisions (8 each), the flag `encrypted` (1), the value's length (4)
    // and the checksum (4).
    const FIXED_BYTES: usize = 2 + (4 + 8 + 8 + 1 + 4) + 4;
    let overhead = if entry.encrypted { ENCRYPTION_OVERHEAD_BYTES } else { 0 };
    FIXED_BYTES + entry.key.len() + entry.value.len() + overhead
}

/// Decodes an entry that [`encode_entry`] has encoded.
pub(crate) fn decode_entry(bytes: &[u8], cipher: &Cipher) -> Result<Entry, WireError> {
    let mut reader = verify_frame_and_read_body(Kind::Entry, bytes)?;
    let entry = read_entry(&mut reader, cipher)?;
    reader.expect_end()?;
    Ok(entry)
}

/// Decodes an entry without using an encryption key. If the entry is encrypted, the value in the
/// result is the ciphertext.
pub(crate) fn decode_raw_entry(bytes: &[u8]) -> Result<Entry, WireError> {
    let mut reader = verify_frame_and_read_body(Kind::Entry, bytes)?;
    let key = reader.key()?;
    let created = Revision(reader.u64()?);
    let modified = Revision(reader.u64()?);
    let encrypted = reader.flag()?;
    let value = reader.bytes()?.to_vec().into();
    reader.expect_end()?;
    Ok(Entry { key, value, created, modified, encrypted })
}

/// Encodes one event of the watch history. One revision can have several events. `count` is their
/// number, and `index` is this event's position among them.
pub(crate) fn encode_event(
    event: &Event,
    index: u32,
    count: u32,
    cipher: &Cipher,
) -> Result<Vec<u8>, EncryptionError> {
    let mut result = Ok(());
    let frame = frame(Kind::Event, |out| {
        put_u64(out, event.revision.0);
        put_u32(out, index);
        put_u32(out, count);
        for version in [&event.entry, &event.previous] {
            out.push(u8::from(version.is_some()));
            if let Some(entry) = version
                && result.is_ok()
            {
                result = put_entry(out, entry, cipher);
            }
        }
    });
    result.map(|()| frame)
}

/// Decodes one event. Returns the event, its index among the events of its revision, and the number
/// of events in that revision.
pub(crate) fn decode_event(bytes: &[u8], cipher: &Cipher) -> Result<(Event, u32, u32), WireError> {
    let mut reader = verify_frame_and_read_body(Kind::Event, bytes)?;
    let revision = Revision(reader.u64()?);
    let index = reader.u32()?;
    let count = reader.u32()?;
    let mut read_optional_entry = || -> Result<_, WireError> {
        Ok(if reader.flag()? { Some(Arc::new(read_entry(&mut reader, cipher)?)) } else { None })
    };
    let entry = read_optional_entry()?;
    let previous = read_optional_entry()?;
    reader.expect_end()?;
    if entry.is_none() && previous.is_none() {
        return Err(WireError::Invalid("the event has neither a previous nor a new value"));
    }
    Ok((Event { revision, entry, previous }, index, count))
}

fn put_entry(out: &mut Vec<u8>, entry: &Entry, cipher: &Cipher) -> Result<(), EncryptionError> {
    put_bytes(out, entry.key.as_bytes());
    put_u64(out, entry.created.0);
    put_u64(out, entry.modified.0);
    out.push(u8::from(entry.encrypted));
    append_entry_value(out, &entry.key, &entry.value, entry.encrypted, cipher)
}

fn read_entry(reader: &mut Reader<'_>, cipher: &Cipher) -> Result<Entry, WireError> {
    let key = reader.key()?;
    let created = Revision(reader.u64()?);
    let modified = Revision(reader.u64()?);
    let encrypted = reader.flag()?;
    let value = reader.read_entry_value(&key, encrypted, cipher)?;
    Ok(Entry { key, value, created, modified, encrypted })
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use proptest::prelude::*;

    use super::*;
    use crate::types::Key;
    use crate::wire::decode_batch;

    fn cipher() -> Cipher {
        Cipher::new(&[9; 32]).unwrap()
    }

    proptest! {
        // Invalid content with a valid checksum must cause an error. It must not cause a panic, or
        // a large allocation for a wrong length.
        #[test]
        fn arbitrary_bytes_do_not_panic(body in prop::collection::vec(any::<u8>(), 0..200)) {
            let cipher = cipher();
            for kind in [Kind::Batch, Kind::Entry, Kind::Event] {
                let bytes = frame(kind, |out| out.extend_from_slice(&body));
                let _ = decode_batch(&bytes, &cipher);
                let _ = decode_entry(&bytes, &cipher);
                let _ = decode_event(&bytes, &cipher);
            }
        }
    }

    #[test]
    fn entries_and_events_survive_encoding() {
        let cipher = cipher();
        let entry = |key: &str, len: usize, encrypted: bool| {
            let created = Revision(3);
            let modified = Revision(u64::MAX);
            Entry {
                key: Key::from(key),
                value: Bytes::from(vec![7; len]),
                created,
                modified,
                encrypted,
            }
        };
        for entry in [entry("a", 0, false), entry("ключ/ä", 5, true), entry("b", 100_000, true)]
        {
            let bytes = encode_entry(&entry, &cipher).unwrap();
            assert_eq!(bytes.len(), entry_frame_len(&entry), "{}", entry.key);
            assert_eq!(decode_entry(&bytes, &cipher), Ok(entry.clone()));
            let entry = Arc::new(entry);
            for (after, before) in [(true, true), (true, false), (false, true)] {
                let event = Event {
                    revision: Revision(9),
                    entry: after.then(|| entry.clone()),
                    previous: before.then(|| entry.clone()),
                };
                let bytes = encode_event(&event, 1, 2, &cipher).unwrap();
                assert_eq!(decode_event(&bytes, &cipher), Ok((event, 1, 2)));
            }
        }
    }
}
