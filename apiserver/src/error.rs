//! API errors: handlers return an [`ApiError`], which becomes a Kubernetes
//! `Status` with an HTTP code.
//!
//! The messages are exactly the same as in Kubernetes, because clients and scripts search for them.
//! Clients must not see details such as file paths or the store's internals. So the code that
//! creates an `internal` error logs these details, and leaves them out of the message.

use std::borrow::Cow;

use axum::body::Body;
use http::{HeaderValue, Response, StatusCode, header};
use serde::{Serialize, Serializer};
use serde_json::{Map, Value, json};
use skiff_api::catalogue::{FieldError, FieldReason};
use skiff_api::messages::{IS_INVALID, NOT_FOUND};
use skiff_api::untyped::Place as _;
use skiff_store::StoreError;

/// The error of an API request that was rejected or has failed. The client receives the error as a
/// Kubernetes `Status`.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
#[error("{message}")]
pub struct ApiError {
    /// The HTTP status code of the response.
    pub code: StatusCode,
    /// Machine-readable reason, such as `NotFound`.
    pub reason: &'static str,
    /// Text for the client.
    pub message: String,
    /// The name of the affected object, which is sent as `details.name`.
    pub name: String,
    /// The API group of the affected object, which is sent as `details.group`.
    pub group: String,
    /// The value of `details.kind`. It is the object's kind in an `Invalid` error, and the resource
    /// (such as `pods`) in other errors.
    pub kind: String,
    /// The individual problems, such as invalid fields, which are sent as `details.causes`.
    pub causes: Vec<Cause>,
    /// How long the client should wait before a retry. The value is sent as
    /// `details.retryAfterSeconds` and in the `Retry-After` header.
    pub retry_after_seconds: Option<u32>,
    /// A token that lets the client continue an expired paginated list. The result may be
    /// inconsistent. The token is sent as `metadata.continue`.
    pub continue_token: String,
    /// Whether an admission webhook or a conversion webhook caused this error. If the server
    /// retried the failed operation, it would call that webhook again.
    pub(crate) by_webhook: bool,
    /// The complete `Status` that a webhook wrote, if any. The client then receives this `Status`
    /// instead of one that is built from the other fields.
    pub(crate) status: Option<Box<Value>>,
}

/// A response extension that marks an error of this API server itself. Such an error was not
/// forwarded from a pod or node.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ErrorResponseFromApiServer;

/// Serializes a `Status` as Kubernetes does, with the same order of keys and a final newline,
/// because some clients compare the exact text.
pub(crate) fn serialize_status(status: &Value) -> String {
    match serde_json::to_string(&StatusJsonInKubernetesKeyOrder(status, 0)) {
        Ok(text) => text + "\n",
        Err(_) => status.to_string(),
    }
}

/// Kubernetes' order of JSON keys at each nesting depth. The first list is for the `Status` itself,
/// the second for its `details`, and the third for each entry of `causes`.
pub(crate) const KEY_ORDER_BY_DEPTH: [&[&str]; 3] = [
    &["kind", "apiVersion", "metadata", "status", "message", "reason", "details", "code"],
    &["name", "group", "kind", "uid", "causes", "retryAfterSeconds"],
    &["reason", "message", "field"],
];

/// A JSON value inside a `Status`, with its nesting depth. Serializing this wrapper writes the keys
/// in the same order as Kubernetes.
struct StatusJsonInKubernetesKeyOrder<'a>(&'a Value, usize);

impl Serialize for StatusJsonInKubernetesKeyOrder<'_> {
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

/// Returns `resource.group`, such as `deployments.apps`. For the core group, whose name is empty,
/// returns only the resource.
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

    /// Creates the error for a request that a webhook rejected with a complete `Status`.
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

    /// Creates a 404 error for a missing object, with a message such as `pods "x" not found`.
    pub fn not_found(group: &str, resource: &str, name: &str) -> Self {
        let message = format!("{} {name:?} {NOT_FOUND}", group_qualified_name(resource, group));
        Self::new(StatusCode::NOT_FOUND, "NotFound", message)
            .with_object_details(group, resource, name)
    }

    /// Creates a 404 error for a URL path that does not refer to any resource of this server.
    pub(crate) fn no_such_resource() -> Self {
        Self::new(
            StatusCode::NOT_FOUND,
            "NotFound",
            "the server could not find the requested resource",
        )
    }

    /// Creates a 409 error for a new object whose name is already in use.
    pub(crate) fn already_exists(group: &str, resource: &str, name: &str) -> Self {
        let message = format!("{} {name:?} already exists", group_qualified_name(resource, group));
        Self::new(StatusCode::CONFLICT, "AlreadyExists", message)
            .with_object_details(group, resource, name)
    }

    /// Creates a 409 error for an object that is not in the state that the request expects.
    pub fn conflict(group: &str, resource: &str, name: &str, why: &str) -> Self {
        let message = format!(
            "Operation cannot be fulfilled on {} {name:?}: {why}",
            group_qualified_name(resource, group)
        );
        Self::new(StatusCode::CONFLICT, "Conflict", message)
            .with_object_details(group, resource, name)
    }

    /// Creates a 409 error for a write whose `resourceVersion` is stale, because the object was
    /// modified in the meantime.
    pub fn modified(group: &str, resource: &str, name: &str) -> Self {
        let why = "the object has been modified; please apply your changes to the latest version \
                   and try again";
        Self::conflict(group, resource, name, why)
    }

    /// Creates a 422 error that lists all validation errors of an object.
    pub fn invalid(group: &str, kind: &str, name: &str, errors: Vec<FieldError>) -> Self {
        let causes: Vec<Cause> = errors
            .iter()
            .map(|error| Cause {
                reason: status_cause_reason(error.reason),
                message: message_without_field_path(error),
                field: error.field.clone(),
            })
            .collect();
        // Like Kubernetes, list each distinct error only once in the message.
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

    /// Creates a 400 Bad Request error.
    pub fn bad_request(message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, "BadRequest", message)
    }

    /// Creates a 403 error, with a message such as `pods "x" is forbidden: WHY`.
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

    /// Creates a 401 error for a request that could not be authenticated.
    pub(crate) fn unauthorized() -> Self {
        Self::new(StatusCode::UNAUTHORIZED, "Unauthorized", "Unauthorized")
    }

    /// Creates a 410 error, which tells the client that the requested revision is no longer
    /// available.
    pub fn expired(message: impl Into<String>) -> Self {
        Self::new(StatusCode::GONE, "Expired", message)
    }

    /// Creates a 410 error for a watch or list whose requested revision is too old. The store no
    /// longer keeps that revision.
    pub(crate) fn too_old(wanted: u64, oldest: u64) -> Self {
        Self::expired(format!("too old resource version: {wanted} ({oldest})"))
    }

    /// Creates a 405 error for an HTTP method that the resource does not support.
    pub(crate) fn method_not_allowed() -> Self {
        Self::new(
            StatusCode::METHOD_NOT_ALLOWED,
            "MethodNotAllowed",
            "the server does not allow this method on the requested resource",
        )
    }

    /// Creates a 415 error for a request body in an unsupported format. `accepted` lists the
    /// supported media types.
    pub(crate) fn unsupported_media_type(accepted: &[&str]) -> Self {
        let message = format!(
            "the body of the request was in an unknown format - accepted media types include: {}",
            accepted.join(", ")
        );
        Self::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, "UnsupportedMediaType", message)
    }

    /// Creates a 406 error for a client that requests an unsupported response format. `accepted`
    /// lists the supported media types.
    pub(crate) fn not_acceptable(accepted: &[&str]) -> Self {
        let message =
            format!("only the following media types are accepted: {}", accepted.join(", "));
        Self::new(StatusCode::NOT_ACCEPTABLE, "NotAcceptable", message)
    }

    /// Creates a 413 error for a request body that is larger than `limit` bytes.
    pub fn too_large(limit: usize) -> Self {
        let message = format!("Request entity too large: limit is {limit}");
        Self::new(StatusCode::PAYLOAD_TOO_LARGE, "RequestEntityTooLarge", message)
    }

    /// Creates a 429 Too Many Requests error, which tells the client to try again after `seconds`.
    pub fn too_many(message: impl Into<String>, seconds: u32) -> Self {
        let mut error = Self::new(StatusCode::TOO_MANY_REQUESTS, "TooManyRequests", message);
        error.retry_after_seconds = Some(seconds);
        error
    }

    /// Creates a 500 error. The client sees `cause`, so `cause` must not contain internal details.
    pub fn internal(cause: impl Into<String>) -> Self {
        let cause = cause.into();
        let message = format!("Internal error occurred: {cause}");
        let mut error = Self::new(StatusCode::INTERNAL_SERVER_ERROR, "InternalError", message);
        error.causes = vec![Cause { reason: "", message: cause, field: String::new() }];
        error
    }

    /// Returns the error's message. If the error was created by [`Self::internal`], the prefix
    /// "Internal error occurred" is left out.
    pub(crate) fn internal_cause(&self) -> &str {
        match self.causes.first() {
            Some(cause) if self.reason == "InternalError" => &cause.message,
            _ => &self.message,
        }
    }

    /// Creates a 504 error for a request that timed out.
    pub fn timeout(message: impl AsRef<str>) -> Self {
        let message = format!("Timeout: {}", message.as_ref());
        Self::new(StatusCode::GATEWAY_TIMEOUT, "Timeout", message)
    }

    /// Creates a 503 Service Unavailable error, which tells the client to try again after one
    /// second.
    pub fn unavailable(message: impl Into<String>) -> Self {
        let mut error = Self::new(StatusCode::SERVICE_UNAVAILABLE, "ServiceUnavailable", message);
        error.retry_after_seconds = Some(1);
        error
    }

    /// Creates a 502 Bad Gateway error. It means that the API server called another component, such
    /// as a node's agent, and that the call failed.
    pub(crate) fn bad_gateway(message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_GATEWAY, "InternalError", message)
    }

    /// Returns the error as a Kubernetes `Status` object in JSON.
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

    /// Converts the error into an HTTP response whose body is the `Status`.
    pub fn into_response(self) -> Response<Body> {
        let mut response = Response::new(Body::from(serialize_status(&self.to_value())));
        *response.status_mut() = self.code;
        response.extensions_mut().insert(ErrorResponseFromApiServer);
        let headers = response.headers_mut();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
        if let Some(seconds) = self.retry_after_seconds {
            headers.insert(header::RETRY_AFTER, HeaderValue::from(seconds));
        }
        response
    }
}

impl axum::response::IntoResponse for ApiError {
    fn into_response(self) -> Response<Body> {
        ApiError::into_response(self)
    }
}

/// Creates a 500 error with the text of `cause`. This function is a shorthand for use with
/// `map_err`.
pub(crate) fn internal(cause: impl ToString) -> ApiError {
    ApiError::internal(cause.to_string())
}

/// Creates an `Invalid value` validation error for one field.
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
    /// Converts an error of the store into the default error for the client.
    ///
    /// Write conflicts normally do not reach this function. The code that writes an object (the
    /// `registry` module) converts them itself, because an `AlreadyExists` or `Conflict` error must
    /// name the object.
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
                tracing::warn!(why, "a request failed because the store is unavailable");
                let mut error = Self::timeout("the store has no quorum, try again");
                // A node that receives the reason `NoQuorum` switches to another master.
                error.causes = vec![Cause {
                    reason: "NoQuorum",
                    message: "another master may have a quorum".to_owned(),
                    field: String::new(),
                }];
                error
            }
            StoreError::Closed | StoreError::Removed => {
                Self::unavailable("apiserver is shutting down")
            }
            StoreError::Deposed { term } => {
                tracing::warn!(term, "refused a write because this master is no longer the leader");
                Self::unavailable("this master is no longer the leader")
            }
            StoreError::Membership(why) => Self::bad_request(why),
            StoreError::MembershipBusy(why) => Self::unavailable(format!("{why}; try again")),
            StoreError::EtcdFull(why) => Self::new(
                StatusCode::INSUFFICIENT_STORAGE,
                "InsufficientStorage",
                format!("{why}; compact and defragment etcd, then run `etcdctl alarm disarm`"),
            ),
            StoreError::EtcdRefused(why) => Self::internal(why),
            StoreError::Invalid(why) => {
                tracing::error!(why, "the store refused a transaction");
                Self::internal("the write was refused by the store")
            }
            StoreError::Disk(skiff_store::DiskError { description: why, .. })
            | StoreError::Damaged(why)
            | StoreError::Locked(why) => {
                tracing::error!(why, "the store's disk failed");
                Self::internal("the store failed")
            }
            StoreError::Conflict { key, .. } => {
                tracing::warn!(
                    %key,
                    "a write conflict in the store was not handled by the request's handler"
                );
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

/// Returns the message of a validation error without the field's path, like `ErrorBody` in
/// Kubernetes.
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
    let value: Cow<'_, str> = match error.shown_value() {
        Some(value) => format!(": {value}").into(),
        None => "".into(),
    };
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
