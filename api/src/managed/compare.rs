//! Finds the fields that a write changed.

use std::sync::LazyLock;

use serde_json::Value;

use super::tree::{Member, Tree, items, members};
use super::{Element, FieldSet, Type};
use crate::shape::{Field, Shape, Struct};

/// Difference between two versions of an object.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Changes {
    /// Fields that are added or have another value.
    pub written: FieldSet,
    /// Fields that are removed.
    pub removed: FieldSet,
}

impl Changes {
    /// Whether no field that can have an owner differs.
    pub fn is_empty(&self) -> bool {
        self.written.is_empty() && self.removed.is_empty()
    }

    const WRITTEN: Changes = Changes {
        written: FieldSet::LEAF,
        removed: FieldSet { member: false, children: Vec::new() },
    };
    const REMOVED: Changes = Changes {
        written: FieldSet { member: false, children: Vec::new() },
        removed: FieldSet::LEAF,
    };

    fn leaf(old: Option<&Value>, new: Option<&Value>) -> Self {
        match (old, new) {
            (_, None) if old.is_some() => Self::REMOVED,
            _ if old == new => Self::default(),
            _ => Self::WRITTEN,
        }
    }

    fn of(children: Vec<(Element, Changes)>) -> Self {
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
            written: FieldSet::node(false, written.into_iter()),
            removed: FieldSet::node(false, removed.into_iter()),
        }
    }
}

/// Compares two versions of an object; a new object is compared with `{}`.
pub fn compare<'a>(old: &Value, new: &Value, object: impl Into<Type<'a>>) -> Changes {
    walk(Some(old), Some(new), Tree::of_object(object.into()))
}

fn walk(old: Option<&Value>, new: Option<&Value>, tree: Tree<'_>) -> Changes {
    let old = old.filter(|old| !old.is_null());
    let new = new.filter(|new| !new.is_null());
    let children = match tree {
        Tree::Leaf => None,
        Tree::Struct(_) | Tree::Schema(..) | Tree::Map(_) | Tree::Any => of_members(old, new, tree),
        Tree::Keyed(..) | Tree::Set | Tree::Items(_) => of_items(old, new, tree),
    };
    // Values that are empty on both sides have no parts to own.
    let Some(children) = children else { return Changes::leaf(old, new) };
    let mut changes = Changes::of(children);
    changes.written.member = old.is_none();
    changes.removed.member = new.is_none();
    changes
}

fn of_members(
    old: Option<&Value>,
    new: Option<&Value>,
    tree: Tree<'_>,
) -> Option<Vec<(Element, Changes)>> {
    let before = members(old);
    let after = members(new);
    // The fields that Go always writes come and go with their object.
    let is_whole = old.is_none() != new.is_none();
    let implied = match tree {
        Tree::Struct(shape) if is_whole => Some(shape),
        _ => None,
    };
    if before.is_none() && after.is_none() && implied.is_none() {
        return None;
    }
    let is_object = |value: Option<&Value>| value.is_none_or(Value::is_object);
    if !is_object(old) || !is_object(new) {
        return None;
    }
    let mut children = Vec::new();
    let mut visit = |name: &str, before: Option<&Value>, after: Option<&Value>| {
        // Validation has refused or dropped unknown fields already.
        let Some(member) = tree.member(name) else { return };
        let born = born_with(member, is_whole);
        let before = before.or(old.and(born));
        let after = after.or(new.and(born));
        let changes = walk(before, after, member.tree);
        if !changes.is_empty() {
            children.push((member.element(name), changes));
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
    for field in implied.into_iter().flat_map(Struct::always) {
        if before.or(after).is_none_or(|map| !map.contains_key(field.name)) {
            visit(field.name, None, None);
        }
    }
    Some(children)
}

fn of_items(
    old: Option<&Value>,
    new: Option<&Value>,
    tree: Tree<'_>,
) -> Option<Vec<(Element, Changes)>> {
    let before = grouped(items(old), tree);
    let after = grouped(items(new), tree);
    if before.is_empty() && after.is_empty() {
        return None;
    }
    let mut children = Vec::new();
    let mut before = before.as_slice();
    let mut after = after.as_slice();
    while let Some(element) = first(before, after) {
        let element = element.clone();
        let lefts = take(&mut before, &element);
        let rights = take(&mut after, &element);
        let changes = match (lefts, rights) {
            ([] | [_], [] | [_]) => {
                walk(lefts.first().map(|l| l.1), rights.first().map(|r| r.1), tree.item())
            }
            // Items with the same key count as one value.
            (_, []) => Changes::REMOVED,
            _ if lefts.iter().map(|l| l.1).eq(rights.iter().map(|r| r.1)) => Changes::default(),
            _ => Changes::WRITTEN,
        };
        if !changes.is_empty() {
            children.push((element, changes));
        }
    }
    Some(children)
}

type Identified<'a> = (Element, &'a Value);

/// The items with their path elements, sorted by element. Items without a key
/// have no owner and are left out.
fn grouped<'v>(items: &'v [Value], tree: Tree<'_>) -> Vec<Identified<'v>> {
    let mut all: Vec<_> =
        items.iter().filter_map(|item| Some((tree.identify(item).ok()?, item))).collect();
    all.sort_by(|a, b| a.0.cmp(&b.0));
    all
}

fn first<'a>(a: &'a [Identified<'_>], b: &'a [Identified<'_>]) -> Option<&'a Element> {
    a.first().map(|(a, _)| a).into_iter().chain(b.first().map(|(b, _)| b)).min()
}

/// Splits off the leading items with this path element.
fn take<'a, 'v>(from: &mut &'a [Identified<'v>], element: &Element) -> &'a [Identified<'v>] {
    let count = from.iter().take_while(|(own, _)| own == element).count();
    let (taken, rest) = from.split_at(count);
    *from = rest;
    taken
}

/// The empty value of a field that exists whenever its parent does, because it
/// is no pointer in upstream's Go types. It has no owner.
fn born_with(member: Member<'_>, is_whole: bool) -> Option<&'static Value> {
    static EMPTY: LazyLock<Value> = LazyLock::new(|| serde_json::json!({}));
    let field = member.field?;
    match member.tree {
        Tree::Struct(_) if !field.pointer => Some(&EMPTY),
        _ if field.required || (field.always && is_whole) => zero(field),
        _ => None,
    }
}

/// The empty value of a list or number.
fn zero(field: &Field) -> Option<&'static Value> {
    static ZEROS: LazyLock<[Value; 2]> = LazyLock::new(|| [serde_json::json!([]), 0.into()]);
    match field.shape() {
        Shape::List(_) => Some(&ZEROS[0]),
        Shape::Int32 | Shape::Int64 if !field.pointer => Some(&ZEROS[1]),
        _ => None,
    }
}
