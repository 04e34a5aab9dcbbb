//! Helper functions that validate lists: their items, their length, duplicates and wildcards.

use std::collections::HashSet;
use std::hash::Hash;

use serde::Serialize;

use crate::field::{Errors, Path, json};

/// Calls `check` for each item of a list, and passes the item's field path, such as `ports[0]`.
pub(crate) fn validate_each<'a, T>(
    errors: &mut Errors,
    items: &'a [T],
    path: &Path<'_>,
    mut check: impl FnMut(&mut Errors, &'a T, &Path<'_>),
) {
    for (index, item) in items.iter().enumerate() {
        check(errors, item, &path.index(index));
    }
}

/// Calls `check` for each item, like [`validate_each`]. If the list has more than `max` items,
/// rejects the list without checking the items.
pub(crate) fn validate_bounded_list<'a, T>(
    errors: &mut Errors,
    max: usize,
    items: &'a [T],
    path: &Path<'_>,
    check: impl FnMut(&mut Errors, &'a T, &Path<'_>),
) {
    if items.len() > max {
        return errors.too_many(path, items.len(), max);
    }
    validate_each(errors, items, path, check);
}

/// Rejects each list item that repeats the key of an earlier item. `keys` contains one key for each
/// item. If `field` is given, the error points to that field of the item. Otherwise it points to
/// the item itself.
pub(crate) fn reject_duplicate_keys<K: Hash + Eq + Serialize>(
    errors: &mut Errors,
    keys: impl IntoIterator<Item = K>,
    path: &Path<'_>,
    field: Option<&str>,
) {
    let mut seen = HashSet::new();
    for (index, key) in keys.into_iter().enumerate() {
        if let Some(key) = seen.replace(key) {
            let item_path = path.index(index);
            let error_path = match field {
                Some(field) => item_path.child(field),
                None => item_path,
            };
            errors.duplicate(&error_path, json(&key));
        }
    }
}

/// Rejects a list that contains the wildcard `*` together with other values. Returns whether the
/// list contains the wildcard.
pub(crate) fn reject_values_beside_wildcard(
    errors: &mut Errors,
    values: &[String],
    path: &Path<'_>,
    noun: &str,
) -> bool {
    let has_wildcard = values.iter().any(|value| value == "*");
    if has_wildcard && values.len() > 1 {
        let detail = format!("if '*' is present, must not specify other {noun}");
        errors.invalid(path, json(values), detail);
    }
    has_wildcard
}
