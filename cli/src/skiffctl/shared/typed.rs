//! Decodes the server's JSON into the types of `k8s-openapi`, and reads their optional fields.
//!
//! With these types, a misspelt field does not compile. But decoding drops the fields that only a
//! newer server knows. So a command that prints an object as JSON, or sends the object back, keeps
//! the original JSON for that purpose.

use anyhow::Context;
use k8s_openapi::Resource;
use serde::de::DeserializeOwned;
use serde_json::Value;
use skiff_api::meta;

use super::connect::warn;

/// Decodes an object that the server has sent.
pub(crate) fn decode<T: Resource + DeserializeOwned>(object: &Value) -> anyhow::Result<T> {
    skiff_codec::decode(object).with_context(|| {
        format!("cannot decode the {} {:?} in the server's response", T::KIND, meta::name(object))
    })
}

/// Decodes an item of a list. If that fails, prints a warning and returns `None`, so that the
/// command can still show the other items.
pub(crate) fn decode_or_warn<T: Resource + DeserializeOwned>(object: &Value) -> Option<T> {
    decode(object).inspect_err(|error| warn(&format!("{error:#}; it is left out"))).ok()
}

/// Returns the text of an optional field, or `""` if the field is missing.
pub(crate) fn text(field: &Option<String>) -> &str {
    field.as_deref().unwrap_or_default()
}

/// Returns the text of an optional field, or `None` if the field is missing or empty.
pub(crate) fn non_empty(field: &Option<String>) -> Option<&str> {
    field.as_deref().filter(|text| !text.is_empty())
}

/// Returns the items of an optional list, or an empty slice if the list is missing.
pub(crate) fn items<T>(list: &Option<Vec<T>>) -> &[T] {
    list.as_deref().unwrap_or_default()
}
