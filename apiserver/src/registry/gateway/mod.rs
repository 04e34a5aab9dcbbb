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

pub(crate) use self::named::Routes;
use self::named::{Named, affects};
use super::Registry;
use crate::error::ApiError;
use crate::request::info::RequestInfo;
use crate::request::options::Options;
use crate::request::response::json_response;
use crate::request::user::UserInfo;
use crate::stored::decode;
use crate::stored::object_keys;

/// Time after which a watch ends, so that its token is checked again.
const LIFETIME: Duration = Duration::from_secs(300);

/// Types of Secrets that the gateway never gets, whoever names them.
const WITHHELD: [&str; 3] =
    ["bootstrap.kubernetes.io/token", "kubernetes.io/service-account-token", "helm.sh/release.v1"];

/// Answers an authorized list or watch.
pub(crate) async fn answer(
    registry: &Arc<Registry>,
    user: &UserInfo,
    info: &RequestInfo,
    options: &Options,
) -> Result<Response<Body>, ApiError> {
    let view = View {
        registry: Arc::clone(registry),
        resource: registry.resolve(info).await?,
        is_of_mesh: user.name == skiff_api::mesh::USER,
    };
    let newest = registry.store.snapshot_latest().await?;
    if info.verb == "list" {
        return Ok(json_response(StatusCode::OK, view.list(&newest).to_string().into()));
    }
    let body = match Stream::open(view, user, &newest, options) {
        Ok(stream) => Body::from_stream(futures::stream::unfold(stream, |mut stream| async {
            Some((Ok::<_, Infallible>(stream.next().await?), stream))
        })),
        // Also after a restore, when the client's revision lies in the future.
        Err(error) => line("ERROR", &ApiError::expired(error.to_string()).to_value()).into(),
    };
    Ok(json_response(StatusCode::OK, body))
}

/// One kind as the gateway or the mesh sees it.
struct View {
    registry: Arc<Registry>,
    resource: &'static Resource,
    is_of_mesh: bool,
}

impl View {
    fn named(&self, snapshot: &Snapshot) -> Named {
        if self.is_of_mesh {
            return self.registry.gateway_routes.of_mesh(snapshot);
        }
        self.registry.gateway_routes.named(snapshot, self.resource.kind, self.resource.plural)
    }

    fn list(&self, snapshot: &Snapshot) -> Value {
        let entries = self.named(snapshot).into_values().flatten();
        json!({
            "apiVersion": "v1",
            "kind": self.resource.list_kind(),
            "metadata": {"resourceVersion": snapshot.revision().to_string()},
            "items": Value::from_iter(entries.filter_map(|entry| self.show(&entry))),
        })
    }

    /// An object's name and data; `None` if it is withheld.
    fn show(&self, entry: &Entry) -> Option<Value> {
        let stored = decode(entry).filter(|it| WITHHELD.iter().all(|of| it["type"] != *of))?;
        let mut shown = self.empty(&entry.key, entry.modified);
        // Events about the settings need it.
        shown.put(&["metadata", "uid"], stored["metadata"]["uid"].clone());
        for field in ["data", "binaryData"] {
            if let Some(data) = stored.get(field) {
                shown.put(&[field], data.clone());
            }
        }
        Some(shown)
    }

    fn empty(&self, key: &str, revision: Revision) -> Value {
        let (.., namespace, name) = object_keys::split(key).unwrap_or_default();
        let metadata =
            json!({"namespace": namespace, "name": name, "resourceVersion": revision.to_string()});
        json!({"apiVersion": "v1", "kind": self.resource.kind, "metadata": metadata})
    }
}

/// One gateway's watch.
struct Stream {
    view: View,
    user: UserInfo,
    /// The client's objects, and the revision at which they were the named ones.
    known: Named,
    revision: Revision,
    /// Events that wait for the connection.
    unsent: String,
    changes: Watch,
    /// `None` after the last event.
    deadline: Option<Instant>,
    bookmarks: bool,
}

impl Stream {
    fn open(
        view: View,
        user: &UserInfo,
        newest: &Snapshot,
        options: &Options,
    ) -> Result<Self, StoreError> {
        let store = &view.registry.store;
        let revision = Revision(options.resource_version.unwrap_or(0));
        let known = match revision {
            Revision(0) => Named::new(),
            revision => view.named(&store.snapshot_at(revision)?),
        };
        let timeout = options.timeout.filter(|timeout| !timeout.is_zero()).unwrap_or(LIFETIME);
        let mut stream = Self {
            known,
            revision,
            unsent: String::new(),
            changes: store.watch_ranges(named::ranges(view.resource.plural), newest.revision())?,
            deadline: Some(skiff_clock::after(Instant::now(), timeout.min(LIFETIME))),
            bookmarks: options.bookmarks,
            user: user.clone(),
            view,
        };
        stream.advance(newest);
        Ok(stream)
    }

    /// The next events; `None` at the end. After a failure the client's next watch catches up.
    async fn next(&mut self) -> Option<String> {
        while self.unsent.is_empty() {
            let deadline = self.deadline?;
            // Every arm is cancel-safe.
            let events = tokio::select! {
                biased;
                () = self.view.registry.closing.cancelled() => return None,
                () = sleep_until(deadline) => {
                    self.deadline = None;
                    let reached = self.revision.max(self.changes.revision());
                    return self.bookmarks.then(|| line("BOOKMARK", &self.view.empty("", reached)));
                }
                events = self.changes.next() => events.ok()?,
            };
            if events.iter().any(|it| it.revision > self.revision && affects(it, &self.known)) {
                let snapshot = self.view.registry.store.snapshot();
                if has_lost_pod(&self.user, &snapshot) {
                    return None;
                }
                self.advance(&snapshot);
            }
        }
        Some(std::mem::take(&mut self.unsent))
    }

    /// Queues the events that bring the client to `snapshot`.
    fn advance(&mut self, snapshot: &Snapshot) {
        let named = self.view.named(snapshot);
        let dropped = self.known.keys().filter(|key| !named.contains_key(*key));
        let events = named.keys().chain(dropped).filter_map(|key| {
            let [old, new] = [&self.known, &named].map(|all| all.get(key)?.as_deref());
            if old.map(|entry| entry.modified) == new.map(|entry| entry.modified) {
                return None;
            }
            match (old, new.and_then(|entry| self.view.show(entry))) {
                (None, Some(object)) => Some(("ADDED", object)),
                (Some(_), Some(object)) => Some(("MODIFIED", object)),
                (Some(_), None) => Some(("DELETED", self.view.empty(key, self.revision))),
                (None, None) => None,
            }
        });
        let mut events = events.peekable();
        while let Some((kind, mut object)) = events.next() {
            // A client that is cut off before the last event resumes before the first.
            let reached = if events.peek().is_some() { self.revision } else { snapshot.revision() };
            object.put(&["metadata", "resourceVersion"], reached.to_string());
            self.unsent.push_str(&line(kind, &object));
        }
        (self.known, self.revision) = (named, snapshot.revision());
    }
}

/// Whether the pod that the user's token is bound to is gone.
fn has_lost_pod(user: &UserInfo, snapshot: &Snapshot) -> bool {
    let bound = |key| user.extra.get(&format!("authentication.kubernetes.io/pod-{key}"))?.first();
    let Some(name) = bound("name") else { return false };
    let pod = snapshot.get(&object_keys::object("", "pods", NAMESPACE, name));
    let pod = pod.and_then(|entry| decode(&entry));
    pod.as_ref().map(meta::uid) != bound("uid").map(String::as_str)
}

fn line(kind: &str, object: &Value) -> String {
    format!("{{\"type\":\"{kind}\",\"object\":{object}}}\n")
}
