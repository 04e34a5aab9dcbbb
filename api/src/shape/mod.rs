//! Describes the *shape* of each built-in type: its fields, the type of each field, and how patches
//! merge its lists.
//!
//! `k8s-openapi` knows the fields, but not the struct tags of Kubernetes' Go types
//! (`patchStrategy`, `patchMergeKey`, `listType`, `omitempty`). So the file `types.txt` contains
//! both the fields and the tags, and is parsed when it is first needed. Strategic merge patches,
//! the canonical form of objects and the OpenAPI documents are based on this data.
//!
//! An object has two forms. The canonical form ([`canonicalize`]) omits empty values, and is used
//! to compare and check requests. The full form ([`Full`]) has every field that Kubernetes writes,
//! and is used to store and serve objects.

mod canonical;
mod check;
mod equality;
mod full;
mod repair;
mod struct_name;

use std::collections::HashMap;
use std::fmt;
use std::sync::{LazyLock, OnceLock};

pub use canonical::{InvalidQuantity, canonicalize};
pub use check::{InvalidTime, WrongType, unknown_fields, wrong_type};
pub(crate) use check::{find_unknown_fields_and_check_timestamps, truncate_path};
pub(crate) use equality::spelled_like;
pub use equality::{equal, same};
pub use full::{Full, Zero, left_out};
pub(crate) use repair::repair;

/// The type of a JSON value in a built-in object, such as a string, a list or an object with known
/// fields.
#[derive(Debug, Clone, Copy)]
pub enum Shape {
    /// A string.
    String,
    /// Bytes, as base64 text.
    Bytes,
    /// `true` or `false`.
    Bool,
    /// A 32-bit integer.
    Int32,
    /// A 64-bit integer.
    Int64,
    /// A number with or without a fraction.
    Number,
    /// A quantity such as `500m` or `1Gi`; see [`crate::quantity::Quantity`].
    Quantity,
    /// A timestamp with a precision of one second.
    Time,
    /// A timestamp with a precision of one microsecond.
    MicroTime,
    /// A number, or a string such as `25%` or a port's name.
    IntOrString,
    /// Any JSON value.
    Any,
    /// An object with known fields.
    Struct(&'static Struct),
    /// Either an object with known fields, or a value of another type. An example is a field that
    /// can contain a JSON schema or `true`.
    Open(&'static Struct),
    /// A list whose items all have the same type.
    List(Element),
    /// A map with string keys.
    Map(Element),
}

/// The shape of a list's items or a map's values.
#[derive(Debug, Clone, Copy)]
pub struct Element(&'static Shape);

impl Element {
    /// Returns the type of each list item or map value.
    pub fn shape(self) -> Shape {
        *self.0
    }
}

/// The description of a built-in object type, such as `PodSpec`, with all its fields.
pub struct Struct {
    /// The type's short name, such as `core.v1.Pod`.
    pub name: &'static str,
    /// Whether server-side apply treats the object as a single value with a single owner.
    pub atomic: bool,
    /// The type's fields, sorted by name.
    pub fields: Vec<Field>,
}

/// Prints only the type's name. Printing the fields might never end, because types refer to each
/// other and to themselves.
impl fmt::Debug for Struct {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name)
    }
}

impl Struct {
    /// Finds a type by its short name (`core.v1.Pod`), or by its full name in Kubernetes' OpenAPI
    /// documents (`io.k8s.api.core.v1.Pod`).
    pub fn named(name: &str) -> Option<&'static Struct> {
        let prefixes = [API_PREFIX, APIMACHINERY_PREFIX, AGGREGATOR_PREFIX, EXTENSIONS_PREFIX];
        let short = prefixes.iter().find_map(|prefix| name.strip_prefix(prefix)).unwrap_or(name);
        TYPES.get(short)
    }

    /// Finds the type of a kind. `group` may be the full API group, only the part before its first
    /// dot, or `core` for the core group.
    pub(crate) fn of_kind(group: &str, version: &str, kind: &str) -> Option<&'static Struct> {
        static BY_PARTS: LazyLock<HashMap<[&str; 3], &Struct>> = LazyLock::new(|| {
            let parts = |name: &'static str| Vec::from_iter(name.split('.')).try_into().ok();
            types().filter_map(|shape| Some((parts(shape.name)?, shape))).collect()
        });
        let package = if group.is_empty() { "core" } else { group.split('.').next()? };
        BY_PARTS.get(&[package, version, kind]).copied()
    }

    /// Returns the type's name in Kubernetes' OpenAPI documents, such as `io.k8s.api.core.v1.Pod`.
    pub fn full_name(&self) -> String {
        let prefix = match self.name.split('.').next() {
            Some("meta") => APIMACHINERY_PREFIX,
            Some("apiregistration") => AGGREGATOR_PREFIX,
            Some("apiextensions") => EXTENSIONS_PREFIX,
            _ => API_PREFIX,
        };
        format!("{prefix}{}", self.name)
    }

    /// Returns the fields of this type that are always present in Kubernetes' JSON, because Go's
    /// encoder writes them even when they are empty.
    pub fn always(&self) -> impl Iterator<Item = &Field> {
        self.fields.iter().filter(|field| field.always)
    }

    /// Finds the type's field with the given JSON name.
    pub fn field(&self, name: &str) -> Option<&Field> {
        // The binary search compares only the first byte, because comparing whole names would call
        // `memcmp` in every step.
        let initial = |name: &str| name.bytes().next();
        let start = self.fields.partition_point(|field| initial(field.name) < initial(name));
        let has_same_initial = |field: &&Field| initial(field.name) == initial(name);
        self.fields[start..].iter().take_while(has_same_initial).find(|field| field.name == name)
    }
}

/// A field of an object type.
#[derive(Debug)]
pub struct Field {
    /// The field's name in JSON.
    pub name: &'static str,
    /// Whether the field is required.
    pub required: bool,
    /// How a strategic merge patch merges this field, if the field is a list.
    pub merge: Merge,
    /// Whether a strategic merge patch for this field lists the keys to keep in `$retainKeys`.
    pub retain_keys: bool,
    /// Whether a strategic merge patch replaces the field's whole value instead of merging it.
    pub replace: bool,
    /// How server-side apply tracks the owners of this field's items, if the field is a list or a
    /// map.
    pub list_type: ListType,
    /// The value that is assumed if the field is missing. Only fields that identify the items of a
    /// list have such a default.
    pub default: Option<&'static str>,
    /// Whether the field is a pointer in Kubernetes' Go type. If so, a zero value such as `0` or
    /// `false` differs from a missing value.
    pub pointer: bool,
    /// Whether Go's JSON encoder writes the field even when the field is empty.
    pub always: bool,
    spec: &'static str,
    shape: OnceLock<Shape>,
}

impl Field {
    /// Returns the type of the field's value, such as string, list or object.
    pub fn shape(&self) -> Shape {
        // Cache the parsed shape, because every write request needs the shapes of all fields in its
        // object.
        *self.shape.get_or_init(|| parse_field_type(self.spec))
    }
}

/// Says how a strategic merge patch merges a list.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Merge {
    /// The patch replaces the list.
    Replace,
    /// The list contains plain values, and the patch adds the values that the list does not have
    /// yet.
    Values,
    /// The list contains objects. The patch merges two objects if they have the same value in this
    /// key field.
    ByKey(&'static str),
}

/// Says how server-side apply tracks the owners of the items in a list or map.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ListType {
    /// A list belongs to a field manager only as a whole. In a map, each key can belong to a
    /// different field manager.
    Default,
    /// The whole list or map is one value, which is owned and replaced as a whole.
    Atomic,
    /// The list is a set of plain values, and each value has its own owner.
    Set,
    /// In server-side apply, each item of the list can belong to a different field manager. The
    /// string contains the names of the fields that identify an item, separated by commas.
    Map(&'static str),
}

const API_PREFIX: &str = "io.k8s.api.";
const APIMACHINERY_PREFIX: &str = "io.k8s.apimachinery.pkg.apis.";
const AGGREGATOR_PREFIX: &str = "io.k8s.kube-aggregator.pkg.apis.";
const EXTENSIONS_PREFIX: &str = "io.k8s.apiextensions-apiserver.pkg.apis.";

/// Returns the descriptions of all built-in types, in no particular order.
pub fn types() -> impl Iterator<Item = &'static Struct> {
    TYPES.values()
}

static TYPES: LazyLock<HashMap<&'static str, Struct>> = LazyLock::new(|| {
    parse_type_descriptions(concat!(include_str!("types.txt"), include_str!("dropped.txt")))
});

/// Parses type descriptions, and returns them by name. The comment at the top of `types.txt`
/// describes the format.
fn parse_type_descriptions(text: &'static str) -> HashMap<&'static str, Struct> {
    let mut types: Vec<Struct> = Vec::new();
    for line in text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let mut words = line.trim_start().split(' ');
        let name = words.next().unwrap_or_default();
        match types.last_mut() {
            Some(last) if line.starts_with(' ') => {
                last.fields.push(parse_field_description(name, words))
            }
            _ => types.push(Struct {
                name,
                atomic: words.next() == Some("atomic"),
                fields: Vec::new(),
            }),
        }
    }
    types.into_iter().map(|shape| (shape.name, shape)).collect()
}

fn parse_field_description(name: &'static str, mut words: std::str::Split<'static, char>) -> Field {
    let spec = words.next().unwrap_or_default();
    let mut field = Field {
        name: name.trim_end_matches('!'),
        required: name.ends_with('!'),
        merge: Merge::Replace,
        retain_keys: false,
        replace: false,
        list_type: ListType::Default,
        default: None,
        pointer: spec.starts_with('*'),
        always: false,
        spec: spec.trim_start_matches('*'),
        shape: OnceLock::new(),
    };
    for word in words {
        match word.split_once('=').unwrap_or((word, "")) {
            ("merge", "") => field.merge = Merge::Values,
            ("merge", key) => field.merge = Merge::ByKey(key),
            ("retainKeys", _) => field.retain_keys = true,
            ("replace", _) => field.replace = true,
            ("set", _) => field.list_type = ListType::Set,
            ("atomic", _) => field.list_type = ListType::Atomic,
            ("map", keys) => field.list_type = ListType::Map(keys),
            ("default", text) => field.default = Some(text),
            ("always", _) => field.always = true,
            // Ignore unknown options in a field's line of `types.txt`. A test checks that the file
            // contains no such options.
            _ => {}
        }
    }
    field
}

fn parse_field_type(spec: &'static str) -> Shape {
    // Leaking the element's shape is safe, because each field of `TYPES` is parsed only once and is
    // needed until the process exits.
    let leak_element = |element| Element(Box::leak(Box::new(parse_field_type(element))));
    if let Some(element) = spec.strip_prefix("[]") {
        return Shape::List(leak_element(element));
    }
    if let Some(element) = spec.strip_prefix("{}") {
        return Shape::Map(leak_element(element));
    }
    if let Some(name) = spec.strip_prefix('@') {
        return TYPES.get(name).map_or(Shape::Any, Shape::Struct);
    }
    if let Some(name) = spec.strip_prefix("?@") {
        return TYPES.get(name).map_or(Shape::Any, Shape::Open);
    }
    match spec {
        "string" => Shape::String,
        "bytes" => Shape::Bytes,
        "bool" => Shape::Bool,
        "int32" => Shape::Int32,
        "int64" => Shape::Int64,
        "number" => Shape::Number,
        "quantity" => Shape::Quantity,
        "time" => Shape::Time,
        "microtime" => Shape::MicroTime,
        "intorstring" => Shape::IntOrString,
        _ => Shape::Any,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use serde_json::Value;

    use super::*;
    use crate::catalogue;

    #[test]
    fn every_word_is_understood() {
        for line in include_str!("types.txt").lines().filter(|l| l.starts_with(' ')) {
            let words: Vec<&str> = line.split_whitespace().collect();
            let spec = words[1].trim_start_matches('*');
            let base = spec.trim_start_matches(['[', ']', '{', '}', '?']);
            match base.strip_prefix('@') {
                Some(name) => assert!(Struct::named(name).is_some(), "{line}"),
                None => {
                    assert!(
                        base == "any" || !matches!(parse_field_type(spec), Shape::Any),
                        "{line}"
                    )
                }
            }
            for word in &words[2..] {
                let known =
                    ["merge", "retainKeys", "replace", "set", "atomic", "map", "default", "always"];
                assert!(known.contains(&word.split('=').next().unwrap()), "{line}");
            }
        }
        for shape in types() {
            assert!(shape.fields.is_sorted_by_key(|f| f.name), "{}", shape.name);
            for field in &shape.fields {
                if let Merge::ByKey(key) = field.merge
                    && let Shape::List(item) = field.shape()
                {
                    let Shape::Struct(item) = item.shape() else {
                        panic!("{} {}", shape.name, field.name)
                    };
                    assert!(item.field(key).is_some(), "{} {}", shape.name, field.name);
                }
            }
        }
    }

    /// Checks that `types.txt` lists exactly the fields that the types of `k8s-openapi` have.
    #[test]
    fn agrees_with_the_generated_types() {
        let mut seen = BTreeSet::new();
        // A kind that is always served empty has no fields to compare.
        let shaped = catalogue::all().filter(|r| r.behaviour.shape().is_some());
        for resource in shaped {
            let schema = resource.behaviour.schema();
            let root = std::iter::once((schema["title"].as_str().unwrap(), &schema));
            let defs = schema["$defs"]
                .as_object()
                .into_iter()
                .flatten()
                .map(|(name, s)| (name.as_str(), s));
            for (name, schema) in root.chain(defs) {
                let Some(properties) = schema["properties"].as_object() else { continue };
                if !seen.insert(name.to_owned()) {
                    continue;
                }
                let shape = Struct::named(name).unwrap_or_else(|| panic!("{name} is missing"));
                assert_eq!(shape.full_name(), name);
                let required = |f: &str| {
                    schema["required"].as_array().is_some_and(|r| r.contains(&Value::from(f)))
                };
                let expected: Vec<_> =
                    properties.keys().map(|f| (f.as_str(), required(f))).collect();
                let fields: Vec<_> = shape.fields.iter().map(|f| (f.name, f.required)).collect();
                assert_eq!(fields, expected, "{name}");
            }
        }
        assert!(seen.len() > 400);
    }
}
