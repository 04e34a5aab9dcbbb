//! A fake API server for tests of pod workers, which use it through a real `kube` client.
//!
//! The fake stores each object under its URL path. It supports lists, watches, merge patches and
//! graceful deletion.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use futures::StreamExt;
use http::{Method, Request, Response};
use http_body_util::{BodyExt, Full, StreamBody, combinators::UnsyncBoxBody};
use hyper::body::Frame;
use kube::client::Body;
use serde_json::{Value, json};
use tokio::sync::broadcast;
use tokio_stream::wrappers::BroadcastStream;

/// A fake API server that keeps its objects in memory. Clones are cheap, and share the same
/// objects.
#[derive(Clone)]
pub(crate) struct FakeApi {
    state: Arc<Mutex<FakeApiState>>,
    changes_tx: broadcast::Sender<WatchEvent>,
}

#[derive(Default)]
struct FakeApiState {
    revision: u64,
    objects: BTreeMap<String, Value>,
    change_log: Vec<WatchEvent>,
    status_writes: usize,
    is_down: bool,
}

#[derive(Clone)]
struct WatchEvent {
    revision: u64,
    kind: &'static str,
    path: String,
    object: Value,
}

type FakeResponse = Response<UnsyncBoxBody<Bytes, Infallible>>;

impl FakeApi {
    pub(crate) fn new() -> Self {
        Self { state: Arc::default(), changes_tx: broadcast::Sender::new(1024) }
    }

    pub(crate) fn client(&self) -> kube::Client {
        let api = self.clone();
        let service = tower::service_fn(move |request: Request<Body>| {
            let api = api.clone();
            async move { Ok::<_, Infallible>(api.handle_request(request).await) }
        });
        kube::Client::new(service, "default")
    }

    /// Creates or replaces the object at this URL path, and gives the object a new revision.
    pub(crate) fn put(&self, path: &str, mut object: Value) {
        let mut state = self.lock();
        let event_type = if state.objects.contains_key(path) { "MODIFIED" } else { "ADDED" };
        state.revision += 1;
        object["metadata"]["resourceVersion"] = json!(state.revision.to_string());
        self.store_change_and_notify_watches(&mut state, event_type, path, object);
    }

    /// Stores an earlier state of an object again. Unlike `put`, it keeps the object's old
    /// `resourceVersion`.
    pub(crate) fn restore_old_object_version(&self, path: &str, object: Value) {
        let mut state = self.lock();
        state.revision += 1;
        self.store_change_and_notify_watches(&mut state, "MODIFIED", path, object);
    }

    /// Increases the revision by a large gap, as the restore of a backup does.
    pub(crate) fn simulate_revision_gap_of_restore(&self) {
        self.lock().revision += skiff_store::REVISION_GAP;
    }

    pub(crate) fn get(&self, path: &str) -> Option<Value> {
        self.lock().objects.get(path).cloned()
    }

    /// Returns all objects whose URL path contains the text `part`.
    pub(crate) fn objects_with_path_containing(&self, part: &str) -> Vec<Value> {
        let state = self.lock();
        state
            .objects
            .iter()
            .filter(|(path, _)| path.contains(part))
            .map(|(_, object)| object.clone())
            .collect()
    }

    /// Deletes the object at this URL path at once, without a grace period.
    pub(crate) fn remove(&self, path: &str) {
        let mut state = self.lock();
        state.revision += 1;
        if let Some(object) = state.objects.get(path).cloned() {
            self.store_change_and_notify_watches(&mut state, "DELETED", path, object);
        }
    }

    /// Returns the number of status updates that the fake has received so far.
    pub(crate) fn status_writes(&self) -> usize {
        self.lock().status_writes
    }

    /// Simulates an outage. While `down` is true, the fake rejects all new requests, but existing
    /// watches stay open.
    pub(crate) fn set_api_server_down(&self, down: bool) {
        self.lock().is_down = down;
    }

    fn lock(&self) -> MutexGuard<'_, FakeApiState> {
        self.state.lock().unwrap()
    }

    fn store_change_and_notify_watches(
        &self,
        state: &mut FakeApiState,
        kind: &'static str,
        path: &str,
        object: Value,
    ) {
        match kind {
            "DELETED" => state.objects.remove(path),
            _ => state.objects.insert(path.to_owned(), object.clone()),
        };
        let change = WatchEvent { revision: state.revision, kind, path: path.to_owned(), object };
        state.change_log.push(change.clone());
        drop(self.changes_tx.send(change));
    }

    async fn handle_request(&self, request: Request<Body>) -> FakeResponse {
        let (parts, body) = request.into_parts();
        let path = parts.uri.path().to_owned();
        let query: BTreeMap<String, String> = parts
            .uri
            .query()
            .unwrap_or_default()
            .split('&')
            .filter_map(|pair| pair.split_once('='))
            .map(|(key, value)| (key.to_owned(), value.replace("%3D", "=")))
            .collect();
        let body = body.collect().await.map(|body| body.to_bytes()).unwrap_or_default();
        let body: Value = serde_json::from_slice(&body).unwrap_or_default();
        if self.lock().is_down {
            return error_response(503, "ServiceUnavailable");
        }
        match parts.method {
            Method::GET if query.contains_key("watch") => self.watch(&path, &query),
            Method::GET if is_collection(&path) => self.list(&path, &query),
            Method::GET => match self.get(&path) {
                Some(object) => json_response(&object),
                None => error_response(404, "NotFound"),
            },
            Method::POST => self.create(&path, body),
            Method::PATCH => self.patch(&path, &body),
            Method::DELETE => self.delete(&path, &body),
            _ => error_response(405, "MethodNotAllowed"),
        }
    }

    fn list(&self, path: &str, query: &BTreeMap<String, String>) -> FakeResponse {
        let state = self.lock();
        let items: Vec<_> = state
            .objects
            .iter()
            .filter(|(object_path, object)| {
                belongs_to_collection(object_path, path) && matches_field_selector(object, query)
            })
            .map(|(_, object)| object.clone())
            .collect();
        json_response(&json!({"kind": "List", "apiVersion": "v1", "items": items,
                      "metadata": {"resourceVersion": state.revision.to_string()}}))
    }

    fn watch(&self, path: &str, query: &BTreeMap<String, String>) -> FakeResponse {
        let state = self.lock();
        let start_revision: u64 =
            query.get("resourceVersion").and_then(|text| text.parse().ok()).unwrap_or(0);
        let missed: Vec<_> = state
            .change_log
            .iter()
            .filter(|change| change.revision > start_revision)
            .cloned()
            .collect();
        let live = BroadcastStream::new(self.changes_tx.subscribe())
            .filter_map(|change| async { change.ok() });
        drop(state);
        let path = path.to_owned();
        let query = query.clone();
        let frames = futures::stream::iter(missed).chain(live).filter_map(move |change| {
            let is_watched = belongs_to_collection(&change.path, &path)
                && matches_field_selector(&change.object, &query);
            let line = format!("{{\"type\":\"{}\",\"object\":{}}}\n", change.kind, change.object);
            async move { is_watched.then(|| Ok(Frame::data(Bytes::from(line)))) }
        });
        Response::new(StreamBody::new(frames).boxed_unsync())
    }

    fn create(&self, path: &str, mut object: Value) -> FakeResponse {
        if path.ends_with("/token") {
            object["status"] = json!({"token": "t", "expirationTimestamp": skiff_util::clock::now() + jiff::SignedDuration::from_hours(1)});
            self.put(path, json!({"metadata": {}, "status": object["status"]}));
            return json_response(&object);
        }
        let name = object["metadata"]["name"].as_str().unwrap_or_default().to_owned();
        let path = format!("{path}/{name}");
        if self.get(&path).is_some() {
            return error_response(409, "AlreadyExists");
        }
        if object["metadata"]["uid"].is_null() {
            object["metadata"]["uid"] = json!(format!("uid-{}", self.lock().revision));
        }
        self.put(&path, object);
        json_response(&self.get(&path).unwrap_or_default())
    }

    fn patch(&self, path: &str, patch: &Value) -> FakeResponse {
        let target = path.trim_end_matches("/status");
        let Some(mut object) = self.get(target) else { return error_response(404, "NotFound") };
        if patch["metadata"]["uid"].is_string()
            && patch["metadata"]["uid"] != object["metadata"]["uid"]
        {
            return error_response(409, "Conflict");
        }
        if path.ends_with("/status") {
            self.lock().status_writes += 1;
        }
        apply_merge_patch(&mut object, patch);
        self.put(target, object.clone());
        json_response(&object)
    }

    fn delete(&self, path: &str, options: &Value) -> FakeResponse {
        let Some(mut object) = self.get(path) else { return error_response(404, "NotFound") };
        let finalizers = object["metadata"]["finalizers"].as_array();
        let has_finalizers = finalizers.is_some_and(|finalizers| !finalizers.is_empty());
        if options["gracePeriodSeconds"] == 0 && !has_finalizers {
            self.remove(path);
        } else {
            let spec_grace = object["spec"]["terminationGracePeriodSeconds"].as_i64().unwrap_or(30);
            let grace = options["gracePeriodSeconds"].as_i64().unwrap_or(spec_grace);
            let wait = jiff::SignedDuration::from_secs(grace);
            let deadline = skiff_util::clock::later(skiff_util::clock::now(), wait);
            object["metadata"]["deletionTimestamp"] = json!(deadline.to_string());
            object["metadata"]["deletionGracePeriodSeconds"] = json!(grace);
            self.put(path, object.clone());
        }
        json_response(&object)
    }
}

/// Whether the path refers to a list of objects, as `/api/v1/pods` and `/api/v1/namespaces/ns/pods`
/// do.
fn is_collection(path: &str) -> bool {
    let segment_count = path.trim_matches('/').split('/').count();
    let prefix_segments = if path.starts_with("/apis/") { 3 } else { 2 };
    let resource_segments = segment_count - prefix_segments;
    resource_segments == 1 || (resource_segments == 3 && path.contains("/namespaces/"))
}

/// Whether the object at `path` belongs to the list at the path `collection`. That list may include
/// the objects of all namespaces.
fn belongs_to_collection(path: &str, collection: &str) -> bool {
    let Some((parent, _)) = path.rsplit_once('/') else { return false };
    let plural = collection.rsplit('/').next().unwrap_or_default();
    parent == collection
        || (!collection.contains("/namespaces/") && parent.ends_with(&format!("/{plural}")))
}

fn matches_field_selector(object: &Value, query: &BTreeMap<String, String>) -> bool {
    let Some((field, wanted)) = query.get("fieldSelector").and_then(|text| text.split_once('='))
    else {
        return true;
    };
    let pointer = format!("/{}", field.replace('.', "/"));
    object.pointer(&pointer).and_then(Value::as_str) == Some(wanted)
}

fn apply_merge_patch(target: &mut Value, patch: &Value) {
    let Value::Object(patch) = patch else {
        *target = patch.clone();
        // Drop the `$patch` directives of a strategic merge patch, because they are not real
        // elements of the list.
        if let Some(list) = target.as_array_mut() {
            list.retain(|element| element.get("$patch").is_none());
        }
        return;
    };
    for (key, value) in patch {
        if value.is_null() {
            if let Some(object) = target.as_object_mut() {
                object.remove(key);
            }
        } else {
            apply_merge_patch(&mut target[key], value);
        }
    }
}

fn json_response(object: &Value) -> FakeResponse {
    Response::new(Full::new(Bytes::from(object.to_string())).boxed_unsync())
}

fn error_response(code: u16, reason: &str) -> FakeResponse {
    let status = json!({"kind": "Status", "apiVersion": "v1", "status": "Failure", "code": code,
                        "reason": reason, "message": reason, "metadata": {}});
    let mut response = json_response(&status);
    *response.status_mut() = http::StatusCode::from_u16(code).unwrap();
    response
}
