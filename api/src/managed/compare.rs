//! Finds the fields that a write changed.

use std::sync::LazyLock;

use serde_json::Value;

use super::tree::{FieldGranularity, ObjectMember, list_items_or_empty, non_empty_members};
use super::{Element, FieldSet, Type};
use crate::shape::{Field, Shape, Struct};

/// The fields that differ between the old and the new state of an object.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Changes {
    /// The fields that were added, or whose value has changed.
    pub written: FieldSet,
    /// The fields that exist in the old object, but not in the new object.
    pub removed: FieldSet,
}

impl Changes {
    /// Whether there are no changes in any field that can have an owner.
    pub fn is_empty(&self) -> bool {
        self.written.is_empty() && self.removed.is_empty()
    }

    const WRITTEN: Changes = Changes {
        written: FieldSet::LEAF,
        removed: FieldSet { is_member: false, children: Vec::new() },
    };
    const REMOVED: Changes = Changes {
        written: FieldSet { is_member: false, children: Vec::new() },
        removed: FieldSet::LEAF,
    };

    fn compare_as_whole_values(old: Option<&Value>, new: Option<&Value>) -> Self {
        match (old, new) {
            (_, None) if old.is_some() => Self::REMOVED,
            _ if old == new => Self::default(),
            _ => Self::WRITTEN,
        }
    }

    fn from_changes_of_children(children: Vec<(Element, Changes)>) -> Self {
        let mut written = Vec::new();
        let mut removed = Vec::new();
        for (element, child) in children {
            match (child.written.is_empty(), child.removed.is_empty()) {
                (true, true) => {}
                (false, true) => written.push((element, child.written)),
                (true, false) => removed.push((element, child.removed)),
                (false, false) => {
                    written.push((element.clone(), child.written));
                    removed.push((element, child.removed));
                }
            }
        }
        Self {
            written: FieldSet::from_children(false, written.into_iter()),
            removed: FieldSet::from_children(false, removed.into_iter()),
        }
    }
}

/// Returns the fields that differ between `old` and `new`. For an object that is being created,
/// pass `{}` as `old`.
pub fn compare<'a>(old: &Value, new: &Value, object: impl Into<Type<'a>>) -> Changes {
    compare_values(Some(old), Some(new), FieldGranularity::of_object(object.into()))
}

fn compare_values(old: Option<&Value>, new: Option<&Value>, tree: FieldGranularity<'_>) -> Changes {
    let old = old.filter(|old| !old.is_null());
    let new = new.filter(|new| !new.is_null());
    let children = match tree {
        FieldGranularity::Leaf => None,
        FieldGranularity::Struct(_)
        | FieldGranularity::Schema(..)
        | FieldGranularity::Map(_)
        | FieldGranularity::Any => compare_members(old, new, tree),
        FieldGranularity::Keyed(..) | FieldGranularity::Set | FieldGranularity::Items(_) => {
            compare_items(old, new, tree)
        }
    };
    // `children` is `None` if the value cannot be compared field by field or item by item. For
    // example, it is atomic, or both the old and the new value are empty. In that case, compare the
    // two values as a whole.
    let Some(children) = children else { return Changes::compare_as_whole_values(old, new) };
    let mut changes = Changes::from_changes_of_children(children);
    changes.written.is_member = old.is_none();
    changes.removed.is_member = new.is_none();
    changes
}

/// Compares two objects field by field. Returns `None` if they must be compared as a whole.
fn compare_members(
    old: Option<&Value>,
    new: Option<&Value>,
    tree: FieldGranularity<'_>,
) -> Option<Vec<(Element, Changes)>> {
    let before = non_empty_members(old);
    let after = non_empty_members(new);
    // Kubernetes' Go encoder writes some fields of a struct even if they are empty. So these fields
    // count as added or removed together with the struct itself. This applies even if the JSON
    // omits them.
    let is_added_or_removed = old.is_none() != new.is_none();
    let implied_struct = match tree {
        FieldGranularity::Struct(shape) if is_added_or_removed => Some(shape),
        _ => None,
    };
    if before.is_none() && after.is_none() && implied_struct.is_none() {
        return None;
    }
    let is_object = |value: Option<&Value>| value.is_none_or(Value::is_object);
    if !is_object(old) || !is_object(new) {
        return None;
    }
    let mut children = Vec::new();
    let mut visit = |name: &str, before: Option<&Value>, after: Option<&Value>| {
        // Validation has already rejected or dropped unknown fields, so they can be skipped.
        let Some(member) = tree.find_member(name) else { return };
        let implied_value = assumed_value_of_missing_field(member, is_added_or_removed);
        let before = before.or(old.and(implied_value));
        let after = after.or(new.and(implied_value));
        let changes = compare_values(before, after, member.tree);
        if !changes.is_empty() {
            children.push((member.path_element(name), changes));
        }
    };
    for (name, value) in before.into_iter().flatten() {
        visit(name, Some(value), after.and_then(|map| map.get(name)));
    }
    for (name, value) in after.into_iter().flatten() {
        if before.is_none_or(|map| !map.contains_key(name)) {
            visit(name, None, Some(value));
        }
    }
    for field in implied_struct.into_iter().flat_map(Struct::always) {
        if before.or(after).is_none_or(|map| !map.contains_key(field.name)) {
            visit(field.name, None, None);
        }
    }
    Some(children)
}

/// Compares two lists item by item. Returns `None` if they must be compared as a whole.
fn compare_items(
    old: Option<&Value>,
    new: Option<&Value>,
    tree: FieldGranularity<'_>,
) -> Option<Vec<(Element, Changes)>> {
    let before = list_items_sorted_by_id(list_items_or_empty(old), tree);
    let after = list_items_sorted_by_id(list_items_or_empty(new), tree);
    if before.is_empty() && after.is_empty() {
        return None;
    }
    let mut children = Vec::new();
    let mut before = before.as_slice();
    let mut after = after.as_slice();
    while let Some(element) = next_item_id_to_compare(before, after) {
        let element = element.clone();
        let old_items = take_leading_items(&mut before, &element);
        let new_items = take_leading_items(&mut after, &element);
        let changes = match (old_items, new_items) {
            ([] | [_], [] | [_]) => compare_values(
                old_items.first().map(|old| old.1),
                new_items.first().map(|new| new.1),
                tree.list_item_granularity(),
            ),
            // Several items have the same key. They are treated together as one value.
            (_, []) => Changes::REMOVED,
            _ if old_items.iter().map(|old| old.1).eq(new_items.iter().map(|new| new.1)) => {
                Changes::default()
            }
            _ => Changes::WRITTEN,
        };
        if !changes.is_empty() {
            children.push((element, changes));
        }
    }
    Some(children)
}

type IdentifiedItem<'a> = (Element, &'a Value);

/// Pairs each list item with its identifier, and sorts the pairs by identifier. The identifier is
/// the item's key fields or its value. An item without an identifier is left out, because
/// `managedFields` cannot refer to it.
fn list_items_sorted_by_id<'v>(
    items: &'v [Value],
    tree: FieldGranularity<'_>,
) -> Vec<IdentifiedItem<'v>> {
    let mut identified: Vec<_> =
        items.iter().filter_map(|item| Some((tree.identify_item(item).ok()?, item))).collect();
    identified.sort_by(|a, b| a.0.cmp(&b.0));
    identified
}

fn next_item_id_to_compare<'a>(
    old: &'a [IdentifiedItem<'_>],
    new: &'a [IdentifiedItem<'_>],
) -> Option<&'a Element> {
    let first_old = old.first().map(|(element, _)| element);
    let first_new = new.first().map(|(element, _)| element);
    first_old.into_iter().chain(first_new).min()
}

/// Removes the list items whose identifier is `element` from the start of `from`, and returns them.
fn take_leading_items<'a, 'v>(
    from: &mut &'a [IdentifiedItem<'v>],
    element: &Element,
) -> &'a [IdentifiedItem<'v>] {
    let count = from.iter().take_while(|(item_element, _)| item_element == element).count();
    let (taken, remaining) = from.split_at(count);
    *from = remaining;
    taken
}

/// Returns the value to assume for a field that is missing from its parent object.
///
/// In Kubernetes' Go types, a non-pointer field exists whenever its parent exists. It then has an
/// empty value, such as `{}` or `0`, which no field manager owns. For a field that can really be
/// absent, this function returns `None`.
fn assumed_value_of_missing_field(
    member: ObjectMember<'_>,
    is_added_or_removed: bool,
) -> Option<&'static Value> {
    static EMPTY: LazyLock<Value> = LazyLock::new(|| serde_json::json!({}));
    let field = member.field?;
    match member.tree {
        FieldGranularity::Struct(_) if !field.pointer => Some(&EMPTY),
        _ if field.required || (field.always && is_added_or_removed) => zero_value(field),
        _ => None,
    }
}

/// Returns the value that an unset field has in Kubernetes' Go types: `[]` for a list, and `0` for
/// an integer. Returns `None` for other types, and for a pointer to an integer, because an unset
/// pointer has no value.
fn zero_value(field: &Field) -> Option<&'static Value> {
    static ZEROS: LazyLock<[Value; 2]> = LazyLock::new(|| [serde_json::json!([]), 0.into()]);
    match field.shape() {
        Shape::List(_) => Some(&ZEROS[0]),
        Shape::Int32 | Shape::Int64 if !field.pointer => Some(&ZEROS[1]),
        _ => None,
    }
}
