//! Declared types of schemas, with the sizes that upstream assumes.
//!
//! A schema without limits allows as much as fits into a request of 3 MiB. Sizes decide
//! which rules are too expensive, so that they have to be upstream's.

use std::collections::HashSet;
use std::sync::Arc;

use skiff_cel::{Decl, DeclKind, FieldDecl, ListDecl, ListOrder, ObjectDecl, escape};

use super::schema::Schema;

/// Largest request without the two brackets or quotes around it.
pub(super) const REQUEST: u64 = 3 * 1024 * 1024 - 2;

/// Length of a date or a duration in JSON, at most.
const TIME: u64 = 32;
const DATE: u64 = 12;

/// The type of a value for expressions. `None` if they cannot see it, because its
/// schema does not say what it is.
pub(super) fn declare(schema: Schema<'_>, is_root: bool) -> Option<Arc<Decl>> {
    let (kind, max_size, min_bytes) = match schema.text("type") {
        _ if schema.flag("x-kubernetes-int-or-string") => (DeclKind::Any, REQUEST, 1),
        "boolean" => (DeclKind::Bool, 0, 4),
        "integer" => (DeclKind::Int, 0, 1),
        "number" => (DeclKind::Double, 0, 1),
        "string" => text(schema),
        "array" => {
            let items = schema.inner("items")?;
            let items = declare(items, items.is_embedded())?;
            let most = schema.number("maxItems").unwrap_or(REQUEST / (items.min_bytes + 1));
            (DeclKind::List(ListDecl { items, order: order(schema) }), most, 2)
        }
        "object" => match schema.inner("additionalProperties") {
            Some(values) => {
                let values = declare(values, values.is_embedded())?;
                let most = schema.number("maxProperties");
                let most = most.unwrap_or(REQUEST / (values.min_bytes + 6));
                (DeclKind::Map(values), most, 2)
            }
            None => object(schema, is_root),
        },
        _ if is_root => object(schema, is_root),
        _ => return None,
    };
    Some(Arc::new(Decl { kind, max_size, min_bytes }))
}

/// The fields that identify the items of a list.
fn list_keys(schema: Schema<'_>) -> Vec<String> {
    let keys = schema.list("x-kubernetes-list-map-keys").iter();
    keys.filter_map(|key| key.as_str().map(str::to_owned)).collect()
}

fn order(schema: Schema<'_>) -> ListOrder {
    match schema.text("x-kubernetes-list-type") {
        "set" => ListOrder::Set,
        "map" => ListOrder::Map(list_keys(schema)),
        _ => ListOrder::Atomic,
    }
}

fn text(schema: Schema<'_>) -> (DeclKind, u64, u64) {
    let most = schema.number("maxLength");
    match schema.text("format") {
        "byte" => (DeclKind::Bytes, most.unwrap_or(REQUEST), 2),
        "duration" => (DeclKind::Duration, TIME, 3),
        "date" => (DeclKind::Timestamp, DATE, DATE),
        "date-time" => (DeclKind::Timestamp, TIME, 21),
        _ => {
            let values = schema.list("enum").iter();
            let longest = values.filter_map(|value| Some(value.as_str()?.len() as u64)).max();
            // A character has up to four bytes.
            let most = most.map(|most| most.saturating_mul(4)).or(longest);
            (DeclKind::Text, most.unwrap_or(REQUEST), 2)
        }
    }
}

fn object(schema: Schema<'_>, is_root: bool) -> (DeclKind, u64, u64) {
    let mut object = ObjectDecl::default();
    let mut min_bytes = 2;
    let required: HashSet<_> = schema.list("required").iter().map(|name| name.as_str()).collect();
    for (name, property) in schema.properties() {
        let Some(decl) = declare(property, property.is_embedded()) else { continue };
        let has_default = property.0.get("default").is_some_and(|default| !default.is_null());
        if !has_default && required.contains(&Some(name.as_str())) {
            min_bytes += name.len() as u64 + decl.min_bytes + 4;
        }
        if let Some(escaped) = escape(name) {
            object.fields.insert(escaped, FieldDecl { json_name: name.clone(), decl });
        }
    }
    if is_root {
        // Every object has these, whatever its schema says.
        let text = || Arc::new(Decl { kind: DeclKind::Text, max_size: REQUEST, min_bytes: 2 });
        let field =
            |name: &str, decl| (name.to_owned(), FieldDecl { json_name: name.to_owned(), decl });
        let names = ["name", "generateName"].map(|name| field(name, text()));
        let mut metadata = ObjectDecl { name: String::new(), fields: names.into() };
        if let Some(DeclKind::Object(declared)) =
            object.fields.get("metadata").map(|field| &field.decl.kind)
        {
            metadata.fields.extend(declared.fields.clone());
        }
        let metadata =
            Arc::new(Decl { kind: DeclKind::Object(metadata), max_size: 0, min_bytes: 2 });
        object.fields.extend([
            field("apiVersion", text()),
            field("kind", text()),
            field("metadata", metadata),
        ]);
    }
    (DeclKind::Object(object), 0, min_bytes)
}
