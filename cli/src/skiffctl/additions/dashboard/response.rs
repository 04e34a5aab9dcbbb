//! Builds the responses that `skiffctl dashboard` itself sends to the browser.

use http::{HeaderValue, Response, StatusCode, header};
use kube::client::Body;

/// A response that explains a failure in plain text.
pub(super) fn error(status: StatusCode, reason: &str) -> Response<Body> {
    with_text(status, "text/plain; charset=utf-8", format!("{reason}\n"))
}

pub(super) fn json(value: &serde_json::Value) -> Response<Body> {
    with_text(StatusCode::OK, "application/json", value.to_string())
}

fn with_text(status: StatusCode, media_type: &'static str, text: String) -> Response<Body> {
    let mut response = Response::new(text.into_bytes().into());
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(media_type));
    response
}
