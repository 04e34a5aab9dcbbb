//! Parses the pods that a watch delivers.
//!
//! Most watch events in a cluster are about pods, and several components read each of these events.
//! So pods are parsed directly into the type `Pod`, without the intermediate JSON tree of an
//! [`UntypedObject`].
//!
//! In each watch event, the field `type` must come before `object`, which is the order that API
//! servers use. Otherwise `serde` buffers the object, and the object's raw JSON text is lost.

use k8s_openapi::api::core::v1::Pod;
use kube::core::ObjectMeta;
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;

use crate::object::{UntypedObject, untyped_resource};

/// A pod from a watch, without its managed fields. If the JSON is not a valid pod, it is kept as an
/// untyped object.
#[derive(Clone, Debug)]
pub(crate) enum WatchedPod {
    Valid(Box<Pod>),
    Invalid(Box<UntypedObject>),
}

impl<'de> Deserialize<'de> for WatchedPod {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        // Read the raw JSON first and parse it separately, because a parse error in the middle of
        // the stream would stop the watch.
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
