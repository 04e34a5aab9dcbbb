//! Helpers that all request handlers use to build their responses.

use axum::body::Body;
use http::{HeaderMap, HeaderValue, Response, StatusCode, header};
use serde::Serialize;

use crate::error::{ApiError, internal};

pub(crate) fn json_response(code: StatusCode, body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    *response.status_mut() = code;
    let media = HeaderValue::from_static("application/json");
    response.headers_mut().insert(header::CONTENT_TYPE, media);
    response
}

/// Builds a response with status 200 whose body is `value`, encoded as JSON.
pub(crate) fn ok_json_response(value: &impl Serialize) -> Result<Response<Body>, ApiError> {
    let text = serde_json::to_vec(value).map_err(internal)?;
    Ok(json_response(StatusCode::OK, Body::from(text)))
}

/// Adds a `Warning` header with code 299 for each of the first 100 warnings. kubectl shows these
/// warnings to the user.
pub(crate) fn add_warning_headers(headers: &mut HeaderMap, warnings: &[String]) {
    for warning in warnings.iter().take(100) {
        let escaped = warning.replace('\\', "\\\\").replace('"', "\\\"");
        if let Ok(value) = HeaderValue::from_str(&format!("299 - \"{escaped}\"")) {
            headers.append(header::WARNING, value);
        }
    }
}
