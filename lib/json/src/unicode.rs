//! Replaces broken Unicode by U+FFFD, where `serde_json` would refuse the whole text.

use std::borrow::Cow;

/// Length of `\uXXXX`.
const ESCAPE_LENGTH: usize = 6;

/// Converts bytes to text. Unlike in [`String::from_utf8_lossy`], each invalid byte gets a
/// replacement of its own.
pub fn lossy(bytes: &[u8]) -> Cow<'_, str> {
    if let Ok(text) = str::from_utf8(bytes) {
        return text.into();
    }
    let chunks = bytes.utf8_chunks();
    chunks
        .map(|chunk| chunk.valid().to_owned() + &"\u{fffd}".repeat(chunk.invalid().len()))
        .collect()
}

/// The JSON text without invalid UTF-8 and without escapes of lone surrogates.
pub fn well_formed(json: &[u8]) -> Cow<'_, [u8]> {
    let mut json = match lossy(json) {
        Cow::Borrowed(_) => Cow::Borrowed(json),
        Cow::Owned(text) => Cow::Owned(text.into_bytes()),
    };
    let mut offset = 0;
    while let Some(distance_to_backslash) = json.iter().skip(offset).position(|byte| *byte == b'\\')
    {
        offset += distance_to_backslash;
        offset += match (
            escaped_code_unit_at(&json, offset),
            escaped_code_unit_at(&json, offset + ESCAPE_LENGTH),
        ) {
            (Some(0xd800..0xdc00), Some(0xdc00..0xe000)) => 2 * ESCAPE_LENGTH,
            (Some(0xd800..0xe000), _) => {
                json.to_mut()[offset..offset + ESCAPE_LENGTH].copy_from_slice(br"\ufffd");
                ESCAPE_LENGTH
            }
            // The escaped character may be a backslash.
            _ => 2,
        };
    }
    json
}

fn escaped_code_unit_at(json: &[u8], offset: usize) -> Option<u16> {
    let digits = json.get(offset..offset + ESCAPE_LENGTH)?.strip_prefix(br"\u")?;
    u16::from_str_radix(str::from_utf8(digits).ok()?, 16).ok()
}
