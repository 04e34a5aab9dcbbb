//! Frames around all records, and functions to write and read their fields.

use bytes::Bytes;

use crate::encryption::{Cipher, EncryptionError};
use crate::types::Key;

/// Version of all frames. It increases with any change of a layout.
const VERSION: u8 = 1;

/// Kind of a frame's content.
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

/// Bytes that cannot be decoded.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub(crate) enum WireError {
    /// The frame is shorter or longer than its content.
    #[error("a record is cut short or too long")]
    Length,
    /// The checksum does not match.
    #[error("a record's checksum does not match")]
    Checksum,
    /// Written by a newer program.
    #[error("a record has version {0}, this program reads {VERSION}")]
    Version(u8),
    /// An impossible value in a frame with a valid checksum.
    #[error("a record is invalid ({0})")]
    Invalid(&'static str),
    /// A value cannot be decrypted.
    #[error(transparent)]
    Encryption(#[from] EncryptionError),
}

/// Wraps `body` into a frame.
pub(crate) fn frame(kind: Kind, body: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    let mut out = vec![VERSION, kind as u8];
    body(&mut out);
    let checksum = crc32fast::hash(&out);
    out.extend_from_slice(&checksum.to_le_bytes());
    out
}

/// Checks a frame and returns a reader of its body.
pub(crate) fn open_frame(kind: Kind, bytes: &[u8]) -> Result<Reader<'_>, WireError> {
    let (content, checksum) = bytes.split_last_chunk::<4>().ok_or(WireError::Length)?;
    if crc32fast::hash(content) != u32::from_le_bytes(*checksum) {
        return Err(WireError::Checksum);
    }
    match content {
        [VERSION, actual_kind, body @ ..] if *actual_kind == kind as u8 => Ok(Reader(body)),
        [VERSION, _, ..] => Err(WireError::Invalid("unexpected kind")),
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

/// Appends a length and the bytes.
pub(crate) fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    // All lengths are limited to far less than 4 GiB before.
    put_u32(out, bytes.len() as u32);
    out.extend_from_slice(bytes);
}

/// Appends a value and encrypts it if needed.
pub(super) fn put_value(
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
    /// Reads a part of a frame's body.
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
            _ => Err(WireError::Invalid("a flag that is neither 0 nor 1")),
        }
    }

    /// Reads a number of elements. Each takes at least one byte, so a count
    /// above the remaining bytes is invalid and must not be allocated.
    pub(crate) fn count(&mut self) -> Result<usize, WireError> {
        let count = self.u32()? as usize;
        if count > self.0.len() { Err(WireError::Length) } else { Ok(count) }
    }

    /// Reads a length and the bytes.
    pub(crate) fn bytes(&mut self) -> Result<&'a [u8], WireError> {
        let len = self.u32()? as usize;
        self.take_bytes(len)
    }

    /// Reads a length and the text.
    pub(crate) fn text(&mut self) -> Result<String, WireError> {
        std::str::from_utf8(self.bytes()?)
            .map(str::to_owned)
            .map_err(|_| WireError::Invalid("text that is not UTF-8"))
    }

    pub(super) fn key(&mut self) -> Result<Key, WireError> {
        std::str::from_utf8(self.bytes()?)
            .map(Key::from)
            .map_err(|_| WireError::Invalid("a key that is not UTF-8"))
    }

    /// Reads a value and decrypts it if needed.
    pub(super) fn value(
        &mut self,
        key: &str,
        encrypted: bool,
        cipher: &Cipher,
    ) -> Result<Bytes, WireError> {
        let bytes = self.bytes()?;
        // Copied, not sliced: a small value must not keep a whole batch in
        // memory.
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
        let open = |bytes: &[u8]| open_frame(Kind::Entry, bytes).map(drop);
        assert_eq!(open(&frame(Kind::Entry, |_| {})), Ok(()));
        let mut newer = vec![VERSION + 1, Kind::Entry as u8];
        newer.extend_from_slice(&crc32fast::hash(&newer).to_le_bytes());
        assert_eq!(open(&newer), Err(WireError::Version(VERSION + 1)));
        let event = frame(Kind::Event, |_| {});
        assert_eq!(open(&event), Err(WireError::Invalid("unexpected kind")));
        assert_eq!(open(&[]), Err(WireError::Length));
    }
}
