//! Finds items by their keys in lists that have `x-kubernetes-list-type: map`.
//!
//! The schema of such a list specifies some key fields, whose values identify an item.

use std::collections::HashMap;

use serde_json::Value;

/// The items that a list had before an update, indexed by the values of their key fields.
pub(super) struct ListItemsBeforeUpdate<'v, 'k, K> {
    by_key: HashMap<Vec<Option<&'v Value>>, &'v Value>,
    keys: &'k [K],
}

impl<'v, 'k, K: AsRef<str>> ListItemsBeforeUpdate<'v, 'k, K> {
    /// Indexes the items of the list `old` by the fields in `keys`. If `keys` is empty, `find`
    /// never returns an item.
    pub(super) fn new(old: Option<&'v Value>, keys: &'k [K]) -> Self {
        let items = old.and_then(Value::as_array).filter(|_| !keys.is_empty());
        // Insert the items in reverse order, so that the first item wins if several have the same
        // keys.
        let items = items.into_iter().flatten().rev();
        Self {
            by_key: items
                .filter_map(|item| Some((values_of_key_fields(item, keys)?, item)))
                .collect(),
            keys,
        }
    }

    /// Finds the version of a list item from before the update. That old item has the same values
    /// in its key fields as `item`.
    pub(super) fn find(&self, item: &'v Value) -> Option<&'v Value> {
        if self.by_key.is_empty() {
            return None;
        }
        self.by_key.get(&values_of_key_fields(item, self.keys)?).copied()
    }
}

/// Returns the values that a list item has in the fields named by `keys`. These values identify the
/// item in its list.
///
/// A schema can name many more keys than the item has fields. If the difference is greater than
/// `MAX_MISSING`, the result is `None`. This limit keeps the work proportional to the size of the
/// object.
pub(super) fn values_of_key_fields<'v>(
    item: &'v Value,
    keys: &[impl AsRef<str>],
) -> Option<Vec<Option<&'v Value>>> {
    const MAX_MISSING: usize = 16;
    let field_count = item.as_object().map_or(0, |fields| fields.len());
    let values = || keys.iter().map(|key| item.get(key.as_ref())).collect();
    (keys.len() <= field_count + MAX_MISSING).then(values)
}
