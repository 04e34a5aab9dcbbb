//! Helper functions that build pods and containers for tests.

use std::collections::BTreeMap;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container as Spec, Pod, PodSpec};
use serde_json::{Value, json};

use super::model::spec_hash;
use super::resources;
use crate::runtime::{Container, State, labels};

/// Returns the time that is `second` seconds after the start of 1970.
pub(crate) fn at(second: i64) -> Timestamp {
    Timestamp::from_second(second).unwrap()
}

/// Builds a pod with this spec. Its name is `p`, its namespace is `ns`, and its UID is `u`.
pub(crate) fn pod(spec: Value) -> Pod {
    from_json(json!({"metadata": {"name": "p", "namespace": "ns", "uid": "u"}, "spec": spec}))
}

/// Builds a pod with this name and spec in the namespace `ns`. The name is also its UID.
pub(crate) fn named_pod(name: &str, spec: Value) -> Pod {
    from_json(json!({"metadata": {"name": name, "namespace": "ns", "uid": name}, "spec": spec}))
}

/// Builds a runtime container with the ID `NAME-ATTEMPT` and the image `img`. It belongs to the
/// pod's first sandbox, and was created from a spec that has only a name.
pub(crate) fn container(name: &str, attempt: u32, state: State) -> Container {
    let hash = spec_hash(&Spec { name: name.into(), ..Spec::default() });
    let labels = [
        (labels::CONTAINER, name.to_owned()),
        (labels::ATTEMPT, attempt.to_string()),
        (labels::CRASHES, "0".into()),
        (labels::SANDBOX_ATTEMPT, "0".into()),
        (labels::SPEC_HASH, hash),
        (labels::POD_NAME, "p".into()),
        (labels::POD_NAMESPACE, "ns".into()),
        (labels::POD_UID, "u".into()),
    ];
    Container {
        id: format!("{}-{attempt}", name.trim_start_matches('/')),
        name: String::new(),
        labels: labels
            .map(|(key, value)| (key.to_owned(), value))
            .into_iter()
            .collect::<BTreeMap<_, _>>(),
        image: "img".into(),
        image_id: "sha256:1".into(),
        created: at(0),
        state,
        limits: resources::limits(&PodSpec::default(), None),
        user: None,
    }
}

/// Builds a sandbox container, which is running if `alive` is true, and has exited otherwise.
pub(crate) fn sandbox(attempt: u32, alive: bool) -> Container {
    let state = if alive {
        State::Running { pid: 1, started: at(0) }
    } else {
        State::Exited {
            exit_code: 137,
            oom_killed: false,
            error: String::new(),
            started: Some(at(0)),
            finished: at(999),
        }
    };
    let mut sandbox = container(labels::SANDBOX, attempt, state);
    sandbox.labels.insert(labels::SANDBOX_ATTEMPT.into(), attempt.to_string());
    sandbox
}

/// Converts JSON to a typed API object, or to a part of such an object. Panics if the JSON does not
/// fit the type.
#[track_caller]
pub(crate) fn from_json<T: serde::de::DeserializeOwned>(value: serde_json::Value) -> T {
    serde_json::from_value(value).unwrap()
}
