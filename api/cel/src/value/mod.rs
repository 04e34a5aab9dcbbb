//! The values that expressions compute with.
//!
//! A value borrows from the JSON object or the program that it comes from. Only values that an
//! expression builds are allocated. JSON data is kept together with its [`Decl`], and is converted
//! only when an expression reads it.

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
    /// A boolean.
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
    /// A value that is itself a type, such as the result of `type(x)`. It contains the type's name.
    Type(Shared<'a, str>),
    /// A value whose type is defined by a function library, such as an IP address.
    Opaque(Rc<dyn Opaque>),
    /// A regular expression that is written as a literal argument of `matches`, `find` or
    /// `findAll`.
    #[doc(hidden)]
    Pattern(&'a Pattern),
}

/// A string or byte sequence that is either borrowed or reference-counted.
pub enum Shared<'a, T: ?Sized> {
    /// Data that is borrowed from an input object or from the program.
    Borrowed(&'a T),
    /// A string or byte sequence that was created while a CEL expression ran, such as the result of
    /// `'a' + 'b'`.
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

/// A value whose type is defined by a function library, such as a Kubernetes quantity.
pub trait Opaque: fmt::Debug + Any {
    /// Returns the name of the value's type. It must match the name in
    /// [`Type::Opaque`](crate::Type::Opaque).
    fn type_name(&self) -> &'static str;

    /// Whether this value is equal to `other`. The caller has checked that both values have the
    /// same type name.
    fn equals(&self, other: &dyn Opaque) -> bool;

    /// Returns the size that is used to compute costs. The size is 1 for most types, but for an IP
    /// address it is the number of bytes.
    fn size(&self) -> u64 {
        1
    }

    /// Returns the total length of the strings in this value, in bytes. A comparison may have to
    /// read all of these strings.
    fn text_bytes(&self) -> usize {
        0
    }
}

impl dyn Opaque {
    /// Returns the value as the concrete type `T`, or `None` if it has another type.
    pub fn downcast<T: 'static>(&self) -> Option<&T> {
        (self as &dyn Any).downcast_ref()
    }
}

impl<'a> Value<'a> {
    /// Creates a string value that borrows `text` for the duration of the evaluation.
    pub fn text(text: &'a str) -> Value<'a> {
        Value::Text(Shared::Borrowed(text))
    }

    /// Creates an object whose fields are computed when they are read.
    pub fn record(record: Rc<dyn Record<'a> + 'a>) -> Value<'a> {
        Value::Map(Map::Record(record))
    }

    /// Creates a string value from a copy of `text`. The memory is counted in `run` before the copy
    /// is made.
    pub fn new_text(run: &mut Run, text: &str) -> Result<Value<'a>, Fault> {
        run.allocate(text.len())?;
        Ok(Value::Text(Shared::Owned(text.into())))
    }

    /// Wraps a value whose type is defined by a function library.
    pub fn opaque(value: impl Opaque) -> Value<'a> {
        Value::Opaque(Rc::new(value))
    }

    /// Creates an optional that contains `value`.
    pub fn some(value: Value<'a>) -> Value<'a> {
        Value::Optional(Some(Rc::new(value)))
    }

    /// Creates a list of these items. The list's memory is added to `run`, the usage counters of
    /// the current evaluation. Fails if that exceeds a limit.
    pub fn list(run: &mut Run, items: Vec<Value<'a>>) -> Result<Value<'a>, Fault> {
        run.allocate(items.len() * size_of::<Value<'_>>())?;
        Ok(Value::List(List::new(items)))
    }

    /// Returns the text of a string, or `None` if the value is not a string.
    pub fn as_str(&self) -> Option<&str> {
        match self {
            Value::Text(text) => Some(text),
            Value::Pattern(pattern) => Some(pattern.source()),
            _ => None,
        }
    }

    /// Returns the value as `T`, which is a type that a function library defines. Returns `None` if
    /// the value has another type.
    pub fn downcast<T: 'static>(&self) -> Option<&T> {
        match self {
            Value::Opaque(value) => value.downcast(),
            _ => None,
        }
    }

    /// Whether the value has a fixed size and owns no memory, like a number or a boolean.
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

    /// Returns the number of characters, bytes, items or entries in the value. A value without a
    /// length, such as a number, has the size 1.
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

    /// Estimates the nanoseconds that it takes to compare the value, or to look it up as a key. The
    /// items of a list or map are not included.
    pub(crate) fn comparison_work(&self) -> usize {
        match self {
            Value::Text(text) | Value::Type(text) => text.len() / 16,
            Value::Bytes(bytes) => bytes.len() / 16,
            Value::Opaque(value) => value.text_bytes() / 16,
            _ => 0,
        }
    }

    /// Whether the value is the zero value of its type, such as `0` or an empty string.
    /// `optional.ofNonZeroValue` turns such a value into an empty optional.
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

/// A value that is known at compile time: a literal, or a value that was computed only from
/// literals.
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

    /// Converts a value into a constant. Returns `None` unless the value is a scalar, a string or a
    /// byte sequence.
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
