//! Defines the frame that wraps every record with a version, a kind and a checksum. Also has the
//! functions that write and read a record's fields.

use bytes::Bytes;

use crate::encryption::{Cipher, EncryptionError};
use crate::types::Key;

/// The version of the binary format that the store uses in its files and in messages between
/// members. It must be increased whenever any part of that format changes.
const VERSION: u8 = 1;

/// The type of the record that a frame contains.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Kind {
    Batch = 1,
    Entry = 2,
    Event = 3,
    Applied = 4,
    HardState = 5,
    Bootstrap = 6,
    Truncated = 7,
    SnapshotTail = 8,
    Change = 9,
    Peer = 10,
    Greeting = 11,
    BackupHead = 32,
    BackupTail = 33,
    Draft = 34,
}

/// The reason why a record cannot be decoded.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub(crate) enum WireError {
    /// The frame is shorter or longer than its fields require.
    #[error("in the store's data, a record is cut short or too long")]
    Length,
    /// The checksum does not match.
    #[error("in the store's data, a record's checksum does not match")]
    Checksum,
    /// The frame has an unknown version, so a newer release of Skiff wrote it.
    #[error(
        "a record has format version {0}, but this release of Skiff reads only version {VERSION}"
    )]
    Version(u8),
    /// The frame's checksum is valid, but the frame contains an impossible value.
    #[error("in the store's data, a record is invalid ({0})")]
    Invalid(&'static str),
    /// A value cannot be decrypted.
    #[error(transparent)]
    Encryption(#[from] EncryptionError),
}

/// Builds a frame of the given kind, with a version and a checksum. The closure `body` appends the
/// frame's content.
pub(crate) fn frame(kind: Kind, body: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    let mut out = vec![VERSION, kind as u8];
    body(&mut out);
    let checksum = crc32fast::hash(&out);
    out.extend_from_slice(&checksum.to_le_bytes());
    out
}

/// Checks a frame's checksum, version and kind, and returns a reader for the frame's body.
pub(crate) fn verify_frame_and_read_body(
    kind: Kind,
    bytes: &[u8],
) -> Result<Reader<'_>, WireError> {
    let (content, checksum) = bytes.split_last_chunk::<4>().ok_or(WireError::Length)?;
    if crc32fast::hash(content) != u32::from_le_bytes(*checksum) {
        return Err(WireError::Checksum);
    }
    match content {
        [VERSION, actual_kind, body @ ..] if *actual_kind == kind as u8 => Ok(Reader(body)),
        [VERSION, _, ..] => Err(WireError::Invalid("unexpected kind of record")),
        [version, ..] => Err(WireError::Version(*version)),
        [] => Err(WireError::Length),
    }
}

/// Appends a 32-bit number.
pub(crate) fn put_u32(out: &mut Vec<u8>, value: u32) {
    out.extend_from_slice(&value.to_le_bytes());
}

/// Appends a 64-bit number.
pub(crate) fn put_u64(out: &mut Vec<u8>, value: u64) {
    out.extend_from_slice(&value.to_le_bytes());
}

/// Appends a 128-bit number.
pub(crate) fn put_u128(out: &mut Vec<u8>, value: u128) {
    out.extend_from_slice(&value.to_le_bytes());
}

/// Appends `bytes`, prefixed with their length as a 32-bit number.
pub(crate) fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    // The cast is safe, because earlier checks limit all lengths to far less than 4 GiB.
    put_u32(out, bytes.len() as u32);
    out.extend_from_slice(bytes);
}

/// Appends the value of the entry `key`, prefixed with its length. The value is encrypted first if
/// `encrypted` is true.
pub(super) fn append_entry_value(
    out: &mut Vec<u8>,
    key: &str,
    value: &[u8],
    encrypted: bool,
    cipher: &Cipher,
) -> Result<(), EncryptionError> {
    if encrypted {
        put_bytes(out, &cipher.encrypt(key, value)?);
    } else {
        put_bytes(out, value);
    }
    Ok(())
}

/// Reads a frame's body from front to back.
pub(crate) struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    /// Creates a reader for `bytes`, which must be a part of a frame's body that was already
    /// checked.
    pub(super) fn new(bytes: &'a [u8]) -> Self {
        Self(bytes)
    }

    fn take_bytes(&mut self, len: usize) -> Result<&'a [u8], WireError> {
        let (head, rest) = self.0.split_at_checked(len).ok_or(WireError::Length)?;
        self.0 = rest;
        Ok(head)
    }

    fn take_array<const N: usize>(&mut self) -> Result<[u8; N], WireError> {
        let (head, rest) = self.0.split_first_chunk::<N>().ok_or(WireError::Length)?;
        self.0 = rest;
        Ok(*head)
    }

    /// Reads a byte.
    pub(crate) fn u8(&mut self) -> Result<u8, WireError> {
        Ok(self.take_array::<1>()?[0])
    }

    /// Reads a 32-bit number.
    pub(crate) fn u32(&mut self) -> Result<u32, WireError> {
        self.take_array().map(u32::from_le_bytes)
    }

    /// Reads a 64-bit number.
    pub(crate) fn u64(&mut self) -> Result<u64, WireError> {
        self.take_array().map(u64::from_le_bytes)
    }

    /// Reads a 128-bit number.
    pub(crate) fn u128(&mut self) -> Result<u128, WireError> {
        self.take_array().map(u128::from_le_bytes)
    }

    /// Reads a boolean.
    pub(crate) fn flag(&mut self) -> Result<bool, WireError> {
        match self.u8()? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(WireError::Invalid(
                "a boolean is neither 0 nor 1 in the record's binary encoding",
            )),
        }
    }

    /// Reads the number of elements in a list. Each element takes at least one byte, so a count
    /// above the number of remaining bytes is rejected. The caller can then safely allocate memory
    /// for the list.
    pub(crate) fn count(&mut self) -> Result<usize, WireError> {
        let count = self.u32()? as usize;
        if count > self.0.len() { Err(WireError::Length) } else { Ok(count) }
    }

    /// Reads a byte string that is prefixed with its length.
    pub(crate) fn bytes(&mut self) -> Result<&'a [u8], WireError> {
        let len = self.u32()? as usize;
        self.take_bytes(len)
    }

    /// Reads a UTF-8 string that is prefixed with its length.
    pub(crate) fn text(&mut self) -> Result<String, WireError> {
        std::str::from_utf8(self.bytes()?)
            .map(str::to_owned)
            .map_err(|_| WireError::Invalid("a text field is not valid UTF-8"))
    }

    pub(super) fn key(&mut self) -> Result<Key, WireError> {
        std::str::from_utf8(self.bytes()?)
            .map(Key::from)
            .map_err(|_| WireError::Invalid("a key is not valid UTF-8"))
    }

    /// Reads the value of the entry `key`, and decrypts the value if `encrypted` is true.
    pub(super) fn read_entry_value(
        &mut self,
        key: &str,
        encrypted: bool,
        cipher: &Cipher,
    ) -> Result<Bytes, WireError> {
        let bytes = self.bytes()?;
        // Copy the value instead of sharing the buffer, so that a small value does not keep a whole
        // batch in memory.
        if encrypted { Ok(cipher.decrypt(key, bytes)?) } else { Ok(Bytes::copy_from_slice(bytes)) }
    }

    /// Checks that all bytes were read.
    pub(crate) fn expect_end(self) -> Result<(), WireError> {
        if self.0.is_empty() { Ok(()) } else { Err(WireError::Length) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_of_another_version_or_kind_are_refused() {
        let open = |bytes: &[u8]| verify_frame_and_read_body(Kind::Entry, bytes).map(drop);
        assert_eq!(open(&frame(Kind::Entry, |_| {})), Ok(()));
        let mut newer = vec![VERSION + 1, Kind::Entry as u8];
        newer.extend_from_slice(&crc32fast::hash(&newer).to_le_bytes());
        assert_eq!(open(&newer), Err(WireError::Version(VERSION + 1)));
        let event = frame(Kind::Event, |_| {});
        assert_eq!(open(&event), Err(WireError::Invalid("unexpected kind of record")));
        assert_eq!(open(&[]), Err(WireError::Length));
    }
}
