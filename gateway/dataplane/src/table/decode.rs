//! Decodes JSON into structs, and lists the fields that have the wrong type.
//!
//! `serde_json` stops at the first such field, and returns nothing. But to reject the requests of a
//! broken object, the gateway must still know the object's hosts and targets. So this decoder gives
//! such a field an empty value, records the field, and continues.
//!
//! A `null` means the same as a missing field, except in the rules of a TrafficPolicy.

use std::cell::RefCell;

use serde::de::value::{MapDeserializer, SeqDeserializer};
use serde::de::{DeserializeOwned, Deserializer, IntoDeserializer, Visitor};
use serde::forward_to_deserialize_any;
use serde_json::{Error, Value};

use super::{ConfigResult, invalid};

/// A type that this module can decode. A struct also needs the attribute `#[serde(default)]`.
pub trait Decode: DeserializeOwned + Default {}

impl<T: DeserializeOwned + Default> Decode for T {}

/// A field whose value does not fit its type, such as a string in the place of a list.
#[derive(Debug, thiserror::Error)]
#[error("{path} cannot be {found}")]
pub struct WrongType {
    path: String,
    found: String,
}

impl WrongType {
    /// Describes the field in the form that the messages about unknown fields use. The text starts
    /// with the field's path.
    pub fn to_unknown_field(&self) -> String {
        format!("{} as {}", self.path, self.found)
    }
}

/// Decodes `value`. Use it if a field with the wrong type may count as an empty field.
pub fn decode<T: Decode>(value: &Value) -> T {
    decode_and_check(value, "").0
}

/// Decodes `value`, and also returns the fields that have the wrong type. `path` is the place of
/// `value` in its object, such as `spec`.
pub fn decode_and_check<T: Decode>(value: &Value, path: &str) -> (T, Vec<WrongType>) {
    decode_root(value, path, Null::IsMissing)
}

/// Decodes `value`, and fails if a field has the wrong type. A `null` is wrong too, unless the
/// field takes any JSON, because an access rule without that field could admit more clients.
pub(crate) fn decode_strictly<T: Decode>(value: &Value, path: &str) -> ConfigResult<T> {
    let (decoded, wrong_types) = decode_root(value, path, Null::IsWrong);
    fail_on_wrong_type(&wrong_types)?;
    Ok(decoded)
}

/// Fails with the first of `wrong_types`, if there is one.
pub fn fail_on_wrong_type(wrong_types: &[WrongType]) -> ConfigResult<()> {
    match wrong_types.first() {
        Some(wrong_type) => Err(invalid!("{wrong_type}; correct this field")),
        None => Ok(()),
    }
}

/// Returns `text` in quotes for a message, as it is written in JSON.
pub fn quoted(text: &str) -> String {
    Value::from(text).to_string()
}

fn decode_root<T: Decode>(value: &Value, path: &str, null: Null) -> (T, Vec<WrongType>) {
    let wrong_types = RefCell::new(Vec::new());
    let root =
        Field { value, parent: None, step: Step::Name(path), null, wrong_types: &wrong_types };
    let decoded = T::deserialize(root).unwrap_or_else(|_| {
        root.record_wrong_type();
        T::default()
    });
    (decoded, wrong_types.into_inner())
}

/// A JSON value, with its place in the object.
#[derive(Clone, Copy)]
struct Field<'a> {
    value: &'a Value,
    parent: Option<&'a Field<'a>>,
    step: Step<'a>,
    null: Null,
    wrong_types: &'a RefCell<Vec<WrongType>>,
}

/// The meaning of a `null`.
#[derive(Clone, Copy, PartialEq)]
enum Null {
    IsMissing,
    IsWrong,
}

/// The last part of a field's path.
#[derive(Clone, Copy)]
enum Step<'a> {
    Name(&'a str),
    Index(usize),
}

impl Field<'_> {
    fn child<'b>(&'b self, step: Step<'b>, value: &'b Value) -> Field<'b> {
        Field { value, parent: Some(self), step, null: self.null, wrong_types: self.wrong_types }
    }

    fn counts_as_missing(&self) -> bool {
        // Callers pass a missing spec as a `null` at the root.
        let is_root = self.parent.is_none();
        self.value.is_null() && (is_root || self.null == Null::IsMissing)
    }

    fn items(&self) -> impl Iterator<Item = Field<'_>> {
        let items = self.checked(self.value.as_array()).into_iter().flatten();
        items.enumerate().map(move |(index, value)| self.child(Step::Index(index), value))
    }

    fn entries(&self) -> impl Iterator<Item = (&str, Field<'_>)> {
        let entries = self.checked(self.value.as_object()).into_iter().flatten();
        entries.map(move |(name, value)| (name.as_str(), self.child(Step::Name(name), value)))
    }

    fn integer<T: TryFrom<i64> + Default>(&self) -> T {
        let fitting = self.value.as_i64().and_then(|number| T::try_from(number).ok());
        self.checked(fitting).unwrap_or_default()
    }

    /// Returns `converted`, which is the field's value as the expected type. If the conversion has
    /// failed, the field is recorded.
    fn checked<T>(&self, converted: Option<T>) -> Option<T> {
        if converted.is_none() && !self.counts_as_missing() {
            self.record_wrong_type();
        }
        converted
    }

    fn record_wrong_type(&self) {
        // Do not quote a string, because it may come from a Secret.
        let found = match self.value {
            Value::Null | Value::Bool(_) => self.value.to_string(),
            Value::Number(number) => format!("the number {number}"),
            Value::String(_) => "a string".to_owned(),
            Value::Array(_) => "a list".to_owned(),
            Value::Object(_) => "an object".to_owned(),
        };
        self.wrong_types.borrow_mut().push(WrongType { path: self.path(), found });
    }

    fn path(&self) -> String {
        let parent = self.parent.map(Field::path).unwrap_or_default();
        match self.step {
            Step::Name(name) if parent.is_empty() => name.to_owned(),
            Step::Name(name) => format!("{parent}.{name}"),
            Step::Index(index) => format!("{parent}[{index}]"),
        }
    }
}

impl<'de> Deserializer<'de> for Field<'_> {
    type Error = Error;

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_bool(self.checked(self.value.as_bool()).unwrap_or_default())
    }

    fn deserialize_u16<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_u16(self.integer())
    }

    fn deserialize_u32<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_u32(self.integer())
    }

    fn deserialize_u64<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_u64(self.integer())
    }

    fn deserialize_i64<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_i64(self.integer())
    }

    fn deserialize_f64<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_f64(self.checked(self.value.as_f64()).unwrap_or_default())
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_str(self.checked(self.value.as_str()).unwrap_or_default())
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.counts_as_missing() { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_seq(SeqDeserializer::<_, Error>::new(self.items()))
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_map(MapDeserializer::<_, Error>::new(self.entries()))
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _name: &'static str,
        _fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.deserialize_map(visitor)
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_unit()
    }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        Value::clone(self.value).deserialize_any(visitor)
    }

    // No struct uses these types. A wrong value in such a field would empty the whole result.
    forward_to_deserialize_any! {
        i8 i16 i32 i128 u8 u128 f32 char str bytes byte_buf unit unit_struct newtype_struct tuple
        tuple_struct enum identifier
    }
}

impl<'de> IntoDeserializer<'de, Error> for Field<'_> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}
