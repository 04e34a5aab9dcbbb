//! Patches objects: JSON patch, merge patch and strategic merge patch. Server-side apply
//! is in `apply.rs`.
//!
//! A patch with another `metadata.uid` gets status 409, where Kubernetes answers 422.

use axum::body::Body;
use http::{HeaderMap, StatusCode};
use serde_json::Value;
use skiff_api::catalogue::{FieldValidation, duplicate_field, duplicate_fields, unknown_field};
use skiff_api::patch::{PatchError, apply_json, apply_merge, apply_strategic, operations};
use skiff_api::shape::Struct;

use super::create::set_namespace;
use super::update::part_of;
use crate::error::{ApiError, invalid_field};
use crate::registry::decode::{BodyType, check_name};
use crate::registry::{Call, Registry, Reply, body, managed};
use crate::stored::object;

const JSON: &str = "application/json-patch+json";
const MERGE: &str = "application/merge-patch+json";
const STRATEGIC: &str = "application/strategic-merge-patch+json";
pub(crate) const APPLY: &str = "application/apply-patch+yaml";

/// Fields of an operation in a JSON patch.
const OPERATION: [&str; 4] = ["from", "op", "path", "value"];

/// Number of reported unknown fields of these, as upstream.
const MAX_REPORTED: usize = 100;

pub(crate) enum Patch {
    Json(Value),
    Merge(Value),
    Strategic(Value),
}

impl Registry {
    /// PATCH of an object, or of a subresource with the same type, such as `status`.
    pub(crate) async fn patch(&self, call: &Call, body: Body) -> Result<Reply, ApiError> {
        let bytes = body::read(body).await?;
        if managed::is_apply(call) {
            return self.apply(call, &bytes).await;
        }
        let patch = PatchRequest::read(call, BodyType::Of(call.resource), &bytes)?;
        let mut warnings = Vec::new();
        let make = |old: &Value, _: &_| {
            // Patch the object as the client would read it.
            let shown = object::view(call.resource, object::full(call.stored, old)?);
            patch.apply_to(call, shown, &mut warnings)
        };
        let bytes = self.replace(call, &call.info.name, part_of(call), make).await?;
        Ok(Reply { code: StatusCode::OK, bytes, warnings })
    }
}

/// The patch of a request.
pub(crate) struct PatchRequest {
    patch: Patch,
    of: BodyType,
    /// Repeated and unknown fields of the patch itself.
    problems: Vec<String>,
}

impl PatchRequest {
    pub(crate) fn read(call: &Call, of: BodyType, bytes: &[u8]) -> Result<Self, ApiError> {
        let reader = if of.is_custom() { skiff_json::read } else { skiff_json::read_raw };
        let patch = Patch::parse(&call.headers, bytes, reader)?;
        let problems = match call.options.field_validation.0 {
            FieldValidation::Ignore => Vec::new(),
            FieldValidation::Warn | FieldValidation::Strict => patch.problems(bytes),
        };
        Ok(Self { patch, of, problems })
    }

    /// Patches an object, checks the result like the body of an update, and converts it to the
    /// stored version.
    pub(crate) fn apply_to(
        &self,
        call: &Call,
        shown: Value,
        warnings: &mut Vec<String>,
    ) -> Result<Value, ApiError> {
        let based_on = object::meta(&shown, "resourceVersion").to_owned();
        let mut new = self.patch.apply(shown, self.of.shape())?;
        // The patch has a resourceVersion of its own only if the value changed. Otherwise
        // it applies to any version.
        if object::meta(&new, "resourceVersion") == based_on {
            object::meta_mut(&mut new)?.insert("resourceVersion".into(), "".into());
        }
        let validation = call.options.field_validation.0;
        let patched = match validation {
            FieldValidation::Strict => new.to_string(),
            _ => String::new(),
        };
        let invalid = |why: String| invalid_patch(&patched, &why);
        match (&self.patch, self.of) {
            // Clients send a whole workload as the patch of its Scale.
            (Patch::Strategic(_), _) | (_, BodyType::Own { .. }) => self.of.name_type(&mut new),
            _ => self.of.expect_type(&mut new).map_err(|error| invalid(error.message))?,
        }
        let unknown = self.of.decode(&mut new).map_err(invalid)?;
        let unknown = unknown.iter().map(|path| unknown_field(path));
        let of_fields = self.problems.iter().cloned().chain(unknown).collect();
        // This runs again after a conflict.
        warnings.clear();
        body::check_problems(
            validation,
            || body::Problems { of_yaml: Vec::new(), of_fields },
            warnings,
        )
        .map_err(|why| invalid(format!("strict decoding error: {why}")))?;
        check_name(call, &new)?;
        set_namespace(call, &mut new)?;
        Ok(new)
    }
}

/// Refuses a patch of an unknown type, before options that depend on the type.
pub(crate) fn check_type(call: &Call) -> Result<(), ApiError> {
    let known = [JSON, MERGE, STRATEGIC, APPLY];
    if call.info.verb == "patch" && !known.contains(&body::media_type(&call.headers).as_str()) {
        return Err(ApiError::unsupported_media_type(&known));
    }
    Ok(())
}

impl Patch {
    /// Parses a patch by its content type.
    pub(crate) fn parse(
        headers: &HeaderMap,
        bytes: &[u8],
        reader: body::Reader,
    ) -> Result<Self, ApiError> {
        let media = body::media_type(headers);
        let object = |value: Value| match value {
            Value::Object(_) => Ok(value),
            _ => Err(ApiError::bad_request("the patch is not an object")),
        };
        match media.as_str() {
            JSON => {
                let value = body::parse_json_with(bytes, reader)?;
                operations(&value).map_err(refused)?;
                Ok(Self::Json(value))
            }
            MERGE => Ok(Self::Merge(object(body::parse_json_with(bytes, reader)?)?)),
            STRATEGIC => match body::parse_json(bytes)? {
                Value::Null => Ok(Self::Strategic(serde_json::json!({}))),
                patch => Ok(Self::Strategic(object(patch)?)),
            },
            _ => Err(ApiError::unsupported_media_type(&[JSON, MERGE, STRATEGIC, APPLY])),
        }
    }

    /// Messages about duplicate and unknown fields of the patch, parsed from `bytes`.
    fn problems(&self, bytes: &[u8]) -> Vec<String> {
        let repeated = duplicate_fields(bytes);
        match self {
            Self::Json(operations) => {
                let at = |(nth, operation): (usize, &Value)| {
                    let fields = operation.as_object().into_iter().flat_map(|map| map.keys());
                    let unknown = fields.filter(|field| !OPERATION.contains(&field.as_str()));
                    unknown.map(|field| unknown_field(&format!("[{nth}].{field}"))).collect()
                };
                let operations = operations.as_array().into_iter().flatten().enumerate();
                let unknown = operations.flat_map(|operation| -> Vec<String> { at(operation) });
                let repeated = repeated.iter().map(|path| duplicate_field(path));
                repeated
                    .chain(unknown.take(MAX_REPORTED))
                    .map(|problem| format!("json patch {problem}"))
                    .collect()
            }
            Self::Merge(_) | Self::Strategic(_) => {
                repeated.iter().map(|path| duplicate_field(path)).collect()
            }
        }
    }

    /// Applies the patch. `shape` is the target's type, which has the merge keys of lists.
    pub(crate) fn apply(
        &self,
        mut target: Value,
        shape: Option<&'static Struct>,
    ) -> Result<Value, ApiError> {
        match self {
            Self::Json(operations) => apply_json(&mut target, operations).map_err(refused)?,
            Self::Merge(patch) => apply_merge(&mut target, patch),
            Self::Strategic(patch) => {
                let shape =
                    shape.ok_or_else(|| ApiError::unsupported_media_type(&[JSON, MERGE, APPLY]))?;
                apply_strategic(&mut target, patch, shape).map_err(refused)?;
            }
        }
        Ok(target)
    }
}

/// The error for a patch that cannot be applied.
fn refused(error: PatchError) -> ApiError {
    match error {
        PatchError::Malformed(why) => ApiError::bad_request(why),
        PatchError::Unprocessable(why) | PatchError::TestFailed(why) => {
            let message =
                format!("the server rejected our request due to an error in our request: {why}");
            ApiError::new(StatusCode::UNPROCESSABLE_ENTITY, "Invalid", message)
        }
        PatchError::TooLarge(why) => {
            ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, "RequestEntityTooLarge", why)
        }
    }
}

fn invalid_patch(patched: &str, why: &str) -> ApiError {
    ApiError::invalid("", "", "", vec![invalid_field("patch", patched.into(), why)])
}

#[cfg(test)]
mod tests {
    use skiff_api::patch::MAX_OPERATIONS;

    use super::*;

    #[test]
    fn patches_are_parsed_by_content_type() {
        let parse = |media: &str, body: &str| {
            let mut headers = HeaderMap::new();
            headers.insert(http::header::CONTENT_TYPE, media.parse().unwrap());
            Patch::parse(&headers, body.as_bytes(), skiff_json::read)
                .map(|_| ())
                .map_err(|err| err.code.as_u16())
        };
        let cases = [
            (JSON, "[]", Ok(())),
            (JSON, "{}", Err(400)),
            (MERGE, "{}", Ok(())),
            (MERGE, "[]", Err(400)),
            (MERGE, "{", Err(400)),
            (STRATEGIC, "{}", Ok(())),
            ("application/json", "{}", Err(415)),
        ];
        for (media, body, expected) in cases {
            assert_eq!(parse(media, body), expected, "{media} {body}");
        }
        let many = format!("[{}]", vec!["{}"; MAX_OPERATIONS + 1].join(","));
        assert_eq!(parse(JSON, &many), Err(413));
    }
}
