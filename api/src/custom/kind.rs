//! Custom kinds as entries of the catalogue.
//!
//! An entry lives as long as the program. Its names never change, so it is made once
//! for each distinct set of them; schema and columns are behind a lock and follow the
//! definition.

use std::borrow::Cow;
use std::collections::HashMap;
use std::sync::{Arc, PoisonError, RwLock};

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::{Map, Value, json};

use super::definition::{Definition, Names, PrinterColumn, Scale, Version};
use super::prune::{MAX_REPORTED, prune};
use super::schema::Schema;
use super::{default, validate};
use crate::catalogue::prepare::{self, InitialStatus, Rules};
use crate::catalogue::subresources::{SCALE, status};
use crate::catalogue::typed::{create_meta, update_meta};
use crate::catalogue::{
    Behaviour, Column, FieldError, FieldReason, Part, Resource, ScalePaths, version,
};
use crate::jsonpath::Template;
use crate::managed::FieldTypes;
use crate::shape::{self, Shape, Struct};
use crate::table;

/// One served version of a definition. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Kind {
    definition: Arc<Definition>,
    at: usize,
}

impl Kind {
    /// The definition.
    pub fn definition(&self) -> &Arc<Definition> {
        &self.definition
    }

    /// This version.
    pub fn version(&self) -> &Version {
        &self.definition.versions[self.at]
    }

    /// The schema of this version.
    pub fn schema(&self) -> &Schema {
        self.definition.schema(self.version())
    }

    /// `GROUP/VERSION` of this version.
    pub fn api_version(&self) -> String {
        format!("{}/{}", self.definition.group, self.version().name)
    }

    /// Whether stored bytes are what clients of this version get: they have this
    /// version, and were written under the current schema.
    pub fn serves_as_stored(&self, bytes: &[u8]) -> bool {
        // Only kind, version and revision stand before this point.
        let head = &bytes[..bytes.len().min(1024)];
        let text = std::str::from_utf8(head).unwrap_or_else(|error| {
            std::str::from_utf8(&head[..error.valid_up_to()]).unwrap_or_default()
        });
        let field = |name: &str| {
            let (_, rest) = text.split_once(name)?;
            rest.split('"').next()
        };
        let version = field("\"apiVersion\":\"").and_then(|full| full.rsplit('/').next());
        let revision = field("\"resourceVersion\":\"").and_then(|text| text.parse::<u64>().ok());
        version == Some(&*self.version().name)
            && revision.is_none_or(|revision| revision > self.definition.revision)
    }

    /// Sets the defaults of a stored object that were added after it was written.
    pub fn default_stored(&self, object: &mut Value) {
        if !self.definition.preserves_unknown {
            let stored =
                crate::meta::gvk(object).and_then(|gvk| self.definition.version(gvk.version));
            if let Some(stored) = stored {
                default::default(object, self.definition.schema(stored));
            }
        }
    }

    /// Gives an object this version, and removes fields that it does not have.
    pub fn take_version(&self, object: &mut Value) {
        self.rename(object, self.version());
    }

    /// `GROUP/VERSION` of stored objects.
    pub fn storage_version(&self) -> String {
        format!("{}/{}", self.definition.group, self.definition.storage().name)
    }

    /// The object in the version in which it is stored.
    pub fn to_storage<'a>(&self, object: &'a Value) -> Cow<'a, Value> {
        let storage = self.definition.storage();
        if storage.name == self.version().name {
            return Cow::Borrowed(object);
        }
        let mut object = object.clone();
        self.rename(&mut object, storage);
        Cow::Owned(object)
    }

    /// The definition's own warning, or one that names the best newer version.
    fn deprecation_warning(&self) -> String {
        let (Definition { group, names, versions, .. }, own) = (&*self.definition, self.version());
        let usable = versions.iter().filter(|other| other.served && !other.deprecated);
        let newer = usable.filter(|other| version::compare(&other.name, &own.name).is_lt());
        let best = newer.min_by(|a, b| version::compare(&a.name, &b.name));
        let named = |version: &Version| format!("{group}/{} {}", version.name, names.kind);
        match (&own.deprecation_warning, best) {
            (Some(warning), _) => warning.clone(),
            (None, Some(best)) => format!("{} is deprecated; use {}", named(own), named(best)),
            (None, None) => format!("{} is deprecated", named(own)),
        }
    }

    /// Converts an object to another version by the strategy `None`: only the version
    /// changes, and fields that it does not have are removed.
    fn rename(&self, object: &mut Value, to: &Version) {
        if let Value::Object(map) = object {
            let version = format!("{}/{}", self.definition.group, to.name);
            map.insert("apiVersion".to_owned(), version.into());
        }
        if !self.definition.preserves_unknown {
            prune(object, self.definition.schema(to));
        }
    }
}

/// Behaviour of a custom kind, by its current definition.
struct Custom {
    kind: RwLock<Kind>,
}

impl Custom {
    fn kind(&self) -> Kind {
        self.kind.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn rules(kind: &Kind) -> Rules {
        let status = kind.version().subresources.status.is_some();
        let initial_status = if status { InitialStatus::Absent } else { InitialStatus::Given };
        Rules { status, initial_status, ..Rules::GENERATION }
    }
}

impl Behaviour for Custom {
    fn normalize(&self, object: &mut Value) -> Result<Vec<String>, String> {
        let kind = self.kind();
        let Value::Object(map) = object else { return Err("it is not an object".into()) };
        let mut unknown = metadata(map, "")?;
        if !kind.definition.preserves_unknown {
            unknown.extend(prune(object, kind.schema()));
            if kind.schema().any(&|schema| schema.embedded) {
                embedded(object, kind.schema(), &mut String::new(), &mut unknown)?;
            }
        }
        Ok(unknown)
    }

    fn default(&self, object: &mut Value) {
        let kind = self.kind();
        if !kind.definition.preserves_unknown {
            default::default(object, kind.schema());
        }
    }

    fn prepare_create(&self, object: &mut Value) {
        prepare::create(object, &Self::rules(&self.kind()));
    }

    fn prepare_update(&self, object: &mut Value, old: &Value, part: Part) {
        let kind = self.kind();
        let rules = Self::rules(&kind);
        prepare::update(object, old, part, &rules, None);
        if let (Part::Status, Value::Object(map), Some(before)) =
            (part, &mut *object, old.get("metadata"))
        {
            // As upstream, the status of a custom resource is written alone.
            map.insert("metadata".into(), before.clone());
        }
        // Without a subresource the status is a field like any other.
        if !rules.status && part == Part::Main && object.get("status") != old.get("status") {
            let before = old.pointer("/metadata/generation").and_then(Value::as_i64).unwrap_or(0);
            if let Value::Object(map) = object {
                crate::meta::metadata_mut(map).insert("generation".into(), json!(before + 1));
            }
        }
    }

    fn restrict(&self, config: &mut Value, part: Part) {
        prepare::restrict(config, part, &Self::rules(&self.kind()));
    }

    fn validate_create(&self, object: &Value) -> Vec<FieldError> {
        let kind = self.kind();
        let mut errors = create_meta(object);
        errors.extend(check_scale(&kind, object));
        errors.extend(validate::validate(object, None, kind.schema(), ""));
        errors.extend(check_embedded(object, kind.schema(), &mut String::new(), true));
        errors.extend(validate::duplicates(object, kind.schema(), ""));
        check_rules(&kind, object, None, &mut errors);
        errors
    }

    fn validate_update(&self, object: &Value, old: &Value, part: Part) -> Vec<FieldError> {
        let kind = self.kind();
        let mut errors = update_meta(object, old);
        let schema = kind.schema();
        if part == Part::Status {
            // Only the status counts; the rest may break a schema that became stricter.
            if let (Some(status), Some(schema)) = (object.get("status"), schema.property("status"))
            {
                errors.extend(validate::validate(status, old.get("status"), schema, "status"));
                errors.extend(validate::duplicates(status, schema, "status"));
            }
        } else {
            errors.extend(check_scale(&kind, object));
            errors.extend(validate::validate(object, Some(old), schema, ""));
            errors.extend(check_embedded(object, schema, &mut String::new(), true));
            if validate::duplicates(old, schema, "").is_empty() {
                errors.extend(validate::duplicates(object, schema, ""));
            }
        }
        check_rules(&kind, object, Some(old), &mut errors);
        errors
    }

    fn columns(&self) -> Vec<Column> {
        let kind = self.kind();
        let own = &kind.version().additional_printer_columns;
        let mut columns = vec![table::NAME];
        columns.extend(own.iter().map(|column| {
            Column {
                name: column.name.clone().into(),
                r#type: column.r#type.clone().into(),
                format: column.format.clone().into(),
                priority: column.priority,
                description: match column.description.as_str() {
                    "" => {
                        "Custom resource definition column (in JSONPath format): ".to_owned()
                            + &column.json_path
                    }
                    text => text.to_owned(),
                }
                .into(),
            }
        }));
        if own.is_empty() {
            columns.push(table::AGE);
        }
        columns
    }

    fn row(&self, object: &Value, now: jiff::Timestamp) -> Vec<Value> {
        let kind = self.kind();
        let own = &kind.version().additional_printer_columns;
        let mut cells = vec![table::name(object)];
        cells.extend(own.iter().map(|column| cell(column, object, now)));
        if own.is_empty() {
            cells.push(table::age(object, now));
        }
        cells
    }

    fn selectable(&self, object: &Value, field: &str) -> Option<String> {
        let kind = self.kind();
        let fields = &kind.version().selectable_fields;
        let found = fields.iter().find(|known| known.json_path.trim_start_matches('.') == field)?;
        let path = found.json_path.split('.').filter(|name| !name.is_empty());
        Some(match path.into_iter().try_fold(object, |value, name| value.get(name)) {
            None | Some(Value::Null) => String::new(),
            Some(Value::String(text)) => text.clone(),
            Some(other) => other.to_string(),
        })
    }

    fn shape(&self) -> Option<&'static Struct> {
        None
    }

    fn field_types(&self) -> Option<FieldTypes> {
        Some(FieldTypes::Custom(self.kind()))
    }

    fn custom(&self) -> Option<Kind> {
        Some(self.kind())
    }

    fn schema(&self) -> Value {
        super::openapi::schema(&self.kind())
    }
}

/// Reads metadata as its type, which the server relies on, and returns its unknown
/// fields.
fn metadata(object: &mut Map<String, Value>, path: &str) -> Result<Vec<String>, String> {
    let metadata = object.remove("metadata").unwrap_or_default();
    let mut metadata = if metadata.is_null() { json!({}) } else { metadata };
    let Some(shape) = Struct::named("meta.v1.ObjectMeta") else { return Ok(Vec::new()) };
    shape::repair(&mut metadata, Shape::Struct(shape));
    let typed = skiff_codec::decode::<ObjectMeta>(&metadata).map_err(|error| {
        let found = shape::wrong_type(&metadata, shape).map(|wrong| {
            format!(
                "json: cannot unmarshal {} into Go struct field ObjectMeta.{path}metadata.{} of type {}",
                wrong.got, wrong.path, wrong.wanted
            )
        });
        found.unwrap_or_else(|| error.to_string())
    })?;
    let unknown = shape::unknown_fields(&metadata, shape);
    let mut metadata = skiff_codec::encode(&typed).map_err(|error| error.to_string())?;
    shape::canonicalize(&mut metadata, shape)?;
    object.insert("metadata".to_owned(), metadata);
    Ok(unknown
        .into_iter()
        .take(MAX_REPORTED)
        .map(|field| format!("{path}metadata.{field}"))
        .collect())
}

/// Reads the metadata of embedded objects as its type.
fn embedded(
    value: &mut Value,
    schema: &Schema,
    path: &mut String,
    unknown: &mut Vec<String>,
) -> Result<(), String> {
    let length = path.len();
    match value {
        Value::Object(map) => {
            if length > 0 {
                path.push('.');
            }
            if schema.embedded && map.contains_key("metadata") {
                let named = if unknown.len() < MAX_REPORTED { &**path } else { "" };
                unknown.extend(metadata(map, named)?);
                unknown.truncate(MAX_REPORTED);
            }
            let inside = path.len();
            for (name, value) in map {
                let Some(field) = schema.field(name) else { continue };
                path.push_str(name);
                embedded(value, field, path, unknown)?;
                path.truncate(inside);
            }
        }
        Value::Array(items) => {
            let Some(item) = schema.items.as_deref() else { return Ok(()) };
            for (at, value) in items.iter_mut().enumerate() {
                path.push_str(&format!("[{at}]"));
                embedded(value, item, path, unknown)?;
                path.truncate(length);
            }
        }
        _ => {}
    }
    path.truncate(length);
    Ok(())
}

/// Checks that embedded objects name their type.
fn check_embedded(
    value: &Value,
    schema: &Schema,
    path: &mut String,
    root: bool,
) -> Vec<FieldError> {
    let mut errors = Vec::new();
    if root && !schema.any(&|schema| schema.embedded) {
        return errors;
    }
    let length = path.len();
    match value {
        Value::Object(map) => {
            if schema.embedded && !root {
                for name in ["apiVersion", "kind"] {
                    if map.get(name).and_then(Value::as_str).is_none_or(str::is_empty) {
                        errors.push(FieldError {
                            field: format!("{path}.{name}"),
                            reason: FieldReason::Required,
                            value: Value::Null,
                            detail: "must not be empty".to_owned(),
                        });
                    }
                }
            }
            for (name, value) in map {
                let field = schema.field(name).filter(|_| errors.len() < MAX_REPORTED);
                let Some(field) = field else { continue };
                if length > 0 {
                    path.push('.');
                }
                path.push_str(name);
                errors.extend(check_embedded(value, field, path, false));
                path.truncate(length);
            }
        }
        Value::Array(items) => {
            let Some(item) = schema.items.as_deref() else { return errors };
            for (at, value) in items.iter().enumerate() {
                path.push_str(&format!("[{at}]"));
                errors.extend(check_embedded(value, item, path, false));
                path.truncate(length);
                if errors.len() >= MAX_REPORTED {
                    break;
                }
            }
        }
        _ => {}
    }
    errors
}

/// Checks the validation rules. They rely on values of the right type and size.
fn check_rules(kind: &Kind, object: &Value, old: Option<&Value>, errors: &mut Vec<FieldError>) {
    let Some(rules) = kind.definition.rules(kind.version()) else { return };
    let blocks = |error: &FieldError| {
        matches!(
            error.reason,
            FieldReason::Required
                | FieldReason::NotSupported
                | FieldReason::TooLong
                | FieldReason::TooMany
                | FieldReason::TypeInvalid
        )
    };
    if errors.iter().any(blocks) {
        errors.push(FieldError {
            field: "<nil>".to_owned(),
            reason: FieldReason::Invalid,
            value: Value::Null,
            detail: "some validation rules were not checked because the object was invalid; correct the existing errors to complete validation".to_owned(),
        });
    } else {
        errors.extend(rules.check(object, old).errors);
    }
}

/// Checks the number behind `scale`.
fn check_scale(kind: &Kind, object: &Value) -> Vec<FieldError> {
    let Some(scale) = &kind.version().subresources.scale else { return Vec::new() };
    let path = scale.spec_replicas_path.trim_start_matches('.');
    let value = path.split('.').try_fold(object, |value, name| value.get(name));
    let Some(number) = value.and_then(Value::as_i64) else { return Vec::new() };
    let why = match number {
        ..0 => "should be a non-negative integer".to_owned(),
        _ if number > i64::from(i32::MAX) => {
            format!("should be less than or equal to {}", i32::MAX)
        }
        _ => return Vec::new(),
    };
    vec![FieldError {
        field: path.to_owned(),
        reason: FieldReason::Invalid,
        value: json!(number),
        detail: why,
    }]
}

/// A cell of a printer column. Values of another type than the column's are left out.
fn cell(column: &PrinterColumn, object: &Value, now: jiff::Timestamp) -> Value {
    let Ok(path) = Template::parse(&format!("{{{}}}", column.json_path)) else {
        return Value::Null;
    };
    let found = path.all(object);
    let Some(first) = found.first() else { return Value::Null };
    match column.r#type.as_str() {
        "string" if found.len() > 1 => {
            let all: Vec<String> = found.iter().map(|value| show(value)).collect();
            json!(all.join(","))
        }
        "string" => json!(show(first)),
        "integer" => first.as_i64().or_else(|| first.as_f64().map(|n| n as i64)).into(),
        "number" => first.as_f64().into(),
        "boolean" => first.as_bool().into(),
        "date" => table::since(first, now).into(),
        _ => Value::Null,
    }
}

fn show(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

/// The entries of custom kinds, each made once.
#[derive(Default)]
pub struct Entries {
    known: HashMap<Key, (&'static Resource, &'static Custom)>,
    texts: HashMap<String, &'static str>,
}

/// Everything that an entry says beside its behaviour.
#[derive(PartialEq, Eq, Hash)]
struct Key {
    group: String,
    version: String,
    names: Names,
    namespaced: bool,
    status: bool,
    scale: Option<Scale>,
    warning: Option<String>,
}

impl Entries {
    /// The entries of a definition, one for each served version.
    pub fn of(&mut self, definition: &Arc<Definition>) -> Vec<&'static Resource> {
        let versions = definition.versions.iter().enumerate().filter(|(_, version)| version.served);
        let mut versions: Vec<_> = versions.collect();
        versions.sort_by(|(_, a), (_, b)| version::compare(&a.name, &b.name));
        let kinds = versions.into_iter().map(|(at, _)| Kind { definition: definition.clone(), at });
        kinds.map(|kind| self.entry(kind)).collect()
    }

    fn entry(&mut self, kind: Kind) -> &'static Resource {
        let (definition, version) = (&kind.definition, kind.version());
        let warning = version.deprecated.then(|| kind.deprecation_warning());
        let key = Key {
            group: definition.group.clone(),
            version: version.name.clone(),
            names: definition.names.clone(),
            namespaced: definition.namespaced,
            status: version.subresources.status.is_some(),
            scale: version.subresources.scale.clone(),
            warning,
        };
        if let Some((resource, custom)) = self.known.get(&key) {
            *custom.kind.write().unwrap_or_else(PoisonError::into_inner) = kind;
            return resource;
        }
        let custom: &'static Custom = Box::leak(Box::new(Custom { kind: RwLock::new(kind) }));
        let resource: &'static Resource = Box::leak(Box::new(self.resource(&key, custom)));
        self.known.insert(key, (resource, custom));
        resource
    }

    fn resource(&mut self, key: &Key, behaviour: &'static Custom) -> Resource {
        let (group, version) = (self.text(&key.group), self.text(&key.version));
        let kind = self.text(&key.names.kind);
        let mut subresources = Vec::new();
        if key.status {
            subresources.push(status(kind, group, version));
        }
        let scale = key.scale.as_ref().map(|scale| {
            subresources.push(SCALE);
            let mut pointer = |path: &str| self.text(&path.replace('.', "/"));
            let paths = ScalePaths {
                spec_replicas: pointer(&scale.spec_replicas_path),
                status_replicas: pointer(&scale.status_replicas_path),
                selector: pointer(scale.label_selector_path.as_deref().unwrap_or_default()),
            };
            &*Box::leak(Box::new(paths))
        });
        Resource {
            group,
            version,
            kind,
            plural: self.text(&key.names.plural),
            singular: self.text(&key.names.singular),
            list_kind: Some(self.text(&key.names.list_kind)),
            short_names: self.list(&key.names.short_names),
            categories: self.list(&key.names.categories),
            namespaced: key.namespaced,
            subresources: subresources.leak(),
            behaviour,
            scale,
            needs_version: true,
            deprecated: key.warning.as_deref().map(|warning| self.text(warning)),
            ..Resource::BASE
        }
    }

    fn list(&mut self, names: &[String]) -> &'static [&'static str] {
        let names: Vec<&'static str> = names.iter().map(|name| self.text(name)).collect();
        names.leak()
    }

    fn text(&mut self, text: &str) -> &'static str {
        if let Some(known) = self.texts.get(text) {
            return known;
        }
        let leaked: &'static str = text.to_owned().leak();
        self.texts.insert(text.to_owned(), leaked);
        leaked
    }
}
