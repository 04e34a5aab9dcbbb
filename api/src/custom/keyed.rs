//! Lists of the type `map`, whose items are identified by the values of some fields.

use std::collections::HashMap;

use serde_json::Value;

/// The items of a list before an update, by their keys.
pub(super) struct OldItems<'v, 'k, K> {
    by_key: HashMap<Vec<Option<&'v Value>>, &'v Value>,
    keys: &'k [K],
}

impl<'v, 'k, K: AsRef<str>> OldItems<'v, 'k, K> {
    /// Without `keys` no item is found.
    pub(super) fn new(old: Option<&'v Value>, keys: &'k [K]) -> Self {
        let items = old.and_then(Value::as_array).filter(|_| !keys.is_empty());
        // Of items with the same keys the first counts.
        let items = items.into_iter().flatten().rev();
        Self {
            by_key: items.filter_map(|item| Some((key_values(item, keys)?, item))).collect(),
            keys,
        }
    }

    /// The old item with the same keys.
    pub(super) fn find(&self, item: &'v Value) -> Option<&'v Value> {
        if self.by_key.is_empty() {
            return None;
        }
        self.by_key.get(&key_values(item, self.keys)?).copied()
    }
}

/// Returns the values of an item's key fields, or `None` if the keys outnumber its fields by more
/// than `MAX_MISSING`. The limit keeps the work proportional to the size of the object.
pub(super) fn key_values<'v>(
    item: &'v Value,
    keys: &[impl AsRef<str>],
) -> Option<Vec<Option<&'v Value>>> {
    const MAX_MISSING: usize = 16;
    let field_count = item.as_object().map_or(0, |fields| fields.len());
    let values = || keys.iter().map(|key| item.get(key.as_ref())).collect();
    (keys.len() <= field_count + MAX_MISSING).then(values)
}
