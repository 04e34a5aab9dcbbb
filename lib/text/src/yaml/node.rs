//! Defines the nodes of a parsed YAML document, and converts them to JSON or to a Rust type.

use std::rc::Rc;

use serde::de::value::{MapDeserializer, SeqDeserializer};
use serde::de::{Deserializer, IntoDeserializer, Visitor};
use serde_json::{Number, Value};

use crate::yaml::scalar::float_to_json_number;
use crate::yaml::{Error, Scalar};

/// A node of a YAML document: a scalar, a list or an object. An alias shares the node of its
/// anchor.
#[derive(Debug, Clone)]
pub struct Node {
    pub(crate) line: usize,
    /// The scalar, list or object that the node contains.
    pub content: Content,
}

/// The content of a YAML node: a scalar, a list or an object.
#[derive(Debug, Clone)]
pub enum Content {
    /// A scalar, with its typed value and its original text.
    Scalar(Scalar, String),
    /// The items of a list.
    List(Vec<Rc<Node>>),
    /// An object's keys and values in order, including the entries inserted by a merge key (`<<`).
    /// A key may be repeated.
    Object(Vec<(String, Rc<Node>)>),
}

impl Node {
    pub(crate) fn is_null(&self) -> bool {
        matches!(self.content, Content::Scalar(Scalar::Null, _))
    }

    pub(crate) fn to_value(&self) -> Result<Value, Error> {
        let number = |number: Option<Number>, text: &str| {
            let invalid_number = || Error::new(self.line, format!("{text} is not a JSON number"));
            number.map(Value::Number).ok_or_else(invalid_number)
        };
        match &self.content {
            Content::Scalar(Scalar::Null, _) => Ok(Value::Null),
            Content::Scalar(Scalar::Bool(value), _) => Ok(Value::Bool(*value)),
            Content::Scalar(Scalar::Int(int), text) => number(Number::from_i128(*int), text),
            Content::Scalar(Scalar::Float(float), text) => {
                number(float_to_json_number(*float), text)
            }
            Content::Scalar(Scalar::Text, text) => Ok(text.as_str().into()),
            Content::List(items) => items.iter().map(|item| item.to_value()).collect(),
            Content::Object(entries) => {
                entries.iter().map(|(key, value)| Ok((key.clone(), value.to_value()?))).collect()
            }
        }
    }

    /// Adds this node's line number to an error, unless the error already has the line number of a
    /// nested node.
    fn add_line_to_error<T>(&self, result: Result<T, Error>) -> Result<T, Error> {
        result.map_err(|mut error| {
            error.line.get_or_insert(self.line);
            error
        })
    }
}

/// Deserializes a node as go-yaml does. A string field receives any scalar exactly as it is
/// written. Null becomes an empty string, list or object, depending on the field's type.
impl<'de> Deserializer<'de> for &Node {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.add_line_to_error(match &self.content {
            Content::Scalar(..) => {
                self.to_value()?.deserialize_any(visitor).map_err(serde::de::Error::custom)
            }
            Content::List(items) => {
                visitor.visit_seq(SeqDeserializer::new(items.iter().map(|item| &**item)))
            }
            Content::Object(entries) => {
                let entries = entries.iter().map(|(key, value)| (key.as_str(), &**value));
                visitor.visit_map(MapDeserializer::new(entries))
            }
        })
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match &self.content {
            Content::Scalar(Scalar::Null, _) => self.add_line_to_error(visitor.visit_str("")),
            Content::Scalar(_, text) => self.add_line_to_error(visitor.visit_str(text)),
            _ => self.deserialize_any(visitor),
        }
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let empty = Node { line: self.line, content: Content::List(Vec::new()) };
        if self.is_null() { &empty } else { self }.deserialize_any(visitor)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        let empty = Node { line: self.line, content: Content::Object(Vec::new()) };
        match self.content {
            // Reject a list, because serde would otherwise use the list's items as the struct's
            // fields.
            Content::List(_) => Err(Error::new(self.line, "expected an object, not a list")),
            _ if self.is_null() => (&empty).deserialize_any(visitor),
            _ => self.deserialize_any(visitor),
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.is_null() { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        match &self.content {
            Content::Scalar(_, text) => {
                self.add_line_to_error(visitor.visit_enum(text.as_str().into_deserializer()))
            }
            _ => self.deserialize_any(visitor),
        }
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str bytes byte_buf unit unit_struct
        newtype_struct tuple tuple_struct map identifier ignored_any
    }
}

impl IntoDeserializer<'_, Error> for &Node {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}
