//! Derives the CEL type of a value from its schema, together with estimates of the value's size.
//!
//! If a schema has no size limit, the value is assumed to be as large as fits into a request of 3
//! MiB. The sizes decide which rules are rejected as too expensive, so they must be the same as in
//! Kubernetes.

use std::collections::HashSet;
use std::sync::Arc;

use skiff_cel::{Decl, DeclKind, FieldDecl, ListDecl, ListOrder, ObjectDecl, escape};

use super::schema::RawSchema;

/// Maximum size of a value in bytes: the largest request, minus two enclosing brackets or quotes.
pub(super) const MAX_VALUE_BYTES: u64 = 3 * 1024 * 1024 - 2;

/// Maximum length of a timestamp or a duration in JSON, in bytes.
const MAX_TIME_BYTES: u64 = 32;
const DATE_BYTES: u64 = 12;

/// Returns the CEL type of the values that a schema describes. Returns `None` if the schema
/// specifies no type, in which case expressions cannot access the value.
pub(super) fn cel_type_from_schema(schema: RawSchema<'_>, is_root: bool) -> Option<Arc<Decl>> {
    let (kind, max_size, min_bytes) = match schema.string_keyword("type") {
        _ if schema.bool_keyword("x-kubernetes-int-or-string") => {
            (DeclKind::Any, MAX_VALUE_BYTES, 1)
        }
        "boolean" => (DeclKind::Bool, 0, 4),
        "integer" => (DeclKind::Int, 0, 1),
        "number" => (DeclKind::Double, 0, 1),
        "string" => cel_type_of_string(schema),
        "array" => {
            let items = schema.child_schema("items")?;
            let items = cel_type_from_schema(items, items.is_embedded_resource())?;
            let max_items = schema
                .number_keyword("maxItems")
                .unwrap_or(MAX_VALUE_BYTES / (items.min_bytes + 1));
            (DeclKind::List(ListDecl { items, order: list_order(schema) }), max_items, 2)
        }
        "object" => match schema.child_schema("additionalProperties") {
            Some(values) => {
                let values = cel_type_from_schema(values, values.is_embedded_resource())?;
                let max_properties = schema.number_keyword("maxProperties");
                let max_properties =
                    max_properties.unwrap_or(MAX_VALUE_BYTES / (values.min_bytes + 6));
                (DeclKind::Map(values), max_properties, 2)
            }
            None => cel_type_of_object(schema, is_root),
        },
        _ if is_root => cel_type_of_object(schema, is_root),
        _ => return None,
    };
    Some(Arc::new(Decl { kind, max_size, min_bytes }))
}

/// The fields that identify the items of a list.
fn list_keys(schema: RawSchema<'_>) -> Vec<String> {
    let keys = schema.array_value_of_keyword("x-kubernetes-list-map-keys").iter();
    keys.filter_map(|key| key.as_str().map(str::to_owned)).collect()
}

fn list_order(schema: RawSchema<'_>) -> ListOrder {
    match schema.string_keyword("x-kubernetes-list-type") {
        "set" => ListOrder::Set,
        "map" => ListOrder::Map(list_keys(schema)),
        _ => ListOrder::Atomic,
    }
}

/// Returns the CEL type of a string, its maximum size, and its minimum length as JSON.
fn cel_type_of_string(schema: RawSchema<'_>) -> (DeclKind, u64, u64) {
    let max_length = schema.number_keyword("maxLength");
    match schema.string_keyword("format") {
        "byte" => (DeclKind::Bytes, max_length.unwrap_or(MAX_VALUE_BYTES), 2),
        "duration" => (DeclKind::Duration, MAX_TIME_BYTES, 3),
        "date" => (DeclKind::Timestamp, DATE_BYTES, DATE_BYTES),
        "date-time" => (DeclKind::Timestamp, MAX_TIME_BYTES, 21),
        _ => {
            let values = schema.array_value_of_keyword("enum").iter();
            let longest = values.filter_map(|value| Some(value.as_str()?.len() as u64)).max();
            // `maxLength` counts characters, and one character takes up to four bytes in UTF-8.
            let max_bytes = max_length.map(|characters| characters.saturating_mul(4)).or(longest);
            (DeclKind::Text, max_bytes.unwrap_or(MAX_VALUE_BYTES), 2)
        }
    }
}

/// Returns the CEL type of an object, its maximum size, and its minimum length as JSON. The maximum
/// size is a number of items or bytes. It does not apply to an object with fixed fields, so it is
/// always 0.
fn cel_type_of_object(schema: RawSchema<'_>, is_root: bool) -> (DeclKind, u64, u64) {
    let mut object = ObjectDecl::default();
    let mut min_bytes = 2;
    let required: HashSet<_> =
        schema.array_value_of_keyword("required").iter().map(|name| name.as_str()).collect();
    for (name, property) in schema.properties() {
        let Some(decl) = cel_type_from_schema(property, property.is_embedded_resource()) else {
            continue;
        };
        let has_default = property.0.get("default").is_some_and(|default| !default.is_null());
        if !has_default && required.contains(&Some(name.as_str())) {
            min_bytes += name.len() as u64 + decl.min_bytes + 4;
        }
        if let Some(escaped) = escape(name) {
            object.fields.insert(escaped, FieldDecl { json_name: name.clone(), decl });
        }
    }
    if is_root {
        // Every Kubernetes object has `apiVersion`, `kind` and `metadata`, even if its schema does
        // not declare them.
        let string_type =
            || Arc::new(Decl { kind: DeclKind::Text, max_size: MAX_VALUE_BYTES, min_bytes: 2 });
        let field =
            |name: &str, decl| (name.to_owned(), FieldDecl { json_name: name.to_owned(), decl });
        let names = ["name", "generateName"].map(|name| field(name, string_type()));
        let mut metadata = ObjectDecl { name: String::new(), fields: names.into() };
        if let Some(DeclKind::Object(declared)) =
            object.fields.get("metadata").map(|field| &field.decl.kind)
        {
            metadata.fields.extend(declared.fields.clone());
        }
        let metadata =
            Arc::new(Decl { kind: DeclKind::Object(metadata), max_size: 0, min_bytes: 2 });
        object.fields.extend([
            field("apiVersion", string_type()),
            field("kind", string_type()),
            field("metadata", metadata),
        ]);
    }
    (DeclKind::Object(object), 0, min_bytes)
}
