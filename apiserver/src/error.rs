//! API errors: handlers return an [`ApiError`], which becomes a Kubernetes
//! `Status` with an HTTP code.
//!
//! Messages are exactly upstream's, because clients and scripts match on them.
//! Details that a client must not see (paths, store internals) are logged where an
//! `internal` error is created, and are not part of its message.

use std::borrow::Cow;

use axum::body::Body;
use http::{HeaderValue, Response, StatusCode, header};
use serde::{Serialize, Serializer};
use serde_json::{Map, Value, json};
use skiff_api::catalogue::{FieldError, FieldReason};
use skiff_api::messages::{IS_INVALID, NOT_FOUND};
use skiff_api::untyped::Place as _;
use skiff_store::StoreError;

/// A request that was refused or failed.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
#[error("{message}")]
pub struct ApiError {
    /// HTTP code.
    pub code: StatusCode,
    /// Machine-readable reason, such as `NotFound`.
    pub reason: &'static str,
    /// Text for the client.
    pub message: String,
    /// `details.name`
    pub name: String,
    /// `details.group`
    pub group: String,
    /// `details.kind`: the resource, for `Invalid` the kind.
    pub kind: String,
    /// `details.causes`
    pub causes: Vec<Cause>,
    /// `details.retryAfterSeconds` and the `Retry-After` header.
    pub retry_after_seconds: Option<u32>,
    /// `metadata.continue`: continues an expired list inconsistently.
    pub continue_token: String,
    /// Whether a webhook caused the error. Another attempt would call it again.
    pub(crate) by_webhook: bool,
    /// The whole `Status` if a webhook wrote it, instead of the fields above.
    pub(crate) status: Option<Box<Value>>,
}

/// Extension of responses that are errors of this server, not forwarded from a pod
/// or node.
#[derive(Debug, Clone, Copy)]
pub(crate) struct GeneratedByApiServer;

/// Serializes a `Status` with the keys in upstream's order and a final newline,
/// because some clients compare the text.
pub(crate) fn serialize_status(status: &Value) -> String {
    match serde_json::to_string(&OrderedStatusPart(status, 0)) {
        Ok(text) => text + "\n",
        Err(_) => status.to_string(),
    }
}

/// The keys of a `Status`, of its `details`, and of each of their `causes`.
const KEY_ORDER_BY_DEPTH: [&[&str]; 3] = [
    &["kind", "apiVersion", "metadata", "status", "message", "reason", "details", "code"],
    &["name", "group", "kind", "uid", "causes", "retryAfterSeconds"],
    &["reason", "message", "field"],
];

/// A part of a `Status`, and its depth in it.
struct OrderedStatusPart<'a>(&'a Value, usize);

impl Serialize for OrderedStatusPart<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let &Self(value, depth) = self;
        match value {
            Value::Array(items) => {
                serializer.collect_seq(items.iter().map(|item| Self(item, depth)))
            }
            Value::Object(map) => {
                let keys = KEY_ORDER_BY_DEPTH.get(depth).copied().unwrap_or_default();
                let known_fields = keys.iter().filter_map(|key| map.get_key_value(*key));
                let other_fields = map.iter().filter(|(key, _)| !keys.contains(&key.as_str()));
                let fields = known_fields
                    .chain(other_fields)
                    .map(|(key, value)| (key, Self(value, depth + 1)));
                serializer.collect_map(fields)
            }
            other => other.serialize(serializer),
        }
    }
}

/// One entry of `details.causes`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cause {
    /// Machine-readable reason, such as `FieldValueRequired`.
    pub reason: &'static str,
    /// Text for the client.
    pub message: String,
    /// Path of the field; may be empty.
    pub field: String,
}

/// `resource.group`, or the resource alone in the core group.
fn group_qualified_name(resource: &str, group: &str) -> String {
    if group.is_empty() { resource.to_owned() } else { format!("{resource}.{group}") }
}

impl ApiError {
    /// An error with a code, a reason and a message.
    pub fn new(code: StatusCode, reason: &'static str, message: impl Into<String>) -> Self {
        Self {
            code,
            reason,
            message: message.into(),
            name: String::new(),
            group: String::new(),
            kind: String::new(),
            causes: Vec::new(),
            retry_after_seconds: None,
            continue_token: String::new(),
            by_webhook: false,
            status: None,
        }
    }

    /// A refusal by a webhook with a complete `Status`.
    pub(crate) fn from_webhook_status(status: Value) -> Self {
        let code = status["code"].as_u64().and_then(|code| u16::try_from(code).ok());
        let code = code.and_then(|code| StatusCode::from_u16(code).ok());
        let message = status["message"].as_str().unwrap_or_default();
        let mut error = Self::new(code.unwrap_or(StatusCode::BAD_REQUEST), "", message);
        error.status = Some(Box::new(status));
        error.caused_by_webhook()
    }

    /// Marks the error as caused by a webhook.
    pub(crate) fn caused_by_webhook(mut self) -> Self {
        self.by_webhook = true;
        self
    }

    fn with_object_details(mut self, group: &str, kind: &str, name: &str) -> Self {
        self.group = group.to_owned();
        self.kind = kind.to_owned();
        self.name = name.to_owned();
        self
    }

    /// 404: `pods "x" not found`.
    pub fn not_found(group: &str, resource: &str, name: &str) -> Self {
        let message = format!("{} {name:?} {NOT_FOUND}", group_qualified_name(resource, group));
        Self::new(StatusCode::NOT_FOUND, "NotFound", message)
            .with_object_details(group, resource, name)
    }

    /// 404 for a path that names no resource the server has.
    pub fn no_such_resource() -> Self {
        Self::new(
            StatusCode::NOT_FOUND,
            "NotFound",
            "the server could not find the requested resource",
        )
    }

    /// 409: the name is taken.
    pub fn already_exists(group: &str, resource: &str, name: &str) -> Self {
        let message = format!("{} {name:?} already exists", group_qualified_name(resource, group));
        Self::new(StatusCode::CONFLICT, "AlreadyExists", message)
            .with_object_details(group, resource, name)
    }

    /// 409: the object is not as the request expected it.
    pub fn conflict(group: &str, resource: &str, name: &str, why: &str) -> Self {
        let message = format!(
            "Operation cannot be fulfilled on {} {name:?}: {why}",
            group_qualified_name(resource, group)
        );
        Self::new(StatusCode::CONFLICT, "Conflict", message)
            .with_object_details(group, resource, name)
    }

    /// 409 for a stale `resourceVersion`.
    pub fn modified(group: &str, resource: &str, name: &str) -> Self {
        let why = "the object has been modified; please apply your changes to the latest version \
                   and try again";
        Self::conflict(group, resource, name, why)
    }

    /// 422 with all validation errors.
    pub fn invalid(group: &str, kind: &str, name: &str, errors: Vec<FieldError>) -> Self {
        let causes: Vec<Cause> = errors
            .iter()
            .map(|error| Cause {
                reason: status_cause_reason(error.reason),
                message: message_without_field_path(error),
                field: error.field.clone(),
            })
            .collect();
        // Upstream's aggregate drops repeats.
        let mut texts: Vec<String> = Vec::new();
        for cause in &causes {
            let text = format!("{}: {}", cause.field, cause.message);
            if !texts.contains(&text) {
                texts.push(text);
            }
        }
        let text = match texts.as_slice() {
            [single] => single.clone(),
            many => format!("[{}]", many.join(", ")),
        };
        let message =
            format!("{} {name:?} {IS_INVALID}: {text}", group_qualified_name(kind, group));
        let mut error = Self::new(StatusCode::UNPROCESSABLE_ENTITY, "Invalid", message)
            .with_object_details(group, kind, name);
        error.causes = causes;
        error
    }

    /// 400.
    pub fn bad_request(message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, "BadRequest", message)
    }

    /// 403: `pods "x" is forbidden: WHY`.
    pub fn forbidden(group: &str, resource: &str, name: &str, why: &str) -> Self {
        let subject = group_qualified_name(resource, group);
        let message = match (subject.is_empty(), name.is_empty()) {
            (true, _) => format!("forbidden: {why}"),
            (false, true) => format!("{subject} is forbidden: {why}"),
            (false, false) => format!("{subject} {name:?} is forbidden: {why}"),
        };
        Self::new(StatusCode::FORBIDDEN, "Forbidden", message)
            .with_object_details(group, resource, name)
    }

    /// 401.
    pub fn unauthorized() -> Self {
        Self::new(StatusCode::UNAUTHORIZED, "Unauthorized", "Unauthorized")
    }

    /// 410: the requested revision is no longer available.
    pub fn expired(message: impl Into<String>) -> Self {
        Self::new(StatusCode::GONE, "Expired", message)
    }

    /// 410 for a watch or list that starts before the history window.
    pub fn too_old(wanted: u64, oldest: u64) -> Self {
        Self::expired(format!("too old resource version: {wanted} ({oldest})"))
    }

    /// 405.
    pub fn method_not_allowed() -> Self {
        Self::new(
            StatusCode::METHOD_NOT_ALLOWED,
            "MethodNotAllowed",
            "the server does not allow this method on the requested resource",
        )
    }

    /// 415; `accepted` are the supported media types.
    pub fn unsupported_media_type(accepted: &[&str]) -> Self {
        let message = format!(
            "the body of the request was in an unknown format - accepted media types include: {}",
            accepted.join(", ")
        );
        Self::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, "UnsupportedMediaType", message)
    }

    /// 406; `accepted` are the supported media types.
    pub fn not_acceptable(accepted: &[&str]) -> Self {
        let message =
            format!("only the following media types are accepted: {}", accepted.join(", "));
        Self::new(StatusCode::NOT_ACCEPTABLE, "NotAcceptable", message)
    }

    /// 413 for a body above `limit` bytes.
    pub fn too_large(limit: usize) -> Self {
        let message = format!("Request entity too large: limit is {limit}");
        Self::new(StatusCode::PAYLOAD_TOO_LARGE, "RequestEntityTooLarge", message)
    }

    /// 429: try again in `seconds`.
    pub fn too_many(message: impl Into<String>, seconds: u32) -> Self {
        let mut error = Self::new(StatusCode::TOO_MANY_REQUESTS, "TooManyRequests", message);
        error.retry_after_seconds = Some(seconds);
        error
    }

    /// 500. The client sees `cause`, so it must not contain internal details.
    pub fn internal(cause: impl Into<String>) -> Self {
        let cause = cause.into();
        let message = format!("Internal error occurred: {cause}");
        let mut error = Self::new(StatusCode::INTERNAL_SERVER_ERROR, "InternalError", message);
        error.causes = vec![Cause { reason: "", message: cause, field: String::new() }];
        error
    }

    /// The cause that was given to [`Self::internal`]; the message of any other error.
    pub(crate) fn internal_cause(&self) -> &str {
        match self.causes.first() {
            Some(cause) if self.reason == "InternalError" => &cause.message,
            _ => &self.message,
        }
    }

    /// 504.
    pub fn timeout(message: impl AsRef<str>) -> Self {
        let message = format!("Timeout: {}", message.as_ref());
        Self::new(StatusCode::GATEWAY_TIMEOUT, "Timeout", message)
    }

    /// 503.
    pub fn unavailable(message: impl Into<String>) -> Self {
        let mut error = Self::new(StatusCode::SERVICE_UNAVAILABLE, "ServiceUnavailable", message);
        error.retry_after_seconds = Some(1);
        error
    }

    /// 502: an error of something behind the server, such as an agent.
    pub fn bad_gateway(message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_GATEWAY, "InternalError", message)
    }

    /// The `Status` object.
    pub fn to_value(&self) -> Value {
        if let Some(status) = &self.status {
            return Value::clone(status);
        }
        let mut details = Map::new();
        let mut put = |key: &str, value: Value| {
            details.insert(key.to_owned(), value);
        };
        for (key, text) in [("name", &self.name), ("group", &self.group), ("kind", &self.kind)] {
            if !text.is_empty() {
                put(key, json!(text));
            }
        }
        if !self.causes.is_empty() {
            let causes = self.causes.iter().map(Cause::to_value).collect();
            put("causes", Value::Array(causes));
        }
        if let Some(seconds) = self.retry_after_seconds {
            put("retryAfterSeconds", json!(seconds));
        }
        let mut status = json!({
            "kind": "Status",
            "apiVersion": "v1",
            "metadata": {},
            "status": "Failure",
            "message": self.message,
            "reason": self.reason,
            "code": self.code.as_u16(),
        });
        if !self.continue_token.is_empty() {
            status.put(&["metadata", "continue"], json!(self.continue_token));
        }
        if !details.is_empty() {
            status.put(&["details"], Value::Object(details));
        }
        status
    }

    /// The HTTP response.
    pub fn into_response(self) -> Response<Body> {
        let mut response = Response::new(Body::from(serialize_status(&self.to_value())));
        *response.status_mut() = self.code;
        response.extensions_mut().insert(GeneratedByApiServer);
        let headers = response.headers_mut();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
        if let Some(seconds) = self.retry_after_seconds {
            headers.insert(header::RETRY_AFTER, HeaderValue::from(seconds));
        }
        response
    }
}

/// An internal error with the text of `cause`, for `map_err`.
pub(crate) fn internal(cause: impl ToString) -> ApiError {
    ApiError::internal(cause.to_string())
}

/// An `Invalid value` error about one field.
pub(crate) fn invalid_field(field: &str, value: Value, detail: &str) -> FieldError {
    let field = field.to_owned();
    let detail = detail.to_owned();
    FieldError { field, reason: FieldReason::Invalid, value, detail }
}

impl Cause {
    fn to_value(&self) -> Value {
        let mut cause = Map::new();
        for (key, text) in
            [("reason", self.reason), ("message", self.message.as_str()), ("field", &self.field)]
        {
            if !text.is_empty() {
                cause.insert(key.to_owned(), json!(text));
            }
        }
        Value::Object(cause)
    }
}

impl From<StoreError> for ApiError {
    /// Converts store errors that handlers do not treat themselves. The registry
    /// turns conflicts into `AlreadyExists` or `Conflict`, because it knows the
    /// object.
    fn from(error: StoreError) -> Self {
        match error {
            StoreError::Compacted { wanted, oldest } => Self::too_old(wanted.0, oldest.0),
            StoreError::Future { wanted, newest } => {
                let mut error = Self::timeout(format!(
                    "Too large resource version: {wanted}, current: {newest}"
                ));
                error.retry_after_seconds = Some(1);
                error.causes = vec![Cause {
                    reason: "ResourceVersionTooLarge",
                    message: "Too large resource version".to_owned(),
                    field: String::new(),
                }];
                error
            }
            StoreError::Unavailable(why) => {
                tracing::warn!(why, "store unavailable");
                let mut error = Self::timeout("the store has no quorum, try again");
                // Nodes switch to another master on this reason.
                error.causes = vec![Cause {
                    reason: "NoQuorum",
                    message: "another master may have one".to_owned(),
                    field: String::new(),
                }];
                error
            }
            StoreError::Closed | StoreError::Removed => {
                Self::unavailable("apiserver is shutting down")
            }
            StoreError::Deposed { term } => {
                tracing::warn!(term, "refused a write of a leader that leads no more");
                Self::unavailable("this master leads no more")
            }
            StoreError::Membership(why) => Self::bad_request(why),
            StoreError::MembershipBusy(why) => Self::unavailable(format!("{why}; try again")),
            StoreError::Invalid(ref why) if error.is_etcd_full() => Self::new(
                StatusCode::INSUFFICIENT_STORAGE,
                "InsufficientStorage",
                format!("{why}; compact and defragment etcd, then run `etcdctl alarm disarm`"),
            ),
            StoreError::Invalid(ref why) if error.is_refused_by_etcd() => Self::internal(why),
            StoreError::Invalid(why) => {
                tracing::error!(why, "the store refused a transaction");
                Self::internal("the write was refused by the store")
            }
            StoreError::Disk(why) | StoreError::Damaged(why) | StoreError::Locked(why) => {
                tracing::error!(why, "the store's disk failed");
                Self::internal("the store failed")
            }
            StoreError::Conflict { key, .. } => {
                tracing::warn!(%key, "conflict that no handler expected");
                Self::new(
                    StatusCode::CONFLICT,
                    "Conflict",
                    "the object has been modified; please apply your changes to the latest \
                     version and try again",
                )
            }
        }
    }
}

fn status_cause_reason(reason: FieldReason) -> &'static str {
    match reason {
        FieldReason::Required => "FieldValueRequired",
        FieldReason::Invalid => "FieldValueInvalid",
        FieldReason::NotFound => "FieldValueNotFound",
        FieldReason::Duplicate => "FieldValueDuplicate",
        FieldReason::NotSupported => "FieldValueNotSupported",
        FieldReason::Forbidden => "FieldValueForbidden",
        FieldReason::TooLong => "FieldValueTooLong",
        FieldReason::TooMany => "FieldValueTooMany",
        FieldReason::TypeInvalid => "FieldValueTypeInvalid",
    }
}

/// The message without the field path, as upstream's `ErrorBody`.
fn message_without_field_path(error: &FieldError) -> String {
    let title = match error.reason {
        FieldReason::Required => "Required value",
        FieldReason::Invalid | FieldReason::TypeInvalid => "Invalid value",
        FieldReason::NotFound => "Not found",
        FieldReason::Duplicate => "Duplicate value",
        FieldReason::NotSupported => "Unsupported value",
        FieldReason::Forbidden => "Forbidden",
        FieldReason::TooLong => "Too long",
        FieldReason::TooMany => "Too many",
    };
    let shows_value = !matches!(
        error.reason,
        FieldReason::Required | FieldReason::Forbidden | FieldReason::TooLong
    );
    let value: Cow<'_, str> =
        if shows_value { format!(": {}", error.value).into() } else { "".into() };
    let detail: Cow<'_, str> =
        if error.detail.is_empty() { "".into() } else { format!(": {}", error.detail).into() };
    format!("{title}{value}{detail}")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn field_error(field: &str, reason: FieldReason, value: Value, detail: &str) -> FieldError {
        FieldError { field: field.to_owned(), reason, value, detail: detail.to_owned() }
    }

    #[test]
    fn messages_are_upstreams_wording() {
        let required = field_error("spec.selector", FieldReason::Required, Value::Null, "");
        let invalid =
            field_error("spec.replicas", FieldReason::Invalid, json!(-1), "must be positive");
        let forbidden = field_error("spec", FieldReason::Forbidden, json!("x"), "may not change");
        #[rustfmt::skip]
        let cases = [
            (ApiError::not_found("", "pods", "a"), 404, "NotFound", "pods \"a\" not found"),
            (ApiError::not_found("apps", "deployments", "a"), 404, "NotFound", "deployments.apps \"a\" not found"),
            (ApiError::already_exists("", "pods", "a"), 409, "AlreadyExists", "pods \"a\" already exists"),
            (ApiError::modified("", "pods", "a"), 409, "Conflict", "Operation cannot be fulfilled on pods \"a\": the object has been modified; please apply your changes to the latest version and try again"),
            (ApiError::invalid("apps", "Deployment", "a", vec![required.clone()]), 422, "Invalid", "Deployment.apps \"a\" is invalid: spec.selector: Required value"),
            (ApiError::invalid("", "Pod", "a", vec![required, invalid, forbidden]), 422, "Invalid", "Pod \"a\" is invalid: [spec.selector: Required value, spec.replicas: Invalid value: -1: must be positive, spec: Forbidden: may not change]"),
            (ApiError::invalid("", "Pod", "a", vec![field_error("spec.x", FieldReason::Invalid, Value::Null, "why")]), 422, "Invalid", "Pod \"a\" is invalid: spec.x: Invalid value: null: why"),
            (ApiError::forbidden("", "pods", "", "no"), 403, "Forbidden", "pods is forbidden: no"),
            (ApiError::forbidden("", "", "", "User \"u\" cannot get path \"/x\""), 403, "Forbidden", "forbidden: User \"u\" cannot get path \"/x\""),
            (ApiError::too_old(3, 9), 410, "Expired", "too old resource version: 3 (9)"),
            (ApiError::internal("x"), 500, "InternalError", "Internal error occurred: x"),
            (ApiError::timeout("x"), 504, "Timeout", "Timeout: x"),
        ];
        for (error, code, reason, message) in cases {
            let status = error.to_value();
            assert_eq!(status["code"], code);
            assert_eq!(status["reason"], reason);
            assert_eq!(status["message"], message);
            assert_eq!(status["status"], "Failure");
        }
    }

    #[test]
    fn serialized_status_equals_upstreams() {
        let mut error = ApiError::already_exists("apps", "deployments", "a");
        error.causes = vec![Cause { reason: "R", message: "m".into(), field: "f".into() }];
        let expected = concat!(
            r#"{"kind":"Status","apiVersion":"v1","metadata":{},"status":"Failure","#,
            r#""message":"deployments.apps \"a\" already exists","reason":"AlreadyExists","#,
            r#""details":{"name":"a","group":"apps","kind":"deployments","#,
            r#""causes":[{"reason":"R","message":"m","field":"f"}]},"code":409}"#,
            "\n"
        );
        assert_eq!(serialize_status(&error.to_value()), expected);
    }

    #[test]
    fn details_have_causes_and_retry_after() {
        let error =
            field_error("spec.a", FieldReason::NotSupported, json!("x"), "supported values: \"y\"");
        let status = ApiError::invalid("", "Pod", "p", vec![error]).to_value();
        let cause = &status["details"]["causes"][0];
        assert_eq!(cause["reason"], "FieldValueNotSupported");
        assert_eq!(cause["field"], "spec.a");
        assert_eq!(cause["message"], "Unsupported value: \"x\": supported values: \"y\"");
        let response = ApiError::too_many("slow down", 2).into_response();
        assert_eq!(response.headers()["retry-after"], "2");
    }
}
