//! Reads protobuf's wire format. A message is a sequence of numbered fields, and each field has one
//! of four wire types.

use super::DecodeError;
use super::DecodeError::Malformed;

/// The value of one protobuf field as it is encoded, before its type is known.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WireValue<'a> {
    /// An integer in protobuf's variable-length encoding.
    Varint(u64),
    /// A value with a fixed size of eight bytes, such as a `double`.
    Fixed64(u64),
    /// A length-delimited value: a string, raw bytes or a nested message.
    Bytes(&'a [u8]),
    /// A value with a fixed size of four bytes.
    Fixed32(u32),
}

impl<'a> WireValue<'a> {
    pub(super) fn expect_bytes(self) -> Result<&'a [u8], DecodeError> {
        match self {
            Self::Bytes(bytes) => Ok(bytes),
            _ => Err(Malformed("a field has the wrong wire type")),
        }
    }

    pub(super) fn expect_varint(self) -> Result<u64, DecodeError> {
        match self {
            Self::Varint(number) => Ok(number),
            _ => Err(Malformed("a field has the wrong wire type")),
        }
    }
}

/// Reads the fields of one protobuf message in order.
pub(super) struct MessageReader<'a>(&'a [u8]);

impl<'a> MessageReader<'a> {
    pub(super) fn new(bytes: &'a [u8]) -> Self {
        Self(bytes)
    }

    /// Reads the next field, and returns its field number and value. Returns `None` at the end of
    /// the message.
    pub(super) fn next_field(&mut self) -> Result<Option<(u32, WireValue<'a>)>, DecodeError> {
        let Some(tag) = self.next_varint()? else { return Ok(None) };
        let number = u32::try_from(tag >> 3).ok().filter(|number| *number > 0);
        let number = number.ok_or(Malformed("a field has an invalid field number"))?;
        let value = match tag & 7 {
            0 => WireValue::Varint(self.next_varint()?.ok_or(TRUNCATED)?),
            1 => WireValue::Fixed64(u64::from_le_bytes(self.take_array()?)),
            2 => {
                let length = self.next_varint()?.ok_or(TRUNCATED)?;
                let length = usize::try_from(length).map_err(|_| TRUNCATED)?;
                WireValue::Bytes(self.take_bytes(length)?)
            }
            5 => WireValue::Fixed32(u32::from_le_bytes(self.take_array()?)),
            _ => return Err(Malformed("a field has an unknown wire type")),
        };
        Ok(Some((number, value)))
    }

    /// Reads the next variable-length integer. Returns `None` at the end of the message.
    pub(super) fn next_varint(&mut self) -> Result<Option<u64>, DecodeError> {
        if self.0.is_empty() {
            return Ok(None);
        }
        let mut number = 0u64;
        for shift in (0..64).step_by(7) {
            let byte = *self.0.first().ok_or(TRUNCATED)?;
            self.0 = &self.0[1..];
            number |= u64::from(byte & 0x7f) << shift;
            if byte & 0x80 == 0 {
                return Ok(Some(number));
            }
        }
        Err(Malformed("a variable-length integer is too long"))
    }

    fn take_bytes(&mut self, length: usize) -> Result<&'a [u8], DecodeError> {
        let (taken, rest) = self.0.split_at_checked(length).ok_or(TRUNCATED)?;
        self.0 = rest;
        Ok(taken)
    }

    fn take_array<const N: usize>(&mut self) -> Result<[u8; N], DecodeError> {
        self.take_bytes(N)?.try_into().map_err(|_| TRUNCATED)
    }
}

const TRUNCATED: DecodeError = Malformed("the data ends in the middle of a field");

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_are_decoded_and_invalid_ones_refused() {
        let mut reader =
            MessageReader::new(&[0x08, 0x96, 0x01, 0x12, 0x02, b'h', b'i', 0x1d, 1, 0, 0, 0]);
        assert_eq!(reader.next_field(), Ok(Some((1, WireValue::Varint(150)))));
        assert_eq!(reader.next_field(), Ok(Some((2, WireValue::Bytes(b"hi")))));
        assert_eq!(reader.next_field(), Ok(Some((3, WireValue::Fixed32(1)))));
        assert_eq!(reader.next_field(), Ok(None));
        for damaged in [&[0x08][..], &[0x12, 0x05, b'h'], &[0x00], &[0x0b], &[0xff; 12], &[0x1d, 1]]
        {
            assert!(MessageReader::new(damaged).next_field().is_err(), "{damaged:?}");
        }
    }
}
