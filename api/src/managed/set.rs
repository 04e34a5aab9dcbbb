//! Field sets: sets of paths, stored as trees.

use std::cmp::Ordering;

use serde::ser::SerializeMap as _;
use serde::{Serialize, Serializer};
use serde_json::{Map, Value};

use super::Element;

/// A set of paths: a tree whose nodes record whether their path is in the set.
/// It has no empty nodes, and children are sorted.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FieldSet {
    /// Whether the path to this node is in the set.
    pub(super) member: bool,
    pub(super) children: Vec<(Element, FieldSet)>,
}

impl FieldSet {
    /// The set with only the path to the node itself.
    pub(super) const LEAF: FieldSet = FieldSet { member: true, children: Vec::new() };

    /// Creates a node from children in any order; empty ones are left out.
    pub(super) fn node(member: bool, children: impl Iterator<Item = (Element, Self)>) -> Self {
        Self::sorted(member, children.filter(|(_, child)| !child.is_empty()).collect())
    }

    /// The part of [`Self::node`] that is compiled once, not for each iterator.
    fn sorted(member: bool, mut children: Vec<(Element, Self)>) -> Self {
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
        Self { member, children }
    }

    /// Parses `fieldsV1`; `None` if it is malformed.
    pub fn parse(fields: &Value) -> Option<Self> {
        let Value::Object(map) = fields else { return None };
        // An empty object stands for its own path.
        if map.is_empty() {
            return Some(Self::LEAF);
        }
        Self::parse_node(map)
    }

    fn parse_node(map: &Map<String, Value>) -> Option<Self> {
        let mut member = false;
        let mut children = Vec::with_capacity(map.len());
        for (text, fields) in map {
            if text == "." {
                member = true;
                continue;
            }
            children.push((Element::parse(text)?, Self::parse(fields)?));
        }
        Some(Self::node(member, children.into_iter()))
    }

    /// Whether the set has no paths.
    pub fn is_empty(&self) -> bool {
        !self.member && self.children.is_empty()
    }

    /// The subset below an element.
    pub fn child(&self, element: &Element) -> Option<&Self> {
        let at = self.children.binary_search_by(|(have, _)| have.cmp(element)).ok()?;
        Some(&self.children[at].1)
    }

    /// Adds all paths of `other`.
    pub fn union(&mut self, other: Self) {
        self.member |= other.member;
        if other.children.is_empty() {
            return;
        }
        if self.children.is_empty() {
            self.children = other.children;
            return;
        }
        let mine = std::mem::take(&mut self.children);
        self.children.reserve(mine.len().max(other.children.len()));
        let mut mine = mine.into_iter().peekable();
        let mut theirs = other.children.into_iter().peekable();
        loop {
            let order = match (mine.peek(), theirs.peek()) {
                (Some(mine), Some(theirs)) => mine.0.cmp(&theirs.0),
                (Some(_), None) => Ordering::Less,
                (None, Some(_)) => Ordering::Greater,
                (None, None) => return,
            };
            let mut next = if order.is_gt() { theirs.next() } else { mine.next() };
            if order.is_eq()
                && let (Some((_, next)), Some((_, theirs))) = (&mut next, theirs.next())
            {
                next.union(theirs);
            }
            self.children.extend(next);
        }
    }

    /// The union of many sets. Adding them one by one would be quadratic.
    pub(super) fn union_of(mut sets: Vec<Self>) -> Self {
        if sets.len() < 2 {
            return sets.pop().unwrap_or_default();
        }
        let mut union = Self::union_of(sets.split_off(sets.len() / 2));
        union.union(Self::union_of(sets));
        union
    }

    /// Removes the subset at a path of fields, and returns it.
    pub fn take(&mut self, path: &[&'static str]) -> Self {
        let Some((name, rest)) = path.split_first() else { return std::mem::take(self) };
        let field = Element::Field((*name).into());
        let child = self.children.iter_mut().find(|(element, _)| *element == field);
        let taken = child.map(|(_, child)| child.take(rest)).unwrap_or_default();
        self.children.retain(|(_, child)| !child.is_empty());
        taken
    }

    /// Adds a set below a path of fields.
    pub(super) fn insert(&mut self, path: &[&'static str], set: Self) {
        self.union(path.iter().rfold(set, |set, name| {
            Self::node(false, [(Element::Field((*name).into()), set)].into_iter())
        }));
    }

    /// Removes the paths of `other`, but not the paths below them.
    pub fn subtract(&mut self, other: &Self) {
        self.member &= !other.member;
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

    /// The paths in both sets.
    pub fn intersection(&self, other: &Self) -> Self {
        let children = self.children.iter().filter_map(|(element, child)| {
            Some((element.clone(), child.intersection(other.child(element)?)))
        });
        Self::node(self.member && other.member, children)
    }

    /// Removes a field and everything below it.
    pub fn remove_field(&mut self, name: &str) {
        self.children.retain(|(element, _)| !matches!(element, Element::Field(own) if own == name));
    }

    /// Number of paths in the set.
    pub fn len(&self) -> usize {
        let below: usize = self.children.iter().map(|(_, child)| child.len()).sum();
        usize::from(self.member) + below
    }

    /// The paths as in messages, such as `.spec.replicas`, up to a total length
    /// in bytes. A thousand paths may share a very long name, so the full text
    /// can be much longer than the request.
    pub fn paths(&self, bytes: usize) -> Vec<String> {
        let mut paths = Vec::new();
        self.collect(&mut String::new(), bytes, &mut paths);
        paths
    }

    /// Adds paths while they fit. Returns the room left, `None` if there is none.
    fn collect(&self, path: &mut String, room: usize, paths: &mut Vec<String>) -> Option<usize> {
        let mut room = room;
        if self.member {
            room = room.checked_sub(path.len())?;
            paths.push(path.clone());
        }
        for (element, child) in &self.children {
            let length = path.len();
            path.push_str(&element.to_string());
            room = child.collect(path, room, paths)?;
            path.truncate(length);
        }
        Some(room)
    }
}

/// Writes `fieldsV1`. A leaf is an empty object; a node with children has the
/// key `.` if its own path is in the set.
impl Serialize for FieldSet {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let dot = self.member && !self.children.is_empty();
        let mut map = serializer.serialize_map(Some(self.children.len() + usize::from(dot)))?;
        if dot {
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

    fn set(fields: Value) -> FieldSet {
        FieldSet::parse(&fields).unwrap()
    }

    #[test]
    fn sets_are_parsed_and_serialized() {
        let fields = json!({"f:metadata": {"f:labels": {".": {}, "f:a": {}}},
            "f:spec": {"f:ports": {"k:{\"port\":80,\"protocol\":\"TCP\"}": {".": {}, "f:port": {}}}}});
        let read = set(fields.clone());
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
        // The same keys in another order are the same item.
        let other = json!({"k:{\"b\":1,\"a\":2}": {"f:x": {}}, "k:{\"a\":2,\"b\":1}": {"f:y": {}}});
        assert_eq!(set(other).paths(ALL), ["[a=2,b=1].x", "[a=2,b=1].y"]);
        for fields in [json!([]), json!({"spec": {}}), json!({"f:a": 1}), json!({"f:a": {"x": {}}})]
        {
            assert_eq!(FieldSet::parse(&fields), None, "{fields}");
        }
    }

    #[test]
    fn listed_paths_have_a_length_limit() {
        let long = format!("f:{}", "x".repeat(1000));
        let set = set(json!({long: {"f:a": {}, "f:b": {}, "f:c": {}}}));
        assert_eq!(set.len(), 3);
        assert_eq!(set.paths(2500).len(), 2);
        assert_eq!(set.paths(10).len(), 0);
    }

    #[test]
    fn differences_leave_no_empty_nodes() {
        let mut a = set(json!({"f:a": {"f:b": {}, "f:c": {"f:d": {}}}}));
        a.subtract(&set(json!({"f:a": {"f:c": {"f:d": {}}}})));
        assert_eq!(a, set(json!({"f:a": {"f:b": {}}})));
        // Removing a path keeps the paths below it.
        a.subtract(&set(json!({"f:a": {}})));
        assert_eq!(a.paths(ALL), [".a.b"]);
        a.subtract(&set(json!({"f:a": {".": {}, "f:b": {}}})));
        assert!(a.is_empty());
    }

    fn any_set() -> impl Strategy<Value = FieldSet> {
        let leaf = Just(FieldSet::LEAF);
        leaf.prop_recursive(3, 24, 4, |inner| {
            let name = prop::sample::select(vec!["f:a", "f:b", "v:1", "k:{\"n\":1}"]);
            (any::<bool>(), prop::collection::vec((name, inner), 1..4)).prop_map(
                |(member, kids)| {
                    let kids = kids.into_iter().map(|(e, kid)| (Element::parse(e).unwrap(), kid));
                    FieldSet::node(member, kids)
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
