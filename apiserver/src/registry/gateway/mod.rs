//! Serves the gateway's lists and watches of the Secrets or ConfigMaps that routes name.
//! `authz::gateway` selects these requests.
//!
//! A watch sends the difference between what its client has and what is named now. So an
//! object is `ADDED` with its first reference and `DELETED` with its last. Contents always
//! come from the newest state: an old `resourceVersion` reveals no old Secret.

mod named;

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use http::{Response, StatusCode};
use serde_json::{Value, json};
use skiff_api::catalogue::Resource;
use skiff_api::gateway::NAMESPACE;
use skiff_api::meta;
use skiff_api::untyped::Place as _;
use skiff_store::{Entry, Revision, Snapshot, StoreError, Watch};
use tokio::time::{Instant, sleep_until};

pub(crate) use self::named::RouteReferences;
use self::named::{ReferencedObjects, affects_referenced_objects};
use super::Registry;
use crate::error::ApiError;
use crate::request::info::RequestInfo;
use crate::request::options::QueryOptions;
use crate::request::response::json_response;
use crate::request::user::UserInfo;
use crate::stored::decode;
use crate::stored::object_keys;

/// Time after which a watch ends, so that its token is checked again.
const MAX_WATCH_DURATION: Duration = Duration::from_secs(300);

/// Types of Secrets that the gateway never gets, whoever names them.
const WITHHELD_SECRET_TYPES: [&str; 3] =
    ["bootstrap.kubernetes.io/token", "kubernetes.io/service-account-token", "helm.sh/release.v1"];

/// Answers an authorized list or watch.
pub(crate) async fn serve_list_or_watch(
    registry: &Arc<Registry>,
    user: &UserInfo,
    info: &RequestInfo,
    options: &QueryOptions,
) -> Result<Response<Body>, ApiError> {
    let view = RestrictedView {
        registry: Arc::clone(registry),
        resource: registry.resolve_resource(info).await?,
        is_for_mesh: user.name == skiff_api::mesh::USER,
    };
    let newest = registry.store.snapshot_latest().await?;
    if info.verb == "list" {
        return Ok(json_response(
            StatusCode::OK,
            view.list_referenced_objects(&newest).to_string().into(),
        ));
    }
    let body = match RestrictedWatch::open(view, user, &newest, options) {
        Ok(stream) => Body::from_stream(futures::stream::unfold(stream, |mut stream| async {
            Some((Ok::<_, Infallible>(stream.next_events().await?), stream))
        })),
        // Also after a restore, when the client's revision lies in the future.
        Err(error) => {
            watch_event_line("ERROR", &ApiError::expired(error.to_string()).to_value()).into()
        }
    };
    Ok(json_response(StatusCode::OK, body))
}

/// One kind as the gateway or the mesh sees it.
struct RestrictedView {
    registry: Arc<Registry>,
    resource: &'static Resource,
    is_for_mesh: bool,
}

impl RestrictedView {
    fn referenced_objects(&self, snapshot: &Snapshot) -> ReferencedObjects {
        if self.is_for_mesh {
            return self.registry.gateway_routes.referenced_by_mesh(snapshot);
        }
        self.registry.gateway_routes.referenced_by_gateway(
            snapshot,
            self.resource.kind,
            self.resource.plural,
        )
    }

    fn list_referenced_objects(&self, snapshot: &Snapshot) -> Value {
        let entries = self.referenced_objects(snapshot).into_values().flatten();
        json!({
            "apiVersion": "v1",
            "kind": self.resource.list_kind(),
            "metadata": {"resourceVersion": snapshot.revision().to_string()},
            "items": Value::from_iter(entries.filter_map(|entry| self.visible_object(&entry))),
        })
    }

    /// An object's name and data; `None` if it is withheld.
    fn visible_object(&self, entry: &Entry) -> Option<Value> {
        let stored = decode(entry)?;
        if WITHHELD_SECRET_TYPES.iter().any(|withheld| stored["type"] == *withheld) {
            return None;
        }
        let mut shown = self.object_without_data(&entry.key, entry.modified);
        // Events about the settings need it.
        shown.put(&["metadata", "uid"], stored["metadata"]["uid"].clone());
        for field in ["data", "binaryData"] {
            if let Some(data) = stored.get(field) {
                shown.put(&[field], data.clone());
            }
        }
        Some(shown)
    }

    fn object_without_data(&self, key: &str, revision: Revision) -> Value {
        let (.., namespace, name) = object_keys::split(key).unwrap_or_default();
        let metadata =
            json!({"namespace": namespace, "name": name, "resourceVersion": revision.to_string()});
        json!({"apiVersion": "v1", "kind": self.resource.kind, "metadata": metadata})
    }
}

/// One gateway's watch.
struct RestrictedWatch {
    view: RestrictedView,
    user: UserInfo,
    /// The client's objects, and the revision at which they were the named ones.
    client_objects: ReferencedObjects,
    revision: Revision,
    /// Events that wait for the connection.
    unsent: String,
    changes: Watch,
    /// `None` after the last event.
    deadline: Option<Instant>,
    bookmarks: bool,
}

impl RestrictedWatch {
    fn open(
        view: RestrictedView,
        user: &UserInfo,
        newest: &Snapshot,
        options: &QueryOptions,
    ) -> Result<Self, StoreError> {
        let store = &view.registry.store;
        let revision = Revision(options.resource_version.unwrap_or(0));
        let client_objects = match revision {
            Revision(0) => ReferencedObjects::new(),
            revision => view.referenced_objects(&store.snapshot_at(revision)?),
        };
        let timeout =
            options.timeout.filter(|timeout| !timeout.is_zero()).unwrap_or(MAX_WATCH_DURATION);
        let mut stream = Self {
            client_objects,
            revision,
            unsent: String::new(),
            changes: store
                .watch_ranges(named::ranges_to_watch(view.resource.plural), newest.revision())?,
            deadline: Some(skiff_clock::after(Instant::now(), timeout.min(MAX_WATCH_DURATION))),
            bookmarks: options.bookmarks,
            user: user.clone(),
            view,
        };
        stream.queue_events_up_to(newest);
        Ok(stream)
    }

    /// The next events; `None` at the end. After a failure the client's next watch catches up.
    async fn next_events(&mut self) -> Option<String> {
        while self.unsent.is_empty() {
            let deadline = self.deadline?;
            // Every arm is cancel-safe.
            let events = tokio::select! {
                biased;
                () = self.view.registry.closing.cancelled() => return None,
                () = sleep_until(deadline) => {
                    self.deadline = None;
                    let reached = self.revision.max(self.changes.revision());
                    return self.bookmarks.then(|| watch_event_line("BOOKMARK", &self.view.object_without_data("", reached)));
                }
                events = self.changes.next() => events.ok()?,
            };
            if events.iter().any(|event| {
                event.revision > self.revision
                    && affects_referenced_objects(event, &self.client_objects)
            }) {
                let snapshot = self.view.registry.store.snapshot();
                if is_token_pod_deleted(&self.user, &snapshot) {
                    return None;
                }
                self.queue_events_up_to(&snapshot);
            }
        }
        Some(std::mem::take(&mut self.unsent))
    }

    /// Queues the events that bring the client to `snapshot`.
    fn queue_events_up_to(&mut self, snapshot: &Snapshot) {
        let referenced = self.view.referenced_objects(snapshot);
        let dropped = self.client_objects.keys().filter(|key| !referenced.contains_key(*key));
        let events = referenced.keys().chain(dropped).filter_map(|key| {
            let [old, new] =
                [&self.client_objects, &referenced].map(|objects| objects.get(key)?.as_deref());
            if old.map(|entry| entry.modified) == new.map(|entry| entry.modified) {
                return None;
            }
            match (old, new.and_then(|entry| self.view.visible_object(entry))) {
                (None, Some(object)) => Some(("ADDED", object)),
                (Some(_), Some(object)) => Some(("MODIFIED", object)),
                (Some(_), None) => {
                    Some(("DELETED", self.view.object_without_data(key, self.revision)))
                }
                (None, None) => None,
            }
        });
        let mut events = events.peekable();
        while let Some((kind, mut object)) = events.next() {
            // A client that is cut off before the last event resumes before the first.
            let reached = if events.peek().is_some() { self.revision } else { snapshot.revision() };
            object.put(&["metadata", "resourceVersion"], reached.to_string());
            self.unsent.push_str(&watch_event_line(kind, &object));
        }
        self.client_objects = referenced;
        self.revision = snapshot.revision();
    }
}

/// Whether the pod that the user's token is bound to is gone.
fn is_token_pod_deleted(user: &UserInfo, snapshot: &Snapshot) -> bool {
    let bound_pod_field =
        |key| user.extra.get(&format!("authentication.kubernetes.io/pod-{key}"))?.first();
    let Some(name) = bound_pod_field("name") else { return false };
    let pod = snapshot.get(&object_keys::object("", "pods", NAMESPACE, name));
    let pod = pod.and_then(|entry| decode(&entry));
    pod.as_ref().map(meta::uid) != bound_pod_field("uid").map(String::as_str)
}

fn watch_event_line(kind: &str, object: &Value) -> String {
    format!("{{\"type\":\"{kind}\",\"object\":{object}}}\n")
}
