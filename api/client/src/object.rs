//! An untyped object of any kind, as it is received from a watch.
//!
//! This type is used instead of `kube`'s `DynamicObject`, which would copy each object three times.
//! Because of its flattened fields, a `DynamicObject` is first copied into `serde`'s buffer. From
//! there it is copied into typed metadata and a JSON value, and finally back into one complete JSON
//! value.

use std::fmt;

use kube::Resource;
use kube::core::ObjectMeta;
use serde::de::{Deserialize, DeserializeSeed, Deserializer, IgnoredAny, MapAccess, Visitor};
use serde_json::{Map, Value};

/// An API object as untyped JSON, without its `metadata.managedFields`.
#[derive(Clone, Debug)]
pub(crate) struct UntypedObject {
    value: Value,
    /// The object's name and `resourceVersion`, which are the only metadata that `kube` requires.
    meta: ObjectMeta,
}

impl UntypedObject {
    pub(crate) fn name(&self) -> Option<String> {
        self.meta.name.clone()
    }

    pub(crate) fn as_json(&self) -> &Value {
        &self.value
    }
}

impl<'de> Deserialize<'de> for UntypedObject {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let value = deserializer.deserialize_map(SkipManagedFieldsVisitor { omitted: None })?;
        let metadata_field = |key: &str| Some(value["metadata"][key].as_str()?.to_owned());
        let meta = ObjectMeta {
            name: metadata_field("name"),
            resource_version: metadata_field("resourceVersion"),
            ..ObjectMeta::default()
        };
        Ok(Self { value, meta })
    }
}

/// Deserializes a JSON map, and skips the key `omitted`. If `omitted` is `None`, the map is a whole
/// API object, and the key `managedFields` inside its `metadata` is skipped.
struct SkipManagedFieldsVisitor {
    omitted: Option<&'static str>,
}

impl<'de> Visitor<'de> for SkipManagedFieldsVisitor {
    type Value = Value;

    fn expecting(&self, text: &mut fmt::Formatter<'_>) -> fmt::Result {
        text.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<Value, A::Error> {
        let mut map = Map::new();
        while let Some(key) = fields.next_key::<String>()? {
            if self.omitted == Some(&key) {
                fields.next_value::<IgnoredAny>()?;
            } else if self.omitted.is_none() && key == "metadata" {
                map.insert(key, fields.next_value_seed(Self { omitted: Some("managedFields") })?);
            } else {
                map.insert(key, fields.next_value()?);
            }
        }
        Ok(Value::Object(map))
    }
}

impl<'de> DeserializeSeed<'de> for SkipManagedFieldsVisitor {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Value, D::Error> {
        deserializer.deserialize_map(self)
    }
}

/// Generates the associated types and functions of [`Resource`] for a type whose kind is known only
/// at run time.
macro_rules! untyped_resource {
    () => {
        type DynamicType = kube::core::ApiResource;
        type Scope = kube::core::DynamicResourceScope;

        fn kind(resource: &kube::core::ApiResource) -> std::borrow::Cow<'_, str> {
            resource.kind.as_str().into()
        }

        fn group(resource: &kube::core::ApiResource) -> std::borrow::Cow<'_, str> {
            resource.group.as_str().into()
        }

        fn version(resource: &kube::core::ApiResource) -> std::borrow::Cow<'_, str> {
            resource.version.as_str().into()
        }

        fn api_version(resource: &kube::core::ApiResource) -> std::borrow::Cow<'_, str> {
            resource.api_version.as_str().into()
        }

        fn plural(resource: &kube::core::ApiResource) -> std::borrow::Cow<'_, str> {
            resource.plural.as_str().into()
        }
    };
}
pub(crate) use untyped_resource;

impl Resource for UntypedObject {
    untyped_resource!();

    fn meta(&self) -> &ObjectMeta {
        &self.meta
    }

    fn meta_mut(&mut self) -> &mut ObjectMeta {
        &mut self.meta
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn all_fields_except_managed_fields_are_read() {
        let whole = json!({
            "apiVersion": "v1", "kind": "ConfigMap",
            "metadata": {"name": "m", "resourceVersion": "7", "labels": {"managedFields": "a label"},
                "managedFields": [{"manager": "somebody"}]},
            "data": {"metadata": "a key", "managedFields": "another"},
        });
        let object: UntypedObject = serde_json::from_str(&whole.to_string()).unwrap();
        assert_eq!(object.meta().name.as_deref(), Some("m"));
        assert_eq!(object.meta().resource_version.as_deref(), Some("7"));
        let mut expected = whole;
        expected["metadata"].as_object_mut().unwrap().remove("managedFields");
        assert_eq!(*object.as_json(), expected);
    }

    #[test]
    fn values_that_are_no_objects_are_refused() {
        for text in ["[]", "7", "{\"metadata\": 7}", "{\"metadata\": {\"name\": }}"] {
            assert!(serde_json::from_str::<UntypedObject>(text).is_err(), "{text}");
        }
    }
}
