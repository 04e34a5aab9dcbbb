//! The types that the type checker uses, and the declarations of input data.
//!
//! A [`Decl`] describes JSON data: its type, its fields and its maximum size. The maximum sizes
//! make it possible to estimate the cost of an expression before it runs.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, LazyLock};

/// Static type of an expression.
#[derive(Debug, Clone)]
pub enum Type {
    /// A dynamic type, which is known only when the expression runs.
    Dyn,
    /// The type of `null`.
    Null,
    /// CEL's type `bool`.
    Bool,
    /// CEL's type `int`.
    Int,
    /// CEL's type `uint`.
    Uint,
    /// CEL's type `double`.
    Double,
    /// CEL's type `string`.
    Text,
    /// CEL's type `bytes`.
    Bytes,
    /// CEL's type `google.protobuf.Duration`.
    Duration,
    /// CEL's type `google.protobuf.Timestamp`.
    Timestamp,
    /// The type of a value that is itself a type, such as the result of `type(x)`.
    Type,
    /// CEL's type `list(T)`, with the type of the items.
    List(Arc<Type>),
    /// CEL's type `map(K, V)`, with the types of the keys and the values.
    Map(Arc<(Type, Type)>),
    /// CEL's type `optional_type(T)`, with the type of the value that may be absent.
    Optional(Arc<Type>),
    /// A JSON object whose fields are declared.
    Object(Arc<Decl>),
    /// An object whose fields can have any CEL type, such as the variable `request` of an admission
    /// policy. The type checker finds a field faster if the fields are sorted by name.
    Record(Arc<Vec<(String, Type)>>),
    /// A type that a function library defines, such as `kubernetes.Quantity`.
    Opaque(&'static str),
    /// A type that an expression constructs by name, such as `Object.spec`.
    Message(Arc<str>),
}

impl Type {
    /// Returns the type `list(item)`.
    pub fn list(item: Type) -> Type {
        Type::List(Arc::new(item))
    }

    /// Returns the type `map(key, value)`.
    pub fn map(key: Type, value: Type) -> Type {
        Type::Map(Arc::new((key, value)))
    }

    /// Returns the type `optional_type(inner)`.
    pub fn optional(inner: Type) -> Type {
        Type::Optional(Arc::new(inner))
    }

    /// Whether `self` and `other` are compatible where an expression needs two values of the same
    /// type. `null` is compatible with every object type. A dynamic type is compatible with all
    /// types, because it is checked at run time.
    pub fn accepts(&self, other: &Type) -> bool {
        match (self, other) {
            (Type::Dyn, _) | (_, Type::Dyn) => true,
            (Type::List(a), Type::List(b)) | (Type::Optional(a), Type::Optional(b)) => a.accepts(b),
            (Type::Map(a), Type::Map(b)) => a.0.accepts(&b.0) && a.1.accepts(&b.1),
            (Type::Object(a), Type::Object(b)) => Arc::ptr_eq(a, b),
            (Type::Record(a), Type::Record(b)) => Arc::ptr_eq(a, b),
            (Type::Opaque(a), Type::Opaque(b)) => a == b,
            (Type::Message(a), Type::Message(b)) => a == b,
            (Type::Null, nullable) | (nullable, Type::Null) => matches!(
                nullable,
                Type::Null
                    | Type::Object(_)
                    | Type::Record(_)
                    | Type::Opaque(_)
                    | Type::Optional(_)
                    | Type::Message(_)
                    | Type::Duration
                    | Type::Timestamp
            ),
            _ => std::mem::discriminant(self) == std::mem::discriminant(other),
        }
    }

    /// Whether this type is built from at most `parts_left` types, including itself and all nested
    /// types. For example, `list(int)` counts as two: `list` and `int`. The count is subtracted
    /// from `parts_left`.
    pub(crate) fn is_within_type_size_limit(&self, parts_left: &mut usize) -> bool {
        let parts = if let Type::Message(name) = self { 1 + name.len() / 16 } else { 1 };
        let Some(remaining) = parts_left.checked_sub(parts) else { return false };
        *parts_left = remaining;
        match self {
            Type::List(inner) | Type::Optional(inner) => {
                inner.is_within_type_size_limit(parts_left)
            }
            Type::Map(map) => {
                map.0.is_within_type_size_limit(parts_left)
                    && map.1.is_within_type_size_limit(parts_left)
            }
            _ => true,
        }
    }

    /// Whether all values of this type have the same, fixed size.
    pub(crate) fn is_scalar(&self) -> bool {
        match self {
            Type::Bool
            | Type::Double
            | Type::Duration
            | Type::Int
            | Type::Timestamp
            | Type::Uint => true,
            Type::Optional(inner) => inner.is_scalar(),
            _ => false,
        }
    }
}

impl fmt::Display for Type {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Type::Dyn => f.write_str("dyn"),
            Type::Null => f.write_str("null"),
            Type::Bool => f.write_str("bool"),
            Type::Int => f.write_str("int"),
            Type::Uint => f.write_str("uint"),
            Type::Double => f.write_str("double"),
            Type::Text => f.write_str("string"),
            Type::Bytes => f.write_str("bytes"),
            Type::Duration => f.write_str("google.protobuf.Duration"),
            Type::Timestamp => f.write_str("google.protobuf.Timestamp"),
            Type::Type => f.write_str("type"),
            Type::List(item) => write!(f, "list({item})"),
            Type::Map(map) => write!(f, "map({}, {})", map.0, map.1),
            Type::Optional(inner) => write!(f, "optional_type({inner})"),
            Type::Object(decl) => f.write_str(decl.type_name()),
            Type::Record(_) => f.write_str("object"),
            Type::Opaque(name) => f.write_str(name),
            Type::Message(name) => f.write_str(name),
        }
    }
}

/// Declared type of a piece of JSON data.
#[derive(Debug)]
pub struct Decl {
    /// The kind of the data, such as a string or a list.
    pub kind: DeclKind,
    /// The maximum length of a JSON value of this type: the number of its characters, bytes, list
    /// items or map entries. Other types, such as numbers and objects with fixed fields, have no
    /// length and use 0.
    pub max_size: u64,
    /// The size in bytes of the shortest JSON text for a value of this type, such as 2 for a string
    /// (`""`).
    pub min_bytes: u64,
}

/// The types that a schema can specify for a JSON value that CEL expressions read.
#[derive(Debug)]
pub enum DeclKind {
    /// Any JSON value. Its CEL type depends on the actual value.
    Any,
    /// A boolean, which is `true` or `false`.
    Bool,
    /// An integer.
    Int,
    /// A floating-point number; JSON may write it as an integer.
    Double,
    /// A string.
    Text,
    /// Bytes, which JSON contains as a base64 string.
    Bytes,
    /// A duration such as `1h2m`.
    Duration,
    /// A date, or an RFC 3339 time.
    Timestamp,
    /// An array.
    List(ListDecl),
    /// A JSON object with arbitrary keys, whose values all have this declared type.
    Map(Arc<Decl>),
    /// An object with declared fields.
    Object(ObjectDecl),
}

/// The declaration of a list: the type of its items, and whether their order matters.
#[derive(Debug)]
pub struct ListDecl {
    /// Type of each item.
    pub items: Arc<Decl>,
    /// Whether the order of the items matters when two lists are compared or concatenated.
    pub order: ListOrder,
}

/// The list type from a schema's `x-kubernetes-list-type`. It decides whether the order of a list's
/// items matters.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ListOrder {
    /// The list type `atomic`, in which the order of the items matters.
    Atomic,
    /// The list type `set`, in which the order of the items does not matter.
    Set,
    /// The list type `map`, in which each item is identified by the values of these key fields.
    Map(Vec<String>),
}

/// The type of a JSON object whose fields are listed in a schema: the type's name and its fields.
#[derive(Debug, Default)]
pub struct ObjectDecl {
    /// The name of the object's type, as error messages show it.
    pub name: String,
    /// The object's fields, by the name that expressions use. [`escape`] derives that name from the
    /// name in the JSON.
    pub fields: BTreeMap<String, FieldDecl>,
}

/// A declared field.
#[derive(Debug, Clone)]
pub struct FieldDecl {
    /// The field's name in the JSON, without CEL's escaping.
    pub json_name: String,
    /// The declared type of the field.
    pub decl: Arc<Decl>,
}

/// The type description for a JSON value without a schema. Its type and size are unknown.
pub static ANY: LazyLock<Arc<Decl>> =
    LazyLock::new(|| Arc::new(Decl { kind: DeclKind::Any, max_size: 0, min_bytes: 1 }));

/// The type description for the keys of JSON maps, which are strings. When Kubernetes estimates the
/// cost of a CEL expression, it assumes that every key has the length 0. Skiff does the same, so
/// the estimated cost of comparing keys is 0.
pub(crate) static MAP_KEY_DECL: LazyLock<Arc<Decl>> =
    LazyLock::new(|| Arc::new(Decl { kind: DeclKind::Text, max_size: 0, min_bytes: 2 }));

impl Decl {
    /// Returns the CEL type that this data has in expressions.
    pub fn ty(self: &Arc<Self>) -> Type {
        match &self.kind {
            DeclKind::Any => Type::Dyn,
            DeclKind::Bool => Type::Bool,
            DeclKind::Int => Type::Int,
            DeclKind::Double => Type::Double,
            DeclKind::Text => Type::Text,
            DeclKind::Bytes => Type::Bytes,
            DeclKind::Duration => Type::Duration,
            DeclKind::Timestamp => Type::Timestamp,
            DeclKind::List(list) => Type::list(list.items.ty()),
            DeclKind::Map(values) => Type::map(Type::Text, values.ty()),
            DeclKind::Object(_) => Type::Object(Arc::clone(self)),
        }
    }

    fn type_name(&self) -> &str {
        match &self.kind {
            DeclKind::Object(object) if !object.name.is_empty() => &object.name,
            _ => "object",
        }
    }

    /// Returns the declared field that expressions refer to as `name`, or `None` if there is no
    /// such field.
    pub fn field(&self, name: &str) -> Option<&FieldDecl> {
        let DeclKind::Object(ObjectDecl { fields, .. }) = &self.kind else { return None };
        if let Some(field) = fields.get(name) {
            return Some(field);
        }
        // A field whose name is a reserved word of CEL is stored under an escaped name, such as
        // `__namespace__`. An expression may still write `self.namespace`, so also try the escaped
        // name.
        fields.get(&format!("__{name}__")).filter(|field| field.json_name == name)
    }

    /// Returns the declared type of a list's items or of a map's values. Returns `None` for other
    /// kinds of data.
    pub fn element(&self) -> Option<&Arc<Decl>> {
        match &self.kind {
            DeclKind::List(list) => Some(&list.items),
            DeclKind::Map(values) => Some(values),
            _ => None,
        }
    }

    /// Returns the declared type of the value that a JSON object has under `key`. Returns `ANY` if
    /// that value is not declared.
    pub(crate) fn decl_for_json_key(&self, key: &str) -> &Decl {
        match &self.kind {
            DeclKind::Map(values) => values,
            // Most field names need no escaping, so first look up the key as it is.
            DeclKind::Object(object) => match object.fields.get(key) {
                Some(field) if field.json_name == key => &field.decl,
                _ => escape(key)
                    .and_then(|name| object.fields.get(&name))
                    .map_or(&ANY, |field| &field.decl),
            },
            _ => &ANY,
        }
    }
}

/// CEL's keywords. A field whose name is a keyword must be escaped in expressions.
const KEYWORDS: [&str; 4] = ["true", "false", "null", "in"];

/// Returns the name that expressions use for a JSON field. For example, `foo-bar` becomes
/// `foo__dash__bar`. Returns `None` if the name cannot be escaped.
pub fn escape(name: &str) -> Option<String> {
    if name.is_empty() || name.starts_with(|c: char| c.is_ascii_digit()) {
        return None;
    }
    if KEYWORDS.contains(&name) || crate::parser::RESERVED_WORDS.contains(&name) {
        return Some(format!("__{name}__"));
    }
    let mut escaped = String::with_capacity(name.len());
    let mut rest = name;
    while let Some(next) = rest.chars().next() {
        let (length, text) = match next {
            '_' if rest.starts_with("__") => (2, "__underscores__"),
            '.' => (1, "__dot__"),
            '-' => (1, "__dash__"),
            '/' => (1, "__slash__"),
            '_' | 'a'..='z' | 'A'..='Z' | '0'..='9' => (1, &rest[..1]),
            _ => return None,
        };
        escaped.push_str(text);
        rest = &rest[length..];
    }
    Some(escaped)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_escaped() {
        let cases = [
            ("replicas", Some("replicas")),
            ("namespace", Some("__namespace__")),
            ("in", Some("__in__")),
            ("foo-bar", Some("foo__dash__bar")),
            ("a.b/c", Some("a__dot__b__slash__c")),
            ("a__b", Some("a__underscores__b")),
            ("a_b", Some("a_b")),
            ("___", Some("__underscores___")),
            ("-x", Some("__dash__x")),
            ("1a", None),
            ("$a", None),
            ("é", None),
            ("", None),
        ];
        for (name, escaped) in cases {
            assert_eq!(escape(name).as_deref(), escaped, "{name}");
        }
    }
}
