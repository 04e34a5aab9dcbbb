//! Helpers that all request handlers use to build their responses.

use axum::body::Body;
use http::{HeaderMap, HeaderValue, Response, StatusCode, header};
use serde::Serialize;
use serde_json::Value;

use super::indent;
use super::negotiate::Encoding;
use crate::error::{self, ApiError, internal};

pub(crate) fn json_response(code: StatusCode, body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    *response.status_mut() = code;
    let media = HeaderValue::from_static("application/json");
    response.headers_mut().insert(header::CONTENT_TYPE, media);
    response
}

/// Returns `json` with a newline at its end. Kubernetes ends each JSON response in this way, so
/// that a shell's next prompt begins on a new line.
pub(crate) fn with_final_newline(json: &[u8]) -> Body {
    Body::from([json, b"\n"].concat())
}

/// Builds a response with status 200 whose body is `value`, encoded as JSON.
pub(crate) fn ok_json_response(value: &impl Serialize) -> Result<Response<Body>, ApiError> {
    let mut text = serde_json::to_vec(value).map_err(internal)?;
    text.push(b'\n');
    Ok(json_response(StatusCode::OK, Body::from(text)))
}

/// Encodes a value as JSON or YAML, and returns it as a response with status `code`.
pub(crate) fn encode_response(
    code: StatusCode,
    value: &Value,
    encoding: Encoding,
    indents_json: bool,
) -> Result<Response<Body>, ApiError> {
    let failed = |_| ApiError::internal("cannot encode the response as YAML");
    match encoding {
        Encoding::Json if indents_json => {
            Ok(json_response(code, Body::from(indent::indented(value)?)))
        }
        Encoding::Json if value["kind"] == "Status" => {
            Ok(json_response(code, Body::from(error::serialize_status(value))))
        }
        Encoding::Json => Ok(json_response(code, Body::from(value.to_string() + "\n"))),
        Encoding::Yaml => {
            let text = skiff_text::yaml::write(value).map_err(failed)?;
            let mut response = json_response(code, Body::from(text));
            let media = HeaderValue::from_static("application/yaml");
            response.headers_mut().insert(header::CONTENT_TYPE, media);
            Ok(response)
        }
    }
}

/// Adds a `Warning` header with code 299 for each of the first 100 warnings. kubectl shows these
/// warnings to the user.
pub(crate) fn add_warning_headers(headers: &mut HeaderMap, warnings: &[String]) {
    for warning in warnings.iter().take(100) {
        let escaped = warning.replace('\\', "\\\\").replace('"', "\\\"");
        if let Ok(value) = HeaderValue::from_bytes(format!("299 - \"{escaped}\"").as_bytes()) {
            headers.append(header::WARNING, value);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_warning_may_contain_any_letters() {
        let mut headers = HeaderMap::new();
        add_warning_headers(&mut headers, &["unknown field \"größe\"".to_owned()]);
        assert_eq!(
            headers[header::WARNING].as_bytes(),
            r#"299 - "unknown field \"größe\"""#.as_bytes()
        );
    }
}
