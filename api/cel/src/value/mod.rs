//! Values of expressions.
//!
//! A value borrows from the JSON objects and the program that it comes from; only what an
//! expression builds is allocated. Declared data keeps its [`Decl`] beside it and is
//! converted when an expression looks at it.

mod built;
mod compare;
mod json;
mod list;
mod map;
pub(crate) mod time;

use std::any::Any;
use std::fmt;
use std::ops::Deref;
use std::rc::Rc;
use std::sync::Arc;

use jiff::Timestamp;

pub(crate) use compare::{
    ListItemIndex, compare_values, position_of_equal_item, sort_order, values_equal,
};
pub(crate) use list::List;
pub use map::Record;
pub(crate) use map::{Key, Map};

use crate::pattern::Pattern;
use crate::run::{Fault, Run};

#[cfg(doc)]
use crate::Decl;

/// A value during an evaluation.
#[derive(Debug, Clone)]
pub enum Value<'a> {
    /// `null`
    Null,
    /// A truth value.
    Bool(bool),
    /// A signed integer.
    Int(i64),
    /// An unsigned integer.
    Uint(u64),
    /// A floating-point number.
    Double(f64),
    /// A string.
    Text(Shared<'a, str>),
    /// A byte sequence.
    Bytes(Shared<'a, [u8]>),
    /// A duration in nanoseconds.
    Duration(i64),
    /// A point in time.
    Timestamp(Timestamp),
    /// A list.
    List(List<'a>),
    /// A map or an object.
    Map(Map<'a>),
    /// A value that may be absent.
    Optional(Option<Rc<Value<'a>>>),
    /// The type of a value, by name.
    Type(Shared<'a, str>),
    /// A value of a function library.
    Opaque(Rc<dyn Opaque>),
    /// A literal regular expression, as an argument of `matches` and its like.
    #[doc(hidden)]
    Pattern(&'a Pattern),
}

/// Text or bytes, borrowed or counted.
pub enum Shared<'a, T: ?Sized> {
    /// Part of an object or a program.
    Borrowed(&'a T),
    /// Built by an expression.
    Owned(Rc<T>),
}

impl<T: ?Sized> Clone for Shared<'_, T> {
    fn clone(&self) -> Self {
        match self {
            Shared::Borrowed(value) => Shared::Borrowed(value),
            Shared::Owned(value) => Shared::Owned(Rc::clone(value)),
        }
    }
}

impl<T: ?Sized> Deref for Shared<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        match self {
            Shared::Borrowed(value) => value,
            Shared::Owned(value) => value,
        }
    }
}

impl<T: ?Sized + fmt::Debug> fmt::Debug for Shared<'_, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        (**self).fmt(f)
    }
}

/// A value of a function library, such as a quantity.
pub trait Opaque: fmt::Debug + Any {
    /// Name of its type, as in [`Type::Opaque`](crate::Type::Opaque).
    fn type_name(&self) -> &'static str;

    /// Whether `other`, which has the same type name, is equal.
    fn equals(&self, other: &dyn Opaque) -> bool;

    /// Size for cost: bytes of an IP address, 1 for most.
    fn size(&self) -> u64 {
        1
    }

    /// Length of the texts in it, which a comparison may read.
    fn text_bytes(&self) -> usize {
        0
    }
}

impl dyn Opaque {
    /// The value behind it, if it is a `T`.
    pub fn downcast<T: 'static>(&self) -> Option<&T> {
        (self as &dyn Any).downcast_ref()
    }
}

impl<'a> Value<'a> {
    /// A string that lives as long as the evaluation.
    pub fn text(text: &'a str) -> Value<'a> {
        Value::Text(Shared::Borrowed(text))
    }

    /// An object whose fields are computed when they are read.
    pub fn record(record: Rc<dyn Record<'a> + 'a>) -> Value<'a> {
        Value::Map(Map::Record(record))
    }

    /// The items of a list.
    pub fn items(&self) -> Option<impl Iterator<Item = Value<'a>> + '_> {
        match self {
            Value::List(list) => Some(list.iter()),
            _ => None,
        }
    }

    /// A new string, charged before it is copied.
    pub fn new_text(run: &mut Run, text: &str) -> Result<Value<'a>, Fault> {
        run.allocate(text.len())?;
        Ok(Value::Text(Shared::Owned(text.into())))
    }

    /// A value of a function library.
    pub fn opaque(value: impl Opaque) -> Value<'a> {
        Value::Opaque(Rc::new(value))
    }

    /// An optional that has this value.
    pub fn some(value: Value<'a>) -> Value<'a> {
        Value::Optional(Some(Rc::new(value)))
    }

    /// A list of these values.
    pub fn list(run: &mut Run, items: Vec<Value<'a>>) -> Result<Value<'a>, Fault> {
        run.allocate(items.len() * size_of::<Value<'_>>())?;
        Ok(Value::List(List::new(items)))
    }

    /// The text of a string.
    pub fn as_str(&self) -> Option<&str> {
        match self {
            Value::Text(text) => Some(text),
            Value::Pattern(pattern) => Some(pattern.source()),
            _ => None,
        }
    }

    /// A value of a function library, if it is a `T`.
    pub fn downcast<T: 'static>(&self) -> Option<&T> {
        match self {
            Value::Opaque(value) => value.downcast(),
            _ => None,
        }
    }

    /// Whether the value owns nothing, so that all memory used for it is free again.
    pub(crate) fn is_scalar(&self) -> bool {
        matches!(
            self,
            Value::Null
                | Value::Bool(_)
                | Value::Int(_)
                | Value::Uint(_)
                | Value::Double(_)
                | Value::Duration(_)
                | Value::Timestamp(_)
                | Value::Optional(None)
        )
    }

    /// Name of the value's type.
    pub fn type_name(&self) -> &str {
        match self {
            Value::Null => "null_type",
            Value::Bool(_) => "bool",
            Value::Int(_) => "int",
            Value::Uint(_) => "uint",
            Value::Double(_) => "double",
            Value::Text(_) | Value::Pattern(_) => "string",
            Value::Bytes(_) => "bytes",
            Value::Duration(_) => "google.protobuf.Duration",
            Value::Timestamp(_) => "google.protobuf.Timestamp",
            Value::List(_) => "list",
            Value::Map(map) => map.type_name(),
            Value::Optional(_) => "optional_type",
            Value::Type(_) => "type",
            Value::Opaque(value) => value.type_name(),
        }
    }

    /// Characters, bytes, items or entries; 1 for everything without a size.
    pub(crate) fn size(&self, run: &mut Run) -> Result<u64, Fault> {
        Ok(match self {
            Value::Text(text) => run.characters(text)?,
            Value::Pattern(pattern) => run.characters(pattern.source())?,
            Value::Bytes(bytes) => bytes.len() as u64,
            Value::List(list) => list.len() as u64,
            Value::Map(map) => map.size() as u64,
            Value::Opaque(value) => value.size(),
            _ => 1,
        })
    }

    /// Work of comparing or looking up the value, without its items.
    pub(crate) fn comparison_work(&self) -> usize {
        match self {
            Value::Text(text) | Value::Type(text) => text.len() / 16,
            Value::Bytes(bytes) => bytes.len() / 16,
            Value::Opaque(value) => value.text_bytes() / 16,
            _ => 0,
        }
    }

    /// Whether the value is the default of its type, which `ofNonZeroValue` drops.
    pub(crate) fn is_zero(&self) -> bool {
        match self {
            Value::Null | Value::Optional(None) => true,
            Value::Bool(value) => !value,
            Value::Int(value) | Value::Duration(value) => *value == 0,
            Value::Uint(value) => *value == 0,
            Value::Double(value) => *value == 0.0,
            Value::Text(text) => text.is_empty(),
            Value::Bytes(bytes) => bytes.is_empty(),
            Value::List(list) => list.len() == 0,
            Value::Map(map) => map.size() == 0,
            _ => false,
        }
    }
}

/// A literal, or what could be computed from literals alone.
#[derive(Debug, Clone)]
#[doc(hidden)]
pub enum Constant {
    Null,
    Bool(bool),
    Int(i64),
    Uint(u64),
    Double(f64),
    Text(Box<str>),
    Bytes(Box<[u8]>),
    Duration(i64),
    Timestamp(Timestamp),
    Type(Box<str>),
    List(Box<[Constant]>),
    Pattern(Arc<Pattern>),
}

impl Constant {
    pub(crate) fn as_value(&self) -> Value<'_> {
        match self {
            Constant::Null => Value::Null,
            Constant::Bool(value) => Value::Bool(*value),
            Constant::Int(value) => Value::Int(*value),
            Constant::Uint(value) => Value::Uint(*value),
            Constant::Double(value) => Value::Double(*value),
            Constant::Text(text) => Value::text(text),
            Constant::Bytes(bytes) => Value::Bytes(Shared::Borrowed(bytes)),
            Constant::Duration(value) => Value::Duration(*value),
            Constant::Timestamp(value) => Value::Timestamp(*value),
            Constant::Type(name) => Value::Type(Shared::Borrowed(name)),
            Constant::List(items) => Value::List(List::Constant(items)),
            Constant::Pattern(pattern) => Value::Pattern(pattern),
        }
    }

    /// The constant with this value, unless it is too complex for one.
    pub(crate) fn from_value(value: &Value<'_>) -> Option<Constant> {
        Some(match value {
            Value::Null => Constant::Null,
            Value::Bool(value) => Constant::Bool(*value),
            Value::Int(value) => Constant::Int(*value),
            Value::Uint(value) => Constant::Uint(*value),
            Value::Double(value) => Constant::Double(*value),
            Value::Text(text) => Constant::Text((**text).into()),
            Value::Bytes(bytes) => Constant::Bytes((**bytes).into()),
            Value::Duration(value) => Constant::Duration(*value),
            Value::Timestamp(value) => Constant::Timestamp(*value),
            _ => return None,
        })
    }
}
