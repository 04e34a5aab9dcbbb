//! Writes YAML in the layout of `kubectl -o yaml`.

use serde::de::Error as _;
use serde_json::Value;

use crate::yaml::Error;

/// Writes a value as a single YAML document. A string is quoted if it would otherwise be read as
/// another type. Printable text with several lines becomes a literal block.
pub fn write(value: &Value) -> Result<String, Error> {
    let options = serde_saphyr::ser_options! {
        compact_list_indent: true,
        // Long lines are not wrapped, so that they can be searched.
        folded_wrap_chars: usize::MAX,
    };
    serde_saphyr::to_string_with_options(value, options).map_err(Error::custom)
}
