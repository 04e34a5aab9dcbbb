//! Matches a label selector against a stored object, without building a value for the rest of the
//! object.

use std::borrow::Cow;
use std::collections::HashMap;

use serde::Deserialize;
use skiff_api::selector::LabelSelector;
use skiff_store::Entry;

/// An object, reduced to `metadata.labels`. No other field is deserialized.
#[derive(Deserialize)]
struct Labelled<'a> {
    #[serde(borrow)]
    metadata: Labels<'a>,
}

/// An object's metadata, reduced to its labels.
#[derive(Deserialize)]
struct Labels<'a> {
    #[serde(borrow, default)]
    labels: HashMap<Cow<'a, str>, Cow<'a, str>>,
}

/// Returns whether `selector` matches the labels of the entry's object. An object that cannot be
/// parsed matches only the empty selector.
pub(crate) fn selector_matches_entry(selector: &LabelSelector, entry: &Entry) -> bool {
    if selector.is_empty() {
        return true;
    }
    match serde_json::from_slice::<Labelled<'_>>(&entry.value) {
        Ok(object) => selector.matches(|key| object.metadata.labels.get(key).map(|value| &**value)),
        Err(err) => {
            tracing::error!(%err, key = %entry.key, "cannot parse the labels of a stored object");
            false
        }
    }
}
