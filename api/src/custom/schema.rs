//! Compiled structural schemas.
//!
//! The schema of a CustomResourceDefinition is JSON. Pruning, defaulting and
//! validation need it for every object, so it is read once into a tree of
//! [`Schema`] nodes that has only what they use: no descriptions, and the rare
//! limits behind one pointer.
//!
//! Reading never fails. `structural` has refused schemas that are not
//! structural, and what it tolerates is ignored here.

use serde_json::{Map, Value};
use skiff_cel::Pattern;

use super::format::Format;

/// A schema of one value and everything below it.
#[derive(Debug, Default)]
pub struct Schema {
    /// The type of the value.
    pub kind: Type,
    /// Whether `null` is a value, and not a missing one.
    pub nullable: bool,
    /// Whether fields without a schema are kept.
    pub preserves_unknown: bool,
    /// Whether the value is a whole object with `apiVersion`, `kind` and `metadata`.
    pub embedded: bool,
    /// Whether server-side apply treats an object as one value.
    pub atomic: bool,
    /// Ownership of a list's items.
    pub list: ListType,
    /// The known fields of an object, sorted by name.
    pub properties: Box<[(Box<str>, Schema)]>,
    /// The values of a map.
    pub additional: Option<Box<Schema>>,
    /// The items of a list.
    pub items: Option<Box<Schema>>,
    /// The value of a missing field.
    pub default: Option<Box<Value>>,
    /// Limits of the value.
    pub limits: Option<Box<Limits>>,
}

/// The type of a value.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Type {
    /// Any type.
    #[default]
    Any,
    /// `object`
    Object,
    /// `array`
    Array,
    /// `string`
    String,
    /// `integer`
    Integer,
    /// `number`
    Number,
    /// `boolean`
    Boolean,
    /// An integer or a string (`x-kubernetes-int-or-string`).
    IntOrString,
}

/// Ownership of a list's items in server-side apply (`x-kubernetes-list-type`).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum ListType {
    /// The list is one value.
    #[default]
    Atomic,
    /// Each value has an owner and is unique.
    Set,
    /// Each object has an owner. These fields identify it.
    Map(Box<[Box<str>]>),
}

/// Limits of a value beyond its type.
#[derive(Debug, Default)]
pub struct Limits {
    /// Format of a string.
    pub format: Option<Format>,
    /// Greatest number.
    pub maximum: Option<Bound>,
    /// Least number.
    pub minimum: Option<Bound>,
    /// The number is a multiple of this one.
    pub multiple_of: Option<f64>,
    /// Greatest number of characters.
    pub max_length: Option<u64>,
    /// Least number of characters.
    pub min_length: Option<u64>,
    /// Regular expression that occurs in the string.
    pub pattern: Option<Pattern>,
    /// Greatest number of items.
    pub max_items: Option<u64>,
    /// Least number of items.
    pub min_items: Option<u64>,
    /// Greatest number of fields.
    pub max_properties: Option<u64>,
    /// Least number of fields.
    pub min_properties: Option<u64>,
    /// Fields that an object must have.
    pub required: Box<[Box<str>]>,
    /// Allowed values; all if there are none.
    pub values: Box<[Value]>,
    /// All of these schemas hold.
    pub all_of: Box<[Schema]>,
    /// At least one of these schemas holds.
    pub any_of: Box<[Schema]>,
    /// Exactly one of these schemas holds.
    pub one_of: Box<[Schema]>,
    /// This schema does not hold.
    pub not: Option<Schema>,
}

/// A limit of a number.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Bound {
    /// The limit.
    pub at: f64,
    /// Whether the limit itself is not allowed.
    pub exclusive: bool,
}

impl Schema {
    /// Reads an `openAPIV3Schema`, or a part of one.
    pub fn read(schema: &Value) -> Self {
        let flag = |name: &str| schema.get(name).and_then(Value::as_bool).unwrap_or(false);
        let text = |name: &str| schema.get(name).and_then(Value::as_str).unwrap_or_default();
        let child_schema =
            |name: &str| schema.get(name).filter(|child| child.is_object()).map(Self::read);
        let kind = match text("type") {
            _ if flag("x-kubernetes-int-or-string") => Type::IntOrString,
            "object" => Type::Object,
            "array" => Type::Array,
            "string" => Type::String,
            "integer" => Type::Integer,
            "number" => Type::Number,
            "boolean" => Type::Boolean,
            _ => Type::Any,
        };
        let properties = schema.get("properties").and_then(Value::as_object);
        let mut properties: Vec<(Box<str>, Schema)> = (properties.into_iter().flatten())
            .map(|(name, schema)| (name.as_str().into(), Self::read(schema)))
            .collect();
        properties.sort_by(|a, b| a.0.cmp(&b.0));
        let additional = match schema.get("additionalProperties") {
            Some(Value::Bool(true)) => {
                Some(Self { preserves_unknown: true, nullable: true, ..Self::default() })
            }
            Some(schema @ Value::Object(_)) => Some(Self::read(schema)),
            _ => None,
        };
        let list = match text("x-kubernetes-list-type") {
            "set" => ListType::Set,
            "map" => ListType::Map(string_list_field(schema, "x-kubernetes-list-map-keys")),
            _ => ListType::Atomic,
        };
        Self {
            kind,
            nullable: flag("nullable"),
            preserves_unknown: flag("x-kubernetes-preserve-unknown-fields"),
            embedded: flag("x-kubernetes-embedded-resource"),
            atomic: text("x-kubernetes-map-type") == "atomic",
            list,
            properties: properties.into(),
            additional: additional.map(Box::new),
            items: child_schema("items").map(Box::new),
            default: schema.get("default").filter(|value| !value.is_null()).cloned().map(Box::new),
            limits: schema.as_object().and_then(Limits::from_schema).map(Box::new),
        }
    }

    /// The schema of a known field.
    pub fn property(&self, name: &str) -> Option<&Schema> {
        let index =
            self.properties.binary_search_by(|(declared, _)| (**declared).cmp(name)).ok()?;
        Some(&self.properties[index].1)
    }

    /// The schema of an object's field: of the known one, or that of a map's values.
    pub fn field(&self, name: &str) -> Option<&Schema> {
        self.property(name).or(self.additional.as_deref())
    }

    /// Whether this schema or one below it has a property.
    pub fn any(&self, predicate: &impl Fn(&Schema) -> bool) -> bool {
        predicate(self)
            || self.properties.iter().any(|(_, schema)| schema.any(predicate))
            || self.additional.as_ref().is_some_and(|schema| schema.any(predicate))
            || self.items.as_ref().is_some_and(|schema| schema.any(predicate))
    }
}

impl Limits {
    /// Reads the limits of a schema; `None` if it has none.
    fn from_schema(schema: &Map<String, Value>) -> Option<Self> {
        const LIMIT_KEYWORDS: [&str; 17] = [
            "format",
            "maximum",
            "minimum",
            "multipleOf",
            "maxLength",
            "minLength",
            "pattern",
            "maxItems",
            "minItems",
            "maxProperties",
            "minProperties",
            "required",
            "enum",
            "allOf",
            "anyOf",
            "oneOf",
            "not",
        ];
        if !LIMIT_KEYWORDS.iter().any(|name| schema.contains_key(*name)) {
            return None;
        }
        let count = |name: &str| schema.get(name).and_then(Value::as_u64);
        let bound = |name: &str, exclusive: &str| {
            let exclusive = schema.get(exclusive).and_then(Value::as_bool).unwrap_or(false);
            schema.get(name).and_then(Value::as_f64).map(|at| Bound { at, exclusive })
        };
        let text = |name: &str| schema.get(name).and_then(Value::as_str);
        let schema_list = |name: &str| {
            let list = schema.get(name).and_then(Value::as_array);
            list.into_iter().flatten().map(Schema::read).collect()
        };
        let values = schema.get("enum").and_then(Value::as_array);
        Some(Self {
            format: text("format").and_then(Format::named),
            maximum: bound("maximum", "exclusiveMaximum"),
            minimum: bound("minimum", "exclusiveMinimum"),
            multiple_of: schema.get("multipleOf").and_then(Value::as_f64),
            max_length: count("maxLength"),
            min_length: count("minLength"),
            pattern: text("pattern").filter(|text| !text.is_empty()).map(Pattern::stored),
            max_items: count("maxItems"),
            min_items: count("minItems"),
            max_properties: count("maxProperties"),
            min_properties: count("minProperties"),
            required: to_string_list(schema.get("required")),
            values: values.into_iter().flatten().cloned().collect(),
            all_of: schema_list("allOf"),
            any_of: schema_list("anyOf"),
            one_of: schema_list("oneOf"),
            not: schema.get("not").filter(|not| not.is_object()).map(Schema::read),
        })
    }
}

fn string_list_field(schema: &Value, name: &str) -> Box<[Box<str>]> {
    to_string_list(schema.get(name))
}

fn to_string_list(list: Option<&Value>) -> Box<[Box<str>]> {
    let list = list.and_then(Value::as_array).into_iter().flatten();
    list.filter_map(Value::as_str).map(Box::from).collect()
}
