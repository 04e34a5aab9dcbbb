//! Records when recent revisions of the store were written, and by which request. `skiffctl trace`
//! needs this information, and nothing else is recorded for it. The last watch event of a removed
//! pod also takes its `deletionTimestamp` from here.
//!
//! The timestamps in objects are not precise enough, because they have whole seconds and come from
//! many clocks. So each master records, on its own clock, when it learned of a revision.

use std::collections::VecDeque;

use jiff::Timestamp;
use parking_lot::Mutex;
use skiff_diagnosis::cluster::Mark;
use skiff_diagnosis::kind::Kind;
use skiff_store::{KeyRange, Revision, Store, StoreError};

use super::ResourceCall;
use crate::request::id;
use crate::stored::object_keys;

/// The maximum number of store revisions whose time is remembered. Each record takes 24 bytes.
const MAX_TIMESTAMPS: usize = 8192;
/// The maximum number of recorded requests. Each takes at most 200 bytes.
const MAX_REQUESTS: usize = 256;
/// The maximum number of characters that are recorded of a client's name.
const MAX_CLIENT_NAME_CHARS: usize = 40;

/// Records the times of recent revisions and the requests that wrote them, for traces.
#[derive(Default)]
pub(crate) struct RevisionRecorder(Mutex<RecentRevisions>);

#[derive(Default)]
struct RecentRevisions {
    /// The times when this master first saw store revisions, oldest first. Each item covers a range
    /// of revisions. The range begins after the previous item's revision, and ends with the item's
    /// own revision. The first item only marks where the records begin.
    times: VecDeque<(Revision, Timestamp)>,
    /// For each recorded revision, the client's name and the id of the request that wrote the
    /// revision.
    requests: VecDeque<(Revision, (String, String))>,
}

impl RevisionRecorder {
    /// Watches the store and records the time of each change to a traced kind, until the store
    /// closes.
    pub(crate) async fn record_revision_times(&self, store: &Store) {
        while let Err(StoreError::Compacted { .. }) =
            self.watch_store_and_record_revision_times(store).await
        {}
    }

    async fn watch_store_and_record_revision_times(&self, store: &Store) -> Result<(), StoreError> {
        let mut watch = store.watch(KeyRange::all(), store.revision())?;
        self.0.lock().times = VecDeque::from([(watch.revision(), Timestamp::now())]);
        let is_traced = |key: &str| {
            object_keys::split(key)
                .is_some_and(|(group, plural, ..)| Kind::of_resource(group, plural).is_some())
        };
        loop {
            if let Some(last) = watch.next().await?.iter().rfind(|event| is_traced(event.key())) {
                self.0.lock().record_time_of_new_revision(last.revision);
            }
        }
    }

    /// Records which API request wrote the store revision `revision`. `skiffctl trace` can then
    /// show the request as the cause of a change. A request is recorded only if it can be the first
    /// step of a trace.
    pub(crate) fn record_request(&self, call: &ResourceCall, revision: Revision) {
        let starts_trace = match call.info.subresource.as_str() {
            "" => call.user.leader_term().is_none() && call.info.verb != "delete",
            subresource => subresource == "scale",
        };
        if !starts_trace
            || !Kind::of_resource(call.stored.group, call.stored.plural)
                .is_some_and(Kind::is_traceable)
        {
            return;
        }
        let header_text =
            |name| call.headers.get::<http::HeaderName>(name).and_then(|value| value.to_str().ok());
        let agent = header_text(http::header::USER_AGENT).unwrap_or("a client");
        let client_name = agent
            .chars()
            .take_while(|character| *character != '/')
            .take(MAX_CLIENT_NAME_CHARS)
            .collect();
        let id = header_text(id::REQUEST_ID_HEADER).unwrap_or_default().to_owned();
        let requests = &mut self.0.lock().requests;
        if requests.len() == MAX_REQUESTS {
            requests.pop_front();
        }
        requests.push_back((revision, (client_name, id)));
    }

    /// Returns the recorded time and request of a revision.
    pub(crate) fn look_up_revision(&self, revision: Revision) -> Mark {
        let mut recent = self.0.lock();
        let time = recent.time_of(revision);
        let request =
            recent.requests.iter().find(|(written_revision, _)| *written_revision == revision);
        Mark { revision: revision.0, time, request: request.map(|(_, request)| request.clone()) }
    }

    /// Returns when this master learned of a revision, or `None` if the revision is too old.
    pub(crate) fn time_of(&self, revision: Revision) -> Option<Timestamp> {
        self.0.lock().time_of(revision)
    }
}

impl RecentRevisions {
    fn time_of(&mut self, revision: Revision) -> Option<Timestamp> {
        // The background task `record_revision_times` may not have seen the requested revision yet.
        // In that case, record the current time for the revision here.
        self.record_time_of_new_revision(revision);
        let index = self.times.partition_point(|(last, _)| *last < revision);
        self.times.get(index).filter(|_| index > 0).map(|(_, time)| *time)
    }

    fn record_time_of_new_revision(&mut self, revision: Revision) {
        if self.times.back().is_some_and(|(last, _)| *last < revision) {
            if self.times.len() == MAX_TIMESTAMPS {
                self.times.pop_front();
            }
            self.times.push_back((revision, Timestamp::now()));
        }
    }
}
