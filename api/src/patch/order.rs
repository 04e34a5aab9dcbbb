//! Order of a merged list.
//!
//! A patch orders the items that it lists; the object may have others. Both
//! orders are kept, and the object's old order decides how the two interleave,
//! as far as possible.

use std::collections::HashMap;

use serde_json::Value;

/// Identity of a list item: the value under the merge key, or the item itself
/// in a list of plain values.
pub(super) fn item_identity(item: &Value, key: Option<&str>) -> String {
    match key {
        Some(key) => item.get(key).unwrap_or(&Value::Null).to_string(),
        None => item.to_string(),
    }
}

/// Puts `merged` into order: items in `wanted` follow its order, the others
/// follow `old`; each of the others stands before the first wanted item that
/// it preceded in `old`.
pub(super) fn sort_merged_items(
    merged: Vec<Value>,
    wanted: &[Value],
    old: &[String],
    key: Option<&str>,
) -> Vec<Value> {
    let wanted: HashMap<String, usize> =
        first_positions(wanted.iter().map(|item| item_identity(item, key)));
    let old: HashMap<String, usize> = first_positions(old.iter().cloned());
    let mut wanted_items = Vec::new();
    let mut other_items = Vec::new();
    for item in merged {
        let id = item_identity(&item, key);
        let old_position = old.get(&id).copied();
        match wanted.get(&id) {
            Some(rank) => wanted_items.push((*rank, old_position, item)),
            None => other_items.push((old_position.unwrap_or(usize::MAX), old_position, item)),
        }
    }
    wanted_items.sort_by_key(|(rank, ..)| *rank);
    other_items.sort_by_key(|(rank, ..)| *rank);

    let mut arranged = Vec::with_capacity(wanted_items.len() + other_items.len());
    let mut other_items = other_items.into_iter().peekable();
    for (_, old_position, item) in wanted_items {
        // An item without a place in the old list does not constrain the items
        // before it.
        while let Some((_, Some(other_position), _)) = other_items.peek()
            && old_position.is_some_and(|position| *other_position < position)
            && let Some((.., other)) = other_items.next()
        {
            arranged.push(other);
        }
        arranged.push(item);
    }
    arranged.extend(other_items.map(|(.., item)| item));
    arranged
}

/// The first position of each item.
fn first_positions(ids: impl Iterator<Item = String>) -> HashMap<String, usize> {
    let mut ranks = HashMap::new();
    for (rank, id) in ids.enumerate() {
        ranks.entry(id).or_insert(rank);
    }
    ranks
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interleaves_by_the_old_order() {
        let list =
            |text: &str| text.chars().map(|c| Value::from(c.to_string())).collect::<Vec<_>>();
        let cases = [
            ("both orders kept", "abc", "ca", "abc", "bca"),
            ("new items at the end", "abx", "x", "ab", "xab"),
            ("others before what they preceded", "abcd", "bd", "abcd", "abcd"),
            ("swapped", "abcd", "db", "abcd", "acdb"),
            ("nothing wanted", "abc", "", "cba", "cba"),
        ];
        for (name, merged, wanted, old, expected) in cases {
            let old: Vec<String> = list(old).iter().map(|item| item_identity(item, None)).collect();
            assert_eq!(
                sort_merged_items(list(merged), &list(wanted), &old, None),
                list(expected),
                "{name}"
            );
        }
    }
}
