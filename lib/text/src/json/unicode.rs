//! Replaces invalid Unicode in a JSON text by the replacement character U+FFFD. Without this step,
//! `serde_json` would reject the whole text.

use std::borrow::Cow;

/// The length of a Unicode escape sequence such as `\uXXXX`.
const ESCAPE_LENGTH: usize = 6;

/// Converts bytes to text, and replaces each invalid byte by U+FFFD. In contrast,
/// [`String::from_utf8_lossy`] may replace several bytes by a single character.
pub fn lossy(bytes: &[u8]) -> Cow<'_, str> {
    if let Ok(text) = str::from_utf8(bytes) {
        return text.into();
    }
    let chunks = bytes.utf8_chunks();
    chunks
        .map(|chunk| chunk.valid().to_owned() + &"\u{fffd}".repeat(chunk.invalid().len()))
        .collect()
}

/// Replaces invalid Unicode in a JSON text by U+FFFD. This covers invalid UTF-8, and escapes for
/// unpaired UTF-16 surrogates.
pub(crate) fn well_formed(json: &[u8]) -> Cow<'_, [u8]> {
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
            // Skip the backslash and the escaped character, because that character may be another
            // backslash.
            _ => 2,
        };
    }
    json
}

fn escaped_code_unit_at(json: &[u8], offset: usize) -> Option<u16> {
    let digits = json.get(offset..offset + ESCAPE_LENGTH)?.strip_prefix(br"\u")?;
    u16::from_str_radix(str::from_utf8(digits).ok()?, 16).ok()
}
