//! Writes YAML in the layout of `kubectl -o yaml`.

use serde::de::Error as _;
use serde::{Serialize, Serializer};
use serde_json::Value;
use serde_saphyr::DoubleQuoted;

use crate::Error;

/// Writes a value as a single YAML document. A string is quoted if it would otherwise be read as
/// another type.
pub fn write(value: &Value) -> Result<String, Error> {
    let options = serde_saphyr::ser_options! {
        compact_list_indent: true,
        // Long lines are not wrapped, so that they can be searched.
        folded_wrap_chars: usize::MAX,
    };
    serde_saphyr::to_string_with_options(&QuoteLeadingTabs(value), options).map_err(Error::custom)
}

/// A wrapper that serializes a value with quotes around each string that begins with a tab. In a
/// block scalar, Kubernetes would mistake the tab for indentation.
struct QuoteLeadingTabs<'a>(&'a Value);

impl Serialize for QuoteLeadingTabs<'_> {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        match self.0 {
            Value::Array(items) => out.collect_seq(items.iter().map(QuoteLeadingTabs)),
            Value::Object(map) => {
                out.collect_map(map.iter().map(|(key, value)| (key, QuoteLeadingTabs(value))))
            }
            Value::String(text) if text.trim_start_matches('\n').starts_with('\t') => {
                DoubleQuoted(text).serialize(out)
            }
            other => other.serialize(out),
        }
    }
}
