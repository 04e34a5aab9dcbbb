//! Rules for lists: limits, duplicates and wildcards.

use std::collections::HashSet;
use std::hash::Hash;

use serde::Serialize;

use crate::field::{Errors, Path, json};

/// Checks each item at its own path.
pub(crate) fn each<'a, T>(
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
pub(crate) fn at_most<'a, T>(
    errors: &mut Errors,
    max: usize,
    items: &'a [T],
    path: &Path<'_>,
    check: impl FnMut(&mut Errors, &'a T, &Path<'_>),
) {
    if items.len() > max {
        return errors.too_many(path, items.len(), max);
    }
    each(errors, items, path, check);
}

/// Refuses items that repeat a key. The error names the item, or its `field`.
pub(crate) fn distinct<K: Hash + Eq + Serialize>(
    errors: &mut Errors,
    keys: impl IntoIterator<Item = K>,
    path: &Path<'_>,
    field: Option<&str>,
) {
    let mut seen = HashSet::new();
    for (index, key) in keys.into_iter().enumerate() {
        if let Some(key) = seen.replace(key) {
            let item = path.index(index);
            errors.duplicate(&field.map_or(item, |field| item.child(field)), json(&key));
        }
    }
}

/// Refuses values beside `*`. Returns whether the list has that wildcard.
pub(crate) fn lone_wildcard(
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
