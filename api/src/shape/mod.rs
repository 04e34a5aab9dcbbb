//! Schema of the built-in types: their fields, the types of these, and the merge
//! strategies of lists.
//!
//! `k8s-openapi` has the fields but not upstream's struct tags (`patchStrategy`,
//! `patchMergeKey`, `listType`, `omitempty`), so `types.txt` holds both as data,
//! parsed at first use. Strategic merge patches, the canonical form of objects
//! and the OpenAPI documents are based on it.
//!
//! An object has two forms. Requests are compared and checked in the canonical
//! form ([`canonicalize`]), which omits empty values. Objects are stored and
//! served in the full form ([`Full`]), which has every field that upstream writes.

mod canonical;
mod check;
mod equality;
mod full;
mod repair;
mod struct_name;

use std::collections::HashMap;
use std::fmt;
use std::sync::{LazyLock, OnceLock};

pub use canonical::canonicalize;
pub use check::{WrongType, unknown_fields, wrong_type};
pub(crate) use check::{check_fields_and_times, truncate_path};
pub use equality::{equal, same, spelled_like};
pub use full::{Full, Zero, left_out};
pub use repair::repair;

/// The shape of a value.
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
    /// A [`crate::quantity::Quantity`].
    Quantity,
    /// A time with seconds.
    Time,
    /// A time with microseconds.
    MicroTime,
    /// A number, or a string such as `25%` or a port's name.
    IntOrString,
    /// Anything.
    Any,
    /// An object with known fields.
    Struct(&'static Struct),
    /// An object with known fields, or a value of another type: a schema or `true`.
    Open(&'static Struct),
    /// A list.
    List(Element),
    /// A map with string keys.
    Map(Element),
}

/// The shape of a list's items or a map's values.
#[derive(Debug, Clone, Copy)]
pub struct Element(&'static Shape);

impl Element {
    /// Its shape.
    pub fn shape(self) -> Shape {
        *self.0
    }
}

/// An object type.
pub struct Struct {
    /// Short name, such as `core.v1.Pod`.
    pub name: &'static str,
    /// Server-side apply treats the object as one value.
    pub atomic: bool,
    /// Its fields, sorted by name.
    pub fields: Vec<Field>,
}

/// Types refer to each other, some to themselves.
impl fmt::Debug for Struct {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name)
    }
}

impl Struct {
    /// The type of that name, short (`core.v1.Pod`) or as in upstream's OpenAPI
    /// documents (`io.k8s.api.core.v1.Pod`).
    pub fn named(name: &str) -> Option<&'static Struct> {
        let prefixes = [API_PREFIX, APIMACHINERY_PREFIX, AGGREGATOR_PREFIX, EXTENSIONS_PREFIX];
        let short = prefixes.iter().find_map(|prefix| name.strip_prefix(prefix)).unwrap_or(name);
        TYPES.get(short)
    }

    /// The type of a kind. `group` may also be its first label, or `core`.
    pub(crate) fn of_kind(group: &str, version: &str, kind: &str) -> Option<&'static Struct> {
        static BY_PARTS: LazyLock<HashMap<[&str; 3], &Struct>> = LazyLock::new(|| {
            let parts = |name: &'static str| Vec::from_iter(name.split('.')).try_into().ok();
            types().filter_map(|shape| Some((parts(shape.name)?, shape))).collect()
        });
        let package = if group.is_empty() { "core" } else { group.split('.').next()? };
        BY_PARTS.get(&[package, version, kind]).copied()
    }

    /// The name in upstream's OpenAPI documents.
    pub fn full_name(&self) -> String {
        let prefix = match self.name.split('.').next() {
            Some("meta") => APIMACHINERY_PREFIX,
            Some("apiregistration") => AGGREGATOR_PREFIX,
            Some("apiextensions") => EXTENSIONS_PREFIX,
            _ => API_PREFIX,
        };
        format!("{prefix}{}", self.name)
    }

    /// The fields that Go's encoder writes even when they are empty.
    pub fn always(&self) -> impl Iterator<Item = &Field> {
        self.fields.iter().filter(|field| field.always)
    }

    /// The field of that name.
    pub fn field(&self, name: &str) -> Option<&Field> {
        // A search by the whole name would call `memcmp` in every step.
        let initial = |name: &str| name.bytes().next();
        let start = self.fields.partition_point(|field| initial(field.name) < initial(name));
        let has_same_initial = |field: &&Field| initial(field.name) == initial(name);
        self.fields[start..].iter().take_while(has_same_initial).find(|field| field.name == name)
    }
}

/// A field of an object type.
#[derive(Debug)]
pub struct Field {
    /// Name in JSON.
    pub name: &'static str,
    /// Whether it is required.
    pub required: bool,
    /// Merge strategy of a list in strategic merge patches.
    pub merge: Merge,
    /// A patch lists the keys to keep in `$retainKeys`.
    pub retain_keys: bool,
    /// A strategic merge patch replaces the whole object.
    pub replace: bool,
    /// Ownership of a list or map in server-side apply.
    pub list_type: ListType,
    /// Value of a missing field that is part of the key of a list's items.
    pub default: Option<&'static str>,
    /// It is a pointer in Go: a zero value differs from a missing one.
    pub pointer: bool,
    /// Go's encoder writes it even when it is empty.
    pub always: bool,
    spec: &'static str,
    shape: OnceLock<Shape>,
}

impl Field {
    /// The shape of its value.
    pub fn shape(&self) -> Shape {
        // Every write walks the object, so the name is looked up only once.
        *self.shape.get_or_init(|| parse_shape(self.spec))
    }
}

/// Merge strategy of a list in strategic merge patches.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Merge {
    /// The patch replaces the list.
    Replace,
    /// The patch adds the plain values that are missing.
    Values,
    /// The patch merges the objects with the same value of this key.
    ByKey(&'static str),
}

/// Ownership of a list or map in server-side apply.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ListType {
    /// Lists are atomic, maps granular.
    Default,
    /// One value.
    Atomic,
    /// Each value has an owner.
    Set,
    /// Each item has an owner; these keys, comma-separated, identify an item.
    Map(&'static str),
}

const API_PREFIX: &str = "io.k8s.api.";
const APIMACHINERY_PREFIX: &str = "io.k8s.apimachinery.pkg.apis.";
const AGGREGATOR_PREFIX: &str = "io.k8s.kube-aggregator.pkg.apis.";
const EXTENSIONS_PREFIX: &str = "io.k8s.apiextensions-apiserver.pkg.apis.";

/// All types.
pub fn types() -> impl Iterator<Item = &'static Struct> {
    TYPES.values()
}

static TYPES: LazyLock<HashMap<&'static str, Struct>> = LazyLock::new(|| {
    parse_type_descriptions(concat!(include_str!("types.txt"), include_str!("dropped.txt")))
});

/// Parses types; the head of `types.txt` describes the format.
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
            // A test over the whole file allows no other words.
            _ => {}
        }
    }
    field
}

fn parse_shape(spec: &'static str) -> Shape {
    // Each field of `TYPES` is parsed once, and lives as long as the process.
    let leak_element = |element| Element(Box::leak(Box::new(parse_shape(element))));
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
                    assert!(base == "any" || !matches!(parse_shape(spec), Shape::Any), "{line}")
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
                if let (Merge::ByKey(key), Shape::List(item)) = (field.merge, field.shape()) {
                    let Shape::Struct(item) = item.shape() else {
                        panic!("{} {}", shape.name, field.name)
                    };
                    assert!(item.field(key).is_some(), "{} {}", shape.name, field.name);
                }
            }
        }
    }

    /// The file has exactly the fields of the generated types.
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
