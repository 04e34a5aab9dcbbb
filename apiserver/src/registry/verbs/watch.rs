//! Serves watches, which stream the changes of a collection to a client.
//!
//! Controllers and agents must react quickly when objects change, but listing all objects again and
//! again would be slow and expensive. So a client opens a watch, which is a response that stays
//! open. The server sends an `ADDED`, `MODIFIED` or `DELETED` event for each change. A watch has
//! two phases:
//!
//! 1. The initial events report each existing object as `ADDED`. A client that has already listed
//!    the objects skips this phase, by passing the list's `resourceVersion`.
//! 2. All later events come from the store's history of changes.
//!
//! A client can also request bookmarks. A bookmark is an event that only reports the watch's
//! current revision. The client can resume from that revision after a disconnection.
//!
//! The watch reads the store's history only when the connection can accept the next chunk of the
//! response. So a slow client needs no queue, only a position in the history. If the history no
//! longer contains that position, the client gets a 410 error and has to list the objects again.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use bytes::{Bytes, BytesMut};
use http::Response;
use rand::RngExt as _;
use serde_json::{Value, json};
use skiff_api::catalogue::Resource;
use skiff_api::untyped::Place as _;
use skiff_store::{Entry, Event, KeyRange, Revision, Snapshot, StoreError, Watch};
use tokio::sync::watch;
use tokio::time::{Instant, Sleep};
use tokio_util::sync::CancellationToken;

use crate::authz::grant::WatchReauthorizer;
use crate::error::ApiError;
use crate::extensions::crds::{self, ServedKinds};
use crate::registry::convert::ApiVersionConverter;
use crate::registry::filter::SelectorFilter;
use crate::registry::marks::RevisionRecorder;
use crate::registry::view::{ResponseFormat, TableColumns};
use crate::registry::{ObjectRegistry, ResourceCall, key, last_state};
use crate::request::negotiate::Form;
use crate::request::options::{ResourceVersionMatch, invalid_list_options_error};
use crate::request::pod_identity;
use crate::request::response::json_response;
use crate::stored::object;

/// The interval between a watch's bookmark events. A bookmark is sent only if the revision has
/// advanced.
const BOOKMARK_PERIOD: Duration = Duration::from_secs(60);

/// If the client requests no timeout, a watch lasts for a random time between this duration and
/// twice this duration.
const MIN_DEFAULT_TIMEOUT: Duration = Duration::from_secs(1800);

/// A watch sends its initial events in chunks of about this many bytes.
const INITIAL_CHUNK_BYTES: usize = 64 * 1024;

/// This annotation on a bookmark tells the client that all initial events have been sent.
const INITIAL_EVENTS_END: &str = "k8s.io/initial-events-end";

impl ObjectRegistry {
    /// Serves a GET request for a collection with `watch=true`. The response's body is a stream of
    /// events.
    pub(crate) async fn watch(&self, call: &ResourceCall) -> Result<Response<Body>, ApiError> {
        check_watch_options(call)?;
        let filter = SelectorFilter::from_request_selectors(call)?.with_cache(&self.field_cache);
        let range = key::selected_range(call.stored, &call.info.namespace, &call.info.name);
        let timeout = watch_timeout(call);

        let writer = EventWriter {
            view: ResponseFormat::from_call(call),
            table_columns: TableColumns::Included,
        };
        let mut stream = WatchStream {
            writer,
            converter: call.converter.clone(),
            filter,
            revision_times: Arc::clone(&self.marks),
            initial_events: InitialEvents { entries: Vec::new().into_iter(), end_revision: None },
            store_watch: None,
            end_conditions: WatchEndConditions {
                deadline: Box::pin(tokio::time::sleep(timeout)),
                server_closing: self.closing.clone(),
                crd: WatchedCrd::for_resource(call.stored, self.kinds.subscribe_to_changes()),
            },
            bookmarks: Bookmarks {
                is_requested: call.options.bookmarks,
                timer: Box::pin(tokio::time::sleep(BOOKMARK_PERIOD)),
                last_sent_revision: Revision(0),
            },
            grant: WatchReauthorizer::new_if_node_watches_sensitive_data(
                &call.user,
                &call.info,
                &self.authorizer,
            ),
            start_error: None,
            has_ended: false,
        };

        // As in Kubernetes, the response has the status 200 from here on, and an error is sent
        // as an `ERROR` event.
        if let Err(error) = self.start_watch(call, range, &mut stream).await {
            stream.start_error = Some(error);
        }

        // The connection requests the next chunk whenever it is ready to send more data.
        let chunks = futures::stream::unfold(stream, |mut stream| async move {
            let chunk = stream.next_chunk().await?;
            Some((Ok::<_, Infallible>(chunk), stream))
        });
        Ok(json_response(http::StatusCode::OK, Body::from_stream(chunks)))
    }

    /// Gives `stream` its initial events, if any, and its start position in the store's history.
    async fn start_watch(
        &self,
        call: &ResourceCall,
        range: KeyRange,
        stream: &mut WatchStream,
    ) -> Result<(), ApiError> {
        let send_initial_events = call.options.send_initial_events;
        let start_revision = match call.options.resource_version {
            // The client already knows the objects at this revision, and wants only later changes.
            Some(revision) if revision != 0 && send_initial_events != Some(true) => {
                // The revision may come from a master that is ahead, so catch up if necessary.
                self.snapshot_not_older_than(Some(revision)).await?;
                Revision(revision)
            }

            // The client does not resume from a revision, or explicitly wants initial events. So
            // the watch starts at a current snapshot. The snapshot's objects are sent as the
            // initial events, unless the client has turned these events off.
            resource_version => {
                let snapshot = self.snapshot_for_watch_start(resource_version).await?;
                if send_initial_events != Some(false) {
                    let entries: Vec<Arc<Entry>> = snapshot.range(&range).cloned().collect();
                    stream.initial_events.entries = entries.into_iter();
                }
                if send_initial_events == Some(true) && stream.bookmarks.is_requested {
                    stream.initial_events.end_revision = Some(snapshot.revision());
                }
                snapshot.revision()
            }
        };
        stream.bookmarks.last_sent_revision = start_revision;

        // Follow the store's changes after that revision. If the filter has a tag, such as the
        // name of a node, the store skips the changes of all objects without the tag.
        let mut store_watch = self.store.watch(range, start_revision)?;
        if let Some(tag) = stream.filter.tag.clone() {
            store_watch = store_watch.tagged(tag);
        }
        stream.store_watch = Some(store_watch);
        Ok(())
    }

    /// Returns the starting snapshot for a watch that does not resume from a revision.
    async fn snapshot_for_watch_start(
        &self,
        resource_version: Option<u64>,
    ) -> Result<Snapshot, ApiError> {
        // With `resourceVersion=0`, the client accepts data of any age.
        if resource_version == Some(0) {
            return Ok(self.store.snapshot());
        }

        let snapshot = self.latest_snapshot().await?;
        let newest = snapshot.revision();
        if let Some(wanted) = resource_version
            && wanted > newest.0
        {
            return Err(StoreError::Future { wanted: Revision(wanted), newest }.into());
        }
        Ok(snapshot)
    }
}

/// Checks that the options `sendInitialEvents` and `resourceVersionMatch=NotOlderThan` are either
/// both present or both absent. A watch allows no other value of `resourceVersionMatch`.
fn check_watch_options(call: &ResourceCall) -> Result<(), ApiError> {
    let options = &call.options;
    let problem = match (options.send_initial_events, options.version_match) {
        (None, None) | (Some(_), Some(ResourceVersionMatch::NotOlderThan)) => return Ok(()),
        (Some(_), None) => "resourceVersionMatch is required when sendInitialEvents is set",
        (Some(_), Some(ResourceVersionMatch::Exact)) => {
            "sendInitialEvents requires setting resourceVersionMatch to NotOlderThan"
        }
        (None, Some(_)) => {
            "resourceVersionMatch is forbidden for watch unless sendInitialEvents is provided"
        }
    };
    Err(invalid_list_options_error("resourceVersionMatch", "", problem))
}

/// Returns the watch's timeout. The server closes the watch after this time.
fn watch_timeout(call: &ResourceCall) -> Duration {
    if let Some(requested) = call.options.timeout
        && !requested.is_zero()
    {
        return requested;
    }

    // The client has not requested a timeout for its watch. Choose a random timeout, so that
    // clients do not all reconnect at the same time.
    let jitter = rand::rng().random_range(Duration::ZERO..MIN_DEFAULT_TIMEOUT);
    MIN_DEFAULT_TIMEOUT.saturating_add(jitter)
}

/// The state of one client's watch. It produces the response's body, one chunk at a time.
struct WatchStream {
    /// Encodes events in the format that the client requested.
    writer: EventWriter,
    /// Converts custom resources into the requested API version.
    converter: ApiVersionConverter,
    /// The client's label and field selectors.
    filter: SelectorFilter,
    /// Knows the time of each recent change, which the last event of a removed pod shows.
    revision_times: Arc<RevisionRecorder>,
    initial_events: InitialEvents,
    /// The watch's position in the store's history. It is `None` until the watch has started.
    store_watch: Option<Watch>,
    end_conditions: WatchEndConditions,
    bookmarks: Bookmarks,
    /// The client's permission for this watch. It is checked again before the client gets events
    /// about changed objects. It is only set if a node watches Secrets or ConfigMaps.
    grant: Option<Box<WatchReauthorizer>>,
    /// The error that prevented the watch from starting. The client gets it as the only event.
    start_error: Option<ApiError>,
    /// Whether the stream has produced its last chunk.
    has_ended: bool,
}

/// The first phase of a watch, which reports the objects that existed when the watch started.
struct InitialEvents {
    /// The existing objects that have not yet been sent to the watching client as `ADDED` events.
    entries: std::vec::IntoIter<Arc<Entry>>,
    /// The revision of the bookmark that ends the initial events. It is `None` if the client did
    /// not request this bookmark, or if the bookmark has already been sent.
    end_revision: Option<Revision>,
}

/// The conditions under which the server closes a watch without an error.
struct WatchEndConditions {
    /// This timer fires when the watch's timeout has passed.
    deadline: Pin<Box<Sleep>>,
    /// This token is cancelled when the server begins to shut down.
    server_closing: CancellationToken,
    /// The CRD of the watched kind, or `None` for a built-in kind.
    crd: Option<WatchedCrd>,
}

/// The state that a watch needs to decide when to send a bookmark event.
struct Bookmarks {
    /// Whether the client has requested bookmarks, with the option `allowWatchBookmarks`.
    is_requested: bool,
    /// This timer fires when the next periodic bookmark is due.
    timer: Pin<Box<Sleep>>,
    /// The newest revision that the client already knows.
    last_sent_revision: Revision,
}

/// The CRD of a watched custom kind, as it was when the watch started.
struct WatchedCrd {
    name: String,
    /// The CRD's `metadata.generation`, which increases when the CRD's spec changes.
    generation: i64,
    /// Receives all served kinds whenever any CRD changes.
    served_rx: watch::Receiver<ServedKinds>,
}

impl WatchedCrd {
    /// Returns the name and the current generation of the CRD that defines `resource`. A watch uses
    /// them to notice a change of the CRD. Returns `None` for a built-in kind.
    fn for_resource(resource: &Resource, served_rx: watch::Receiver<ServedKinds>) -> Option<Self> {
        let kind = resource.behaviour.custom()?;
        let crd = kind.definition();
        Some(Self { name: crd.name.clone(), generation: crd.generation, served_rx })
    }

    /// Waits until the CRD is changed or deleted. Table columns and API versions depend on the
    /// CRD, so the client then has to start a new watch.
    async fn wait_until_changed(&mut self) {
        let crd_key = crds::crd_store_key(&self.name);
        let has_changed = |served: &ServedKinds| match served.definitions.get(&crd_key) {
            // While the CRD is terminating, the watch stays open and reports the deletions of
            // the CRD's objects.
            Some(crd) => crd.generation != self.generation && !crd.terminating,
            None => true,
        };
        // The wait fails only if the server is stopping, and then the watch should close too.
        let _ = self.served_rx.wait_for(has_changed).await;
    }
}

/// The reason why a waiting watch woke up.
enum WakeReason {
    /// The store has new events for the watch, or cannot continue the watch.
    StoreEvents(Result<Vec<Arc<Event>>, StoreError>),
    /// The next periodic bookmark is due.
    BookmarkDue,
    /// The watch's timeout has passed.
    TimedOut,
    /// The client's watch must be closed at once, because the server is shutting down or the CRD of
    /// the watched kind has changed.
    MustClose,
}

impl WatchStream {
    /// Returns the next chunk of the response's body, or `None` if the watch has ended.
    async fn next_chunk(&mut self) -> Option<Bytes> {
        if self.has_ended {
            return None;
        }
        match self.try_next_chunk().await {
            Ok(chunk) => chunk,
            Err(error) => {
                // The client receives the error as the watch's last event.
                self.has_ended = true;
                Some(encode_error_event(&error))
            }
        }
    }

    /// Waits until there is something to send, and returns it as one chunk. Returns `None` if the
    /// watch ends without another chunk.
    async fn try_next_chunk(&mut self) -> Result<Option<Bytes>, ApiError> {
        if let Some(error) = self.start_error.take() {
            return Err(error);
        }

        // First phase: report the objects that existed when the watch started.
        if let Some(chunk) = self.next_initial_chunk().await? {
            return Ok(Some(chunk));
        }

        // Second phase: report changes as they happen.
        loop {
            match self.wait_for_activity().await {
                WakeReason::StoreEvents(events) => {
                    let events = self.convert_events(events?).await?;
                    let chunk = self.encode_changes(&events);
                    if chunk.is_empty() {
                        // None of the changed objects is relevant to this client.
                        continue;
                    }
                    // A node may have lost its permission since the watch started.
                    if let Some(grant) = &self.grant {
                        grant.reauthorize().await?;
                    }
                    return Ok(Some(chunk));
                }
                WakeReason::BookmarkDue => {
                    let next_due = skiff_util::clock::after(Instant::now(), BOOKMARK_PERIOD);
                    self.bookmarks.timer.as_mut().reset(next_due);
                    if let Some(bookmark) = self.encode_bookmark_if_useful() {
                        return Ok(Some(bookmark));
                    }
                }
                WakeReason::TimedOut => {
                    // A final bookmark lets the client's next watch skip the changes that did
                    // not match the selectors.
                    self.has_ended = true;
                    return Ok(self.encode_bookmark_if_useful());
                }
                WakeReason::MustClose => {
                    self.has_ended = true;
                    return Ok(None);
                }
            }
        }
    }

    /// Waits until the store has new events, a timer fires, or the watch must close.
    async fn wait_for_activity(&mut self) -> WakeReason {
        let Some(store_watch) = self.store_watch.as_mut() else { return WakeReason::MustClose };

        // A built-in kind has no CRD, so this future never completes for such a kind.
        let crd = &mut self.end_conditions.crd;
        let crd_changed = async {
            match crd {
                Some(crd) => crd.wait_until_changed().await,
                None => std::future::pending().await,
            }
        };

        // With `biased`, the first branch that is ready wins. So a constant flow of events cannot
        // delay a shutdown or the timeout.
        tokio::select! {
            biased;
            () = self.end_conditions.server_closing.cancelled() => WakeReason::MustClose,
            () = self.end_conditions.deadline.as_mut() => WakeReason::TimedOut,
            events = store_watch.next() => WakeReason::StoreEvents(events),
            () = crd_changed => WakeReason::MustClose,
            () = self.bookmarks.timer.as_mut(), if self.bookmarks.is_requested => {
                WakeReason::BookmarkDue
            }
        }
    }

    /// Returns the next chunk of initial events, or `None` if all initial events have been sent.
    async fn next_initial_chunk(&mut self) -> Result<Option<Bytes>, ApiError> {
        let mut chunk = BytesMut::new();
        while chunk.len() < INITIAL_CHUNK_BYTES {
            let Some(entry) = self.initial_events.entries.next() else { break };
            let entry = self.converter.convert_entry(&entry).await?;
            if self.filter.matches(&entry) {
                self.writer.write_object_event(&mut chunk, "ADDED", &entry.value);
            }
        }

        // After the last object, a special bookmark tells the client that it has all objects.
        if self.initial_events.entries.len() == 0
            && let Some(revision) = self.initial_events.end_revision.take()
        {
            self.writer.write_bookmark(&mut chunk, revision, BookmarkKind::EndOfInitialEvents);
            self.bookmarks.last_sent_revision = revision;
        }

        if chunk.is_empty() {
            return Ok(None);
        }
        Ok(Some(chunk.freeze()))
    }

    /// Converts the objects in the store's events into the API version that the client requested.
    async fn convert_events(&self, events: Vec<Arc<Event>>) -> Result<Vec<Arc<Event>>, ApiError> {
        // Only custom resources have to be converted to the client's API version here. A built-in
        // kind has no CRD, so its events are returned unchanged.
        if self.end_conditions.crd.is_none() {
            return Ok(events);
        }

        let mut converted_events = Vec::with_capacity(events.len());
        for event in events {
            let mut converted = Event { revision: event.revision, entry: None, previous: None };
            if let Some(entry) = &event.entry {
                converted.entry = Some(self.converter.convert_entry(entry).await?);
            }
            if let Some(previous) = &event.previous {
                converted.previous = Some(self.converter.convert_entry(previous).await?);
            }
            converted_events.push(Arc::new(converted));
        }
        Ok(converted_events)
    }

    /// Encodes the store's events as watch events for this client.
    ///
    /// The client sees only the objects that match its selectors. So the type of an event depends
    /// on whether the object matched before the change, and whether it matches afterwards.
    fn encode_changes(&mut self, events: &[Arc<Event>]) -> Bytes {
        let mut chunk = BytesMut::new();
        for event in events {
            let after = event.entry.as_ref().filter(|entry| self.filter.matches(entry));
            let before = event.previous.as_ref().filter(|entry| self.filter.matches(entry));
            match (before, after) {
                (None, Some(after)) => {
                    self.writer.write_object_event(&mut chunk, "ADDED", &after.value);
                }
                (Some(_), Some(after)) => {
                    self.writer.write_object_event(&mut chunk, "MODIFIED", &after.value);
                }
                (Some(before), None) => {
                    // The object was deleted, or it no longer matches the watch's selectors. In
                    // both cases, send a `DELETED` event.
                    let last_state = self.state_for_deleted_event(event, before);
                    self.writer.write_object_event(&mut chunk, "DELETED", &last_state);
                }
                (None, None) => continue,
            }
            self.bookmarks.last_sent_revision = event.revision;
        }
        chunk.freeze()
    }

    /// Returns the object for a `DELETED` event. This is the last state that matched the selectors,
    /// `before`, with the revision of the change.
    fn state_for_deleted_event(&self, event: &Event, before: &Entry) -> Bytes {
        let still_exists = event.entry.is_some();
        if still_exists {
            return object::with_revision(&before.value, event.revision.0);
        }
        let resource = self.writer.view.stored;
        last_state::of_removed_object(resource, &before.value, event.revision, &self.revision_times)
    }

    /// Encodes a bookmark with the revision that the watch has reached. Returns `None` if the
    /// client has not requested bookmarks, or if the client already knows that revision.
    fn encode_bookmark_if_useful(&mut self) -> Option<Bytes> {
        let revision = self.store_watch.as_ref()?.revision();
        if !self.bookmarks.is_requested || revision <= self.bookmarks.last_sent_revision {
            return None;
        }

        let mut chunk = BytesMut::new();
        self.writer.write_bookmark(&mut chunk, revision, BookmarkKind::Progress);
        self.bookmarks.last_sent_revision = revision;
        Some(chunk.freeze())
    }
}

/// What a `BOOKMARK` event tells the client.
#[derive(Clone, Copy, PartialEq, Eq)]
enum BookmarkKind {
    /// The client has received all changes up to the bookmark's revision.
    Progress,
    /// The client has received all objects that existed at the start of the watch.
    EndOfInitialEvents,
}

/// Writes watch events in the format that the client requested, such as whole objects or Tables.
struct EventWriter {
    view: ResponseFormat,
    /// Whether the next Table must include the column definitions. They are no longer needed
    /// once the first object has been sent.
    table_columns: TableColumns,
}

impl EventWriter {
    /// Appends an event for the object `stored` to `chunk`. An object that cannot be decoded is
    /// skipped, so that one damaged object does not block the events of all other objects.
    fn write_object_event(&mut self, chunk: &mut BytesMut, event_type: &str, stored: &Bytes) {
        let encoded = match self.view.form {
            Form::Table(_) => {
                let Ok(object) = object::decode(stored) else { return };
                let table = self.view.object_value(object, self.table_columns);
                self.table_columns = TableColumns::Omitted;
                Ok(Bytes::from(table.to_string()))
            }
            _ => self.view.object_json(stored),
        };
        if let Ok(encoded) = encoded {
            write_event_line(chunk, event_type, &encoded);
        }
    }

    /// Appends a `BOOKMARK` event for `revision` to `chunk`.
    fn write_bookmark(&self, chunk: &mut BytesMut, revision: Revision, kind: BookmarkKind) {
        let mut metadata =
            json!({"resourceVersion": revision.to_string(), "creationTimestamp": null});
        if kind == BookmarkKind::EndOfInitialEvents {
            metadata.put(&["annotations"], json!({INITIAL_EVENTS_END: "true"}));
        }

        // A bookmark contains an empty object of the same kind as the watch's other events.
        let resource = self.view.resource;
        let object = match self.view.form {
            Form::Table(version) => {
                self.view.table_of_rows(version, metadata, Vec::new(), self.table_columns)
            }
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
            Form::Object | Form::Discovery(_) => json!({
                "kind": resource.kind,
                "apiVersion": resource.api_version(),
                "metadata": metadata,
            }),
        };
        write_event_line(chunk, "BOOKMARK", object.to_string().as_bytes());
    }
}

/// Encodes an `ERROR` event, whose object is the `Status` that describes the error.
fn encode_error_event(error: &ApiError) -> Bytes {
    let status: Value = error.to_value();
    let mut chunk = BytesMut::new();
    write_event_line(&mut chunk, "ERROR", status.to_string().as_bytes());
    chunk.freeze()
}

/// Appends one line of the form `{"type":"ADDED","object":{...}}` to `chunk`. The bytes of
/// `object` are already JSON, so they are copied without being parsed.
fn write_event_line(chunk: &mut BytesMut, event_type: &str, object: &[u8]) {
    chunk.reserve(object.len() + event_type.len() + 24);
    chunk.extend_from_slice(b"{\"type\":\"");
    chunk.extend_from_slice(event_type.as_bytes());
    chunk.extend_from_slice(b"\",\"object\":");
    chunk.extend_from_slice(object);
    chunk.extend_from_slice(b"}\n");
}
