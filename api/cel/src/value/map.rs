//! Defines the types that represent maps, objects and map keys while a CEL expression is evaluated.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::fmt;
use std::rc::Rc;

use serde_json::Value as Json;

use super::built::{Built, DepthAndBytes};
use super::{Shared, Value};
use crate::run::Fault;
use crate::types::{Decl, DeclKind};

/// A CEL value that consists of keys and values: either a map, or an object with named fields.
#[derive(Clone)]
pub enum Map<'a> {
    /// A JSON object and its declared type.
    Json(&'a serde_json::Map<String, Json>, &'a Decl),
    /// A map that an expression has built.
    #[doc(hidden)]
    Built(Rc<Built<BTreeMap<Key<'a>, Value<'a>>>>),
    /// A typed object that an expression has constructed, such as `Object{}`.
    #[doc(hidden)]
    Message(Rc<Built<Message<'a>>>),
    /// An object whose fields are computed when they are read.
    Record(Rc<dyn Record<'a> + 'a>),
}

/// An object whose fields are computed when they are read.
pub trait Record<'a> {
    /// Computes the value of the field `name`. Returns `None` if there is no such field.
    fn field(&self, name: &str) -> Option<Result<Value<'a>, Fault>>;
}

/// A typed object that an expression constructs, such as `Object{}`. CEL calls such an object a
/// message.
#[derive(Debug)]
pub struct Message<'a> {
    pub(crate) name: &'a str,
    pub(crate) fields: BTreeMap<&'a str, Value<'a>>,
}

/// The key of a map entry. A signed and an unsigned integer with the same value are the same key.
#[derive(Debug, Clone)]
pub enum Key<'a> {
    Bool(bool),
    Int(i64),
    Uint(u64),
    Text(Shared<'a, str>),
}

impl<'a> Key<'a> {
    /// Converts a value into a map key, or returns `None` if the value cannot be a key. A double
    /// that is a whole number becomes an integer key.
    pub(crate) fn new(value: &Value<'a>) -> Option<Key<'a>> {
        Some(match value {
            Value::Bool(value) => Key::Bool(*value),
            Value::Int(value) => Key::Int(*value),
            Value::Uint(value) => Key::Uint(*value),
            Value::Text(text) => Key::Text(text.clone()),
            Value::Double(value) if value.fract() == 0.0 && value.abs() < 9e18 => {
                Key::Int(*value as i64)
            }
            _ => return None,
        })
    }

    pub(crate) fn to_value(&self) -> Value<'a> {
        match self {
            Key::Bool(value) => Value::Bool(*value),
            Key::Int(value) => Value::Int(*value),
            Key::Uint(value) => Value::Uint(*value),
            Key::Text(text) => Value::Text(text.clone()),
        }
    }

    fn comparison_key(&self) -> (u8, i128, &str) {
        match self {
            Key::Bool(value) => (0, i128::from(*value), ""),
            Key::Int(value) => (1, i128::from(*value), ""),
            Key::Uint(value) => (1, i128::from(*value), ""),
            Key::Text(text) => (2, 0, text),
        }
    }
}

impl PartialEq for Key<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.comparison_key() == other.comparison_key()
    }
}

impl Eq for Key<'_> {}

impl PartialOrd for Key<'_> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Key<'_> {
    fn cmp(&self, other: &Self) -> Ordering {
        self.comparison_key().cmp(&other.comparison_key())
    }
}

impl<'a> Map<'a> {
    pub(crate) fn new(entries: BTreeMap<Key<'a>, Value<'a>>) -> Map<'a> {
        Map::Built(Built::new(DepthAndBytes::of_container(entries.values()), entries))
    }

    pub(crate) fn new_message(name: &'a str, fields: BTreeMap<&'a str, Value<'a>>) -> Map<'a> {
        Map::Message(Built::new(
            DepthAndBytes::of_container(fields.values()),
            Message { name, fields },
        ))
    }

    pub(crate) fn type_name(&self) -> &str {
        match self {
            Map::Json(_, Decl { kind: DeclKind::Object(object), .. }) => match &*object.name {
                "" => "object",
                name => name,
            },
            Map::Message(message) => message.name,
            Map::Record(_) => "object",
            Map::Json(..) | Map::Built(_) => "map",
        }
    }

    pub(crate) fn size(&self) -> usize {
        match self {
            Map::Json(map, _) => map.len(),
            Map::Built(map) => map.len(),
            Map::Message(message) => message.fields.len(),
            Map::Record(_) => 1,
        }
    }

    pub(crate) fn get(&self, key: &Value<'a>) -> Option<Value<'a>> {
        match (self, key) {
            (Map::Json(map, decl), Value::Text(key)) => {
                Some(Value::json(map.get(&**key)?, decl.decl_for_json_key(key)))
            }
            (Map::Built(map), _) => map.get(&Key::new(key)?).cloned(),
            _ => None,
        }
    }

    /// Returns the value of a field, or `None` if the field is absent. `name` is the field's name
    /// in expressions, which may be escaped.
    pub(crate) fn get_field(&self, name: &'a str) -> Result<Option<Value<'a>>, Fault> {
        Ok(match self {
            Map::Json(map, decl @ Decl { kind: DeclKind::Object(_), .. }) => {
                // A declared field whose value is `null` counts as absent.
                decl.field(name).and_then(|field| {
                    let value = map.get(&field.json_name).filter(|value| !value.is_null())?;
                    Some(Value::json(value, &field.decl))
                })
            }
            Map::Json(..) | Map::Built(_) => self.get(&Value::text(name)),
            Map::Message(message) => message.fields.get(name).cloned(),
            Map::Record(record) => record.field(name).transpose()?,
        })
    }

    /// Returns the value under the key `name`, which is written as in the JSON, without CEL's
    /// escaping.
    pub(crate) fn get_by_json_name(&self, name: &str) -> Option<Value<'a>> {
        match self {
            Map::Json(map, decl) => Some(Value::json(map.get(name)?, decl.decl_for_json_key(name))),
            Map::Built(map) => map.get(&Key::Text(Shared::Owned(name.into()))).cloned(),
            Map::Message(message) => message.fields.get(name).cloned(),
            Map::Record(_) => None,
        }
    }

    /// Returns all keys and values. If a CEL expression has built the map, its entries are copied.
    /// The caller must first report the size of this copy with `Run::allocate`, because each
    /// evaluation has limited memory.
    pub(crate) fn entries(&self) -> Box<dyn Iterator<Item = (Value<'a>, Value<'a>)> + 'a> {
        match self {
            Map::Json(map, decl) => {
                let map = *map;
                let decl = *decl;
                Box::new(map.iter().map(move |(key, value)| {
                    (Value::text(key), Value::json(value, decl.decl_for_json_key(key)))
                }))
            }
            Map::Built(map) => {
                let entries: Vec<_> =
                    map.iter().map(|(key, value)| (key.to_value(), value.clone())).collect();
                Box::new(entries.into_iter())
            }
            Map::Message(message) => {
                let fields = &message.fields;
                let entries: Vec<_> =
                    fields.iter().map(|(name, value)| (Value::text(name), value.clone())).collect();
                Box::new(entries.into_iter())
            }
            Map::Record(_) => Box::new(std::iter::empty()),
        }
    }
}

impl fmt::Debug for Map<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Map::Record(_) => f.write_str("{..}"),
            _ => f.debug_map().entries(self.entries()).finish(),
        }
    }
}
