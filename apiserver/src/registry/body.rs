//! Reads and parses request bodies. A body contains one object in JSON, YAML or protobuf, and its
//! size is limited.

use axum::body::Body;
use bytes::{Bytes, BytesMut};
use http::{HeaderMap, header};
use http_body_util::BodyExt as _;
use serde_json::Value;
use skiff_api::catalogue::{FieldValidation, field_problems, unknown_field};
use skiff_text::yaml::Document;

use crate::error::ApiError;
use crate::request::protobuf;

/// The maximum length of a request body in bytes. Kubernetes has the same limit.
pub(crate) const MAX_BODY_BYTES: usize = 3 * 1024 * 1024;

/// The media types that a request body may have.
const ACCEPTED_MEDIA_TYPES: &[&str] =
    &["application/json", "application/yaml", protobuf::MEDIA_TYPE];

/// If a body is too large, the server still reads and discards up to this many bytes before it
/// responds. Otherwise the connection would close while the client is sending, and the client would
/// not see the error.
const MAX_DISCARDED_BYTES: usize = 4 * MAX_BODY_BYTES;

/// Reads a whole request body. Fails if the body is larger than `MAX_BODY_BYTES`.
pub(crate) async fn read(body: Body) -> Result<Bytes, ApiError> {
    read_reserving_memory(body, |_| Ok(())).await
}

/// Reads a whole request body, like `read`, and calls `reserve` with the size of each chunk. If
/// `reserve` returns an error, reading stops with that error.
pub(crate) async fn read_reserving_memory(
    mut body: Body,
    mut reserve: impl FnMut(usize) -> Result<(), ApiError>,
) -> Result<Bytes, ApiError> {
    let mut size = 0;
    let mut first_chunk = Bytes::new();
    let mut joined_chunks = BytesMut::new();
    while let Some(frame) = body.frame().await {
        let frame =
            frame.map_err(|_| ApiError::bad_request("the request body could not be read"))?;
        let Ok(data) = frame.into_data() else { continue };
        size += data.len();
        if size > MAX_BODY_BYTES {
            first_chunk = Bytes::new();
            joined_chunks = BytesMut::new();
            if size > MAX_DISCARDED_BYTES {
                break;
            }
            continue;
        }
        reserve(data.len())?;
        if size == data.len() {
            // Most bodies arrive in a single chunk, which is kept without copying it.
            first_chunk = data;
        } else {
            if joined_chunks.is_empty() {
                joined_chunks.extend_from_slice(&first_chunk);
            }
            joined_chunks.extend_from_slice(&data);
        }
    }
    match size {
        _ if size > MAX_BODY_BYTES => Err(ApiError::too_large(MAX_BODY_BYTES)),
        _ if joined_chunks.is_empty() => Ok(first_chunk),
        _ => Ok(joined_chunks.freeze()),
    }
}

/// Returns the media type in the `Content-Type` header, in lower case and without parameters such
/// as `charset`.
pub(crate) fn media_type(headers: &HeaderMap) -> String {
    let value = headers.get(header::CONTENT_TYPE).and_then(|v| v.to_str().ok()).unwrap_or_default();
    value.split(';').next().unwrap_or_default().trim().to_ascii_lowercase()
}

/// Messages about the duplicate and unknown fields in a body. They have the same wording and order
/// as in Kubernetes.
pub(crate) struct FieldProblems {
    pub(super) duplicate_yaml_keys: Vec<String>,
    pub(super) field_messages: Vec<String>,
}

/// The error for a request with `fieldValidation=Strict` whose body has duplicate or unknown
/// fields. It contains the messages about these fields.
#[derive(Debug, thiserror::Error)]
#[error("{}", .0.join(", "))]
pub(super) struct StrictValidationError(Vec<String>);

/// Handles the duplicate and unknown fields of a body. The request's `fieldValidation` option
/// decides whether they are ignored, added to `warnings`, or returned as an error.
pub(super) fn apply_field_validation(
    validation: FieldValidation,
    find_problems: impl FnOnce() -> FieldProblems,
    warnings: &mut Vec<String>,
) -> Result<(), StrictValidationError> {
    if validation == FieldValidation::Ignore {
        return Ok(());
    }
    let FieldProblems { duplicate_yaml_keys: of_yaml, field_messages: mut all } = find_problems();
    if validation == FieldValidation::Warn {
        warnings.extend(of_yaml.into_iter().chain(all));
        return Ok(());
    }
    if !of_yaml.is_empty() {
        all.insert(0, format!("yaml: unmarshal errors:\n  {}", of_yaml.join("\n  ")));
    }
    if all.is_empty() { Ok(()) } else { Err(StrictValidationError(all)) }
}

/// A parsed request body, with the information for reporting its duplicate and unknown fields.
pub(crate) struct ParsedBody<'a> {
    pub(crate) value: Value,
    pub(crate) source: BodySource<'a>,
}

/// Information about a body's original encoding. It is needed to report duplicate and unknown
/// fields.
pub(crate) enum BodySource<'a> {
    /// The request body is JSON, and `text` is the body as the client sent it. If `may_repeat_keys`
    /// is false, the text has no duplicate keys, and need not be searched for them.
    Json { text: &'a [u8], may_repeat_keys: bool },
    /// A YAML body, with the parser's messages about duplicate keys.
    Yaml(Vec<String>),
    /// A protobuf body. It has no duplicate keys to report, because protobuf identifies fields by
    /// number.
    Protobuf,
}

impl BodySource<'_> {
    /// Returns messages about the body's duplicate fields and about the field paths in `unknown`.
    pub(crate) fn find_field_problems(&self, unknown: &[String]) -> FieldProblems {
        let unknown_fields = unknown.iter().map(|path| unknown_field(path));
        let (of_yaml, of_fields) = match self {
            Self::Json { may_repeat_keys: false, .. } if unknown.is_empty() => Default::default(),
            Self::Json { text, .. } => (Vec::new(), field_problems(text, unknown)),
            Self::Yaml(duplicates) => (duplicates.clone(), unknown_fields.collect()),
            Self::Protobuf => (Vec::new(), unknown_fields.collect()),
        };
        FieldProblems { duplicate_yaml_keys: of_yaml, field_messages: of_fields }
    }
}

/// The type of the functions in [`skiff_text::json`] that parse JSON bytes into a `Value`.
pub(super) type JsonReader = fn(&[u8]) -> serde_json::Result<Value>;

/// Parses a request body that contains an object of a built-in kind.
pub(crate) fn parse<'a>(headers: &HeaderMap, bytes: &'a [u8]) -> Result<ParsedBody<'a>, ApiError> {
    parse_with_reader(headers, bytes, skiff_text::json::read_typed)
}

/// Parses a request body in the format that its `Content-Type` header specifies. Without that
/// header, the body is parsed as JSON.
pub(super) fn parse_with_reader<'a>(
    headers: &HeaderMap,
    bytes: &'a [u8],
    reader: JsonReader,
) -> Result<ParsedBody<'a>, ApiError> {
    match media_type(headers).as_str() {
        "" | "application/json" | "*/*" => {
            let value = parse_json_with(bytes, reader)?;
            let may_repeat_keys = key_count_upper_bound(bytes) > count_keys(&value);
            Ok(ParsedBody { value, source: BodySource::Json { text: bytes, may_repeat_keys } })
        }
        "application/yaml" | "application/x-yaml" | "text/yaml" => {
            let Document { value, duplicates } = parse_yaml(bytes)?;
            Ok(ParsedBody { value, source: BodySource::Yaml(duplicates) })
        }
        protobuf::MEDIA_TYPE => match protobuf::decode(bytes) {
            Ok(value) => Ok(ParsedBody { value, source: BodySource::Protobuf }),
            Err(error) => Err(ApiError::bad_request(error.to_string())),
        },
        _ => Err(ApiError::unsupported_media_type(ACCEPTED_MEDIA_TYPES)),
    }
}

/// Returns an upper bound for the number of keys in a JSON text. It counts the colons that follow a
/// quote. If the parsed value has that many keys, no key is repeated. The text then needs no search
/// for duplicates.
fn key_count_upper_bound(json: &[u8]) -> usize {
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

/// Parses a body of any media type, including patches. Returns `None` if the body is empty or
/// invalid.
pub(crate) fn try_parse_any_format(headers: &HeaderMap, bytes: &[u8]) -> Option<Value> {
    match media_type(headers) {
        _ if bytes.is_empty() => None,
        patch if patch.ends_with("+json") => parse_json(bytes).ok(),
        apply if apply.ends_with("+yaml") => parse_yaml(bytes).ok().map(|document| document.value),
        _ => parse(headers, bytes).ok().map(|parsed| parsed.value),
    }
}

/// Parses JSON that need not be an object of a built-in kind. The parser limits the depth of
/// nesting.
pub(crate) fn parse_json(bytes: &[u8]) -> Result<Value, ApiError> {
    parse_json_with(bytes, skiff_text::json::read)
}

pub(super) fn parse_json_with(bytes: &[u8], reader: JsonReader) -> Result<Value, ApiError> {
    reader(bytes).map_err(|err| {
        let why = if bytes.is_empty() {
            "unexpected end of JSON input".to_owned()
        } else {
            err.to_string()
        };
        ApiError::bad_request(format!("couldn't get version/kind; json parse error: {why}"))
    })
}

/// Parses a YAML body. The parser limits the document's size and depth of nesting.
pub(crate) fn parse_yaml(bytes: &[u8]) -> Result<Document, ApiError> {
    skiff_text::yaml::read_untrusted(bytes)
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
            assert_eq!(
                parsed.source.find_field_problems(&[]).field_messages.len(),
                repeated,
                "{text}"
            );
        }
    }
    use serde_json::json;

    fn headers_with_content_type(media: &str) -> HeaderMap {
        let mut headers = HeaderMap::new();
        headers.insert(header::CONTENT_TYPE, media.parse().unwrap());
        headers
    }

    #[test]
    fn bodies_are_parsed_by_content_type() {
        let yaml = b"a: 1\nb: [x, true]\n3: z\n";
        let parsed =
            parse(&headers_with_content_type("application/yaml; charset=utf-8"), yaml).unwrap();
        assert_eq!(parsed.value, json!({"a": 1, "b": ["x", true], "3": "z"}));
        let twice =
            parse(&headers_with_content_type("application/json"), br#"{"a":1,"a":2}"#).unwrap();
        assert_eq!(
            twice.source.find_field_problems(&[]).field_messages,
            [r#"duplicate field "a""#]
        );
        let twice =
            parse(&headers_with_content_type("application/yaml"), b"{a: 1, a: 2, x: 1}").unwrap();
        let problems = || twice.source.find_field_problems(&["x".to_owned()]);
        let mut warnings = Vec::new();
        apply_field_validation(FieldValidation::Warn, problems, &mut warnings).unwrap();
        assert_eq!(warnings, [r#"line 1: key "a" already set in map"#, r#"unknown field "x""#]);
        let refused =
            apply_field_validation(FieldValidation::Strict, problems, &mut Vec::new()).unwrap_err();
        let expected =
            "yaml: unmarshal errors:\n  line 1: key \"a\" already set in map, unknown field \"x\"";
        assert_eq!(refused.to_string(), expected);
        for (media, code) in [
            ("application/vnd.kubernetes.protobuf", 400),
            ("text/plain", 415),
            ("application/json", 400),
        ] {
            let error = parse(&headers_with_content_type(media), b"\x00k8s").err().unwrap();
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
