//! Patches objects with a JSON patch, a merge patch or a strategic merge patch. Server-side apply
//! is in `apply.rs`.
//!
//! A patch that changes `metadata.uid` fails with status 409, whereas Kubernetes responds with 422.

use axum::body::Body;
use http::{HeaderMap, StatusCode};
use serde_json::Value;
use skiff_api::catalogue::{FieldValidation, duplicate_field, duplicate_fields, unknown_field};
use skiff_api::patch::{PatchError, apply_json, apply_merge, apply_strategic, operations};
use skiff_api::shape::Struct;

use super::create::set_namespace;
use super::update::object_part_written_by_request;
use crate::error::{ApiError, invalid_field};
use crate::registry::decode::{BodyType, check_name_matches_path};
use crate::registry::{ObjectRegistry, ResourceCall, WriteReply, body, managed};
use crate::stored::object;

const JSON_PATCH: &str = "application/json-patch+json";
const MERGE_PATCH: &str = "application/merge-patch+json";
const STRATEGIC_MERGE_PATCH: &str = "application/strategic-merge-patch+json";
pub(crate) const APPLY_PATCH: &str = "application/apply-patch+yaml";

/// The fields that an operation in a JSON patch may have.
const OPERATION_FIELDS: [&str; 4] = ["from", "op", "path", "value"];

/// The maximum number of unknown fields that are reported for the operations of one JSON patch.
/// Kubernetes has the same limit.
const MAX_REPORTED_FIELDS: usize = 100;

pub(crate) enum Patch {
    Json(Value),
    Merge(Value),
    Strategic(Value),
}

impl ObjectRegistry {
    /// Handles a PATCH of an object, or of a subresource that has the object's type, such as
    /// `status`.
    pub(crate) async fn patch(
        &self,
        call: &ResourceCall,
        body: Body,
    ) -> Result<WriteReply, ApiError> {
        let bytes = body::read(body).await?;
        if managed::is_server_side_apply(call) {
            return self.apply(call, &bytes).await;
        }
        let patch = PatchRequest::from_body(call, BodyType::Resource(call.resource), &bytes)?;
        let mut warnings = Vec::new();
        let make_patched = |old: &Value, _: &_| {
            // Apply the patch to the object as the client would read it, in the API version of the
            // request.
            let shown = object::convert_to_version(
                call.resource,
                object::with_empty_fields(call.stored, old)?,
            );
            patch.apply_to(call, shown, &mut warnings)
        };
        let bytes = self
            .replace(call, &call.info.name, object_part_written_by_request(call), make_patched)
            .await?;
        Ok(WriteReply { code: StatusCode::OK, bytes, warnings })
    }
}

/// The parsed patch of a PATCH request, with the type of the object that it changes.
pub(crate) struct PatchRequest {
    patch: Patch,
    body_type: BodyType,
    /// Messages about duplicate and unknown fields in the patch itself.
    problems: Vec<String>,
}

impl PatchRequest {
    pub(crate) fn from_body(
        call: &ResourceCall,
        body_type: BodyType,
        bytes: &[u8],
    ) -> Result<Self, ApiError> {
        let reader = if body_type.is_custom_resource() {
            skiff_text::json::read
        } else {
            skiff_text::json::read_raw
        };
        let patch = Patch::parse(&call.headers, bytes, reader)?;
        let problems = match call.options.field_validation.0 {
            FieldValidation::Ignore => Vec::new(),
            FieldValidation::Warn | FieldValidation::Strict => patch.find_field_problems(bytes),
        };
        Ok(Self { patch, body_type, problems })
    }

    /// Applies the patch to `shown`, which is the object in the API version of the request. Then
    /// checks the result like the body of an update, and converts it to the stored version.
    pub(crate) fn apply_to(
        &self,
        call: &ResourceCall,
        shown: Value,
        warnings: &mut Vec<String>,
    ) -> Result<Value, ApiError> {
        let original_version = object::meta(&shown, "resourceVersion").to_owned();
        let mut new = self.patch.apply(shown, self.body_type.field_schema())?;
        // If the patch did not change `resourceVersion`, it does not require a specific version.
        // Clear the field, so that the patch can be applied to any version of the object.
        if object::meta(&new, "resourceVersion") == original_version {
            object::meta_mut(&mut new)?.insert("resourceVersion".into(), "".into());
        }
        let validation = call.options.field_validation.0;
        let patched = match validation {
            FieldValidation::Strict => new.to_string(),
            _ => String::new(),
        };
        let invalid = |why: String| invalid_patch_error(&patched, &why);
        match (&self.patch, self.body_type) {
            // Set `apiVersion` and `kind` to the expected values instead of checking them. Some
            // clients send a whole workload, such as a Deployment, as the patch for its Scale.
            (Patch::Strategic(_), _) | (_, BodyType::Subresource { .. }) => {
                self.body_type.set_api_version_and_kind(&mut new)
            }
            _ => self
                .body_type
                .check_and_set_type(&mut new)
                .map_err(|error| invalid(error.message))?,
        }
        let unknown = self.body_type.decode(&mut new).map_err(|why| invalid(why.to_string()))?;
        let unknown = unknown.iter().map(|path| unknown_field(path));
        let of_fields = self.problems.iter().cloned().chain(unknown).collect();
        // This function runs again after a conflict, so discard the warnings of the previous
        // attempt.
        warnings.clear();
        body::apply_field_validation(
            validation,
            || body::FieldProblems { duplicate_yaml_keys: Vec::new(), field_messages: of_fields },
            warnings,
        )
        .map_err(|why| invalid(format!("strict decoding error: {why}")))?;
        check_name_matches_path(call, &new)?;
        set_namespace(call, &mut new)?;
        Ok(new)
    }
}

/// Rejects a PATCH request whose media type is not a known patch type. This must be checked before
/// the request's options, because the valid options depend on the patch type.
pub(crate) fn check_patch_media_type(call: &ResourceCall) -> Result<(), ApiError> {
    let known = [JSON_PATCH, MERGE_PATCH, STRATEGIC_MERGE_PATCH, APPLY_PATCH];
    if call.info.verb == "patch" && !known.contains(&body::media_type(&call.headers).as_str()) {
        return Err(ApiError::unsupported_media_type(&known));
    }
    Ok(())
}

impl Patch {
    /// Parses a patch in the format that the `Content-Type` header specifies.
    pub(crate) fn parse(
        headers: &HeaderMap,
        bytes: &[u8],
        reader: body::JsonReader,
    ) -> Result<Self, ApiError> {
        let media = body::media_type(headers);
        let require_object = |value: Value| match value {
            Value::Object(_) => Ok(value),
            _ => Err(ApiError::bad_request("the patch is not an object")),
        };
        match media.as_str() {
            JSON_PATCH => {
                let value = body::parse_json_with(bytes, reader)?;
                operations(&value).map_err(patch_error_to_api_error)?;
                Ok(Self::Json(value))
            }
            MERGE_PATCH => Ok(Self::Merge(require_object(body::parse_json_with(bytes, reader)?)?)),
            STRATEGIC_MERGE_PATCH => match body::parse_json(bytes)? {
                Value::Null => Ok(Self::Strategic(serde_json::json!({}))),
                patch => Ok(Self::Strategic(require_object(patch)?)),
            },
            _ => Err(ApiError::unsupported_media_type(&[
                JSON_PATCH,
                MERGE_PATCH,
                STRATEGIC_MERGE_PATCH,
                APPLY_PATCH,
            ])),
        }
    }

    /// Returns messages about duplicate and unknown fields in the patch. `bytes` is the patch's
    /// original text.
    fn find_field_problems(&self, bytes: &[u8]) -> Vec<String> {
        let repeated = duplicate_fields(bytes);
        match self {
            Self::Json(operations) => {
                let unknown_fields_of = |(index, operation): (usize, &Value)| -> Vec<String> {
                    let fields = operation.as_object().into_iter().flat_map(|map| map.keys());
                    let unknown =
                        fields.filter(|field| !OPERATION_FIELDS.contains(&field.as_str()));
                    unknown.map(|field| unknown_field(&format!("[{index}].{field}"))).collect()
                };
                let operations = operations.as_array().into_iter().flatten().enumerate();
                let unknown = operations.flat_map(unknown_fields_of);
                let repeated = repeated.iter().map(|path| duplicate_field(path));
                repeated
                    .chain(unknown.take(MAX_REPORTED_FIELDS))
                    .map(|problem| format!("json patch {problem}"))
                    .collect()
            }
            Self::Merge(_) | Self::Strategic(_) => {
                repeated.iter().map(|path| duplicate_field(path)).collect()
            }
        }
    }

    /// Applies the patch to `target`. `shape` describes the target's type. A strategic merge patch
    /// takes the merge keys of lists from this description.
    pub(crate) fn apply(
        &self,
        mut target: Value,
        shape: Option<&'static Struct>,
    ) -> Result<Value, ApiError> {
        match self {
            Self::Json(operations) => {
                apply_json(&mut target, operations).map_err(patch_error_to_api_error)?
            }
            Self::Merge(patch) => apply_merge(&mut target, patch),
            Self::Strategic(patch) => {
                let shape = shape.ok_or_else(|| {
                    ApiError::unsupported_media_type(&[JSON_PATCH, MERGE_PATCH, APPLY_PATCH])
                })?;
                apply_strategic(&mut target, patch, shape).map_err(patch_error_to_api_error)?;
            }
        }
        Ok(target)
    }
}

/// Converts the error of a patch that cannot be applied into the API error for the client.
fn patch_error_to_api_error(error: PatchError) -> ApiError {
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

fn invalid_patch_error(patched: &str, why: &str) -> ApiError {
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
            Patch::parse(&headers, body.as_bytes(), skiff_text::json::read)
                .map(|_| ())
                .map_err(|err| err.code.as_u16())
        };
        let cases = [
            (JSON_PATCH, "[]", Ok(())),
            (JSON_PATCH, "{}", Err(400)),
            (MERGE_PATCH, "{}", Ok(())),
            (MERGE_PATCH, "[]", Err(400)),
            (MERGE_PATCH, "{", Err(400)),
            (STRATEGIC_MERGE_PATCH, "{}", Ok(())),
            ("application/json", "{}", Err(415)),
        ];
        for (media, body, expected) in cases {
            assert_eq!(parse(media, body), expected, "{media} {body}");
        }
        let many = format!("[{}]", vec!["{}"; MAX_OPERATIONS + 1].join(","));
        assert_eq!(parse(JSON_PATCH, &many), Err(413));
    }
}
