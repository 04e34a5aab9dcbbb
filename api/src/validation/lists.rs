//! Rules for lists: limits, duplicates and wildcards.

use std::collections::HashSet;
use std::hash::Hash;

use serde::Serialize;

use crate::field::{Errors, Path, json};

/// Checks each item at its own path.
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

/// As [`each`], but refuses more than `max` items without reading them.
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

/// Refuses items that repeat a key. The error names the item, or its `field`.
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

/// Refuses values beside `*`. Returns whether the list has that wildcard.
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
