//! Behaviour of all built-in kinds, from a type of `k8s-openapi` and a few hooks.
//!
//! Callers pass objects as JSON values. Hooks get them as `T`, so that the
//! compiler checks their fields.

use std::marker::PhantomData;

use k8s_openapi::Metadata;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use skiff_codec::{decode, encode, schemas};

use super::prepare::{self, Rules};
use super::{Behaviour, Column, FieldError, FieldReason, Part, strategy};
use crate::field::Errors;
use crate::kinds::disabled;
use crate::shape::{self, Shape, Struct};
use crate::table::{self, Printer};
use crate::untyped::Place as _;
use crate::validation::meta::{check_update, validate_finalizer_domains, validate_new_metadata};
use crate::validation::{self, MetaRules, names, ratchet};

/// Checks a change: new, old, and which part is written.
pub type ValidateUpdate<T> = fn(&T, &T, Part) -> Vec<FieldError>;

/// A kind's own rules. Those of all metadata are checked before them.
pub(crate) trait Validate: Metadata<Ty = ObjectMeta> {
    /// The scope of its objects and the format of their names.
    const META: MetaRules = MetaRules::namespaced(names::subdomain_name);

    /// Checks a new object.
    fn validate(errors: &mut Errors, object: &Self);

    /// Checks a change. Most kinds add immutable fields and rules for their status.
    fn validate_update(errors: &mut Errors, new: &Self, _old: &Self, _part: Part) {
        Self::validate(errors, new);
    }

    /// All rules that a new object breaks.
    fn create_errors(&self) -> Vec<FieldError> {
        self.collect_errors(Errors::new())
    }

    /// Runs the rules for a new object with the given collector.
    fn collect_errors(&self, mut errors: Errors) -> Vec<FieldError> {
        validate_new_metadata(&mut errors, self.metadata(), Self::META);
        validate_finalizer_domains(&mut errors, self.metadata(), Self::GROUP, Self::KIND);
        Self::validate(&mut errors, self);
        errors.into_vec()
    }

    /// All rules that the change from `old` breaks.
    fn update_errors(&self, old: &Self, part: Part) -> Vec<FieldError> {
        check_update(self.metadata(), old.metadata(), |errors| {
            validate_finalizer_domains(errors, self.metadata(), Self::GROUP, Self::KIND);
            Self::validate_update(errors, self, old, part);
        })
    }
}

/// Behaviour of a kind with the Rust type `T`.
pub struct Typed<T> {
    /// Sets the defaults of missing fields.
    pub default: Option<fn(&mut T)>,
    /// Rules for a new object.
    pub validate: Option<fn(&T) -> Vec<FieldError>>,
    /// Rules for a change: new, old, and which part is written.
    pub validate_update: Option<ValidateUpdate<T>>,
    /// Sets fields of a new object that depend on others, including name and UID.
    pub prepare: Option<fn(&mut T)>,
    /// Computes the status of a new object. Unlike `prepare`, it does not encode the rest again.
    pub status: Option<fn(T) -> Value>,
    /// Fields that creates and updates can write.
    pub rules: Rules,
    /// Columns and rows.
    pub printer: &'static Printer,
    /// Fields that a field selector may name, as paths such as `spec.nodeName`.
    pub selectable: &'static [&'static str],
    /// Marker for the type.
    pub of: PhantomData<fn() -> T>,
}

impl<T> Typed<T> {
    /// A kind without hooks: no defaults, no rules, name and age as columns.
    pub const PLAIN: Typed<T> = Typed {
        default: None,
        validate: None,
        validate_update: None,
        prepare: None,
        status: None,
        rules: Rules::PLAIN,
        printer: &table::NAME_AND_AGE,
        selectable: &[],
        of: PhantomData,
    };

    /// [`Self::PLAIN`] with the kind's [`Validate`].
    pub(crate) const fn validated() -> Self
    where
        T: Validate,
    {
        Typed {
            validate: Some(T::create_errors),
            validate_update: Some(T::update_errors),
            ..Self::PLAIN
        }
    }
}

impl<T> Behaviour for Typed<T>
where
    T: k8s_openapi::Resource + Serialize + DeserializeOwned,
{
    fn normalize(&self, object: &mut Value) -> Result<Vec<String>, String> {
        normalize_by_round_trip(T::KIND, self.shape(), object, |object| {
            encode(&decode::<T>(object)?)
        })
    }

    fn default(&self, object: &mut Value) {
        apply_typed_hook(object, self.default);
        // A default may be a value that upstream's types leave out.
        if let Some(shape) = self.shape().filter(|_| self.default.is_some()) {
            // A quantity that cannot be read is for validation to report.
            let _ = shape::canonicalize(object, shape);
        }
    }

    fn prepare_create(&self, object: &mut Value) {
        disabled::drop_fields(T::KIND, object, None);
        prepare::create(object, &self.rules);
        strategy::prepare_create((T::GROUP, T::KIND), object);
        apply_typed_hook(object, self.prepare);
        if let Some(status) = self.status
            && let Ok(typed) = decode(object)
        {
            object.put(&["status"], status(typed));
            // Admission may have left nulls. Validation reports a malformed quantity.
            let _ = self.shape().map(|shape| shape::canonicalize(object, shape));
        }
    }

    fn prepare_update(&self, object: &mut Value, old: &Value, part: Part) {
        disabled::drop_fields(T::KIND, object, Some(old));
        prepare::update(object, old, part, &self.rules, self.shape());
        strategy::prepare_update((T::GROUP, T::KIND), object, old, part);
    }

    fn restrict(&self, config: &mut Value, part: Part) {
        prepare::restrict(config, part, &self.rules);
    }

    fn validate_create(&self, object: &Value) -> Vec<FieldError> {
        let Some(validate) = self.validate else { return validate_metadata_only(object) };
        match decode_for_validation::<T>(object) {
            Ok(typed) => validate(&typed),
            Err(error) => vec![error],
        }
    }

    fn validate_update(&self, object: &Value, old: &Value, part: Part) -> Vec<FieldError> {
        // Of a binding, only the annotations come from the client.
        let validate = self.validate_update.filter(|_| part != Part::Other("binding"));
        let Some(validate) = validate else { return validate_metadata_update(object, old) };
        validate_update_with_rules(self, object, old, &|new, old| {
            Ok(validate(&decode_for_validation::<T>(new)?, &decode_for_validation::<T>(old)?, part))
        })
    }

    fn columns(&self) -> Vec<Column> {
        self.printer.columns.to_vec()
    }

    fn row(&self, object: &Value, now: jiff::Timestamp) -> Vec<Value> {
        (self.printer.row)(object, now)
    }

    fn selectable(&self, object: &Value, field: &str) -> Option<String> {
        self.selectable.contains(&field).then(|| selectable_field_value(object, field))
    }

    fn shape(&self) -> Option<&'static Struct> {
        Struct::of_kind(T::GROUP, T::VERSION, T::KIND)
    }

    fn schema(&self) -> Value {
        schema_of(self.shape())
    }
}

/// [`Behaviour::normalize`], compiled once for all kinds. `round_trip` passes the kind's type.
fn normalize_by_round_trip(
    kind: &str,
    shape: Option<&'static Struct>,
    object: &mut Value,
    round_trip: fn(&Value) -> serde_json::Result<Value>,
) -> Result<Vec<String>, String> {
    let mut read = round_trip(object);
    if read.is_err() && shape.is_some_and(|shape| shape::repair(object, Shape::Struct(shape))) {
        read = round_trip(object);
    }
    let read = read.map_err(|error| decode_error_message(kind, object, shape, &error))?;
    let unknown = match shape {
        Some(shape) => shape::check_fields_and_times(object, shape)?,
        None => Vec::new(),
    };
    *object = read;
    if let Some(shape) = shape {
        shape::canonicalize(object, shape)?;
    }
    Ok(unknown)
}

/// [`Behaviour::schema`] of a built-in type.
pub(crate) fn schema_of(shape: Option<&Struct>) -> Value {
    shape.map_or(Value::Null, |shape| schemas::root(&shape.full_name()))
}

/// The broken rules, or the reason why an object is not of its type.
type ValidationResult = Result<Vec<FieldError>, FieldError>;

/// [`Behaviour::validate_update`], compiled once for all kinds. `rules` takes the new object first.
fn validate_update_with_rules(
    kind: &dyn Behaviour,
    object: &Value,
    old: &Value,
    rules: &dyn Fn(&Value, &Value) -> ValidationResult,
) -> Vec<FieldError> {
    let check = |new: &Value, old: &Value| match kind.shape() {
        Some(shape) => rules(new, &shape::spelled_like(old, new, Shape::Struct(shape))),
        None => rules(new, old),
    };
    if check(object, old).is_ok_and(|errors| errors.is_empty() || object == old) {
        return Vec::new();
    }
    // The stored object may be older than a default or a rule.
    let [new, old] = [object, old].map(|object| {
        let mut object = object.clone();
        kind.default(&mut object);
        object
    });
    match check(&new, &old) {
        Ok(errors) => {
            ratchet::drop_existing_errors(errors, || check(&old, &old).unwrap_or_default())
        }
        Err(error) => vec![error],
    }
}

/// Validates the metadata of a kind without rules of its own.
pub(crate) fn validate_new_metadata(object: &Value) -> Vec<FieldError> {
    match decode_for_validation::<ObjectMeta>(&object["metadata"]) {
        Ok(meta) => {
            // The server has set or removed the namespace already.
            let rules =
                MetaRules { namespaced: meta.namespace.is_some(), name: names::subdomain_name };
            validation::generic_create(&meta, rules)
        }
        Err(error) => vec![error],
    }
}

pub(crate) fn validate_metadata_update(object: &Value, old: &Value) -> Vec<FieldError> {
    // Errors that the stored object has already are excused.
    if object["metadata"] == old["metadata"] {
        return Vec::new();
    }
    match (
        decode_for_validation::<ObjectMeta>(&object["metadata"]),
        decode_for_validation::<ObjectMeta>(&old["metadata"]),
    ) {
        (Ok(new), Ok(old)) => {
            let errors = validation::generic_update(&new, &old);
            ratchet::drop_existing_errors(errors, || validation::generic_update(&old, &old))
        }
        (Err(error), _) | (_, Err(error)) => vec![error],
    }
}

/// Runs a hook over an object. Objects of the wrong type stay unchanged, and
/// validation reports them later.
pub(super) fn apply_typed_hook<T: Serialize + DeserializeOwned>(
    object: &mut Value,
    hook: Option<fn(&mut T)>,
) {
    let Some(hook) = hook else { return };
    if let Ok(mut typed) = decode::<T>(object) {
        hook(&mut typed);
        if let Ok(value) = encode(&typed) {
            *object = value;
        }
    }
}

pub(super) fn decode_for_validation<T: DeserializeOwned>(object: &Value) -> Result<T, FieldError> {
    decode(object).map_err(|error| FieldError {
        field: String::new(),
        reason: FieldReason::TypeInvalid,
        value: Value::Null,
        detail: error.to_string(),
    })
}

/// Text of the field at a dotted path, for field selectors.
fn selectable_field_value(object: &Value, field: &str) -> String {
    let path = match field {
        // These names are not paths. The source of an event is in one of two fields.
        "source" if object["source"]["component"].as_str().is_none_or(str::is_empty) => {
            "reportingComponent"
        }
        "source" => "source.component",
        "spec.host" => "spec.nodeName",
        "status.successful" => "status.succeeded",
        path => path,
    };
    match path.split('.').try_fold(object, |value, part| value.get(part)) {
        Some(Value::String(text)) => text.clone(),
        Some(Value::Bool(flag)) => flag.to_string(),
        Some(Value::Number(number)) => number.to_string(),
        // What is left out has its type's zero value.
        _ => match field {
            "spec.hostNetwork" | "spec.unschedulable" => "false".to_owned(),
            "status.replicas" | "status.successful" => "0".to_owned(),
            _ => String::new(),
        },
    }
}

/// Error message for an object of the wrong type, in the words of Go's decoder,
/// since users search for that text:
/// `json: cannot unmarshal string into Go struct field Deployment.spec.replicas of type int32`.
fn decode_error_message(
    kind: &str,
    object: &Value,
    shape: Option<&'static Struct>,
    error: &serde_json::Error,
) -> String {
    match shape.and_then(|shape| shape::wrong_type(object, shape)) {
        Some(wrong) => wrong.message(kind),
        None => error.to_string(),
    }
}
