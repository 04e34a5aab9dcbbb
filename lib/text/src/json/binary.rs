//! Decodes binary data from base64, and from the other JSON forms that Go accepts for a `[]byte`.

use base64::Engine as _;
use base64::engine::{GeneralPurpose, GeneralPurposeConfig};
use serde_json::Value;

const LENIENT_BASE64: GeneralPurpose = GeneralPurpose::new(
    &base64::alphabet::STANDARD,
    GeneralPurposeConfig::new().with_decode_allow_trailing_bits(true),
);

/// Decodes padded base64, or returns `None` if the text is invalid. Line breaks and the unused bits
/// of the last character are ignored.
pub fn base64(text: &str) -> Option<Vec<u8>> {
    LENIENT_BASE64
        .decode(text)
        .or_else(|_| LENIENT_BASE64.decode(text.replace(['\r', '\n'], "")))
        .ok()
}

/// Converts a JSON value to bytes. The value may be a base64 string, a list of numbers (as `serde`
/// writes bytes), or `null` for no bytes. Returns `None` for any other value.
pub fn bytes(value: &Value) -> Option<Vec<u8>> {
    let byte = |item: &Value| if item.is_null() { Some(0) } else { item.as_u64()?.try_into().ok() };
    match value {
        Value::Null => Some(Vec::new()),
        Value::String(text) => base64(text),
        Value::Array(items) => items.iter().map(byte).collect(),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn bytes_have_several_spellings() {
        for hi in [json!("aGk="), json!("aGl="), json!("aG\r\nk=\n"), json!([104, 105])] {
            assert_eq!(bytes(&hi).unwrap(), b"hi", "{hi}");
        }
        for wrong in [json!("aGk"), json!("aG k="), json!("-_-_"), json!("aGk=aGk="), json!([256])]
        {
            assert_eq!(bytes(&wrong), None, "{wrong}");
        }
    }
}
