//! Parses the JSON of a pod, or the metadata of any object, in one pass.

use std::fmt;

use k8s_openapi::api::core::v1::{Pod, PodSpec, PodStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::Deserialize;
use serde::de::value::{MapAccessDeserializer, StrDeserializer};
use serde::de::{DeserializeSeed, Deserializer, IgnoredAny, MapAccess, Visitor};

/// Parses the JSON of a pod, and skips `metadata.managedFields`, which is often half of the text.
pub fn parse_pod(text: &str) -> serde_json::Result<Pod> {
    let Parts { metadata, spec, status } = serde_json::from_str(text)?;
    Ok(Pod { metadata, spec, status })
}

/// Parses only the metadata from the JSON of any object, and skips `metadata.managedFields`.
pub fn parse_metadata(text: &str) -> serde_json::Result<ObjectMeta> {
    serde_json::from_str(text).map(|Head { metadata }| metadata)
}

/// An object of any kind. Only its `metadata` is parsed. All other top-level fields are ignored.
#[derive(Deserialize)]
struct Head {
    #[serde(default, deserialize_with = "metadata")]
    metadata: ObjectMeta,
}

/// A pod as it is parsed from JSON, without `metadata.managedFields`.
#[derive(Deserialize)]
struct Parts {
    #[serde(deserialize_with = "metadata")]
    metadata: ObjectMeta,
    spec: Option<PodSpec>,
    status: Option<PodStatus>,
}

/// Deserializes an object's metadata, and skips its `managedFields`.
fn metadata<'de, D: Deserializer<'de>>(deserializer: D) -> Result<ObjectMeta, D::Error> {
    struct MetadataVisitor;

    impl<'de> Visitor<'de> for MetadataVisitor {
        type Value = ObjectMeta;

        fn expecting(&self, text: &mut fmt::Formatter<'_>) -> fmt::Result {
            text.write_str("an object")
        }

        fn visit_map<A: MapAccess<'de>>(self, fields: A) -> Result<ObjectMeta, A::Error> {
            ObjectMeta::deserialize(MapAccessDeserializer::new(WithoutManagedFields(fields)))
        }
    }

    deserializer.deserialize_map(MetadataVisitor)
}

/// Wraps serde's access to the entries of a map, and skips the entry `managedFields`.
struct WithoutManagedFields<A>(A);

impl<'de, A: MapAccess<'de>> MapAccess<'de> for WithoutManagedFields<A> {
    type Error = A::Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(
        &mut self,
        seed: K,
    ) -> Result<Option<K::Value>, A::Error> {
        loop {
            match self.0.next_key::<&str>()? {
                Some("managedFields") => _ = self.0.next_value::<IgnoredAny>()?,
                key => {
                    return key.map(|key| seed.deserialize(StrDeserializer::new(key))).transpose();
                }
            }
        }
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, A::Error> {
        self.0.next_value_seed(seed)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_the_managed_fields_are_left_out() {
        let whole = json!({
            "apiVersion": "v1", "kind": "Pod",
            "metadata": {
                "creationTimestamp": null, "labels": {"managedFields": "a \"label\""},
                "managedFields": [{"manager": "somebody"}], "name": "web", "unknown": 1,
            },
            "spec": {"containers": [{"name": "c", "resources": {"limits": {"cpu": "1"}}}]},
            "status": {"phase": "Running", "startTime": "2026-01-01T00:00:00Z"},
        });
        let mut expected = Pod::deserialize(&whole).unwrap();
        assert!(expected.metadata.managed_fields.take().is_some());
        assert_eq!(parse_pod(&whole.to_string()).unwrap(), expected);
        assert_eq!(parse_metadata(&whole.to_string()).unwrap(), expected.metadata);
    }
}
