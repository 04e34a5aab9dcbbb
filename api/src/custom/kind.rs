//! Behaviour of a custom kind: its objects are read, validated, converted and printed by
//! the current definition.

use std::borrow::Cow;
use std::sync::Arc;

use parking_lot::RwLock;
use serde_json::{Value, json};

use super::definition::{Definition, PrinterColumn, Version};
use super::prune::prune;
use super::schema::Schema;
use super::{default, embedded, validate};
use crate::catalogue::prepare::{self, InitialStatus, Rules};
use crate::catalogue::typed::{create_meta, update_meta};
use crate::catalogue::{Behaviour, Column, FieldError, FieldReason, Part, version};
use crate::jsonpath::Row;
use crate::managed::FieldTypes;
use crate::shape::Struct;
use crate::table;

/// One served version of a definition. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Kind {
    pub(super) definition: Arc<Definition>,
    pub(super) at: usize,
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

    /// Sets the defaults after a server-side apply. As upstream, a `null` does not count as a
    /// missing field there, so validation refuses it unless admission replaces it.
    pub fn default_applied(&self, object: &mut Value) {
        if !self.definition.preserves_unknown {
            default::default_applied(object, self.schema());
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
    pub(super) fn deprecation_warning(&self) -> String {
        let Definition { group, names, versions, .. } = &*self.definition;
        let own = self.version();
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
pub(super) struct Custom {
    kind: RwLock<Kind>,
}

impl Custom {
    pub(super) fn new(kind: Kind) -> Self {
        Self { kind: RwLock::new(kind) }
    }

    pub(super) fn replace(&self, kind: Kind) {
        *self.kind.write() = kind;
    }

    pub(super) fn kind(&self) -> Kind {
        self.kind.read().clone()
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
        let mut unknown = embedded::metadata(map, "")?;
        if !kind.definition.preserves_unknown {
            unknown.extend(prune(object, kind.schema()));
            if kind.schema().any(&|schema| schema.embedded) {
                embedded::normalize(object, kind.schema(), &mut String::new(), &mut unknown)?;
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
        errors.extend(check_served(&kind));
        errors.extend(check_scale(&kind, object));
        errors.extend(validate::validate(object, None, kind.schema(), ""));
        errors.extend(embedded::validate(object, None, kind.schema()));
        errors.extend(validate::duplicates(object, kind.schema(), ""));
        check_rules(&kind, object, None, &mut errors);
        errors
    }

    fn validate_update(&self, object: &Value, old: &Value, part: Part) -> Vec<FieldError> {
        let kind = self.kind();
        let mut errors = update_meta(object, old);
        errors.extend(check_served(&kind));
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
            errors.extend(embedded::validate(object, Some(old), schema));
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
        let mut row = Row::of(object);
        cells.extend(own.iter().map(|column| cell(column, &mut row, now)));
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
            Some(value) => show(value),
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

/// Refuses a write that has outlived its kind, and with it the schema.
fn check_served(kind: &Kind) -> Option<FieldError> {
    kind.definition.is_outline().then(|| FieldError {
        field: "apiVersion".to_owned(),
        reason: FieldReason::Invalid,
        value: json!(kind.api_version()),
        detail: format!("{} no longer defines this version", kind.definition.name),
    })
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
fn cell(column: &PrinterColumn, row: &mut Row<'_>, now: jiff::Timestamp) -> Value {
    let found = row.first(&column.json_path).filter(|value| !value.is_null());
    let Some(first) = found else { return Value::Null };
    match column.r#type.as_str() {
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
