//! Serves the gateway's lists and watches of Secrets and ConfigMaps. The gateway sees only the
//! objects that routes refer to. `authz::gateway` selects these requests.
//!
//! A watch compares the objects that its client has with the objects that are referenced now, and
//! sends the difference. So an object is `ADDED` when it gets its first reference, and `DELETED`
//! when it loses its last reference. The contents always come from the newest state, so a request
//! with an old `resourceVersion` cannot reveal an old Secret.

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
use super::ObjectRegistry;
use crate::error::ApiError;
use crate::request::info::RequestInfo;
use crate::request::options::QueryOptions;
use crate::request::response::json_response;
use crate::request::user::UserInfo;
use crate::stored::decode;
use crate::stored::object_keys;

/// The server closes a watch after this time. The client must then reconnect, and its token is
/// checked again.
const MAX_WATCH_DURATION: Duration = Duration::from_secs(300);

/// The types of Secrets that the gateway never receives, even if a route refers to them.
const WITHHELD_SECRET_TYPES: [&str; 3] =
    ["bootstrap.kubernetes.io/token", "kubernetes.io/service-account-token", "helm.sh/release.v1"];

/// Serves a list or watch of Secrets or ConfigMaps for the gateway or the mesh. The request must
/// already be authorized.
pub(crate) async fn serve_list_or_watch(
    registry: &Arc<ObjectRegistry>,
    user: &UserInfo,
    info: &RequestInfo,
    options: &QueryOptions,
) -> Result<Response<Body>, ApiError> {
    let view = ReferencedObjectReader {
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
        // The watch cannot start at the client's revision, so tell the client to list the objects
        // again. One possible cause is a restore from a backup. After a restore, the client's
        // revision can be newer than the store's.
        Err(error) => {
            watch_event_line("ERROR", &ApiError::expired(error.to_string()).to_value()).into()
        }
    };
    Ok(json_response(StatusCode::OK, body))
}

/// Reads Secrets or ConfigMaps for the gateway or the mesh. It returns only the objects that their
/// routes, policies or settings refer to.
struct ReferencedObjectReader {
    registry: Arc<ObjectRegistry>,
    resource: &'static Resource,
    is_for_mesh: bool,
}

impl ReferencedObjectReader {
    fn referenced_objects(&self, snapshot: &Snapshot) -> ReferencedObjects {
        if self.is_for_mesh {
            return self.registry.gateway_routes.config_maps_referenced_by_mesh(snapshot);
        }
        self.registry.gateway_routes.objects_referenced_by_gateway(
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

    /// Returns the parts of a Secret or ConfigMap that the client may see: its identity and its
    /// data. Returns `None` if the object cannot be decoded. Also returns `None` for the types of
    /// Secrets that the gateway must never receive, such as ServiceAccount tokens.
    fn visible_object(&self, entry: &Entry) -> Option<Value> {
        let stored = decode(entry)?;
        if WITHHELD_SECRET_TYPES.iter().any(|withheld| stored["type"] == *withheld) {
            return None;
        }
        let mut shown = self.object_without_data(&entry.key, entry.modified);
        // The client needs the UID to create Events about its settings ConfigMap.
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

/// The server's state for one open watch of Secrets or ConfigMaps. The client is a gateway or a
/// mesh proxy.
struct RestrictedWatch {
    view: ReferencedObjectReader,
    user: UserInfo,
    /// The Secrets or ConfigMaps that the watching client already knows. These are the objects that
    /// were referenced at the store revision `revision`.
    client_objects: ReferencedObjects,
    revision: Revision,
    /// The encoded watch events that have not been sent to the client yet.
    unsent: String,
    changes: Watch,
    /// The time when the watch closes. It becomes `None` once that time has been reached.
    deadline: Option<Instant>,
    bookmarks: bool,
}

impl RestrictedWatch {
    fn open(
        view: ReferencedObjectReader,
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
            deadline: Some(skiff_util::clock::after(
                Instant::now(),
                timeout.min(MAX_WATCH_DURATION),
            )),
            bookmarks: options.bookmarks,
            user: user.clone(),
            view,
        };
        stream.queue_events_up_to(newest);
        Ok(stream)
    }

    /// Waits for the next watch events and returns them encoded. Returns `None` when the watch
    /// ends. If the watch ends because of a failure, the client's next watch delivers the missed
    /// changes.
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

    /// Queues the events that update the client's objects to the state in `snapshot`.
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
            // Only the last event carries the new revision. If the client is disconnected before
            // the last event, it resumes from the old revision and receives all these events again.
            let reached = if events.peek().is_some() { self.revision } else { snapshot.revision() };
            object.put(&["metadata", "resourceVersion"], reached.to_string());
            self.unsent.push_str(&watch_event_line(kind, &object));
        }
        self.client_objects = referenced;
        self.revision = snapshot.revision();
    }
}

/// Returns whether the user's token is bound to a pod that no longer exists.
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
