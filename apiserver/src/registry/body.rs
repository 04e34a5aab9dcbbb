//! Reads request bodies: one object in JSON, YAML or protobuf, of limited size.

use axum::body::Body;
use bytes::{Bytes, BytesMut};
use http::{HeaderMap, header};
use http_body_util::BodyExt as _;
use serde_json::Value;
use skiff_api::catalogue::{FieldValidation, field_problems, unknown_field};
use skiff_yaml::Document;

use crate::error::ApiError;
use crate::request::protobuf;

/// Greatest length of a body in bytes, as upstream.
pub(crate) const LIMIT: usize = 3 * 1024 * 1024;

/// Supported media types.
const ACCEPTED: &[&str] = &["application/json", "application/yaml", protobuf::MEDIA_TYPE];

/// Bytes that are read and discarded of a body over the limit. A client whose
/// connection closes while it sends would not see the error.
const DISCARDED: usize = 4 * LIMIT;

/// Reads a whole body up to the limit.
pub(crate) async fn read(body: Body) -> Result<Bytes, ApiError> {
    read_within(body, |_| Ok(())).await
}

/// Reads a whole body up to the limit. Calls `reserve` with the size of each piece,
/// which may refuse it.
pub(crate) async fn read_within(
    mut body: Body,
    mut reserve: impl FnMut(usize) -> Result<(), ApiError>,
) -> Result<Bytes, ApiError> {
    let mut size = 0;
    let mut first = Bytes::new();
    let mut rest = BytesMut::new();
    while let Some(frame) = body.frame().await {
        let frame =
            frame.map_err(|_| ApiError::bad_request("the request body could not be read"))?;
        let Ok(data) = frame.into_data() else { continue };
        size += data.len();
        if size > LIMIT {
            (first, rest) = (Bytes::new(), BytesMut::new());
            if size > DISCARDED {
                break;
            }
            continue;
        }
        reserve(data.len())?;
        if size == data.len() {
            // Most bodies have one piece, which is not copied.
            first = data;
        } else {
            if rest.is_empty() {
                rest.extend_from_slice(&first);
            }
            rest.extend_from_slice(&data);
        }
    }
    match size {
        _ if size > LIMIT => Err(ApiError::too_large(LIMIT)),
        _ if rest.is_empty() => Ok(first),
        _ => Ok(rest.freeze()),
    }
}

/// The media type of a body without parameters, in lower case.
pub(crate) fn media_type(headers: &HeaderMap) -> String {
    let value = headers.get(header::CONTENT_TYPE).and_then(|v| v.to_str().ok()).unwrap_or_default();
    value.split(';').next().unwrap_or_default().trim().to_ascii_lowercase()
}

/// Duplicate and unknown fields of a body, with upstream's wording and order.
pub(crate) struct Problems {
    pub(super) of_yaml: Vec<String>,
    pub(super) of_fields: Vec<String>,
}

/// The problems for which strict validation refuses a body.
#[derive(Debug, thiserror::Error)]
#[error("{}", .0.join(", "))]
pub(super) struct StrictError(Vec<String>);

/// Applies `fieldValidation` to problems of a body: ignores them, adds warnings, or
/// returns them as an error.
pub(super) fn check_problems(
    validation: FieldValidation,
    find: impl FnOnce() -> Problems,
    warnings: &mut Vec<String>,
) -> Result<(), StrictError> {
    if validation == FieldValidation::Ignore {
        return Ok(());
    }
    let Problems { of_yaml, of_fields: mut all } = find();
    if validation == FieldValidation::Warn {
        warnings.extend(of_yaml.into_iter().chain(all));
        return Ok(());
    }
    if !of_yaml.is_empty() {
        all.insert(0, format!("yaml: unmarshal errors:\n  {}", of_yaml.join("\n  ")));
    }
    if all.is_empty() { Ok(()) } else { Err(StrictError(all)) }
}

/// A parsed body, and its source for problems with its fields.
pub(crate) struct Parsed<'a> {
    pub(crate) value: Value,
    pub(crate) source: Source<'a>,
}

/// Source of a body's field problems.
pub(crate) enum Source<'a> {
    /// The text of the body.
    Json { text: &'a [u8], may_repeat_keys: bool },
    /// Messages about duplicate keys.
    Yaml(Vec<String>),
    /// Has no problems, because fields are numbered.
    Protobuf,
}

impl Source<'_> {
    /// The duplicate fields, and the `unknown` ones.
    pub(crate) fn problems(&self, unknown: &[String]) -> Problems {
        let unknown_fields = unknown.iter().map(|path| unknown_field(path));
        let (of_yaml, of_fields) = match self {
            Self::Json { may_repeat_keys: false, .. } if unknown.is_empty() => Default::default(),
            Self::Json { text, .. } => (Vec::new(), field_problems(text, unknown)),
            Self::Yaml(duplicates) => (duplicates.clone(), unknown_fields.collect()),
            Self::Protobuf => (Vec::new(), unknown_fields.collect()),
        };
        Problems { of_yaml, of_fields }
    }
}

/// One of the readers of [`skiff_json`].
pub(super) type Reader = fn(&[u8]) -> serde_json::Result<Value>;

/// Parses a body of a built-in type.
pub(crate) fn parse<'a>(headers: &HeaderMap, bytes: &'a [u8]) -> Result<Parsed<'a>, ApiError> {
    parse_with(headers, bytes, skiff_json::read_typed)
}

/// Parses a body by its content type. The default is JSON.
pub(super) fn parse_with<'a>(
    headers: &HeaderMap,
    bytes: &'a [u8],
    reader: Reader,
) -> Result<Parsed<'a>, ApiError> {
    match media_type(headers).as_str() {
        "" | "application/json" | "*/*" => {
            let value = parse_json_with(bytes, reader)?;
            let may_repeat_keys = most_keys(bytes) > count_keys(&value);
            Ok(Parsed { value, source: Source::Json { text: bytes, may_repeat_keys } })
        }
        "application/yaml" | "application/x-yaml" | "text/yaml" => {
            let Document { value, duplicates } = parse_yaml(bytes)?;
            Ok(Parsed { value, source: Source::Yaml(duplicates) })
        }
        protobuf::MEDIA_TYPE => match protobuf::decode(bytes) {
            Ok(value) => Ok(Parsed { value, source: Source::Protobuf }),
            Err(error) => Err(ApiError::bad_request(error.to_string())),
        },
        _ => Err(ApiError::unsupported_media_type(ACCEPTED)),
    }
}

/// An upper bound for the keys in a JSON text: each ends in a quote before a colon. If the parsed
/// value has as many, none is repeated, and the text needs no second reading.
fn most_keys(json: &[u8]) -> usize {
    let follows_quote = |colon: &usize| json[..*colon].trim_ascii_end().last() == Some(&b'"');
    memchr::memchr_iter(b':', json).filter(follows_quote).count()
}

fn count_keys(value: &Value) -> usize {
    match value {
        Value::Array(items) => items.iter().map(count_keys).sum(),
        Value::Object(map) => map.len() + map.values().map(count_keys).sum::<usize>(),
        _ => 0,
    }
}

/// The object in a body of any type; `None` if it is empty or invalid.
pub(crate) fn peek(headers: &HeaderMap, bytes: &[u8]) -> Option<Value> {
    match media_type(headers) {
        _ if bytes.is_empty() => None,
        patch if patch.ends_with("+json") => parse_json(bytes).ok(),
        apply if apply.ends_with("+yaml") => parse_yaml(bytes).ok().map(|document| document.value),
        _ => parse(headers, bytes).ok().map(|parsed| parsed.value),
    }
}

/// Parses JSON without a type. The parser limits the depth of nesting.
pub(crate) fn parse_json(bytes: &[u8]) -> Result<Value, ApiError> {
    parse_json_with(bytes, skiff_json::read)
}

pub(super) fn parse_json_with(bytes: &[u8], reader: Reader) -> Result<Value, ApiError> {
    reader(bytes).map_err(|err| {
        let why = if bytes.is_empty() {
            "unexpected end of JSON input".to_owned()
        } else {
            err.to_string()
        };
        ApiError::bad_request(format!("couldn't get version/kind; json parse error: {why}"))
    })
}

/// Parses YAML of limited size and depth.
pub(crate) fn parse_yaml(bytes: &[u8]) -> Result<Document, ApiError> {
    skiff_yaml::read_untrusted(bytes)
        .map_err(|why| ApiError::bad_request(format!("error converting YAML to JSON: yaml: {why}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_keys_are_found_in_any_spelling() {
        for (text, repeated) in [
            (r#"{"a": ":", "b": "\":"}"#, 0),
            ("{\"a\" : 1, \"a\"\r\n\t: 1}", 1),
            (r#"{"a": {"b": 1}, "\u0061": {"c": 1}}"#, 1),
            (r#"[{"a\\": 1, "a\\": 2}]"#, 1),
        ] {
            let parsed = parse(&HeaderMap::new(), text.as_bytes()).unwrap();
            assert_eq!(parsed.source.problems(&[]).of_fields.len(), repeated, "{text}");
        }
    }
    use serde_json::json;

    fn with_type(media: &str) -> HeaderMap {
        let mut headers = HeaderMap::new();
        headers.insert(header::CONTENT_TYPE, media.parse().unwrap());
        headers
    }

    #[test]
    fn bodies_are_parsed_by_content_type() {
        let yaml = b"a: 1\nb: [x, true]\n3: z\n";
        let parsed = parse(&with_type("application/yaml; charset=utf-8"), yaml).unwrap();
        assert_eq!(parsed.value, json!({"a": 1, "b": ["x", true], "3": "z"}));
        let twice = parse(&with_type("application/json"), br#"{"a":1,"a":2}"#).unwrap();
        assert_eq!(twice.source.problems(&[]).of_fields, [r#"duplicate field "a""#]);
        let twice = parse(&with_type("application/yaml"), b"{a: 1, a: 2, x: 1}").unwrap();
        let problems = || twice.source.problems(&["x".to_owned()]);
        let mut warnings = Vec::new();
        check_problems(FieldValidation::Warn, problems, &mut warnings).unwrap();
        assert_eq!(warnings, [r#"line 1: key "a" already set in map"#, r#"unknown field "x""#]);
        let refused =
            check_problems(FieldValidation::Strict, problems, &mut Vec::new()).unwrap_err();
        let expected =
            "yaml: unmarshal errors:\n  line 1: key \"a\" already set in map, unknown field \"x\"";
        assert_eq!(refused.to_string(), expected);
        for (media, code) in [
            ("application/vnd.kubernetes.protobuf", 400),
            ("text/plain", 415),
            ("application/json", 400),
        ] {
            let error = parse(&with_type(media), b"\x00k8s").err().unwrap();
            assert_eq!(error.code.as_u16(), code);
        }
    }

    #[test]
    fn json_depth_is_limited() {
        let deep = |levels: usize| "[".repeat(levels) + &"]".repeat(levels);
        assert!(parse_json(deep(100).as_bytes()).is_ok());
        for levels in [200, 10_000, 1_000_000] {
            assert_eq!(parse_json(deep(levels).as_bytes()).unwrap_err().code.as_u16(), 400);
        }
    }
}
