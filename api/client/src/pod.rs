//! A pod as received from a watch.
//!
//! Most events of a cluster are those of pods, and several components read each of them. So
//! pods are parsed straight into their type, without the tree of an [`Object`].
//!
//! An event must have its `type` before its `object`, as API servers write it. Otherwise
//! `serde` buffers the object, and its text is lost.
//!
//! [`Object`]: crate::object::Object

use k8s_openapi::api::core::v1::Pod;
use kube::core::ObjectMeta;
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;

use crate::object::{UntypedObject, untyped_resource};

/// A pod without its managed fields, or an object that is no valid pod.
#[derive(Clone, Debug)]
pub(crate) enum WatchedPod {
    Valid(Box<Pod>),
    Invalid(Box<UntypedObject>),
}

impl<'de> Deserialize<'de> for WatchedPod {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        // An error in the middle of the pod would end the watch.
        let text = Box::<RawValue>::deserialize(deserializer)?;
        match skiff_codec::parse_pod(text.get()) {
            Ok(pod) => Ok(Self::Valid(Box::new(pod))),
            Err(_) => serde_json::from_str(text.get())
                .map(Self::Invalid)
                .map_err(serde::de::Error::custom),
        }
    }
}

impl kube::Resource for WatchedPod {
    untyped_resource!();

    fn meta(&self) -> &ObjectMeta {
        match self {
            Self::Valid(pod) => &pod.metadata,
            Self::Invalid(object) => object.meta(),
        }
    }

    fn meta_mut(&mut self) -> &mut ObjectMeta {
        match self {
            Self::Valid(pod) => &mut pod.metadata,
            Self::Invalid(object) => object.meta_mut(),
        }
    }
}

#[cfg(test)]
mod tests {
    use kube::Resource as _;
    use serde_json::json;

    use super::*;

    #[test]
    fn an_invalid_pod_keeps_its_revision() {
        let text = json!({"metadata": {"resourceVersion": "7"}, "spec": {"containers": 1}});
        let pod: WatchedPod = serde_json::from_str(&text.to_string()).unwrap();
        assert!(matches!(pod, WatchedPod::Invalid(_)));
        assert_eq!(pod.meta().resource_version.as_deref(), Some("7"));
    }
}
