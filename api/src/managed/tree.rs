//! Decides which parts of a value can be owned separately by different field managers.
//!
//! For example, each container of a pod can have its own owner, but a container's `args` are owned
//! as a whole. The decision follows the value's built-in type or its CRD schema.

use std::borrow::Cow;

use serde_json::{Map, Value};

use super::{Element, Type};
use crate::custom::schema::{self, Schema};
use crate::shape::{self, Field, ListType, Shape, Struct};

/// Server-side apply records the owner of each part of an object. The owner is the field manager
/// (client) that set the part. This type describes how one value is divided into such parts: by
/// field, by map key, by list item, or not at all.
#[derive(Debug, Clone, Copy)]
pub(super) enum FieldGranularity<'a> {
    /// A value that a field manager can own only as a whole: a scalar, or an atomic list, map or
    /// struct.
    Leaf,
    /// An object of a built-in type. Each of its fields can belong to a different field manager.
    Struct(&'static Struct),
    /// A map of a built-in type. Each of its keys can belong to a different field manager.
    Map(shape::Element),
    /// A list in which each item can belong to a different field manager. The string lists the key
    /// fields that identify an item, separated by commas.
    Keyed(shape::Element, &'static str),
    /// A list of scalar values, in which each value can belong to a different field manager.
    Set,
    /// An object that a CRD's schema describes. Each field is owned separately. The `bool` is true
    /// if the object has its own `apiVersion`, `kind` and `metadata`.
    Schema(&'a Schema, bool),
    /// A list that a CRD's schema describes. Each of its items can belong to a different field
    /// manager.
    Items(&'a Schema),
    /// A value without a known type, which Kubernetes calls a "deduced" type. If the value is an
    /// object, each of its keys can belong to a different field manager. A field manager can own
    /// any other value only as a whole.
    Any,
}

impl<'a> FieldGranularity<'a> {
    /// Returns how a complete object of the given type is divided into parts that field managers
    /// can own.
    pub(super) fn of_object(object: Type<'a>) -> Self {
        match object {
            Type::BuiltIn(shape) => Self::Struct(shape),
            Type::Custom(schema) => Self::Schema(schema, true),
        }
    }

    fn of_schema(schema: &'a Schema) -> Self {
        let has_fields = !schema.properties.is_empty() || schema.additional.is_some();
        match schema.kind {
            _ if schema.atomic => Self::Leaf,
            schema::Type::Object if has_fields || schema.embedded => {
                Self::Schema(schema, schema.embedded)
            }
            schema::Type::Array if schema.list != schema::ListType::Atomic => Self::Items(schema),
            schema::Type::Object | schema::Type::Any if schema.preserves_unknown => Self::Any,
            _ => Self::Leaf,
        }
    }

    pub(super) fn of_built_in_type(shape: Shape, list_type: ListType) -> Self {
        match (shape, list_type) {
            (Shape::Struct(shape), _) if !shape.atomic => Self::Struct(shape),
            (Shape::Map(value), ListType::Default) => Self::Map(value),
            (Shape::List(item), ListType::Map(keys)) => Self::Keyed(item, keys),
            (Shape::List(_), ListType::Set) => Self::Set,
            _ => Self::Leaf,
        }
    }

    fn of_field(field: &Field) -> Self {
        Self::of_built_in_type(field.shape(), field.list_type)
    }

    /// Looks up the field or map key `name` of an object. Returns `None` if the object's type has
    /// no such field.
    pub(super) fn find_member(self, name: &str) -> Option<ObjectMember<'a>> {
        let map_key = |tree| ObjectMember { field: None, is_declared: false, tree };
        match self {
            Self::Struct(shape) => {
                let field = shape.field(name)?;
                Some(ObjectMember {
                    field: Some(field),
                    is_declared: true,
                    tree: Self::of_field(field),
                })
            }
            Self::Map(value) => {
                Some(map_key(Self::of_built_in_type(value.shape(), ListType::Default)))
            }
            Self::Schema(_, true) if matches!(name, "apiVersion" | "kind" | "metadata") => {
                // `apiVersion`, `kind` and `metadata` are the same in all kinds, so take their
                // types from ConfigMap.
                Self::Struct(Struct::named("core.v1.ConfigMap")?).find_member(name)
            }
            Self::Schema(schema, _) => match (schema.property(name), &schema.additional) {
                (Some(field), _) => Some(ObjectMember {
                    field: None,
                    is_declared: true,
                    tree: Self::of_schema(field),
                }),
                (None, Some(value)) => Some(map_key(Self::of_schema(value))),
                (None, None) => schema.preserves_unknown.then(|| map_key(Self::Any)),
            },
            _ => Some(map_key(Self::Any)),
        }
    }

    /// Returns how each item of this list is divided into parts that field managers can own.
    pub(super) fn list_item_granularity(self) -> Self {
        match self {
            Self::Keyed(item, _) => Self::of_built_in_type(item.shape(), ListType::Default),
            Self::Items(list) if matches!(list.list, schema::ListType::Map(_)) => {
                list.items.as_deref().map_or(Self::Any, Self::of_schema)
            }
            _ => Self::Leaf,
        }
    }

    /// Returns how the selected child is divided into parts that field managers can own. `element`
    /// selects the child, which is a field or a list item.
    pub(super) fn child_granularity(self, element: &Element) -> Self {
        match (self, element) {
            (_, Element::Field(name)) => {
                self.find_member(name).map_or(Self::Any, |member| member.tree)
            }
            _ => self.list_item_granularity(),
        }
    }

    /// Returns a list item's identifier in `managedFields`: the item's key fields, or its value.
    /// Fails if the item cannot be identified, for example because it has no key fields.
    pub(super) fn identify_item(self, item: &Value) -> Result<Element, UnidentifiableItem> {
        match self {
            Self::Keyed(element, keys) => {
                let default = |key: &str| match element.shape() {
                    Shape::Struct(shape) => shape.field(key)?.default.map(Value::from),
                    _ => None,
                };
                identify_list_item_by_keys(keys.split(','), default, item)
            }
            Self::Items(Schema { list: schema::ListType::Map(keys), items, .. }) => {
                let default =
                    |key: &str| items.as_ref()?.property(key)?.default.as_deref().cloned();
                identify_list_item_by_keys(keys.iter().map(|key| &**key), default, item)
            }
            _ => match item {
                Value::Object(_) => Err(UnidentifiableItem::Map),
                Value::Array(_) => Err(UnidentifiableItem::List),
                Value::Null => Err(UnidentifiableItem::Null),
                item => Ok(Element::Value(item.to_string())),
            },
        }
    }
}

/// The reason why a list item cannot be identified. The messages are the same as in Kubernetes.
#[derive(Debug, thiserror::Error)]
pub(super) enum UnidentifiableItem {
    #[error("associative list without keys has an element that's a map type")]
    Map,
    #[error("not supported: associative list with lists as elements")]
    List,
    #[error("associative list without keys has an element that's an explicit null")]
    Null,
    #[error("associative list with keys may not have a null element")]
    KeyedNull,
    #[error("associative list with keys may not have non-map elements")]
    KeyedNonMap,
    #[error(
        "associative list with keys has an element that omits all key fields {0:?} (and doesn't \
         have default values for any key fields)"
    )]
    NoKeys(Vec<String>),
}

/// The type information for one member of a JSON object. A member is either a declared field or a
/// map key. Callers keep this struct to avoid repeating the lookup.
#[derive(Clone, Copy)]
pub(super) struct ObjectMember<'a> {
    /// The description of the field in its built-in type. It is `None` for a map key, and for a
    /// field that a CRD's schema describes.
    pub(super) field: Option<&'static Field>,
    /// True for a field that the object's type declares, such as `spec`. False for a key of a map,
    /// such as a label's key.
    pub(super) is_declared: bool,
    /// Describes how the value of this field or map key is divided into parts. Each part can belong
    /// to a different field manager.
    pub(super) tree: FieldGranularity<'a>,
}

impl ObjectMember<'_> {
    /// Returns the step `f:NAME` that selects this field or map key in a `managedFields` path.
    /// `name` is the name of the field or key.
    pub(super) fn path_element(self, name: &str) -> Element {
        Element::Field(match self.field {
            Some(field) => Cow::Borrowed(field.name),
            None => Cow::Owned(name.to_owned()),
        })
    }
}

/// Identifies an item by its key fields. A missing key field has its default
/// value, if any: a port without a protocol is a TCP port.
fn identify_list_item_by_keys<'k>(
    keys: impl Iterator<Item = &'k str> + Clone,
    default: impl Fn(&str) -> Option<Value>,
    item: &Value,
) -> Result<Element, UnidentifiableItem> {
    let item = match item {
        Value::Object(item) => item,
        Value::Null => {
            return Err(UnidentifiableItem::KeyedNull);
        }
        _ => return Err(UnidentifiableItem::KeyedNonMap),
    };
    let mut key_fields = Map::new();
    for key in keys.clone() {
        if let Some(value) = item.get(key).cloned().or_else(|| default(key)) {
            key_fields.insert(key.to_owned(), value);
        }
    }
    if key_fields.is_empty() {
        return Err(UnidentifiableItem::NoKeys(keys.map(str::to_owned).collect()));
    }
    Ok(Element::Key(Value::Object(key_fields).to_string()))
}

/// Returns the members of a JSON object. Returns `None` if the value is missing, empty or not an
/// object.
pub(super) fn non_empty_members(value: Option<&Value>) -> Option<&Map<String, Value>> {
    value.and_then(Value::as_object).filter(|map| !map.is_empty())
}

/// Returns the items of a JSON list, or an empty slice if the value is missing or not a list.
pub(super) fn list_items_or_empty(value: Option<&Value>) -> &[Value] {
    value.and_then(Value::as_array).map_or(&[], Vec::as_slice)
}
