//! The fields that this crate reads from the JSON of pods and from the metadata of other objects.
//!
//! The types of `k8s-openapi` do not fit here. They decode a whole pod or nothing, and a pod that
//! is skipped would lose its NetworkPolicies. In these types, a field that cannot be decoded counts
//! as absent, and the other fields are kept.

use serde::{Deserialize, Deserializer};
use serde_json::Value;

use crate::selector::Labels;

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Metadata {
    #[serde(deserialize_with = "or_default")]
    pub(crate) namespace: Box<str>,
    #[serde(deserialize_with = "or_default")]
    pub(crate) name: Box<str>,
    #[serde(deserialize_with = "or_default")]
    pub(crate) uid: Box<str>,
    #[serde(deserialize_with = "or_default")]
    resource_version: Box<str>,
    #[serde(deserialize_with = "or_default")]
    pub(crate) labels: Labels,
    #[serde(deserialize_with = "or_default")]
    pub(crate) annotations: Annotations,
}

impl Metadata {
    /// Reads the metadata of an object of any kind.
    pub(crate) fn of(object: &Value) -> Self {
        AnyObject::deserialize(object).map(|object| object.metadata).unwrap_or_default()
    }

    /// Returns the `resourceVersion` as a number, or 0 if it is missing. In Skiff, resource
    /// versions are numbers that grow with every write.
    pub(crate) fn revision(&self) -> u64 {
        self.resource_version.parse().unwrap_or(0)
    }
}

#[derive(Deserialize)]
struct AnyObject {
    metadata: Metadata,
}

#[derive(Default, Deserialize)]
pub(crate) struct Annotations {
    /// For a mirror pod, the UID of its static pod.
    #[serde(rename = "kubernetes.io/config.mirror")]
    pub(crate) mirrored_uid: Option<Box<str>>,
}

/// A Pod or a PodIdentity. Their fields have the same paths.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct PodObject {
    #[serde(deserialize_with = "or_default")]
    pub(crate) metadata: Metadata,
    #[serde(deserialize_with = "or_default")]
    pub(crate) spec: PodSpec,
    #[serde(deserialize_with = "or_default")]
    pub(crate) status: PodStatus,
}

impl PodObject {
    pub(crate) fn read(pod: &Value) -> Self {
        Self::deserialize(pod).unwrap_or_default()
    }
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct PodSpec {
    #[serde(deserialize_with = "or_default")]
    pub(crate) node_name: Box<str>,
    #[serde(deserialize_with = "or_default")]
    pub(crate) host_network: bool,
    #[serde(deserialize_with = "or_default")]
    pub(crate) containers: Vec<Container>,
    #[serde(deserialize_with = "or_default")]
    pub(crate) init_containers: Vec<Container>,
}

#[derive(Deserialize)]
pub(crate) struct Container {
    #[serde(default, deserialize_with = "or_default")]
    pub(crate) ports: Vec<Port>,
}

/// A port of a container. The port of a Service has its name and protocol in the same fields.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Port {
    #[serde(deserialize_with = "or_default")]
    pub(crate) name: Option<Box<str>>,
    #[serde(deserialize_with = "or_default")]
    pub(crate) protocol: Option<Box<str>>,
    #[serde(deserialize_with = "or_default")]
    pub(crate) container_port: Option<u16>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct PodStatus {
    #[serde(deserialize_with = "or_default")]
    pub(crate) phase: Box<str>,
    #[serde(rename = "podIPs", deserialize_with = "or_default")]
    pub(crate) pod_ips: Vec<PodIp>,
}

#[derive(Deserialize)]
pub(crate) struct PodIp {
    #[serde(default, deserialize_with = "or_default")]
    pub(crate) ip: Box<str>,
}

/// Decodes a field of a JSON value, and returns the default if the field is null or has another
/// type.
fn or_default<'de, D, T>(field: D) -> Result<T, D::Error>
where
    D: Deserializer<'de>,
    T: Deserialize<'de> + Default,
{
    Ok(T::deserialize(field).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::selector::LabelMap;

    #[test]
    fn a_broken_field_does_not_hide_the_rest_of_a_pod() {
        let ports = json!([{"name": "big", "containerPort": 70000}, {"containerPort": 80}]);
        let pod = PodObject::read(&json!({
            "metadata": {"name": "web", "labels": {"app": "web", "empty": null}, "annotations": 1},
            "spec": {"nodeName": "here", "containers": [{"ports": ports}], "initContainers": null},
            "status": "broken",
        }));
        assert_eq!((&*pod.metadata.name, &*pod.spec.node_name), ("web", "here"));
        assert_eq!(pod.metadata.labels.label("app"), Some("web"));
        assert_eq!(pod.metadata.labels.label("empty"), Some(""));
        let numbers = pod.spec.containers[0].ports.iter().map(|port| port.container_port);
        assert_eq!(Vec::from_iter(numbers), [None, Some(80)]);
    }
}
