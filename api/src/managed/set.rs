//! `FieldSet`: a set of field paths, such as the fields that one manager owns. The set is stored as
//! a tree.

use std::cmp::Ordering;

use serde::ser::SerializeMap as _;
use serde::{Serialize, Serializer};
use serde_json::{Map, Value};

use super::Element;

/// A set of field paths, stored as a tree. Each node records whether its path is in the set. The
/// children of a node are sorted, and no child is empty.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FieldSet {
    /// Each node of the tree stands for one field path, such as `spec.replicas`. This flag is true
    /// if that path itself is in the `FieldSet`. If it is false, only paths below it can be in the
    /// set.
    pub(super) is_member: bool,
    pub(super) children: Vec<(Element, FieldSet)>,
}

impl FieldSet {
    /// A leaf in the tree of field paths: the field itself is in the `FieldSet`, and has no fields
    /// below it.
    pub(super) const LEAF: FieldSet = FieldSet { is_member: true, children: Vec::new() };

    /// Creates a `FieldSet` for one field from the sets of its children. The children are the
    /// fields or list items directly below it, and may be in any order. Empty children are left
    /// out.
    pub(super) fn from_children(
        is_member: bool,
        children: impl Iterator<Item = (Element, Self)>,
    ) -> Self {
        Self::from_unsorted_children(
            is_member,
            children.filter(|(_, child)| !child.is_empty()).collect(),
        )
    }

    /// Creates a node after sorting its children and merging duplicates. This is separate from the
    /// generic `from_children`, so that it is not compiled again for each iterator type.
    fn from_unsorted_children(is_member: bool, mut children: Vec<(Element, Self)>) -> Self {
        if !children.is_sorted_by(|a, b| a.0 < b.0) {
            children.sort_by(|a, b| a.0.cmp(&b.0));
            children.dedup_by(|later, first| {
                let same = later.0 == first.0;
                if same {
                    first.1.union(std::mem::take(&mut later.1));
                }
                same
            });
        }
        Self { is_member, children }
    }

    /// Parses the `fieldsV1` of a `managedFields` entry. Returns `None` if it is malformed.
    pub fn parse(fields: &Value) -> Option<Self> {
        let Value::Object(map) = fields else { return None };
        // In `fieldsV1`, the value `{}` marks a field that the manager owns, and that has no owned
        // fields below it.
        if map.is_empty() {
            return Some(Self::LEAF);
        }
        Self::parse_fields_v1_object(map)
    }

    fn parse_fields_v1_object(map: &Map<String, Value>) -> Option<Self> {
        let mut is_member = false;
        let mut children = Vec::with_capacity(map.len());
        for (text, fields) in map {
            if text == "." {
                is_member = true;
                continue;
            }
            children.push((Element::parse(text)?, Self::parse(fields)?));
        }
        Some(Self::from_children(is_member, children.into_iter()))
    }

    /// Whether the set has no paths.
    pub fn is_empty(&self) -> bool {
        !self.is_member && self.children.is_empty()
    }

    /// Returns the subtree of this `FieldSet` for the field or list item `element`. Returns `None`
    /// if no field path in the set begins with `element`.
    pub fn child(&self, element: &Element) -> Option<&Self> {
        let index =
            self.children.binary_search_by(|(child_element, _)| child_element.cmp(element)).ok()?;
        Some(&self.children[index].1)
    }

    /// Adds all paths of `other`.
    pub fn union(&mut self, other: Self) {
        self.is_member |= other.is_member;
        if other.children.is_empty() {
            return;
        }
        if self.children.is_empty() {
            self.children = other.children;
            return;
        }
        let left = std::mem::take(&mut self.children);
        self.children.reserve(left.len().max(other.children.len()));
        let mut left = left.into_iter().peekable();
        let mut right = other.children.into_iter().peekable();
        loop {
            let order = match (left.peek(), right.peek()) {
                (Some(left), Some(right)) => left.0.cmp(&right.0),
                (Some(_), None) => Ordering::Less,
                (None, Some(_)) => Ordering::Greater,
                (None, None) => return,
            };
            let mut next = if order.is_gt() { right.next() } else { left.next() };
            if order.is_eq() {
                let right_entry = right.next();
                if let Some((_, next)) = &mut next
                    && let Some((_, right_child)) = right_entry
                {
                    next.union(right_child);
                }
            }
            self.children.extend(next);
        }
    }

    /// Returns the union of many sets. It merges them in halves, because adding the sets one by one
    /// would take quadratic time.
    pub(super) fn union_of(mut sets: Vec<Self>) -> Self {
        if sets.len() < 2 {
            return sets.pop().unwrap_or_default();
        }
        let mut union = Self::union_of(sets.split_off(sets.len() / 2));
        union.union(Self::union_of(sets));
        union
    }

    /// Removes everything at and below `path`, and returns the removed part. `path` is a list of
    /// field names.
    pub fn take(&mut self, path: &[&'static str]) -> Self {
        let Some((name, remaining_path)) = path.split_first() else { return std::mem::take(self) };
        let field = Element::Field((*name).into());
        let child = self.children.iter_mut().find(|(element, _)| *element == field);
        let taken = child.map(|(_, child)| child.take(remaining_path)).unwrap_or_default();
        self.children.retain(|(_, child)| !child.is_empty());
        taken
    }

    /// Adds all paths of `set`, each prefixed with the field names in `path`.
    pub(super) fn insert_at_path(&mut self, path: &[&'static str], set: Self) {
        self.union(path.iter().rfold(set, |set, name| {
            Self::from_children(false, [(Element::Field((*name).into()), set)].into_iter())
        }));
    }

    /// Removes exactly the paths that are in `other`. Longer paths that begin with them are kept.
    pub fn subtract(&mut self, other: &Self) {
        self.is_member &= !other.is_member;
        if other.children.is_empty() {
            return;
        }
        self.children.retain_mut(|(element, child)| {
            if let Some(other) = other.child(element) {
                child.subtract(other);
            }
            !child.is_empty()
        });
    }

    /// Returns the paths that are in both `self` and `other`.
    pub(crate) fn intersection(&self, other: &Self) -> Self {
        let children = self.children.iter().filter_map(|(element, child)| {
            Some((element.clone(), child.intersection(other.child(element)?)))
        });
        Self::from_children(self.is_member && other.is_member, children)
    }

    /// Removes the top-level field `name` and all paths below it.
    pub fn remove_field(&mut self, name: &str) {
        self.children
            .retain(|(element, _)| !matches!(element, Element::Field(field) if field == name));
    }

    /// Number of paths in the set.
    pub fn len(&self) -> usize {
        let below: usize = self.children.iter().map(|(_, child)| child.len()).sum();
        usize::from(self.is_member) + below
    }

    /// Formats the paths for error messages, such as `.spec.replicas`. Stops before their total
    /// length exceeds `bytes`. The limit is needed because many paths can share a very long field
    /// name. The full text could then be much longer than the request.
    pub fn paths(&self, bytes: usize) -> Vec<String> {
        let mut paths = Vec::new();
        self.collect_paths(&mut String::new(), bytes, &mut paths);
        paths
    }

    /// Formats each field path in this `FieldSet`, with `path` as its prefix, and appends it to
    /// `paths`. The appended paths may use at most `bytes_left` bytes in total. Returns the number
    /// of bytes that remain, or `None` if a path did not fit.
    fn collect_paths(
        &self,
        path: &mut String,
        bytes_left: usize,
        paths: &mut Vec<String>,
    ) -> Option<usize> {
        let mut bytes_left = bytes_left;
        if self.is_member {
            bytes_left = bytes_left.checked_sub(path.len())?;
            paths.push(path.clone());
        }
        for (element, child) in &self.children {
            let path_length = path.len();
            path.push_str(&element.to_string());
            bytes_left = child.collect_paths(path, bytes_left, paths)?;
            path.truncate(path_length);
        }
        Some(bytes_left)
    }
}

/// Serializes the set as `fieldsV1`. A leaf becomes an empty object. A node with children gets the
/// additional key `.` if the node's own path is in the set.
impl Serialize for FieldSet {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let needs_dot_key = self.is_member && !self.children.is_empty();
        let mut map =
            serializer.serialize_map(Some(self.children.len() + usize::from(needs_dot_key)))?;
        if needs_dot_key {
            map.serialize_entry(".", &Value::Object(Map::new()))?;
        }
        for (element, child) in &self.children {
            map.serialize_entry(element, child)?;
        }
        map.end()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    const ALL: usize = usize::MAX;

    fn parse_set(fields: Value) -> FieldSet {
        FieldSet::parse(&fields).unwrap()
    }

    #[test]
    fn sets_are_parsed_and_serialized() {
        let fields = json!({"f:metadata": {"f:labels": {".": {}, "f:a": {}}},
            "f:spec": {"f:ports": {"k:{\"port\":80,\"protocol\":\"TCP\"}": {".": {}, "f:port": {}}}}});
        let read = parse_set(fields.clone());
        assert_eq!(serde_json::to_value(&read).unwrap(), fields);
        assert_eq!(
            read.paths(ALL),
            [
                ".metadata.labels",
                ".metadata.labels.a",
                ".spec.ports[port=80,protocol=\"TCP\"]",
                ".spec.ports[port=80,protocol=\"TCP\"].port"
            ]
        );
        // Two elements that list the same keys in a different order refer to the same item.
        let other = json!({"k:{\"b\":1,\"a\":2}": {"f:x": {}}, "k:{\"a\":2,\"b\":1}": {"f:y": {}}});
        assert_eq!(parse_set(other).paths(ALL), ["[a=2,b=1].x", "[a=2,b=1].y"]);
        for fields in [json!([]), json!({"spec": {}}), json!({"f:a": 1}), json!({"f:a": {"x": {}}})]
        {
            assert_eq!(FieldSet::parse(&fields), None, "{fields}");
        }
    }

    #[test]
    fn listed_paths_have_a_length_limit() {
        let long = format!("f:{}", "x".repeat(1000));
        let set = parse_set(json!({long: {"f:a": {}, "f:b": {}, "f:c": {}}}));
        assert_eq!(set.len(), 3);
        assert_eq!(set.paths(2500).len(), 2);
        assert_eq!(set.paths(10).len(), 0);
    }

    #[test]
    fn differences_leave_no_empty_nodes() {
        let mut a = parse_set(json!({"f:a": {"f:b": {}, "f:c": {"f:d": {}}}}));
        a.subtract(&parse_set(json!({"f:a": {"f:c": {"f:d": {}}}})));
        assert_eq!(a, parse_set(json!({"f:a": {"f:b": {}}})));
        // Removing a path keeps the paths below it.
        a.subtract(&parse_set(json!({"f:a": {}})));
        assert_eq!(a.paths(ALL), [".a.b"]);
        a.subtract(&parse_set(json!({"f:a": {".": {}, "f:b": {}}})));
        assert!(a.is_empty());
    }

    fn any_set() -> impl Strategy<Value = FieldSet> {
        let leaf = Just(FieldSet::LEAF);
        leaf.prop_recursive(3, 24, 4, |inner| {
            let name = prop::sample::select(vec!["f:a", "f:b", "v:1", "k:{\"n\":1}"]);
            (any::<bool>(), prop::collection::vec((name, inner), 1..4)).prop_map(
                |(member, kids)| {
                    let kids = kids.into_iter().map(|(e, kid)| (Element::parse(e).unwrap(), kid));
                    FieldSet::from_children(member, kids)
                },
            )
        })
    }

    proptest! {
        #[test]
        fn union_difference_and_intersection_agree(a in any_set(), b in any_set()) {
            let mut union = a.clone();
            union.union(b.clone());
            let mut all: Vec<_> = a.paths(ALL).into_iter().chain(b.paths(ALL)).collect();
            all.sort();
            all.dedup();
            let mut paths = union.paths(ALL);
            paths.sort();
            prop_assert_eq!(paths, all);

            let mut only_a = a.clone();
            only_a.subtract(&b);
            let expected: Vec<_> = a.paths(ALL).into_iter().filter(|p| !b.paths(ALL).contains(p)).collect();
            prop_assert_eq!(only_a.paths(ALL), expected);
            only_a.union(a.intersection(&b));
            prop_assert_eq!(&only_a, &a);
            let written = serde_json::to_value(&a).unwrap();
            prop_assert_eq!(FieldSet::parse(&written).unwrap(), a);
        }
    }
}
