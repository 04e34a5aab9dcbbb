//! Types that expressions are checked with, and the declared types of data.
//!
//! A [`Decl`] describes JSON data: its type, its fields, and how large it can be. The
//! sizes bound the cost of an expression before it runs.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, LazyLock};

/// Static type of an expression.
#[derive(Debug, Clone)]
pub enum Type {
    /// Known only when the expression runs.
    Dyn,
    /// `null`
    Null,
    /// `bool`
    Bool,
    /// `int`
    Int,
    /// `uint`
    Uint,
    /// `double`
    Double,
    /// `string`
    Text,
    /// `bytes`
    Bytes,
    /// `google.protobuf.Duration`
    Duration,
    /// `google.protobuf.Timestamp`
    Timestamp,
    /// The type of a type.
    Type,
    /// `list(T)`
    List(Arc<Type>),
    /// `map(K, V)`
    Map(Arc<(Type, Type)>),
    /// `optional_type(T)`
    Optional(Arc<Type>),
    /// Data with declared fields.
    Object(Arc<Decl>),
    /// Data whose fields have any types, such as the request of an admission policy. Fields
    /// are found faster if they are sorted by name.
    Record(Arc<Vec<(String, Type)>>),
    /// A type of a function library, such as `kubernetes.Quantity`.
    Opaque(&'static str),
    /// A type that an expression constructs by name, such as `Object.spec`.
    Message(Arc<str>),
}

impl Type {
    /// `list(item)`
    pub fn list(item: Type) -> Type {
        Type::List(Arc::new(item))
    }

    /// `map(key, value)`
    pub fn map(key: Type, value: Type) -> Type {
        Type::Map(Arc::new((key, value)))
    }

    /// `optional_type(inner)`
    pub fn optional(inner: Type) -> Type {
        Type::Optional(Arc::new(inner))
    }

    /// Whether a value of this type can stand where `self` and `other` must be the
    /// same. `null` stands for any object; dynamic types are checked at run time.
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

    /// Whether the type, written out, has no more parts than are `parts_left`.
    pub(crate) fn fits_within_parts(&self, parts_left: &mut usize) -> bool {
        let parts = if let Type::Message(name) = self { 1 + name.len() / 16 } else { 1 };
        let Some(remaining) = parts_left.checked_sub(parts) else { return false };
        *parts_left = remaining;
        match self {
            Type::List(inner) | Type::Optional(inner) => inner.fits_within_parts(parts_left),
            Type::Map(map) => {
                map.0.fits_within_parts(parts_left) && map.1.fits_within_parts(parts_left)
            }
            _ => true,
        }
    }

    /// Whether values have a fixed size.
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
    /// Shape of the data.
    pub kind: DeclKind,
    /// Most characters, bytes, items or entries that the data can have; 0 for
    /// scalars and objects.
    pub max_size: u64,
    /// Fewest bytes of JSON that the data can take.
    pub min_bytes: u64,
}

/// Shapes of declared data.
#[derive(Debug)]
pub enum DeclKind {
    /// Any JSON; typed by what it holds.
    Any,
    /// `true` or `false`
    Bool,
    /// An integer.
    Int,
    /// A floating-point number; JSON may write it as an integer.
    Double,
    /// A string.
    Text,
    /// Base64.
    Bytes,
    /// A duration such as `1h2m`.
    Duration,
    /// A date, or an RFC 3339 time.
    Timestamp,
    /// An array.
    List(ListDecl),
    /// An object with any keys.
    Map(Arc<Decl>),
    /// An object with declared fields.
    Object(ObjectDecl),
}

/// Items of a declared list, and what makes two lists equal.
#[derive(Debug)]
pub struct ListDecl {
    /// Type of each item.
    pub items: Arc<Decl>,
    /// Meaning of the items' order.
    pub order: ListOrder,
}

/// `x-kubernetes-list-type`
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ListOrder {
    /// `atomic`: the order counts.
    Atomic,
    /// `set`: the order does not count.
    Set,
    /// `map`: items are identified by the values of these fields.
    Map(Vec<String>),
}

/// Fields of a declared object.
#[derive(Debug, Default)]
pub struct ObjectDecl {
    /// Name in error messages.
    pub name: String,
    /// Fields by the name that expressions use; see [`escape`].
    pub fields: BTreeMap<String, FieldDecl>,
}

/// A declared field.
#[derive(Debug, Clone)]
pub struct FieldDecl {
    /// Name in the JSON.
    pub json_name: String,
    /// Its type.
    pub decl: Arc<Decl>,
}

/// Any JSON without a known size.
pub static ANY: LazyLock<Arc<Decl>> =
    LazyLock::new(|| Arc::new(Decl { kind: DeclKind::Any, max_size: 0, min_bytes: 1 }));

/// Keys of maps. Upstream bounds their size by 0, so that comparing them is free.
pub(crate) static MAP_KEY_DECL: LazyLock<Arc<Decl>> =
    LazyLock::new(|| Arc::new(Decl { kind: DeclKind::Text, max_size: 0, min_bytes: 2 }));

impl Decl {
    /// The type that expressions see.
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

    /// The declared field that expressions call `name`.
    pub fn field(&self, name: &str) -> Option<&FieldDecl> {
        let DeclKind::Object(ObjectDecl { fields, .. }) = &self.kind else { return None };
        if let Some(field) = fields.get(name) {
            return Some(field);
        }
        // After a dot, a reserved word such as `namespace` may be written without its escape.
        fields.get(&format!("__{name}__")).filter(|field| field.json_name == name)
    }

    /// The type of a list's items or a map's values.
    pub fn element(&self) -> Option<&Arc<Decl>> {
        match &self.kind {
            DeclKind::List(list) => Some(&list.items),
            DeclKind::Map(values) => Some(values),
            _ => None,
        }
    }

    /// The type of an object's field with this name in the JSON; `Any` if there is none.
    pub(crate) fn decl_for_json_key(&self, key: &str) -> &Decl {
        match &self.kind {
            DeclKind::Map(values) => values,
            // Most names are written the same way in expressions.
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

/// Words of the language that a field has to be escaped for.
const KEYWORDS: [&str; 4] = ["true", "false", "null", "in"];

/// The name by which expressions select a JSON field: `foo-bar` is `foo__dash__bar`.
/// `None` for names that cannot be written.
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
