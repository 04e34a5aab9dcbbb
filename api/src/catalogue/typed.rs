//! Implements the trait `Behaviour` for nearly all built-in kinds, by combining a Rust type from
//! `k8s-openapi` with a few hook functions.
//!
//! Callers pass objects as JSON values. The hooks receive the objects as the Rust type `T`, so that
//! the compiler checks the field names. Each step of a write decodes the object again, because the
//! API server and admission edit the JSON between the steps.

use std::marker::PhantomData;

use k8s_openapi::Metadata;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use skiff_codec::{decode, encode, schemas};

use super::prepare::{self, Rules};
use super::{Behaviour, Column, DecodeError, FieldError, FieldReason, Part, strategy};
use crate::field::Errors;
use crate::kinds::disabled;
use crate::shape::{self, Shape, Struct};
use crate::table::{self, Printer};
use crate::untyped::Place as _;
use crate::validation::meta::{check_update, validate_finalizer_domains, validate_new_metadata};
use crate::validation::{self, MetaRules, names, ratchet};

/// A function that validates an update. Its arguments are the new object, the old object, and the
/// part of the object that the request writes.
pub type ValidateUpdate<T> = fn(&T, &T, Part) -> Vec<FieldError>;

/// A function that can decide about an update without the kind's usual validation. It has the same
/// arguments as [`ValidateUpdate`], but gets the objects as JSON. It returns the errors, or `None`
/// if the usual validation must run.
type PrecheckUpdate = fn(&Value, &Value, Part) -> Option<Vec<FieldError>>;

/// The validation rules that are specific to one kind. The common rules for `metadata` are checked
/// first.
pub(crate) trait Validate: Metadata<Ty = ObjectMeta> {
    /// Says whether objects of this kind are namespaced, and which format their names must have.
    const META: MetaRules = MetaRules::namespaced(names::subdomain_name);

    /// Validates a new object, and adds each violation to `errors`.
    fn validate(errors: &mut Errors, object: &Self);

    /// Validates an update. By default, this applies the rules for a new object. Most kinds add
    /// checks for immutable fields and for their status.
    fn validate_update(errors: &mut Errors, new: &Self, _old: &Self, _part: Part) {
        Self::validate(errors, new);
    }

    /// Returns all validation errors of a new object.
    fn errors_of_create(&self) -> Vec<FieldError> {
        self.collect_errors(Errors::new())
    }

    /// Validates a new object, including its metadata, with the given error collector. Returns all
    /// errors.
    fn collect_errors(&self, mut errors: Errors) -> Vec<FieldError> {
        validate_new_metadata(&mut errors, self.metadata(), Self::META);
        validate_finalizer_domains(&mut errors, self.metadata(), Self::GROUP, Self::KIND);
        Self::validate(&mut errors, self);
        errors.into_vec()
    }

    /// Returns all validation errors of the update from `old` to this object.
    fn errors_of_update(&self, old: &Self, part: Part) -> Vec<FieldError> {
        check_update(self.metadata(), old.metadata(), |errors| {
            validate_finalizer_domains(errors, self.metadata(), Self::GROUP, Self::KIND);
            Self::validate_update(errors, self, old, part);
        })
    }
}

/// The hooks and settings that implement [`Behaviour`] for a kind with the Rust type `T`.
pub struct Typed<T> {
    /// Sets the defaults of missing fields.
    pub default: Option<fn(&mut T)>,
    /// The hook that validates a new object.
    pub validate: Option<fn(&T) -> Vec<FieldError>>,
    /// The function that validates an update. Its arguments are the new object, the old object, and
    /// a [`Part`]. The part says whether the request writes the main resource or a subresource.
    pub validate_update: Option<ValidateUpdate<T>>,
    /// The hook that runs before `validate_update`, and can replace it. Unlike `validate_update`,
    /// it can reject an update that changes nothing, and it need not decode the whole object.
    pub precheck_update: Option<PrecheckUpdate>,
    /// The hook that sets those fields of a new object that depend on other fields, such as the
    /// name and the UID.
    pub prepare: Option<fn(&mut T)>,
    /// The function that computes the initial status of a new object, and returns it as JSON. The
    /// function `prepare` could also set the status. But the whole object would then have to be
    /// converted from `T` back to JSON.
    pub status: Option<fn(T) -> Value>,
    /// The rules that say which fields a create or an update can write.
    pub rules: Rules,
    /// The columns and rows that `kubectl get` shows for this kind.
    pub printer: &'static Printer,
    /// The fields that a field selector may use, as paths such as `spec.nodeName`.
    pub selectable: &'static [&'static str],
    /// Ties this struct to the Rust type `T`. The field stores no data.
    pub of: PhantomData<fn() -> T>,
}

impl<T> Typed<T> {
    /// The behaviour of a kind without hooks. Such a kind has no defaults and no validation rules
    /// of its own, and `kubectl get` shows only the name and the age.
    pub const PLAIN: Typed<T> = Typed {
        default: None,
        validate: None,
        validate_update: None,
        precheck_update: None,
        prepare: None,
        status: None,
        rules: Rules::PLAIN,
        printer: &table::NAME_AND_AGE,
        selectable: &[],
        of: PhantomData,
    };

    /// Returns the behaviour of a kind whose creates and updates are checked by its implementation
    /// of [`Validate`]. All other settings have the default values from [`Self::PLAIN`].
    pub(crate) const fn with_validation() -> Self
    where
        T: Validate,
    {
        Typed {
            validate: Some(T::errors_of_create),
            validate_update: Some(T::errors_of_update),
            ..Self::PLAIN
        }
    }
}

impl<T> Behaviour for Typed<T>
where
    T: k8s_openapi::Resource + Serialize + DeserializeOwned,
{
    fn normalize(&self, object: &mut Value) -> Result<Vec<String>, DecodeError> {
        normalize_by_round_trip(T::KIND, self.shape(), object, |object| {
            encode(&decode::<T>(object)?)
        })
    }

    fn default(&self, object: &mut Value) {
        modify_json_as_rust_type(object, self.default);
        // The kind's defaulting function may have set a field to an empty value. Kubernetes omits
        // many empty values from its JSON, so convert the object to that canonical form again.
        if let Some(shape) = self.shape().filter(|_| self.default.is_some()) {
            // Ignore the error for a malformed quantity, because validation reports it.
            let _ = shape::canonicalize(object, shape);
        }
    }

    fn prepare_create(&self, object: &mut Value) {
        disabled::drop_fields_of_disabled_features(T::KIND, object, None);
        prepare::create(object, &self.rules);
        strategy::prepare_create((T::GROUP, T::KIND), object);
        modify_json_as_rust_type(object, self.prepare);
        if let Some(status) = self.status
            && let Ok(typed) = decode(object)
        {
            object.put(&["status"], status(typed));
            // Admission may have left null values, so convert the object to canonical form. Ignore
            // the error for a malformed quantity, because validation reports it.
            let _ = self.shape().map(|shape| shape::canonicalize(object, shape));
        }
    }

    fn prepare_update(&self, object: &mut Value, old: &Value, part: Part) {
        disabled::drop_fields_of_disabled_features(T::KIND, object, Some(old));
        prepare::update(object, old, part, &self.rules, self.shape());
        strategy::prepare_update((T::GROUP, T::KIND), object, old, part);
    }

    fn restrict(&self, config: &mut Value, part: Part) {
        prepare::remove_unwritable_fields(config, part, &self.rules);
    }

    fn validate_create(&self, object: &Value) -> Vec<FieldError> {
        let Some(validate) = self.validate else { return validate_metadata_only(object) };
        match decode_for_validation::<T>(object) {
            Ok(typed) => validate(&typed),
            Err(error) => vec![error],
        }
    }

    fn validate_update(&self, object: &Value, old: &Value, part: Part) -> Vec<FieldError> {
        if let Some(precheck) = self.precheck_update
            && let Some(errors) = precheck(object, old, part)
        {
            return errors;
        }
        let Some(validate) = self.validate_update else {
            return validate_metadata_update(object, old);
        };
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

/// Implements [`Behaviour::normalize`]. This function is not generic, so that it is compiled only
/// once for all kinds. `round_trip` decodes the object into the kind's Rust type and encodes it
/// again.
fn normalize_by_round_trip(
    kind: &str,
    shape: Option<&'static Struct>,
    object: &mut Value,
    round_trip: fn(&Value) -> serde_json::Result<Value>,
) -> Result<Vec<String>, DecodeError> {
    let mut read = round_trip(object);
    if read.is_err() && shape.is_some_and(|shape| shape::repair(object, Shape::Struct(shape))) {
        read = round_trip(object);
    }
    let read = read.map_err(|error| DecodeError::explain(error, kind, object, shape))?;
    let unknown = match shape {
        Some(shape) => shape::find_unknown_fields_and_check_timestamps(object, shape)?,
        None => Vec::new(),
    };
    *object = read;
    if let Some(shape) = shape {
        shape::canonicalize(object, shape)?;
    }
    Ok(unknown)
}

/// Returns the JSON schema of a built-in type for [`Behaviour::schema`]. `shape` describes the
/// type's fields. If `shape` is `None`, the result is `null`.
pub(crate) fn schema_of(shape: Option<&Struct>) -> Value {
    shape.map_or(Value::Null, |shape| schemas::root(&shape.full_name()))
}

/// The outcome of validating an object. `Ok` contains the validation errors. `Err` means that the
/// object could not be decoded into its Rust type.
type ValidationResult = Result<Vec<FieldError>, FieldError>;

/// Implements [`Behaviour::validate_update`]. This function is not generic, so that it is compiled
/// only once for all kinds. `rules` takes the new object and then the old object.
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
    // The stored object may have been written before a default or a rule existed. So apply the
    // defaults to both objects, and report only the errors that the update adds.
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

/// Validates the metadata of a new object whose kind has no validation rules of its own.
pub(crate) fn validate_metadata_only(object: &Value) -> Vec<FieldError> {
    match decode_for_validation::<ObjectMeta>(&object["metadata"]) {
        Ok(meta) => {
            // The API server has already set the namespace of a namespaced object, or removed it
            // from a cluster-scoped object. So the object's metadata shows whether its kind is
            // namespaced.
            let rules =
                MetaRules { namespaced: meta.namespace.is_some(), name: names::subdomain_name };
            validation::generic_create(&meta, rules)
        }
        Err(error) => vec![error],
    }
}

pub(crate) fn validate_metadata_update(object: &Value, old: &Value) -> Vec<FieldError> {
    // Unchanged metadata needs no check, because errors that the stored object already has are not
    // reported.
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

/// Lets the function `hook` change a JSON object as the Rust type `T`. The object is decoded into
/// `T`, passed to `hook`, and encoded again. An object that cannot be decoded is left unchanged,
/// and validation reports it later.
pub(super) fn modify_json_as_rust_type<T: Serialize + DeserializeOwned>(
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

/// Returns the value of the object's `field` as text, for matching a field selector. `field` is a
/// path such as `spec.nodeName`.
fn selectable_field_value(object: &Value, field: &str) -> String {
    let path = match field {
        // A few names in field selectors are not the real path of the field, so translate them. For
        // an Event, the name `source` means `source.component`, or `reportingComponent` if
        // `source.component` is empty.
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
        // A missing field has the zero value of its type: `false`, `0` or an empty string.
        _ => match field {
            "spec.hostNetwork" | "spec.unschedulable" => "false".to_owned(),
            "status.replicas" | "status.successful" => "0".to_owned(),
            _ => String::new(),
        },
    }
}
