//! Compiles the schema of a CustomResourceDefinition (CRD) into a form that is fast to use.
//!
//! The schema in a CRD is JSON. Pruning, defaulting and validation need the schema for every
//! object, so it is parsed once into a tree of [`Schema`] nodes. To save memory, the tree has no
//! descriptions, and each node keeps its rarely used limits behind one pointer.
//!
//! Parsing never fails. The module `structural` has already rejected invalid schemas, and any
//! oddities that it tolerates are ignored here.

use serde_json::{Map, Value};
use skiff_cel::Pattern;

use super::format::Format;

/// The compiled schema of one value, including the schemas of its fields and items.
#[derive(Debug, Default)]
pub struct Schema {
    /// The type of the value.
    pub kind: Type,
    /// Whether `null` is a valid value. Otherwise a `null` counts as a missing field.
    pub nullable: bool,
    /// Whether pruning keeps the fields that this schema does not declare.
    pub preserves_unknown: bool,
    /// Whether the value is an embedded resource: a complete object with `apiVersion`, `kind` and
    /// `metadata`.
    pub embedded: bool,
    /// Whether server-side apply replaces the object as a whole, instead of merging its fields.
    pub atomic: bool,
    /// The list type, which decides how server-side apply merges the items of a list.
    pub list: ListType,
    /// The name and schema of each declared field of an object, sorted by name.
    pub properties: Box<[(Box<str>, Schema)]>,
    /// The schema of a map's values (`additionalProperties`).
    pub additional: Option<Box<Schema>>,
    /// The schema of a list's items.
    pub items: Option<Box<Schema>>,
    /// The value that the field gets if it is missing.
    pub default: Option<Box<Value>>,
    /// Restrictions such as `maximum` or `pattern`, or `None` if the schema has no restrictions.
    pub limits: Option<Box<Limits>>,
}

/// The type that a schema requires for a value.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Type {
    /// The schema specifies no type, so every type is allowed.
    #[default]
    Any,
    /// A JSON object (`type: object`).
    Object,
    /// A list (`type: array`).
    Array,
    /// A string (`type: string`).
    String,
    /// A whole number (`type: integer`).
    Integer,
    /// A number that may have a fraction (`type: number`).
    Number,
    /// `true` or `false` (`type: boolean`).
    Boolean,
    /// An integer or a string (`x-kubernetes-int-or-string`).
    IntOrString,
}

/// The type of a list (`x-kubernetes-list-type`). It decides whether a field manager owns the whole
/// list or single items in server-side apply.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum ListType {
    /// Field managers own and replace the list as a whole.
    #[default]
    Atomic,
    /// The items are unique values, and field managers own each item separately.
    Set,
    /// The items are objects that are identified by the given key fields. Field managers own each
    /// item separately.
    Map(Box<[Box<str>]>),
}

/// The restrictions that a schema puts on a value, apart from the value's type.
#[derive(Debug, Default)]
pub struct Limits {
    /// The format that a string must have, such as `email`.
    pub format: Option<Format>,
    /// The upper limit for a number.
    pub maximum: Option<Bound>,
    /// The lower limit for a number.
    pub minimum: Option<Bound>,
    /// A number is valid only if it is a multiple of this factor.
    pub multiple_of: Option<f64>,
    /// Maximum number of characters in a string.
    pub max_length: Option<u64>,
    /// Minimum number of characters in a string.
    pub min_length: Option<u64>,
    /// A regular expression that must match some part of a string.
    pub pattern: Option<Pattern>,
    /// Maximum number of items in a list.
    pub max_items: Option<u64>,
    /// Minimum number of items in a list.
    pub min_items: Option<u64>,
    /// Maximum number of fields in an object.
    pub max_properties: Option<u64>,
    /// Minimum number of fields in an object.
    pub min_properties: Option<u64>,
    /// Fields that an object must have.
    pub required: Box<[Box<str>]>,
    /// The allowed values (`enum`). If this list is empty, every value is allowed.
    pub values: Box<[Value]>,
    /// The value must match all of these schemas.
    pub all_of: Box<[Schema]>,
    /// The value must match at least one of these schemas.
    pub any_of: Box<[Schema]>,
    /// The value must match exactly one of these schemas.
    pub one_of: Box<[Schema]>,
    /// The value must not match this schema.
    pub not: Option<Schema>,
}

/// An upper or lower limit for a number.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Bound {
    /// The number that a schema specifies as its `minimum` or `maximum`.
    pub at: f64,
    /// Whether a number that equals the limit is invalid.
    pub exclusive: bool,
}

impl Schema {
    /// Compiles an `openAPIV3Schema`, or a schema that is nested in it, from JSON.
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

    /// Returns the schema of the field `name`, or `None` if `properties` does not declare the
    /// field.
    pub fn property(&self, name: &str) -> Option<&Schema> {
        let index =
            self.properties.binary_search_by(|(declared, _)| (**declared).cmp(name)).ok()?;
        Some(&self.properties[index].1)
    }

    /// Returns the schema for the field `name` of an object. If `properties` does not declare the
    /// field, returns the schema of `additionalProperties`, if there is one.
    pub fn field(&self, name: &str) -> Option<&Schema> {
        self.property(name).or(self.additional.as_deref())
    }

    /// Whether `predicate` is true for this schema, or for the schema of any field or item below
    /// it.
    pub fn any(&self, predicate: &impl Fn(&Schema) -> bool) -> bool {
        predicate(self)
            || self.properties.iter().any(|(_, schema)| schema.any(predicate))
            || self.additional.as_ref().is_some_and(|schema| schema.any(predicate))
            || self.items.as_ref().is_some_and(|schema| schema.any(predicate))
    }
}

impl Limits {
    /// Parses the restrictions of a schema. Returns `None` if the schema has no restrictions.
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
