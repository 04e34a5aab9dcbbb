//! Decodes request bodies in Kubernetes' protobuf encoding.
//!
//! Go clients, such as `kubectl create` and controllers, send typed objects as protobuf. A body
//! starts with `k8s\0`, followed by an envelope. The envelope contains the object's type, its
//! content encoding and the message itself. The message is decoded into a JSON value, using the
//! shape of its type and the field numbers in `fields.txt`. Responses are always JSON, which all
//! these clients accept.
//!
//! Kubernetes' protobuf encoder writes unset fields as zero values, whereas JSON omits them. So
//! this decoder omits zero values too. It keeps them only in required fields and in fields that are
//! pointers in Go. The encoder writes a pointer field only if it is set.

mod table;
mod wire;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use serde_json::{Map, Value, json};
use skiff_api::catalogue;
use skiff_api::shape::{Field, Shape, Struct};

pub(crate) use table::field_names_in_order;
use table::{FieldNumbers, NumberedField};
use wire::{MessageReader, WireValue};

pub(crate) const MEDIA_TYPE: &str = "application/vnd.kubernetes.protobuf";

const MAGIC_PREFIX: &[u8] = b"k8s\0";

/// The maximum nesting depth of protobuf messages.
const MAX_DEPTH: usize = 64;

/// The reason why a protobuf request body cannot be decoded.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum DecodeError {
    /// The body is not a valid protobuf message of its declared type.
    #[error("the body is not a valid protobuf message: {0}")]
    Malformed(&'static str),
    /// The protobuf body declares an `apiVersion` and a `kind` that the server does not know.
    #[error("no kind {kind:?} is registered for version {version:?}")]
    UnknownType {
        /// The `apiVersion` that the protobuf body declares for its object.
        version: String,
        /// The `kind` that the protobuf body declares for its object.
        kind: String,
    },
}

use DecodeError::Malformed;

/// Decodes a protobuf request body into the same JSON value that the equivalent JSON body would
/// give.
pub(crate) fn decode(body: &[u8]) -> Result<Value, DecodeError> {
    let envelope = body
        .strip_prefix(MAGIC_PREFIX)
        .ok_or(Malformed("the body does not begin with the prefix k8s"))?;
    let mut version = String::new();
    let mut kind = String::new();
    let mut raw = &[][..];
    let mut reader = MessageReader::new(envelope);
    while let Some((number, value)) = reader.next_field()? {
        match (number, value) {
            (1, WireValue::Bytes(meta)) => {
                let mut meta = MessageReader::new(meta);
                while let Some((number, value)) = meta.next_field()? {
                    match (number, value) {
                        (1, WireValue::Bytes(text)) => version = lossy_string(text),
                        (2, WireValue::Bytes(text)) => kind = lossy_string(text),
                        _ => {}
                    }
                }
            }
            (2, WireValue::Bytes(bytes)) => raw = bytes,
            (3, WireValue::Bytes(encoding)) if !encoding.is_empty() => {
                return Err(Malformed(
                    "the protobuf envelope specifies a content encoding, which is not supported",
                ));
            }
            _ => {}
        }
    }
    let known = find_shape_of_type(&version, &kind)
        .and_then(|shape| Some((shape, table::field_numbers_of(shape.name)?)));
    let Some((shape, numbers)) = known else {
        return Err(DecodeError::UnknownType { version, kind });
    };
    let mut object = decode_message(raw, shape, numbers, 0)?;
    object.insert("apiVersion".to_owned(), json!(version));
    object.insert("kind".to_owned(), json!(kind));
    Ok(Value::Object(object))
}

/// Looks up the description of the fields of the type with this API version and kind.
///
/// Options such as `DeleteOptions` are sent with the API version of the target resource. So if no
/// other type is found, the kind is looked up in `meta.v1`.
fn find_shape_of_type(version: &str, kind: &str) -> Option<&'static Struct> {
    let (group, version) = version.rsplit_once('/').unwrap_or(("", version));
    // The name of a type contains only the first label of its API group, as in
    // `networking.v1.Ingress`. So also check that the whole group is built in, because a custom
    // group may begin with the same label.
    let is_known = catalogue::groups().iter().any(|(known, _)| *known == group);
    let short_group =
        if group.is_empty() { "core" } else { group.split('.').next().unwrap_or(group) };
    Struct::named(&format!("{short_group}.{version}.{kind}"))
        .filter(|_| is_known)
        .or_else(|| {
            // An older API version that became the stored version, such as a beta that became
            // stable, has the same protobuf field numbers. So its field descriptions can be used. A
            // version that Kubernetes has removed may have other numbers.
            let view = catalogue::find_kind(group, version, kind)?;
            view.behaviour.shape().filter(|_| view.legacy.is_some() && !view.is_dropped())
        })
        .or_else(|| Struct::named(&format!("meta.v1.{kind}")))
}

fn decode_message(
    bytes: &[u8],
    shape: &'static Struct,
    numbers: &'static FieldNumbers,
    depth: usize,
) -> Result<Map<String, Value>, DecodeError> {
    let mut object = Map::new();
    decode_fields_into(&mut object, bytes, shape, numbers, depth)?;
    Ok(object)
}

fn decode_fields_into(
    object: &mut Map<String, Value>,
    bytes: &[u8],
    shape: &'static Struct,
    numbers: &'static FieldNumbers,
    depth: usize,
) -> Result<(), DecodeError> {
    if depth > MAX_DEPTH {
        return Err(Malformed("protobuf messages are nested too deeply"));
    }
    let mut reader = MessageReader::new(bytes);
    while let Some((number, wire)) = reader.next_field()? {
        match numbers.get(number) {
            // Ignore an unknown field, which a newer client may send. Unlike in JSON, the field
            // cannot be reported, because protobuf does not transmit its name.
            None => {}
            Some(NumberedField::Inline(numbers)) => {
                decode_fields_into(object, wire.expect_bytes()?, shape, numbers, depth + 1)?
            }
            Some(NumberedField::Field(name)) => {
                let Some(field) = shape.field(name) else { continue };
                decode_field_into_object(object, field, wire, depth)?;
            }
        }
    }
    Ok(())
}

/// Decodes one occurrence of a field and adds it to `object`. A list or map field occurs once for
/// each of its items.
fn decode_field_into_object(
    object: &mut Map<String, Value>,
    field: &Field,
    wire: WireValue<'_>,
    depth: usize,
) -> Result<(), DecodeError> {
    match field.shape() {
        Shape::List(element) => {
            let list = object.entry(field.name).or_insert_with(|| json!([]));
            let list = list
                .as_array_mut()
                .ok_or(Malformed("a field occurs both as a list and as another type"))?;
            match (element.shape(), &wire) {
                // Protobuf may pack a whole list of numbers into one occurrence of the field.
                (Shape::Int32 | Shape::Int64, WireValue::Bytes(packed)) => {
                    let mut packed = MessageReader::new(packed);
                    while let Some(number) = packed.next_varint()? {
                        list.push(json!(number.cast_signed()));
                    }
                }
                (shape, _) => list.push(decode_value(shape, wire, depth)?.unwrap_or(Value::Null)),
            }
        }
        Shape::Map(element) => {
            let map = object.entry(field.name).or_insert_with(|| json!({}));
            let map = map
                .as_object_mut()
                .ok_or(Malformed("a field occurs both as a map and as another type"))?;
            let mut key = String::new();
            let mut item = None;
            let mut reader = MessageReader::new(wire.expect_bytes()?);
            while let Some((number, wire)) = reader.next_field()? {
                match number {
                    1 => key = lossy_string(wire.expect_bytes()?),
                    2 => item = decode_protobuf_map_value(element.shape(), wire, depth)?,
                    _ => {}
                }
            }
            map.insert(key, item.unwrap_or_else(|| zero_value_of(element.shape())));
        }
        shape => {
            let Some(value) = decode_value(shape, wire, depth)? else { return Ok(()) };
            // In a CRD, `subresources.status` is a message without fields, which must become an
            // empty object.
            let value = if value.is_null() && field.name == "status" { json!({}) } else { value };
            if is_zero(&value) && !field.pointer && !field.required {
                return Ok(());
            }
            object.insert(field.name.to_owned(), value);
        }
    }
    Ok(())
}

/// Decodes the value of a map entry. If the value is a list, protobuf wraps it in a message of its
/// own.
fn decode_protobuf_map_value(
    shape: Shape,
    wire: WireValue<'_>,
    depth: usize,
) -> Result<Option<Value>, DecodeError> {
    let Shape::List(element) = shape else { return decode_value(shape, wire, depth) };
    let mut items = Vec::new();
    let mut reader = MessageReader::new(wire.expect_bytes()?);
    while let Some((_, wire)) = reader.next_field()? {
        items.push(decode_value(element.shape(), wire, depth + 1)?.unwrap_or(Value::Null));
    }
    Ok(Some(Value::Array(items)))
}

/// Decodes one protobuf value into JSON. `shape` is the value's type, such as a string or a list.
/// Returns `None` for a timestamp that is not set.
fn decode_value(
    shape: Shape,
    wire: WireValue<'_>,
    depth: usize,
) -> Result<Option<Value>, DecodeError> {
    Ok(Some(match shape {
        Shape::String => json!(lossy_string(wire.expect_bytes()?)),
        Shape::Bytes => json!(STANDARD.encode(wire.expect_bytes()?)),
        Shape::Bool => json!(wire.expect_varint()? != 0),
        Shape::Int32 | Shape::Int64 => json!(wire.expect_varint()?.cast_signed()),
        Shape::Quantity => {
            let text = first_field(wire.expect_bytes()?, 1)?
                .map_or(Ok(&[][..]), WireValue::expect_bytes)?;
            json!(lossy_string(text))
        }
        Shape::Time => return decode_time(wire.expect_bytes()?, skiff_api::meta::rfc3339),
        Shape::MicroTime => {
            return decode_time(wire.expect_bytes()?, skiff_api::meta::rfc3339_micro);
        }
        Shape::IntOrString => decode_int_or_string(wire.expect_bytes()?)?,
        Shape::Any => decode_embedded_json(wire.expect_bytes()?)?,
        Shape::Struct(shape) => {
            let numbers = table::field_numbers_of(shape.name)
                .ok_or(Malformed("the message contains a type that has no protobuf encoding"))?;
            Value::Object(decode_message(wire.expect_bytes()?, shape, numbers, depth + 1)?)
        }
        Shape::List(_) | Shape::Map(_) => {
            return Err(Malformed("a list or map is nested directly inside another list or map"));
        }
        Shape::Number => decode_double(wire)?,
        Shape::Open(schema) => decode_schema_union(schema, wire.expect_bytes()?, depth)?,
    }))
}

/// Decodes a protobuf `double`. A whole number becomes a JSON integer, as it does in Go's JSON
/// encoder.
fn decode_double(wire: WireValue<'_>) -> Result<Value, DecodeError> {
    let WireValue::Fixed64(bits) = wire else {
        return Err(Malformed("a floating-point field is not encoded as a double"));
    };
    f64::from_bits(bits).to_string().parse().map_err(|_| Malformed("a number is not finite"))
}

/// Decodes one of the two union types in a CRD's schema. One is "bool or schema", with the fields
/// `{1: bool, 2: schema}`. The other is "schema or list", with the fields `{1: schema, 2: list}`.
fn decode_schema_union(
    schema: &'static Struct,
    bytes: &[u8],
    depth: usize,
) -> Result<Value, DecodeError> {
    match (first_field(bytes, 1)?, first_field(bytes, 2)?) {
        (Some(WireValue::Varint(allows)), None) => Ok(json!(allows != 0)),
        (Some(WireValue::Varint(_)), Some(wire)) | (Some(wire), _) => {
            Ok(decode_value(Shape::Struct(schema), wire, depth)?.unwrap_or_default())
        }
        // The value is a list of schemas instead of a single schema. CRD validation rejects every
        // such list, so return a placeholder list instead of decoding the items.
        (None, Some(_)) => Ok(json!([{}])),
        (None, None) => Ok(Value::Null),
    }
}

/// Returns the empty value of the type `shape`, such as `false`, `0` or `""`. It is used for a map
/// entry that has a key but no value.
fn zero_value_of(shape: Shape) -> Value {
    match shape {
        Shape::Bool => json!(false),
        Shape::Int32 | Shape::Int64 | Shape::Number => json!(0),
        Shape::Struct(_) | Shape::Map(_) => json!({}),
        Shape::List(_) => json!([]),
        _ => json!(""),
    }
}

fn is_zero(value: &Value) -> bool {
    match value {
        Value::Bool(flag) => !flag,
        Value::Number(number) => number.as_i64() == Some(0),
        Value::String(text) => text.is_empty(),
        _ => false,
    }
}

/// Returns the value of the first field in a protobuf message whose field number is `wanted`.
fn first_field(bytes: &[u8], wanted: u32) -> Result<Option<WireValue<'_>>, DecodeError> {
    let mut reader = MessageReader::new(bytes);
    while let Some((number, wire)) = reader.next_field()? {
        if number == wanted {
            return Ok(Some(wire));
        }
    }
    Ok(None)
}

fn decode_time(
    bytes: &[u8],
    format_time: fn(Timestamp) -> String,
) -> Result<Option<Value>, DecodeError> {
    if bytes.is_empty() {
        return Ok(None);
    }
    let integer_field = |wanted| {
        Ok::<_, DecodeError>(
            first_field(bytes, wanted)?.map_or(Ok(0), WireValue::expect_varint)?.cast_signed(),
        )
    };
    let nanos = i32::try_from(integer_field(2)?)
        .map_err(|_| Malformed("the nanoseconds of a timestamp are out of range"))?;
    let timestamp = Timestamp::new(integer_field(1)?, nanos)
        .map_err(|_| Malformed("a timestamp is out of range"))?;
    Ok(Some(json!(format_time(timestamp))))
}

fn decode_int_or_string(bytes: &[u8]) -> Result<Value, DecodeError> {
    // In the protobuf message `IntOrString`, field 1 selects the type, field 2 is the integer, and
    // field 3 is the string.
    let is_text = first_field(bytes, 1)?.map_or(Ok(0), WireValue::expect_varint)? == 1;
    if is_text {
        let text = first_field(bytes, 3)?.map_or(Ok(&[][..]), WireValue::expect_bytes)?;
        return Ok(json!(lossy_string(text)));
    }
    let integer = first_field(bytes, 2)?.map_or(Ok(0), WireValue::expect_varint)?;
    Ok(json!(integer.cast_signed()))
}

/// Decodes JSON text that is embedded in a protobuf message, such as a `RawExtension`.
fn decode_embedded_json(bytes: &[u8]) -> Result<Value, DecodeError> {
    match first_field(bytes, 1)? {
        None => Ok(Value::Null),
        Some(raw) => skiff_text::json::read(raw.expect_bytes()?)
            .map_err(|_| Malformed("an embedded object is not JSON")),
    }
}

/// Converts bytes to a string, and replaces invalid UTF-8. Go's strings may contain any bytes, for
/// example if a text was truncated in the middle of a character.
fn lossy_string(bytes: &[u8]) -> String {
    skiff_text::json::lossy(bytes).into_owned()
}

#[cfg(test)]
mod tests;
