//! The behaviour of a custom kind: decoding, validating, converting and printing its objects.
//!
//! Each of these steps follows the current state of the kind's CRD.

use std::borrow::Cow;
use std::sync::Arc;

use parking_lot::RwLock;
use serde_json::{Value, json};

use super::definition::{Definition, PrinterColumn, Version};
use super::prune::prune;
use super::schema::Schema;
use super::{default, embedded, validate};
use crate::catalogue::prepare::{self, InitialStatus, Rules};
use crate::catalogue::typed::{validate_metadata_only, validate_metadata_update};
use crate::catalogue::{Behaviour, Column, DecodeError, FieldError, FieldReason, Part, version};
use crate::jsonpath::RowEvaluator;
use crate::managed::FieldTypes;
use crate::shape::Struct;
use crate::table;

/// One served version of a custom kind, together with its CRD. Cloning a `Kind` is cheap.
#[derive(Debug, Clone)]
pub struct Kind {
    pub(super) definition: Arc<Definition>,
    pub(super) version_index: usize,
}

impl Kind {
    /// Returns the CRD that defines this kind.
    pub fn definition(&self) -> &Arc<Definition> {
        &self.definition
    }

    /// Returns the CRD's settings for this version of the kind.
    pub fn version(&self) -> &Version {
        &self.definition.versions[self.version_index]
    }

    /// The schema of this version.
    pub fn schema(&self) -> &Schema {
        self.definition.schema(self.version())
    }

    /// Returns the `apiVersion` of this version's objects, in the form `GROUP/VERSION`.
    pub fn api_version(&self) -> String {
        format!("{}/{}", self.definition.group, self.version().name)
    }

    /// Whether an object's stored bytes can be sent unchanged to clients of this version. This is
    /// true if the object is stored in this version, and was written after the last change of the
    /// CRD.
    pub fn serves_as_stored(&self, bytes: &[u8]) -> bool {
        // A stored object begins with its kind, API version and resource version, so the first 1024
        // bytes contain all three.
        let head = &bytes[..bytes.len().min(1024)];
        let text = std::str::from_utf8(head).unwrap_or_else(|error| {
            std::str::from_utf8(&head[..error.valid_up_to()]).unwrap_or_default()
        });
        let string_after = |prefix: &str| {
            let (_, after_prefix) = text.split_once(prefix)?;
            after_prefix.split('"').next()
        };
        let version = string_after("\"apiVersion\":\"").and_then(|full| full.rsplit('/').next());
        let revision =
            string_after("\"resourceVersion\":\"").and_then(|text| text.parse::<u64>().ok());
        version == Some(&*self.version().name)
            && revision.is_none_or(|revision| revision > self.definition.revision)
    }

    /// Completes a stored object with the defaults that were added to the schema after the object
    /// was written.
    pub fn default_stored(&self, object: &mut Value) {
        if !self.definition.preserves_unknown {
            let stored_version =
                crate::meta::gvk(object).and_then(|gvk| self.definition.version(gvk.version));
            if let Some(stored_version) = stored_version {
                default::default(object, self.definition.schema(stored_version));
            }
        }
    }

    /// Sets the defaults after a server-side apply. As in Kubernetes, a `null` is kept in this case
    /// if its field has a type and no default. Unless the field is nullable, validation then
    /// rejects the `null` if admission does not replace it.
    pub fn default_applied(&self, object: &mut Value) {
        if !self.definition.preserves_unknown {
            default::default_after_apply(object, self.schema());
        }
    }

    /// Converts an object to this version: sets its `apiVersion`, and removes the fields that this
    /// version's schema does not have.
    pub fn take_version(&self, object: &mut Value) {
        self.convert_without_webhook(object, self.version());
    }

    /// Returns the `apiVersion` in which objects are stored, in the form `GROUP/VERSION`.
    pub fn storage_version(&self) -> String {
        format!("{}/{}", self.definition.group, self.definition.storage().name)
    }

    /// Converts an object of this version to the version in which objects are stored.
    pub fn to_storage<'a>(&self, object: &'a Value) -> Cow<'a, Value> {
        let storage = self.definition.storage();
        if storage.name == self.version().name {
            return Cow::Borrowed(object);
        }
        let mut object = object.clone();
        self.convert_without_webhook(&mut object, storage);
        Cow::Owned(object)
    }

    /// Returns the CRD's deprecation warning for this version. If the CRD has none, returns a
    /// default warning. The default warning recommends the best newer version, if there is any.
    pub(super) fn deprecation_warning(&self) -> String {
        let Definition { group, names, versions, .. } = &*self.definition;
        let this_version = self.version();
        let usable = versions.iter().filter(|other| other.served && !other.deprecated);
        let newer =
            usable.filter(|other| version::compare(&other.name, &this_version.name).is_lt());
        let best = newer.min_by(|a, b| version::compare(&a.name, &b.name));
        let describe = |version: &Version| format!("{group}/{} {}", version.name, names.kind);
        match (&this_version.deprecation_warning, best) {
            (Some(warning), _) => warning.clone(),
            (None, Some(best)) => {
                format!("{} is deprecated; use {}", describe(this_version), describe(best))
            }
            (None, None) => format!("{} is deprecated", describe(this_version)),
        }
    }

    /// Converts an object to the version `to` with the conversion strategy `None`. This only sets
    /// `apiVersion`, and removes the fields that the schema of `to` does not have.
    fn convert_without_webhook(&self, object: &mut Value, to: &Version) {
        if let Value::Object(map) = object {
            let version = format!("{}/{}", self.definition.group, to.name);
            map.insert("apiVersion".to_owned(), version.into());
        }
        if !self.definition.preserves_unknown {
            prune(object, self.definition.schema(to));
        }
    }
}

/// Implements `Behaviour` for a custom kind. The `Kind` is replaced whenever its CRD changes.
pub(super) struct CustomKindBehaviour {
    kind: RwLock<Kind>,
}

impl CustomKindBehaviour {
    pub(super) fn new(kind: Kind) -> Self {
        Self { kind: RwLock::new(kind) }
    }

    pub(super) fn replace_crd_and_version(&self, kind: Kind) {
        *self.kind.write() = kind;
    }

    pub(super) fn kind(&self) -> Kind {
        self.kind.read().clone()
    }

    fn create_and_update_rules(kind: &Kind) -> Rules {
        let status = kind.version().subresources.status.is_some();
        let initial_status = if status { InitialStatus::Absent } else { InitialStatus::Given };
        Rules { status, initial_status, ..Rules::GENERATION }
    }
}

impl Behaviour for CustomKindBehaviour {
    fn normalize(&self, object: &mut Value) -> Result<Vec<String>, DecodeError> {
        let kind = self.kind();
        let Value::Object(map) = object else {
            return Err(DecodeError::CustomResourceNotAnObject);
        };
        let mut unknown = embedded::normalize_metadata(map, "")?;
        if !kind.definition.preserves_unknown {
            unknown.extend(prune(object, kind.schema()));
            if kind.schema().any(&|schema| schema.embedded) {
                embedded::normalize_resources(
                    object,
                    kind.schema(),
                    &mut String::new(),
                    &mut unknown,
                )?;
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
        prepare::create(object, &Self::create_and_update_rules(&self.kind()));
    }

    fn prepare_update(&self, object: &mut Value, old: &Value, part: Part) {
        let kind = self.kind();
        let rules = Self::create_and_update_rules(&kind);
        prepare::update(object, old, part, &rules, None);
        if let (Part::Status, Value::Object(map), Some(old_metadata)) =
            (part, &mut *object, old.get("metadata"))
        {
            // As in Kubernetes, a write to the status of a custom resource cannot change the
            // metadata.
            map.insert("metadata".into(), old_metadata.clone());
        }
        // If the CRD does not enable the `status` subresource, `status` is an ordinary field. So
        // increment `metadata.generation` when an update changes the status.
        if !rules.status && part == Part::Main && object.get("status") != old.get("status") {
            let old_generation =
                old.pointer("/metadata/generation").and_then(Value::as_i64).unwrap_or(0);
            if let Value::Object(map) = object {
                crate::meta::metadata_mut(map)
                    .insert("generation".into(), json!(old_generation + 1));
            }
        }
    }

    fn restrict(&self, config: &mut Value, part: Part) {
        prepare::remove_unwritable_fields(
            config,
            part,
            &Self::create_and_update_rules(&self.kind()),
        );
    }

    fn validate_create(&self, object: &Value) -> Vec<FieldError> {
        let kind = self.kind();
        let mut errors = validate_metadata_only(object);
        errors.extend(check_version_still_served(&kind));
        errors.extend(check_scale_replicas(&kind, object));
        errors.extend(validate::validate(object, None, kind.schema(), ""));
        errors.extend(embedded::validate_resources(object, None, kind.schema()));
        errors.extend(validate::duplicates(object, kind.schema(), ""));
        check_cel_rules(&kind, object, None, &mut errors);
        errors
    }

    fn validate_update(&self, object: &Value, old: &Value, part: Part) -> Vec<FieldError> {
        let kind = self.kind();
        let mut errors = validate_metadata_update(object, old);
        errors.extend(check_version_still_served(&kind));
        let schema = kind.schema();
        if part == Part::Status {
            // Validate only the status. The schema may have become stricter since the other fields
            // were written, and that must not block a status update.
            if let Some(status) = object.get("status")
                && let Some(schema) = schema.property("status")
            {
                errors.extend(validate::validate(status, old.get("status"), schema, "status"));
                errors.extend(validate::duplicates(status, schema, "status"));
            }
        } else {
            errors.extend(check_scale_replicas(&kind, object));
            errors.extend(validate::validate(object, Some(old), schema, ""));
            errors.extend(embedded::validate_resources(object, Some(old), schema));
            if validate::duplicates(old, schema, "").is_empty() {
                errors.extend(validate::duplicates(object, schema, ""));
            }
        }
        check_cel_rules(&kind, object, Some(old), &mut errors);
        errors
    }

    fn columns(&self) -> Vec<Column> {
        let kind = self.kind();
        let printer_columns = &kind.version().additional_printer_columns;
        let mut columns = vec![table::NAME];
        columns.extend(printer_columns.iter().map(|column| {
            let description = match column.description.as_str() {
                "" => {
                    "Custom resource definition column (in JSONPath format): ".to_owned()
                        + &column.json_path
                }
                text => text.to_owned(),
            };
            Column {
                name: column.name.clone().into(),
                r#type: column.r#type.clone().into(),
                format: column.format.clone().into(),
                priority: column.priority,
                description: description.into(),
            }
        }));
        if printer_columns.is_empty() {
            columns.push(table::AGE);
        }
        columns
    }

    fn row(&self, object: &Value, now: jiff::Timestamp) -> Vec<Value> {
        let kind = self.kind();
        let printer_columns = &kind.version().additional_printer_columns;
        let mut cells = vec![table::name(object)];
        let mut row = RowEvaluator::for_object(object);
        cells.extend(
            printer_columns.iter().map(|column| printer_column_cell(column, &mut row, now)),
        );
        if printer_columns.is_empty() {
            cells.push(table::age(object, now));
        }
        cells
    }

    fn selectable(&self, object: &Value, field: &str) -> Option<String> {
        let kind = self.kind();
        let fields = &kind.version().selectable_fields;
        let selectable =
            fields.iter().find(|candidate| candidate.json_path.trim_start_matches('.') == field)?;
        let path = selectable.json_path.split('.').filter(|name| !name.is_empty());
        Some(match path.into_iter().try_fold(object, |value, name| value.get(name)) {
            None | Some(Value::Null) => String::new(),
            Some(value) => to_unquoted_string(value),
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
        super::openapi::schema_of_kind(&self.kind())
    }
}

/// Returns an error if the CRD or this version was deleted while the write was in progress. The
/// schema is no longer available then, so the object cannot be validated.
fn check_version_still_served(kind: &Kind) -> Option<FieldError> {
    kind.definition.is_copy_without_schemas().then(|| FieldError {
        field: "apiVersion".to_owned(),
        reason: FieldReason::Invalid,
        value: json!(kind.api_version()),
        detail: format!("the CRD {} no longer defines this version", kind.definition.name),
    })
}

/// Evaluates the CEL validation rules, and adds their errors to `errors`. The rules rely on values
/// that match the schema. So they are skipped if `errors` already reports a missing required field,
/// an unsupported value, or a wrong type or size.
fn check_cel_rules(kind: &Kind, object: &Value, old: Option<&Value>, errors: &mut Vec<FieldError>) {
    let Some(rules) = kind.definition.rules(kind.version()) else { return };
    let prevents_rules = |error: &FieldError| {
        matches!(
            error.reason,
            FieldReason::Required
                | FieldReason::NotSupported
                | FieldReason::TooLong
                | FieldReason::TooMany
                | FieldReason::TypeInvalid
        )
    };
    if errors.iter().any(prevents_rules) {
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

/// Checks that the desired number of replicas is between 0 and `i32::MAX`. The `scale` subresource
/// uses this number.
fn check_scale_replicas(kind: &Kind, object: &Value) -> Vec<FieldError> {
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

/// Returns an object's value for a printer column. The result is `null` if the value is missing, or
/// if it does not match the column's type.
fn printer_column_cell(
    column: &PrinterColumn,
    row: &mut RowEvaluator<'_>,
    now: jiff::Timestamp,
) -> Value {
    let found = row.first_value(&column.json_path).filter(|value| !value.is_null());
    let Some(first) = found else { return Value::Null };
    match column.r#type.as_str() {
        "string" => json!(to_unquoted_string(first)),
        "integer" => first.as_i64().or_else(|| first.as_f64().map(|n| n as i64)).into(),
        "number" => first.as_f64().into(),
        "boolean" => first.as_bool().into(),
        "date" => table::format_time_since(first, now).into(),
        _ => Value::Null,
    }
}

fn to_unquoted_string(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}
