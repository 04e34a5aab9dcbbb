//! Watches: stream the changes of a collection as events.
//!
//! The client's connection pulls the stream: the watch reads the store's history only when
//! the connection can take the next chunk. So a slow client needs no queue, only a position
//! in the history. If the history no longer has that position, the client gets a 410 and
//! lists again.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use bytes::{Bytes, BytesMut};
use http::Response;
use rand::Rng as _;
use serde_json::{Value, json};
use skiff_api::catalogue::Resource;
use skiff_api::untyped::Place as _;
use skiff_store::{Entry, Event, KeyRange, Revision, StoreError, Watch};
use tokio::sync::watch;
use tokio::time::{Instant, Sleep};
use tokio_util::sync::CancellationToken;

use crate::authz::grant::Grant;
use crate::error::ApiError;
use crate::extensions::crds::{self, Served};
use crate::registry::convert::Converter;
use crate::registry::filter::Filter;
use crate::registry::view::View;
use crate::registry::{Call, Registry, key};
use crate::request::negotiate::Form;
use crate::request::options::{VersionMatch, list_options_invalid};
use crate::request::pod_identity;
use crate::request::response::json_response;
use crate::stored::object;

/// Interval between bookmarks. They are only sent after a change.
const BOOKMARK_PERIOD: Duration = Duration::from_secs(60);

/// Shortest default duration of a watch. The longest is twice this time.
const TIMEOUT: Duration = Duration::from_secs(1800);

/// Approximate size of the chunks of initial events.
const CHUNK: usize = 64 * 1024;

const INITIAL_EVENTS_END: &str = "k8s.io/initial-events-end";

impl Registry {
    /// GET of a collection with `watch=true`.
    pub(crate) async fn watch(&self, call: &Call) -> Result<Response<Body>, ApiError> {
        let options = &call.options;
        let send_initial = check_options(call)?;
        let filter = Filter::of(call)?.with_cache(&self.field_cache);
        let range = key::selected(call.stored, &call.info.namespace, &call.info.name);
        let timeout = options.timeout.filter(|timeout| !timeout.is_zero()).unwrap_or_else(|| {
            // Random, so that clients do not all reconnect at the same time.
            TIMEOUT.saturating_add(rand::rng().random_range(Duration::ZERO..TIMEOUT))
        });
        let mut stream = Stream {
            view: View::of(call),
            converter: call.converter.clone(),
            filter,
            watch: None,
            initial: Vec::new().into_iter(),
            initial_end: None,
            bookmarks: options.bookmarks,
            sent: Revision(0),
            headed: true,
            deadline: Box::pin(tokio::time::sleep(timeout)),
            bookmark: Box::pin(tokio::time::sleep(BOOKMARK_PERIOD)),
            closing: self.closing.clone(),
            definition: Definition::of(call.stored, self.kinds.changes()),
            grant: Grant::of(&call.user, &call.info, &self.authorizer),
            ended: false,
            failed: None,
        };
        // From here on errors are sent as events, as upstream.
        if let Err(error) = self.begin_watch(call, send_initial, range, &mut stream).await {
            stream.failed = Some(error);
        }
        let body = futures::stream::unfold(stream, |mut stream| async move {
            let chunk = stream.next().await?;
            Some((Ok::<_, std::convert::Infallible>(chunk), stream))
        });
        Ok(json_response(http::StatusCode::OK, Body::from_stream(body)))
    }

    async fn begin_watch(
        &self,
        call: &Call,
        send_initial: Option<bool>,
        range: KeyRange,
        stream: &mut Stream,
    ) -> Result<(), ApiError> {
        let wanted = call.options.resource_version.filter(|revision| *revision != 0);
        let after = match (send_initial, wanted) {
            (None | Some(false), Some(wanted)) => {
                // The revision may come from a member that is ahead of this one.
                self.not_older(Some(wanted)).await?;
                Revision(wanted)
            }
            (asked, wanted) => {
                let snapshot = match (call.options.resource_version, wanted) {
                    (Some(0), _) => self.store.snapshot(),
                    _ => self.latest().await?,
                };
                let newest = snapshot.revision();
                if let Some(wanted) = wanted.filter(|wanted| *wanted > newest.0) {
                    return Err(StoreError::Future { wanted: Revision(wanted), newest }.into());
                }
                if asked != Some(false) {
                    let entries: Vec<Arc<Entry>> = snapshot.range(&range).cloned().collect();
                    stream.initial = entries.into_iter();
                }
                stream.initial_end = (asked == Some(true) && stream.bookmarks).then_some(newest);
                newest
            }
        };
        stream.sent = after;
        let watch = self.store.watch(range, after)?;
        stream.watch = Some(match stream.filter.tag.clone() {
            Some(tag) => watch.tagged(tag),
            None => watch,
        });
        Ok(())
    }
}

/// Refuses contradicting options. Returns `sendInitialEvents`.
fn check_options(call: &Call) -> Result<Option<bool>, ApiError> {
    let options = &call.options;
    let refuse = |field: &str, detail: &str| Err(list_options_invalid(field, "", detail));
    match (options.send_initial_events, options.version_match) {
        (Some(_), None) => refuse(
            "resourceVersionMatch",
            "resourceVersionMatch is required when sendInitialEvents is set",
        ),
        (Some(_), Some(VersionMatch::Exact)) => refuse(
            "resourceVersionMatch",
            "sendInitialEvents requires setting resourceVersionMatch to NotOlderThan",
        ),
        (None, Some(_)) => refuse(
            "resourceVersionMatch",
            "resourceVersionMatch is forbidden for watch unless sendInitialEvents is provided",
        ),
        (asked, _) => Ok(asked),
    }
}

/// One client's watch.
struct Stream {
    view: View,
    converter: Converter,
    filter: Filter,
    watch: Option<Watch>,
    initial: std::vec::IntoIter<Arc<Entry>>,
    /// A bookmark that ends the initial events.
    initial_end: Option<Revision>,
    bookmarks: bool,
    /// The newest revision that the client knows.
    sent: Revision,
    /// Whether the next Table has column definitions.
    headed: bool,
    deadline: std::pin::Pin<Box<Sleep>>,
    bookmark: std::pin::Pin<Box<Sleep>>,
    closing: CancellationToken,
    /// The definition of a custom kind.
    definition: Option<Definition>,
    grant: Option<Box<Grant>>,
    ended: bool,
    failed: Option<ApiError>,
}

/// The definition that a watch began with.
struct Definition {
    name: String,
    generation: i64,
    changes: watch::Receiver<Served>,
}

impl Definition {
    fn of(resource: &Resource, changes: watch::Receiver<Served>) -> Option<Self> {
        let kind = resource.behaviour.custom()?;
        let definition = kind.definition();
        Some(Self { name: definition.name.clone(), generation: definition.generation, changes })
    }

    /// Waits until the definition is changed or gone. Columns and versions depend on it, so
    /// the client has to begin anew.
    async fn replaced(&mut self) {
        let key = crds::key(&self.name);
        let is_other = |served: &Served| {
            let now = served.definitions.get(&key);
            now.is_none_or(|now| now.generation != self.generation && !now.terminating)
        };
        // An error means that the server stops.
        let _ = self.changes.wait_for(is_other).await;
    }
}

/// Reason for which a stream woke up.
enum Woken {
    Events(Result<Vec<Arc<Event>>, StoreError>),
    Bookmark,
    Deadline,
    Closing,
    Redefined,
}

impl Stream {
    /// The next chunk, `None` at the end.
    async fn next(&mut self) -> Option<Bytes> {
        if self.ended {
            return None;
        }
        if let Some(error) = self.failed.take() {
            return Some(self.fail(error));
        }
        match self.initial_chunk().await {
            Ok(Some(chunk)) => return Some(chunk),
            Ok(None) => {}
            Err(error) => return Some(self.fail(error)),
        }
        loop {
            let Some(watch) = self.watch.as_mut() else {
                self.ended = true;
                return None;
            };
            let definition = &mut self.definition;
            let redefined = async {
                match definition {
                    Some(definition) => definition.replaced().await,
                    None => std::future::pending().await,
                }
            };
            let woken = tokio::select! {
                biased;
                () = self.closing.cancelled() => Woken::Closing,
                () = self.deadline.as_mut() => Woken::Deadline,
                events = watch.next() => Woken::Events(events),
                () = redefined => Woken::Redefined,
                () = self.bookmark.as_mut(), if self.bookmarks => Woken::Bookmark,
            };
            match woken {
                Woken::Closing | Woken::Redefined => {
                    self.ended = true;
                    return None;
                }
                Woken::Deadline => {
                    self.ended = true;
                    // With a last bookmark the client's next watch skips events that did not
                    // match.
                    return self.bookmark();
                }
                Woken::Bookmark => {
                    self.bookmark
                        .as_mut()
                        .reset(skiff_clock::after(Instant::now(), BOOKMARK_PERIOD));
                    if let Some(bookmark) = self.bookmark() {
                        return Some(bookmark);
                    }
                }
                Woken::Events(Err(error)) => return Some(self.fail(error.into())),
                Woken::Events(Ok(events)) => {
                    let events = match self.converted(events).await {
                        Ok(events) => events,
                        Err(error) => return Some(self.fail(error)),
                    };
                    let chunk = self.encode(&events);
                    if chunk.is_empty() {
                        continue;
                    }
                    if let Some(grant) = &self.grant
                        && let Err(error) = grant.check().await
                    {
                        return Some(self.fail(error));
                    }
                    return Some(chunk);
                }
            }
        }
    }

    /// The next part of the initial state, and the bookmark after its end.
    async fn initial_chunk(&mut self) -> Result<Option<Bytes>, ApiError> {
        let mut out = BytesMut::new();
        while out.len() < CHUNK {
            let Some(entry) = self.initial.next() else { break };
            let entry = self.converter.entry(&entry).await?;
            if self.filter.matches(&entry) {
                self.write(&mut out, "ADDED", &entry.value);
            }
        }
        if self.initial.len() == 0
            && let Some(revision) = self.initial_end.take()
        {
            self.write_bookmark(&mut out, revision, true);
        }
        Ok((!out.is_empty()).then(|| out.freeze()))
    }

    /// The events with objects in the version of the request.
    async fn converted(&self, events: Vec<Arc<Event>>) -> Result<Vec<Arc<Event>>, ApiError> {
        if self.definition.is_none() {
            return Ok(events);
        }
        let mut converted = Vec::with_capacity(events.len());
        for event in events {
            let mut new = Event { revision: event.revision, entry: None, previous: None };
            for (from, to) in [(&event.entry, &mut new.entry), (&event.previous, &mut new.previous)]
            {
                if let Some(entry) = from {
                    *to = Some(self.converter.entry(entry).await?);
                }
            }
            converted.push(Arc::new(new));
        }
        Ok(converted)
    }

    fn encode(&mut self, events: &[Arc<Event>]) -> Bytes {
        let mut out = BytesMut::new();
        for event in events {
            let now = event.entry.as_ref().filter(|entry| self.filter.matches(entry));
            let before = event.previous.as_ref().filter(|entry| self.filter.matches(entry));
            match (now, before) {
                (Some(now), None) => self.write(&mut out, "ADDED", &now.value),
                (Some(now), Some(_)) => self.write(&mut out, "MODIFIED", &now.value),
                // The object is deleted or does not match any more. In both cases the client
                // gets the last matching state, with the revision of the change.
                (None, Some(before)) => {
                    let bytes = object::with_revision(&before.value, event.revision.0);
                    self.write(&mut out, "DELETED", &bytes);
                }
                (None, None) => continue,
            }
            self.sent = event.revision;
        }
        out.freeze()
    }

    /// Writes an event. Unreadable objects are skipped, so that they cannot block all others.
    fn write(&mut self, out: &mut BytesMut, kind: &str, stored: &Bytes) {
        let object = match self.view.form {
            Form::Table(_) => object::decode(stored).map(|stored| {
                let table = self.view.object_value(stored, self.headed);
                self.headed = false;
                Bytes::from(table.to_string())
            }),
            _ => self.view.object(stored),
        };
        if let Ok(object) = object {
            frame(out, kind, &object);
        }
    }

    /// A bookmark, if the client has requested them and does not know the revision yet.
    fn bookmark(&mut self) -> Option<Bytes> {
        let revision = self.watch.as_ref()?.revision();
        if !self.bookmarks || revision <= self.sent {
            return None;
        }
        let mut out = BytesMut::new();
        self.write_bookmark(&mut out, revision, false);
        Some(out.freeze())
    }

    fn write_bookmark(&mut self, out: &mut BytesMut, revision: Revision, initial_end: bool) {
        let mut metadata =
            json!({"resourceVersion": revision.to_string(), "creationTimestamp": null});
        if initial_end {
            metadata.put(&["annotations"], json!({INITIAL_EVENTS_END: "true"}));
        }
        let resource = self.view.resource;
        let object = match self.view.form {
            Form::Table(version) => self.view.table(version, metadata, Vec::new(), self.headed),
            Form::PodIdentity => json!({
                "kind": "PodIdentity",
                "apiVersion": pod_identity::API_VERSION,
                "metadata": metadata,
            }),
            Form::Partial(version) => json!({
                "kind": "PartialObjectMetadata",
                "apiVersion": format!("meta.k8s.io/{version}"),
                "metadata": metadata,
            }),
            Form::Object | Form::Discovery(_) => {
                json!({"kind": resource.kind, "apiVersion": resource.api_version(), "metadata": metadata})
            }
        };
        frame(out, "BOOKMARK", object.to_string().as_bytes());
        self.sent = revision;
    }

    /// Ends the stream with an ERROR event.
    fn fail(&mut self, error: ApiError) -> Bytes {
        self.ended = true;
        let status: Value = error.to_value();
        let mut out = BytesMut::new();
        frame(&mut out, "ERROR", status.to_string().as_bytes());
        out.freeze()
    }
}

fn frame(out: &mut BytesMut, kind: &str, object: &[u8]) {
    out.reserve(object.len() + kind.len() + 24);
    out.extend_from_slice(b"{\"type\":\"");
    out.extend_from_slice(kind.as_bytes());
    out.extend_from_slice(b"\",\"object\":");
    out.extend_from_slice(object);
    out.extend_from_slice(b"}\n");
}
