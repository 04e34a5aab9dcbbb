//! Parses JSON and base64 in the same way as Kubernetes.
//!
//! Go's decoders accept more than the standards allow, and clients and webhooks are tested only
//! against Go's decoders. The result also depends on the type that Go decodes into, so there are
//! three functions:
//!
//! | Function | Type in Go | Result for `3.0` | Result for a repeated key |
//! |---|---|---|---|
//! | [`read`] | `any` | the integer 3 | the last value |
//! | [`read_raw`] | raw messages | not an integer | the last value |
//! | [`read_typed`] | a struct | not an integer | objects are merged |
//!
//! These functions support at most 128 levels of nesting, whereas Go accepts 10,000.

mod binary;
mod keys;
mod typed;
mod unicode;

use serde::de::DeserializeOwned;
use serde_json::{Deserializer, Result, Value};

pub use binary::{base64, bytes};
pub use keys::{AfterKey, Key, visit_keys};
pub use unicode::lossy;
pub(crate) use unicode::well_formed;

/// Parses JSON that has no Go struct in Kubernetes, such as a custom resource or a manifest in
/// `kubectl`. As in Kubernetes, a number such as `3.0` becomes the integer 3.
pub fn read(json: &[u8]) -> Result<Value> {
    parse_repairing_unicode(json).map(with_whole_floats_as_integers)
}

/// Parses a sequence of JSON values, each in the same way as [`read`].
pub fn read_all(json: &[u8]) -> Result<Vec<Value>> {
    let json = well_formed(json);
    Deserializer::from_slice(&json)
        .into_iter()
        .map(|value| value.map(with_whole_floats_as_integers))
        .collect()
}

/// Parses a JSON patch or a merge patch for a built-in kind. Numbers such as `3.0` are not
/// converted to integers.
pub fn read_raw(json: &[u8]) -> Result<Value> {
    parse_repairing_unicode(json)
}

/// Parses JSON as Kubernetes does for built-in kinds such as Pod, which it decodes into typed Go
/// structs. If a key occurs twice and both values are objects, these objects are merged.
pub fn read_typed(json: &[u8]) -> Result<Value> {
    parse_repairing_unicode(json).map(|typed::MergedValue(value)| value)
}

/// Estimates how many bytes `value` takes when it is written as JSON.
pub fn size(value: &Value) -> usize {
    match value {
        Value::Array(items) => 2 + items.iter().map(|item| 1 + size(item)).sum::<usize>(),
        Value::Object(map) => {
            2 + map.iter().map(|(key, value)| key.len() + 4 + size(value)).sum::<usize>()
        }
        Value::String(text) => 2 + text.len(),
        Value::Null | Value::Bool(_) | Value::Number(_) => 5,
    }
}

/// Converts all floating-point numbers without a fraction into integers, because Go writes 1.0 as
/// 1.
pub fn make_integers(value: &mut Value) {
    // Up to this value (2^53), both `f64` and `i64` can represent every integer exactly.
    const MAX_EXACT_INTEGER: f64 = 9_007_199_254_740_992.0;
    match value {
        Value::Array(items) => items.iter_mut().for_each(make_integers),
        Value::Object(map) => map.values_mut().for_each(make_integers),
        Value::Number(number) if number.is_f64() => {
            if let Some(whole) =
                number.as_f64().filter(|n| n.fract() == 0.0 && n.abs() <= MAX_EXACT_INTEGER)
            {
                *number = (whole as i64).into();
            }
        }
        _ => {}
    }
}

fn with_whole_floats_as_integers(mut value: Value) -> Value {
    make_integers(&mut value);
    value
}

fn parse_repairing_unicode<T: DeserializeOwned>(json: &[u8]) -> Result<T> {
    serde_json::from_slice(json).or_else(|_| serde_json::from_slice(&well_formed(json)))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn broken_unicode_is_replaced() {
        let cases: [(&[u8], _); 9] = [
            (b"\"\xff\xe2\x82x\"", Some("\u{fffd}\u{fffd}\u{fffd}x")),
            (br#""\ud800x\udc00\ud83d\ude00""#, Some("\u{fffd}x\u{fffd}\u{1f600}")),
            (br#""\ud83d\ud83d\ude00\uD800\u0041""#, Some("\u{fffd}\u{1f600}\u{fffd}A")),
            (br#""\\ud800\ud800""#, Some("\\ud800\u{fffd}")),
            (br#""\ud8"#, None),
            (b"\"\\", None),
            (b"\"\t\"", None),
            (b"\xef\xbb\xbf\"\"", None),
            (b"\"\" x", None),
        ];
        for (json, expected) in cases {
            for reader in [read, read_raw, read_typed] {
                assert_eq!(reader(json).ok(), expected.map(Value::from), "{}", lossy(json));
            }
        }
    }

    #[test]
    fn numbers_and_repeated_keys_depend_on_the_target() {
        let json = br#"{"a": {"x": 1, "y": [1]}, "a": {"y": [3.0, 0.5, null]}}"#;
        assert_eq!(read(json).unwrap(), json!({"a": {"y": [3, 0.5, null]}}));
        assert_eq!(read_raw(json).unwrap(), json!({"a": {"y": [3.0, 0.5, null]}}));
        assert_eq!(read_typed(json).unwrap(), json!({"a": {"x": 1, "y": [3.0, 0.5, null]}}));
        assert_eq!(read_all(b"1e1 1e30").unwrap(), [json!(10), json!(1e30)]);
        assert!(read_typed("[".repeat(100_000).as_bytes()).is_err());
    }
}
