//! The error for an object that cannot be decoded as its kind.

use serde_json::Value;

use crate::shape::{self, InvalidQuantity, InvalidTime, Struct, WrongType};

/// The reason why an object cannot be decoded. Where Kubernetes reports the same mistake, the
/// message has Kubernetes' wording.
#[derive(Debug, thiserror::Error)]
pub enum DecodeError {
    /// A field has a value of the wrong type. The message has the words of Go's JSON decoder,
    /// because users search for that text.
    #[error(
        "json: cannot unmarshal {got} into Go struct field {owner}.{path} of type {wanted}",
        got = .field.got,
        path = .field.path,
        wanted = .field.wanted
    )]
    WrongType {
        /// The kind, or the path of the object that contains the field.
        owner: String,
        /// The field and its types.
        field: WrongType,
    },
    /// A timestamp is malformed.
    #[error(transparent)]
    Time(#[from] InvalidTime),
    /// A quantity is malformed.
    #[error(transparent)]
    Quantity(#[from] InvalidQuantity),
    /// The kind's Rust type rejects the object for another reason.
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    /// The value for a built-in kind is not a JSON object.
    #[error("cannot decode the JSON value, because it is not an object")]
    NotAnObject,
    /// The value for a custom kind is not a JSON object.
    #[error("the custom resource is not a JSON object")]
    CustomResourceNotAnObject,
    /// The `apiVersion` or `kind` of an embedded resource is not a string.
    #[error("{path}: Invalid value: {value}: must be a string")]
    NotAString {
        /// The path of the field.
        path: String,
        /// The field's value.
        value: Value,
    },
    /// [`super::Outline::decode_for_ingress`] has no decoder for the kind.
    #[error("cannot decode an object of kind {kind}, because an Ingress cannot refer to this kind")]
    UnrelatedToIngress {
        /// The object's kind.
        kind: &'static str,
    },
}

impl DecodeError {
    /// Explains why a Rust type has rejected `object` with `error`. Serde's error has no path, so
    /// this function uses `shape` to find the field that has the wrong type.
    pub(crate) fn explain(
        error: serde_json::Error,
        owner: &str,
        object: &Value,
        shape: Option<&'static Struct>,
    ) -> Self {
        match shape.and_then(|shape| shape::wrong_type(object, shape)) {
            Some(field) => Self::WrongType { owner: owner.to_owned(), field },
            None => Self::Json(error),
        }
    }
}
