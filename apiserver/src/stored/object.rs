//! Encodes and decodes stored objects.
//!
//! Stored bytes always begin with `{"kind":K,"apiVersion":V,"metadata":{"resourceVersion":"N"`. The
//! store inserts the revision N when it applies the write, and the same bytes are then used for
//! every GET, LIST and WATCH.
//!
//! The fixed prefix allows N to be replaced without parsing the object. This is needed for
//! deletions, because their watch event must carry the revision of the deletion.

use std::ops::Range;

use bytes::{Bytes, BytesMut};
use serde::Serialize;
use serde::de::IgnoredAny;
use serde_json::{Map, Value, json};
use skiff_api::catalogue::Resource;
use skiff_api::custom::{MAX_OBJECT_BYTES, least_bytes};
pub(crate) use skiff_api::meta::{rfc3339 as timestamp, text as meta};
use skiff_api::shape::{Field, Full, Shape, Struct, left_out};
use skiff_store::{Draft, Entry, Write};

pub(crate) use super::parts::FieldParseMode;
use crate::error::ApiError;

const REVISION_FIELD: &[u8] = b"\"resourceVersion\":\"";

/// The maximum nesting depth of a stored object. JSON parsers, including Skiff's, fail at 128
/// levels. The limit is lower because lists, Tables and watch events add some levels around an
/// object.
const MAX_DEPTH: usize = 100;

/// Builds the store operation that writes `object` under `key`. The object must have a built-in
/// kind of version `v1`, or else it must have been read from the store.
///
/// This is for changing a store while no API server is running on it, so the object is not
/// validated.
pub fn write_of(key: &str, object: &Value) -> Result<Write, ApiError> {
    let (group, plural, ..) =
        super::object_keys::split(key).ok_or_else(ApiError::no_such_resource)?;
    let built_in = skiff_api::catalogue::find(group, "v1", plural);
    let api_version = object.get("apiVersion").and_then(Value::as_str);
    let has_same_version =
        |resource: &&Resource| api_version.is_none_or(|version| version == resource.api_version());
    if let Some(resource) = built_in.filter(has_same_version) {
        return Ok(Write::Put(key.into(), encode_for_store(resource, object)?));
    }

    // A custom resource, or an object of another version, keeps the type that it states.
    let kind = object.get("kind").and_then(Value::as_str);
    let (kind, api_version) = kind.zip(api_version).ok_or_else(ApiError::no_such_resource)?;
    let (bytes, revision_offset) = encode_with_type(kind, api_version, None, object, "")?;
    let encrypted = built_in.is_some_and(|resource| resource.encrypted);
    Ok(Write::Put(key.into(), Draft { bytes, revision_at: Some(revision_offset), encrypted }))
}

/// Encodes an object for a write to the store. The result has a gap where the store inserts the
/// revision.
pub(crate) fn encode_for_store(resource: &Resource, object: &Value) -> Result<Draft, ApiError> {
    encode_for_store_in_version(resource, &resource.api_version(), object)
}

/// Encodes an object for a write to the store, with `api_version` as its `apiVersion`. The result
/// has a gap where the store inserts the revision.
pub(crate) fn encode_for_store_in_version(
    resource: &Resource,
    api_version: &str,
    object: &Value,
) -> Result<Draft, ApiError> {
    let (bytes, revision_offset) = encode_object_in_version(resource, api_version, object, "")?;
    if bytes.len() > skiff_api::custom::MAX_OBJECT_BYTES {
        return Err(ApiError::too_large(skiff_api::custom::MAX_OBJECT_BYTES));
    }
    Ok(Draft { bytes, revision_at: Some(revision_offset), encrypted: resource.encrypted })
}

/// Encodes an object in the stored form, with `revision` as its `resourceVersion`. `revision` may
/// be empty. Returns the bytes, and the offset of the revision within them.
pub(crate) fn encode(
    resource: &Resource,
    object: &Value,
    revision: &str,
) -> Result<(Bytes, u32), ApiError> {
    encode_object_in_version(resource, &resource.api_version(), object, revision)
}

fn encode_object_in_version(
    resource: &Resource,
    api_version: &str,
    object: &Value,
    revision: &str,
) -> Result<(Bytes, u32), ApiError> {
    encode_with_type(resource.kind, api_version, resource.behaviour.shape(), object, revision)
}

fn encode_with_type(
    kind: &str,
    api_version: &str,
    shape: Option<&'static Struct>,
    object: &Value,
    revision: &str,
) -> Result<(Bytes, u32), ApiError> {
    let encoding_error = || ApiError::internal("an object could not be encoded");
    check_depth(object)?;
    let object = object.as_object().ok_or_else(encoding_error)?;
    let empty = Map::new();
    let metadata = object.get("metadata").and_then(Value::as_object).unwrap_or(&empty);
    let mut out = Vec::with_capacity(1024);
    let mut write = |text: &[u8]| out.extend_from_slice(text);
    write(b"{\"kind\":\"");
    write(kind.as_bytes());
    write(b"\",\"apiVersion\":\"");
    write(api_version.as_bytes());
    write(b"\",\"metadata\":{");
    write(REVISION_FIELD);
    let revision_offset = out.len();
    out.extend_from_slice(revision.as_bytes());
    out.extend_from_slice(b"\"");
    for (key, value) in metadata {
        if key != "resourceVersion" && key != "selfLink" {
            append_json_field(&mut out, key, value).map_err(|_| encoding_error())?;
        }
    }
    out.extend_from_slice(b"}");
    for (key, value) in object {
        if key != "kind" && key != "apiVersion" && key != "metadata" {
            let shape = shape.and_then(|shape| shape.field(key)).map_or(Shape::Any, Field::shape);
            append_json_field(&mut out, key, &Full(value, shape)).map_err(|_| encoding_error())?;
        }
    }
    for (key, value) in shape.into_iter().flat_map(|shape| left_out(object, shape)) {
        if key != "metadata" {
            append_json_field(&mut out, key, &value).map_err(|_| encoding_error())?;
        }
    }
    out.extend_from_slice(b"}");
    let revision_offset = u32::try_from(revision_offset).map_err(|_| encoding_error())?;
    Ok((out.into(), revision_offset))
}

fn append_json_field(
    out: &mut Vec<u8>,
    key: &str,
    value: &impl Serialize,
) -> Result<(), serde_json::Error> {
    out.extend_from_slice(b",");
    serde_json::to_writer(&mut *out, key)?;
    out.extend_from_slice(b":");
    serde_json::to_writer(out, value)
}

/// Brings a stored object into canonical form, so that it can be compared with its new version.
/// This is needed because a stored object may contain empty values that the canonical form omits.
pub(crate) fn canonicalize(resource: &Resource, object: &mut Value) {
    if let Some(shape) = resource.behaviour.shape()
        && let Err(error) = skiff_api::shape::canonicalize(object, shape)
    {
        // The stored object has a field with an invalid value. A warning is enough, because
        // validation rejects the updated object if that field is still invalid.
        tracing::warn!(
            error = error.to_string(),
            "a stored object has a field whose value cannot be decoded"
        );
    }
}

/// Returns the object with all the fields that an API response would contain, including empty
/// fields.
pub(crate) fn with_empty_fields(resource: &Resource, object: &Value) -> Result<Value, ApiError> {
    let shape = resource.behaviour.shape().map_or(Shape::Any, Shape::Struct);
    serde_json::to_value(Full(object, shape))
        .map_err(|_| ApiError::internal("an object could not be encoded"))
}

/// Reads `kind` and `apiVersion` from the start of a stored object's bytes, without parsing the
/// object.
pub(crate) fn stored_kind_and_version(bytes: &[u8]) -> Option<(&str, &str)> {
    let head = std::str::from_utf8(&bytes[..revision_digits(bytes)?.start]).ok()?;
    let (kind, rest) = head.strip_prefix(r#"{"kind":""#)?.split_once(r#"","apiVersion":""#)?;
    Some((kind, rest.split_once('"')?.0))
}

/// Returns the JSON text of `metadata` within a stored object's bytes. Returns `None` if any part
/// of the object is invalid JSON.
pub(crate) fn metadata_text(bytes: &[u8]) -> Option<&[u8]> {
    super::parts::parse_selected_fields(bytes, &|_| FieldParseMode::Nothing).ok()?;
    let head = bytes[..revision_digits(bytes)?.start].strip_suffix(REVISION_FIELD)?;
    let from_metadata = head.ends_with(br#""metadata":{"#).then(|| &bytes[head.len() - 1..])?;
    let mut values = serde_json::Deserializer::from_slice(from_metadata).into_iter::<IgnoredAny>();
    values.next()?.ok()?;
    from_metadata.get(..values.byte_offset())
}

/// Returns the position of the `resourceVersion` digits within a stored object's bytes.
fn revision_digits(bytes: &[u8]) -> Option<Range<usize>> {
    // Search only the first bytes, because only the short fields `kind` and `apiVersion` come
    // before the revision.
    let head = &bytes[..bytes.len().min(512)];
    let start = memchr::memmem::find(head, REVISION_FIELD)? + REVISION_FIELD.len();
    let len = memchr::memchr(b'"', &head[start..])?;
    Some(start..start + len)
}

/// Returns a stored object's bytes with `revision` as the `resourceVersion`. This is used for the
/// watch event of a deletion.
pub(crate) fn with_revision(bytes: &Bytes, revision: u64) -> Bytes {
    let Some(digits) = revision_digits(bytes) else { return bytes.clone() };
    let revision = revision.to_string();
    let mut out = BytesMut::with_capacity(bytes.len() + revision.len());
    out.extend_from_slice(&bytes[..digits.start]);
    out.extend_from_slice(revision.as_bytes());
    out.extend_from_slice(&bytes[digits.end..]);
    out.freeze()
}

/// Rejects an object that is nested too deeply or is too large to be stored. This is checked after
/// each mutation, because the next mutation could double the object's size.
pub(crate) fn check_depth_and_size(object: &Value) -> Result<(), ApiError> {
    check_depth(object)?;
    if least_bytes(object) > MAX_OBJECT_BYTES {
        return Err(ApiError::too_large(MAX_OBJECT_BYTES));
    }
    Ok(())
}

fn check_depth(object: &Value) -> Result<(), ApiError> {
    if is_nested_deeper_than(object, MAX_DEPTH) {
        let why = format!("the object is nested more than {MAX_DEPTH} levels deep");
        return Err(ApiError::bad_request(why));
    }
    Ok(())
}

/// Returns whether the arrays and objects in `value` are nested more than `levels` deep.
fn is_nested_deeper_than(value: &Value, levels: usize) -> bool {
    match value {
        Value::Array(items) => {
            levels == 0 || items.iter().any(|item| is_nested_deeper_than(item, levels - 1))
        }
        Value::Object(map) => {
            levels == 0 || map.values().any(|item| is_nested_deeper_than(item, levels - 1))
        }
        _ => false,
    }
}

/// Parses the bytes of a stored object into a JSON value.
pub(crate) fn decode(bytes: &[u8]) -> Result<Value, ApiError> {
    super::parts::validate_utf8(bytes).and_then(serde_json::from_str).map_err(|err| {
        // Log only the object's kind, API version and revision, because the rest of the object may
        // be secret.
        let end = revision_digits(bytes).map_or(0, |digits| digits.end);
        let object = String::from_utf8_lossy(&bytes[..end]);
        tracing::error!(%err, %object, "a stored object cannot be read");
        ApiError::internal("a stored object is damaged")
    })
}

/// Parses only some top-level fields of a stored object.
pub(crate) fn decode_top_level_fields(
    bytes: &[u8],
    wanted: &dyn Fn(&str) -> FieldParseMode,
) -> Result<Value, ApiError> {
    // If partial parsing fails, run the full parser, which logs and reports the error.
    super::parts::parse_selected_fields(bytes, wanted).or_else(|_| decode(bytes))
}

/// Parses an entry that is about to be deleted. Returns `None` if the object cannot be parsed, or
/// is nested too deeply to be written again. Such an object can only be removed at once.
pub(crate) fn decode_for_deletion(entry: &Entry) -> Option<Value> {
    decode_entry(entry).ok().filter(|object| !is_nested_deeper_than(object, MAX_DEPTH))
}

pub(crate) fn decode_entry(entry: &Entry) -> Result<Value, ApiError> {
    decode(&entry.value)
}

/// Returns a mutable reference to the object's `metadata`. If the object has no `metadata`, an
/// empty map is inserted first.
pub(crate) fn meta_mut(object: &mut Value) -> Result<&mut Map<String, Value>, ApiError> {
    let not_an_object = || ApiError::bad_request("the object's metadata is not an object");
    let object = object.as_object_mut().ok_or_else(not_an_object)?;
    object.entry("metadata").or_insert_with(|| json!({})).as_object_mut().ok_or_else(not_an_object)
}

/// Returns the entries of the object's `metadata.finalizers`.
pub(crate) fn finalizers(object: &Value) -> Vec<&str> {
    skiff_api::meta::finalizers(object).collect()
}

/// Whether the object has a deletion timestamp.
pub(crate) fn is_deleting(object: &Value) -> bool {
    !meta(object, "deletionTimestamp").is_empty()
}

/// Converts a stored object to the API version of `resource`.
pub(crate) fn convert_to_version(resource: &'static Resource, mut object: Value) -> Value {
    resource.encode(&mut object);
    // Fill in the fields that are always present. An old API version with its own type has its own
    // set of such fields.
    if resource.legacy.is_some_and(|legacy| legacy.own_type) {
        canonicalize(resource, &mut object);
        return with_empty_fields(resource, &object).unwrap_or(object);
    }
    object
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metadata_is_cut_out_of_whole_objects() {
        let metadata = r#"{"resourceVersion":"7","labels":{"a":"}"}}"#;
        let cut = format!(r#"{{"kind":"Pod","apiVersion":"v1","metadata":{metadata},"spec":"#);
        assert_eq!(metadata_text(cut.as_bytes()), None);
        assert_eq!(metadata_text((cut + "{}}").as_bytes()), Some(metadata.as_bytes()));
    }

    #[test]
    fn too_deep_objects_are_not_encoded() {
        let maps = skiff_api::catalogue::find("", "v1", "configmaps").unwrap();
        let nested = |levels: usize| (1..levels).fold(json!({}), |inner, _| json!({"f:a": inner}));
        // The object and its metadata add two levels.
        let encoded =
            |levels: usize| encode(maps, &json!({"metadata": {"x": nested(levels - 2)}}), "7");
        let (bytes, _) = encoded(MAX_DEPTH).unwrap();
        let listed =
            format!(r#"{{"rows":[{{"object":{}}}]}}"#, std::str::from_utf8(&bytes).unwrap());
        assert!(decode(listed.as_bytes()).is_ok());
        assert_eq!(encoded(MAX_DEPTH + 1).unwrap_err().code.as_u16(), 400);
    }

    #[test]
    fn the_revision_is_found_in_stored_bytes() {
        let pods = skiff_api::catalogue::find("", "v1", "pods").unwrap();
        let object = json!({
            "apiVersion": "v1", "kind": "Pod",
            "metadata": {"name": "a", "resourceVersion": "7", "annotations": {"resourceVersion": "x"}},
            "spec": {"containers": [], "x": "\"resourceVersion\":\""},
        });
        let draft = encode_for_store(pods, &object).unwrap();
        assert!(!draft.encrypted);
        let revision_offset = draft.revision_at.unwrap() as usize;
        let mut bytes = draft.bytes.to_vec();
        bytes.splice(revision_offset..revision_offset, *b"41");
        let value = decode(&bytes).unwrap();
        assert_eq!(value["metadata"]["resourceVersion"], "41");
        assert_eq!(value["spec"], object["spec"]);
        let deleted = with_revision(&Bytes::from(bytes), 123);
        let value = decode(&deleted).unwrap();
        assert_eq!(value["metadata"]["resourceVersion"], "123");
        assert_eq!(value["metadata"]["annotations"]["resourceVersion"], "x");
    }
}
