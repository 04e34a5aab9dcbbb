//! Helpers for the controllers' tests: sample objects, and a fake API server with scripted
//! responses.

use std::convert::Infallible;
use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{
    Container, Node, NodeSpec, Pod, PodCondition, PodSpec, PodStatus, PodTemplateSpec, Taint,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use parking_lot::Mutex;

use kube::Client;
use kube::client::Body;
use serde_json::{Value, json};
use skiff_api::upgrade::VALIDATED_SINCE;

use crate::Config;
use crate::framework::context::{Caches, Context};
use crate::framework::events::Recorder;
use crate::framework::meta;
use crate::framework::runner::{Controller, NextReconcile};

/// The requests that a fake API server has received. Each entry has the method and path as one
/// string, and the body.
pub(crate) type ReceivedRequests = Arc<Mutex<Vec<(String, Value)>>>;

/// Creates a fake API server that responds with the status `codes` in order, and then repeats the
/// last code. The response to a successful write is the object from the request's body.
pub(crate) fn fake_server<const N: usize>(codes: [u16; N]) -> (Client, ReceivedRequests) {
    let requests = ReceivedRequests::default();
    let count = Arc::new(Mutex::new(0));
    let log = Arc::clone(&requests);
    let service = tower::service_fn(move |request: http::Request<Body>| {
        let log = Arc::clone(&log);
        let count = Arc::clone(&count);
        async move {
            let (head, body) = request.into_parts();
            let body = body.collect_bytes().await.unwrap();
            let mut body: Value = serde_json::from_slice(&body).unwrap_or_default();
            log.lock().push((format!("{} {}", head.method, head.uri.path()), body.clone()));
            let mut count = count.lock();
            let code = codes[(*count).min(N - 1)];
            *count += 1;
            if code >= 400 {
                let is_taken = code == 409 && head.method == http::Method::POST;
                let reason = if is_taken { "AlreadyExists" } else { "" };
                body = json!({
                    "status": "Failure", "message": "refused", "reason": reason, "code": code,
                    "details": { "name": head.uri.path().rsplit('/').next() },
                });
            }
            let body = Body::from(body.to_string().into_bytes());
            Ok::<_, Infallible>(http::Response::builder().status(code).body(body).unwrap())
        }
    });
    (Client::new(service, "default"), requests)
}

/// Creates a controller context with `client`, empty caches and the default configuration.
pub(crate) fn context(client: Client) -> Context {
    let caches = Arc::new(Caches::new());
    let config = Arc::new(Config::default());
    Context { client, caches, events: Recorder::silent(), config }
}

/// Records in the cache that the cluster was upgraded from Skiff 0.1.0 at `time`.
pub(crate) fn record_upgrade(context: &Context, time: Timestamp) {
    let annotations = json!({ VALIDATED_SINCE: time.to_string() });
    let metadata = json!({
        "name": "kube-system", "uid": "system", "resourceVersion": "1", "annotations": annotations,
    });
    context.caches.namespaces.apply(typed(json!({ "metadata": metadata })));
}

/// Runs passes for `key` on a paused clock, until a pass requests no further pass. Returns the
/// number of simulated seconds that have elapsed.
pub(crate) async fn run_passes_until_idle<C: Controller>(controller: &C, key: &C::Key) -> u64 {
    let begun = tokio::time::Instant::now();
    while let NextReconcile::After(wait) = controller.pass(key).await.unwrap() {
        tokio::time::advance(wait).await;
    }
    begun.elapsed().as_secs()
}

/// Returns the time that is `second` seconds after the Unix epoch.
pub(crate) fn at(second: i64) -> Timestamp {
    Timestamp::from_second(second).unwrap()
}

/// Returns the Node `node-1`, on which [`ready_pod`] runs, with the given taints.
pub(crate) fn node(taints: Vec<Taint>) -> Node {
    Node {
        metadata: ObjectMeta { namespace: None, ..meta("node-1") },
        spec: Some(NodeSpec { taints: Some(taints), ..NodeSpec::default() }),
        status: None,
    }
}

/// Returns metadata for an object in the namespace `default`. The uid is `uid-NAME`.
pub(crate) fn meta(name: &str) -> ObjectMeta {
    ObjectMeta {
        name: Some(name.into()),
        namespace: Some("default".into()),
        uid: Some(format!("uid-{name}")),
        resource_version: Some("1".into()),
        creation_timestamp: Some(meta::time(at(0))),
        ..ObjectMeta::default()
    }
}

pub(crate) fn labels(pairs: &[(&str, &str)]) -> Option<std::collections::BTreeMap<String, String>> {
    Some(pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect())
}

/// Returns owner references that make the object with this `kind` and `uid` the controller.
pub(crate) fn controlled_by(kind: &str, uid: &str) -> Vec<OwnerReference> {
    vec![OwnerReference {
        api_version: "apps/v1".into(),
        kind: kind.into(),
        name: uid.trim_start_matches("uid-").into(),
        uid: uid.into(),
        controller: Some(true),
        block_owner_deletion: Some(true),
    }]
}

/// A pending pod with label `app=web`.
pub(crate) fn pod(name: &str) -> Pod {
    Pod {
        metadata: ObjectMeta { labels: labels(&[("app", "web")]), ..meta(name) },
        spec: Some(PodSpec::default()),
        status: Some(PodStatus { phase: Some("Pending".into()), ..PodStatus::default() }),
    }
}

/// A running pod on `node-1` that became ready at `since`.
pub(crate) fn ready_pod(name: &str, since: Timestamp) -> Pod {
    let mut pod = pod(name);
    pod.spec = Some(PodSpec { node_name: Some("node-1".into()), ..PodSpec::default() });
    pod.status = Some(PodStatus {
        phase: Some("Running".into()),
        conditions: Some(vec![PodCondition {
            type_: "Ready".into(),
            status: "True".into(),
            last_transition_time: Some(meta::time(since)),
            ..PodCondition::default()
        }]),
        ..PodStatus::default()
    });
    pod
}

/// A pod template running `image` with label `app=web`.
pub(crate) fn template(image: &str) -> PodTemplateSpec {
    PodTemplateSpec {
        metadata: Some(ObjectMeta { labels: labels(&[("app", "web")]), ..ObjectMeta::default() }),
        spec: Some(PodSpec {
            containers: vec![Container {
                name: "web".into(),
                image: Some(image.into()),
                ..Container::default()
            }],
            ..PodSpec::default()
        }),
    }
}

/// Converts JSON into a typed object, or into a part of an object. Panics if the JSON does not fit
/// the type.
#[track_caller]
pub(crate) fn typed<T: serde::de::DeserializeOwned>(value: serde_json::Value) -> T {
    serde_json::from_value(value).unwrap()
}
