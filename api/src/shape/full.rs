//! Serializes objects in their full form, which is the form that the Kubernetes API server returns.
//!
//! Go's JSON encoder writes some fields even when they are empty. Clients rely on this and access
//! such fields without a check, as in `service.status.loadBalancer` or `event["lastTimestamp"]`.

use serde::ser::{SerializeMap as _, SerializeSeq as _};
use serde::{Serialize, Serializer};
use serde_json::{Map, Value};

use super::canonical::is_type_always_canonical;
use super::{Field, Shape, Struct};

/// A JSON value together with its type. When it is serialized, the output also has the empty fields
/// that Kubernetes' Go encoder always writes.
#[derive(Debug, Clone, Copy)]
pub struct Full<'a>(pub &'a Value, pub Shape);

impl Serialize for Full<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match (self.1, self.0) {
            (Shape::Struct(shape), Value::Object(object)) => {
                let mut map = serializer.serialize_map(None)?;
                for (name, value) in object {
                    match shape.field(name) {
                        Some(field) if value.is_null() => {
                            map.serialize_entry(name, &Zero(field))?
                        }
                        Some(field) => map.serialize_entry(name, &Full(value, field.shape()))?,
                        None => map.serialize_entry(name, value)?,
                    }
                }
                for (name, value) in left_out(object, shape) {
                    map.serialize_entry(name, &value)?;
                }
                map.end()
            }
            (Shape::List(item), Value::Array(items)) if !is_type_always_canonical(item.shape()) => {
                let mut list = serializer.serialize_seq(Some(items.len()))?;
                for value in items {
                    list.serialize_element(&Full(value, item.shape()))?;
                }
                list.end()
            }
            (Shape::Map(item), Value::Object(object))
                if !is_type_always_canonical(item.shape()) =>
            {
                let mut map = serializer.serialize_map(Some(object.len()))?;
                for (key, value) in object {
                    map.serialize_entry(key, &Full(value, item.shape()))?;
                }
                map.end()
            }
            (_, value) => value.serialize(serializer),
        }
    }
}

/// Returns the fields that `object` lacks although Go's JSON encoder always writes them. Each item
/// is the field's name and its zero value.
pub fn left_out<'a>(
    object: &'a Map<String, Value>,
    shape: &'a Struct,
) -> impl Iterator<Item = (&'static str, Zero<'a>)> {
    let missing = shape.always().filter(|field| !object.contains_key(field.name));
    missing.map(|field| (field.name, Zero(field)))
}

/// Serializes as the zero value that Go's JSON encoder writes for a field that is not set.
#[derive(Debug)]
pub struct Zero<'a>(&'a Field);

impl Serialize for Zero<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.0.shape() {
            _ if self.0.pointer => serializer.serialize_unit(),
            Shape::String => serializer.serialize_str(""),
            Shape::Quantity => serializer.serialize_str("0"),
            Shape::Bool => serializer.serialize_bool(false),
            Shape::Int32 | Shape::Int64 | Shape::Number | Shape::IntOrString => {
                serializer.serialize_i32(0)
            }
            Shape::Struct(shape) => {
                serializer.collect_map(shape.always().map(|field| (field.name, Zero(field))))
            }
            // Kubernetes writes `null` for a missing required list, but generated clients reject
            // that. So write an empty list.
            Shape::List(_) if self.0.required => serializer.serialize_seq(Some(0))?.end(),
            Shape::List(_)
            | Shape::Map(_)
            | Shape::Open(_)
            | Shape::Bytes
            | Shape::Time
            | Shape::MicroTime
            | Shape::Any => serializer.serialize_unit(),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn fields_that_upstream_always_writes_are_present() {
        let cases = [
            (
                "core.v1.Service",
                json!({"spec": {"ports": [{"port": 80}]}}),
                json!({"metadata": {}, "spec": {"ports": [{"port": 80, "targetPort": 0}]}, "status": {"loadBalancer": {}}}),
            ),
            (
                "core.v1.Event",
                json!({"metadata": {"name": "e"}, "eventTime": null, "involvedObject": {}, "reason": "r"}),
                json!({"metadata": {"name": "e"}, "eventTime": null, "involvedObject": {}, "reason": "r",
                    "firstTimestamp": null, "lastTimestamp": null, "source": {}, "reportingComponent": "", "reportingInstance": ""}),
            ),
            (
                "core.v1.PodTemplateSpec",
                json!({"spec": {"containers": [{"name": "c", "env": [{"name": "A"}]}]}}),
                json!({"metadata": {}, "spec": {"containers": [{"name": "c", "env": [{"name": "A"}], "resources": {}}]}}),
            ),
            (
                "apps.v1.StatefulSetStatus",
                json!({"replicas": 1}),
                json!({"replicas": 1, "availableReplicas": 0}),
            ),
            (
                "discovery.v1.EndpointSlice",
                json!({"metadata": {}, "addressType": "IPv4"}),
                json!({"metadata": {}, "addressType": "IPv4", "endpoints": [], "ports": null}),
            ),
        ];
        for (name, value, expected) in cases {
            let shape = Shape::Struct(Struct::named(name).unwrap());
            let full = serde_json::to_value(Full(&value, shape)).unwrap();
            assert_eq!(full, expected, "{name}");
            assert_eq!(serde_json::to_value(Full(&full, shape)).unwrap(), full, "{name}");
        }
    }
}
