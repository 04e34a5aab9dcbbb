//! Finds the fields that a field manager owns after it has applied a configuration.

use serde_json::Value;

use super::tree::FieldGranularity;
use super::{Element, FieldSet, Type};

/// Returns the paths of all fields in `config`. A client sends this object in a server-side apply.
/// That client's field manager becomes an owner of these fields.
pub(crate) fn fields<'a>(config: &Value, object: impl Into<Type<'a>>) -> FieldSet {
    collect_fields(config, FieldGranularity::of_object(object.into()))
}

fn collect_fields(value: &Value, tree: FieldGranularity<'_>) -> FieldSet {
    match (tree, value) {
        (
            FieldGranularity::Struct(_)
            | FieldGranularity::Schema(..)
            | FieldGranularity::Map(_)
            | FieldGranularity::Any,
            Value::Object(map),
        ) => {
            let children = map.iter().filter_map(|(name, value)| {
                let member = tree.find_member(name)?;
                let mut child = collect_fields(value, member.tree);
                let is_null_or_empty =
                    value.is_null() || value.as_object().is_some_and(|map| map.is_empty());
                child.is_member |= is_null_or_empty || !member.is_declared;
                Some((member.path_element(name), child))
            });
            FieldSet::from_children(false, children)
        }
        (
            FieldGranularity::Keyed(..) | FieldGranularity::Set | FieldGranularity::Items(_),
            Value::Array(items),
        ) => {
            let children = items.iter().filter_map(|item| {
                let mut child = collect_fields(item, tree.list_item_granularity());
                child.is_member = true;
                Some((tree.identify_item(item).ok()?, child))
            });
            FieldSet::from_children(false, children)
        }
        (FieldGranularity::Leaf | FieldGranularity::Any, _) => FieldSet::LEAF,
        // A `null` in place of an object or a list contains no fields that could be owned.
        _ => FieldSet::default(),
    }
}

/// Top-level fields that never have an owner, because they identify the object or the server sets
/// them.
const UNOWNED_TOP_LEVEL: &[&str] = &["apiVersion", "kind", "metadata"];
const UNOWNED_METADATA: &[&str] = &[
    "creationTimestamp",
    "generation",
    "managedFields",
    "name",
    "namespace",
    "resourceVersion",
    "selfLink",
    "uid",
];

impl FieldSet {
    /// Removes the fields that no manager can own, such as `kind` and `metadata.uid`.
    pub(super) fn remove_unownable_fields(&mut self) {
        let is_one_of = |element: &Element, names: &[&str]| match element {
            Element::Field(name) => names.contains(&&**name),
            _ => false,
        };
        for (element, child) in &mut self.children {
            if is_one_of(element, UNOWNED_TOP_LEVEL) {
                child.is_member = false;
            }
            if matches!(element, Element::Field(name) if name == "metadata") {
                for (element, child) in &mut child.children {
                    child.is_member &= !is_one_of(element, UNOWNED_METADATA);
                }
                child.children.retain(|(_, child)| !child.is_empty());
            }
        }
        self.children.retain(|(_, child)| !child.is_empty());
    }
}
