//! Decodes the object that a request carries. Request bodies and patched objects go through the
//! same checks of type, fields, name and namespace. This applies to both resources and
//! subresources.

use k8s_openapi::api::{authentication::v1::TokenRequest, autoscaling::v1::Scale};
use k8s_openapi::api::{core::v1::Binding, policy::v1::Eviction};
use serde_json::Value;
use skiff_api::catalogue::{Behaviour, DecodeError, Resource, Typed};
use skiff_api::shape::Struct;
use skiff_api::untyped::Place as _;

use super::verbs::create::set_namespace;
use super::{ObjectRegistry, ResourceCall, body, managed};
use crate::error::ApiError;
use crate::stored::object;

/// The type of object that the body of a request must contain.
#[derive(Clone, Copy)]
pub(crate) enum BodyType {
    /// The body has the kind of the resource in the request's path.
    Resource(&'static Resource),
    /// The body has a type that belongs to a subresource, such as `Scale`. The API versions in
    /// `older` are accepted too, because they have the same fields.
    Subresource {
        kind: &'static str,
        api_version: &'static str,
        older: &'static [&'static str],
        behaviour: &'static dyn Behaviour,
    },
}

pub(super) const BINDING: BodyType = BodyType::Subresource {
    kind: "Binding",
    api_version: "v1",
    older: &[],
    behaviour: &Typed::<Binding>::PLAIN,
};

pub(super) const EVICTION: BodyType = BodyType::Subresource {
    kind: "Eviction",
    api_version: "policy/v1",
    older: &["policy/v1beta1"],
    behaviour: &Typed::<Eviction>::PLAIN,
};

pub(super) const SCALE: BodyType = BodyType::Subresource {
    kind: "Scale",
    api_version: "autoscaling/v1",
    older: &["apps/v1beta1", "apps/v1beta2", "extensions/v1beta1"],
    behaviour: &Typed::<Scale>::PLAIN,
};

pub(super) const TOKEN_REQUEST: BodyType = BodyType::Subresource {
    kind: "TokenRequest",
    api_version: "authentication.k8s.io/v1",
    older: &[],
    behaviour: &Typed::<TokenRequest>::PLAIN,
};

/// The reason why the fields of an object do not fit its type.
#[derive(Debug, thiserror::Error)]
pub(super) enum InvalidFields {
    /// A Secret or ConfigMap contains plain text where base64 is required.
    #[error("illegal base64 data in {field}[{key:?}]; encode it, or move it to {plain_text_field}")]
    PlainText { field: &'static str, key: String, plain_text_field: &'static str },
    #[error(transparent)]
    Other(#[from] DecodeError),
}

impl ObjectRegistry {
    /// Decodes a request body that must have the kind of the resource in the request's path.
    pub(super) fn decode_body(
        &self,
        call: &ResourceCall,
        bytes: &[u8],
        warnings: &mut Vec<String>,
    ) -> Result<Value, ApiError> {
        BodyType::Resource(call.resource).decode_body(call, bytes, warnings)
    }
}

impl BodyType {
    /// Decodes a request body as this type, adds the resulting warnings to the call, and sets the
    /// object's namespace from the request's path.
    pub(super) fn parse_request_body(
        self,
        call: &ResourceCall,
        bytes: &[u8],
    ) -> Result<Value, ApiError> {
        let mut warnings = Vec::new();
        let mut object = self.decode_body(call, bytes, &mut warnings)?;
        call.record_warnings(warnings);
        set_namespace(call, &mut object)?;
        Ok(object)
    }

    /// Decodes a request body as this type. Unknown and duplicate fields are handled as the
    /// request's `fieldValidation` option specifies.
    fn decode_body(
        self,
        call: &ResourceCall,
        bytes: &[u8],
        warnings: &mut Vec<String>,
    ) -> Result<Value, ApiError> {
        let reader = if self.is_custom_resource() {
            skiff_text::json::read
        } else {
            skiff_text::json::read_typed
        };
        let body::ParsedBody { value: mut object, source } =
            body::parse_with_reader(&call.headers, bytes, reader)?;
        self.check_and_set_type(&mut object)?;
        let unknown =
            self.decode(&mut object).map_err(|why| self.decoding_error(&why.to_string()))?;
        let validation = call.options.field_validation.0;
        body::apply_field_validation(validation, || source.find_field_problems(&unknown), warnings)
            .map_err(|why| self.decoding_error(&format!("strict decoding error: {why}")))?;
        if call.info.verb == "update" {
            check_name_matches_path(call, &object)?;
        }
        Ok(object)
    }

    /// Checks the fields of `object` against this body type. Rewrites the object in its stored form
    /// and its stored API version. Returns the paths of the object's unknown fields.
    pub(super) fn decode(self, object: &mut Value) -> Result<Vec<String>, InvalidFields> {
        let managed_fields = managed::take_managed_fields(object);
        let unknown = match self {
            Self::Resource(resource) => resource
                .decode(object)
                .map_err(|error| find_plain_text(resource, object).unwrap_or(error.into()))?,
            Self::Subresource { behaviour, .. } => {
                self.set_api_version_and_kind(object);
                behaviour.normalize(object)?
            }
        };
        managed::put_managed_fields(object, managed_fields);
        Ok(unknown)
    }

    pub(super) fn field_schema(self) -> Option<&'static Struct> {
        match self {
            Self::Resource(resource) => resource.behaviour.shape(),
            Self::Subresource { behaviour, .. } => behaviour.shape(),
        }
    }

    pub(super) fn is_custom_resource(self) -> bool {
        matches!(self, Self::Resource(resource) if resource.behaviour.custom().is_some())
    }

    /// Checks that an object's `apiVersion` and `kind` match this type, and then sets both fields.
    /// Only objects of built-in types may omit these fields.
    pub(super) fn check_and_set_type(self, object: &mut Value) -> Result<(), ApiError> {
        if !object.is_object() && !object.is_null() {
            return Err(ApiError::bad_request(
                "couldn't get version/kind; json parse error: json: cannot unmarshal into Go \
                 value of type struct",
            ));
        }
        let type_field = |field: &str| match &object[field] {
            Value::String(text) if !text.is_empty() => Ok(Some(text.as_str())),
            Value::String(_) | Value::Null if !self.is_custom_resource() => Ok(None),
            _ => Err(self.decoding_error(&format!("{field} is missing or not a string"))),
        };
        let (expected, kind) = self.api_version_and_kind();
        if let Some(version) = type_field("apiVersion")?.filter(|version| *version != expected)
            && !matches!(self, Self::Subresource { older, .. } if older.contains(&version))
        {
            return Err(ApiError::bad_request(format!(
                "the API version in the data ({version}) does not match the expected API version \
                 ({expected})"
            )));
        }
        if let Some(given) = type_field("kind")?.filter(|given| *given != kind) {
            let why = format!("no kind {given:?} is registered for this resource");
            return Err(self.decoding_error_for_kind(given, &why));
        }
        self.set_api_version_and_kind(object);
        Ok(())
    }

    /// Sets the object's `apiVersion` and `kind` to those of this type.
    pub(super) fn set_api_version_and_kind(self, object: &mut Value) {
        let (api_version, kind) = self.api_version_and_kind();
        object.put(&["apiVersion"], api_version);
        object.put(&["kind"], kind);
    }

    fn api_version_and_kind(self) -> (String, &'static str) {
        match self {
            Self::Resource(resource) => (resource.api_version(), resource.kind),
            Self::Subresource { api_version, kind, .. } => (api_version.to_owned(), kind),
        }
    }

    fn decoding_error(self, why: &str) -> ApiError {
        self.decoding_error_for_kind(self.api_version_and_kind().1, why)
    }

    fn decoding_error_for_kind(self, given: &str, why: &str) -> ApiError {
        let (api_version, kind) = self.api_version_and_kind();
        let version = api_version.rsplit('/').next().unwrap_or_default();
        ApiError::bad_request(format!(
            "{given} in version {version:?} cannot be handled as a {kind}: {why}"
        ))
    }
}

/// Returns an error if a Secret or ConfigMap contains plain text where base64 is required.
fn find_plain_text(resource: &Resource, object: &Value) -> Option<InvalidFields> {
    let (field, plain_text_field) = match (resource.group, resource.kind) {
        ("", "Secret") => ("data", "stringData"),
        ("", "ConfigMap") => ("binaryData", "data"),
        _ => return None,
    };
    let is_plain = |value: &Value| value.is_string() && skiff_text::json::bytes(value).is_none();
    let (key, _) = object[field].as_object()?.iter().find(|(_, value)| is_plain(value))?;
    Some(InvalidFields::PlainText { field, key: key.clone(), plain_text_field })
}

/// Checks that the object's name equals the name in the request's path.
pub(super) fn check_name_matches_path(call: &ResourceCall, object: &Value) -> Result<(), ApiError> {
    let name = &call.info.name;
    let message = match object::meta(object, "name") {
        given if given == name => return Ok(()),
        "" => format!(
            "the name of the object ({name} based on URL) was undeterminable: name must be provided"
        ),
        given => {
            format!("the name of the object ({given}) does not match the name on the URL ({name})")
        }
    };
    Err(ApiError::bad_request(message))
}
