//! Defines the trait for the code that is specific to each kind. The API server calls that code
//! through this trait.

use serde_json::Value;

use super::DecodeError;
use crate::custom;
use crate::field::FieldError;
use crate::managed::FieldTypes;
use crate::table::Column;

/// The part of an object that a request writes: the main resource or a subresource. Some rules
/// depend on the part.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Part {
    /// The request writes the main resource. The object keeps its old `status`.
    Main,
    /// The request writes the `status` subresource. The rest of the object keeps its old values.
    Status,
    /// The request writes another subresource that edits the object. The string is the
    /// subresource's name, such as `ephemeralcontainers`, `resize` or `binding`.
    Other(&'static str),
}

/// The functions that decode, default, validate and print the objects of one kind. All of these
/// functions are pure.
pub trait Behaviour: Send + Sync {
    /// Checks `object` against the kind's type, and removes the fields that the kind does not have.
    ///
    /// Returns the paths of the removed fields, such as `spec.replcias`. The caller decides whether
    /// to ignore them, warn about them or reject the request. If a field has the wrong type, the
    /// result is an error that contains the field's path.
    fn normalize(&self, object: &mut Value) -> Result<Vec<String>, DecodeError>;

    /// Fills in the default value for each field that `object` does not set.
    fn default(&self, object: &mut Value);

    /// Prepares a new object: removes the client's `status` and sets
    /// `metadata.generation`.
    fn prepare_create(&self, object: &mut Value);

    /// Prepares `object` to replace the stored object `old`. `part` says whether the request writes
    /// the main resource or a subresource, such as `status`.
    ///
    /// Fields that such a request must not change are copied from `old`. If the desired state has
    /// changed, `metadata.generation` is incremented.
    fn prepare_update(&self, object: &mut Value, old: &Value, part: Part);

    /// Prepares `config`, the object that a client sends for a server-side apply. `part` says
    /// whether the request writes the main resource or a subresource, such as `status`.
    ///
    /// Fields that such a request must not write are removed, so that the field manager does not
    /// become their owner.
    fn restrict(&self, config: &mut Value, part: Part);

    /// Updates an object when its deletion begins. `now` is the current time in RFC 3339 format.
    fn prepare_delete(&self, _object: &mut Value, _now: &str) {}

    /// Validates a new object, and returns all errors.
    fn validate_create(&self, object: &Value) -> Vec<FieldError>;

    /// Validates an update from `old` to `object`, and returns all errors.
    fn validate_update(&self, object: &Value, old: &Value, part: Part) -> Vec<FieldError>;

    /// The columns that `kubectl get` shows for this kind. They follow the printers of Kubernetes.
    fn columns(&self) -> Vec<Column>;

    /// Returns the cells of the object's row in `kubectl get`. `now` is used to compute ages.
    fn row(&self, object: &Value, now: jiff::Timestamp) -> Vec<Value>;

    /// Returns the value of `field` in the object, for matching a field selector. Returns `None` if
    /// field selectors cannot use this field of the kind. The caller handles `metadata.name` and
    /// `metadata.namespace`.
    fn selectable(&self, object: &Value, field: &str) -> Option<String>;

    /// Returns the description of the kind's fields, including how patches merge them.
    fn shape(&self) -> Option<&'static crate::shape::Struct>;

    /// Returns the types of the kind's fields, which are needed to track `managedFields`. Returns
    /// `None` if the kind has no type information.
    fn field_types(&self) -> Option<FieldTypes> {
        self.shape().map(FieldTypes::BuiltIn)
    }

    /// Returns the CRD's description of a custom kind, or `None` for a built-in kind.
    fn custom(&self) -> Option<custom::Kind> {
        None
    }

    /// Returns the kind's JSON schema as `k8s-openapi` generates it, including the schemas that it
    /// refers to.
    fn schema(&self) -> Value;
}
