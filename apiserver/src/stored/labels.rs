//! Matches the labels of a stored object without building the rest of it.

use std::borrow::Cow;
use std::collections::HashMap;

use serde::Deserialize;
use skiff_api::selector::LabelSelector;
use skiff_store::Entry;

#[derive(Deserialize)]
struct Labelled<'a> {
    #[serde(borrow)]
    metadata: Labels<'a>,
}

#[derive(Deserialize)]
struct Labels<'a> {
    #[serde(borrow, default)]
    labels: HashMap<Cow<'a, str>, Cow<'a, str>>,
}

/// An unreadable object matches only the empty selector.
pub(crate) fn selector_matches_entry(selector: &LabelSelector, entry: &Entry) -> bool {
    if selector.is_empty() {
        return true;
    }
    match serde_json::from_slice::<Labelled<'_>>(&entry.value) {
        Ok(object) => selector.matches(|key| object.metadata.labels.get(key).map(|value| &**value)),
        Err(err) => {
            tracing::error!(%err, key = %entry.key, "a stored object has no readable labels");
            false
        }
    }
}
