//! Sorts the items of a list after a strategic merge patch has been merged into it.
//!
//! A patch sets the order of the items that it lists. The object may have other items, which keep
//! their old order. As far as possible, the old order also decides how the two groups of items are
//! interleaved.

use std::collections::HashMap;

use serde_json::Value;

/// Returns the text that identifies a list item: the value of its merge key, or the whole item if
/// the list has no merge key.
pub(super) fn item_identity(item: &Value, key: Option<&str>) -> String {
    match key {
        Some(key) => item.get(key).unwrap_or(&Value::Null).to_string(),
        None => item.to_string(),
    }
}

/// Sorts a list after a strategic merge patch has been merged into it.
///
/// `wanted` lists the items whose order the patch specifies, and these items get that order. `old`
/// gives the order before the patch, with one string from `item_identity` for each item. Items that
/// are not in `wanted` keep their old order. Each of them is placed before the first item of
/// `wanted` that came after it in `old`.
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
        // Some items are not listed in the patch. First add those that came before this item in the
        // old list. If this item is new, it has no old position, so nothing is added before it.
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

/// Maps each string in `ids` to the position of its first occurrence. Each string identifies one
/// list item, for example by the value of its merge key.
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
