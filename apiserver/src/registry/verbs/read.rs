//! Reads objects: get and list.
//!
//! A list with `resourceVersion=0` obeys `limit`, which Kubernetes can ignore in that case.

use std::sync::Arc;

use axum::body::Body;
use bytes::Bytes;
use http::{Response, StatusCode};
use jiff::Timestamp;
use skiff_store::{Entry, Revision, Snapshot, StoreError};

use crate::error::ApiError;
use crate::registry::continue_token::ContinueToken;
use crate::registry::filter::Filter;
use crate::registry::view::{ListMeta, View};
use crate::registry::{Call, Registry, key};
use crate::request::options::{VersionMatch, list_options_invalid};

/// Number of objects that a selector filters before other requests on the thread run.
const BATCH: usize = 256;

/// A whole collection, or one page of it.
pub(crate) struct Page {
    pub(crate) entries: Vec<Arc<Entry>>,
    pub(crate) meta: ListMeta,
}

impl Registry {
    /// GET of one object.
    pub(crate) async fn get(&self, call: &Call) -> Result<Response<Body>, ApiError> {
        let entry = self.entry(call, &call.info.name).await?;
        let bytes = call.converter.read(entry.value.clone()).await?;
        View::of(call).respond(StatusCode::OK, &bytes)
    }

    /// The stored entry of an object, at least as new as the client requires.
    pub(crate) async fn entry(&self, call: &Call, name: &str) -> Result<Arc<Entry>, ApiError> {
        let snapshot = self.not_older(call.options.resource_version).await?;
        snapshot.get(&call.key(name)).ok_or_else(|| call.not_found(name))
    }

    /// A state of at least `revision`; by default the newest.
    pub(crate) async fn not_older(&self, revision: Option<u64>) -> Result<Snapshot, ApiError> {
        let Some(wanted) = revision else { return self.latest().await };
        let snapshot = self.store.snapshot();
        if snapshot.revision().0 >= wanted {
            return Ok(snapshot);
        }
        // This member may lag behind the one that returned the revision.
        let snapshot = self.latest().await?;
        if snapshot.revision().0 >= wanted {
            return Ok(snapshot);
        }
        let newest = snapshot.revision();
        Err(StoreError::Future { wanted: Revision(wanted), newest }.into())
    }

    /// GET of a collection.
    pub(crate) async fn list(&self, call: &Call) -> Result<Response<Body>, ApiError> {
        let Page { entries, meta } = self.page(call).await?;
        let items: Vec<Bytes> = entries.iter().map(|entry| entry.value.clone()).collect();
        skiff_malloc::record_work(items.iter().map(Bytes::len).sum());
        let items = call.converter.read_all(items).await?;
        View::of(call).list(items, &meta)
    }

    /// The objects selected by the selectors, `limit` and `continue` of a call.
    pub(crate) async fn page(&self, call: &Call) -> Result<Page, ApiError> {
        let filter = Filter::of(call)?;
        let prefix = key::collection(call.stored, &call.info.namespace);
        let options = &call.options;
        if options.send_initial_events.is_some() {
            return Err(list_options_invalid(
                "sendInitialEvents",
                "true",
                "sendInitialEvents is forbidden for list",
            ));
        }
        let token = match options.continue_token.as_str() {
            "" => None,
            text => Some(ContinueToken::decode(text)?),
        };
        let (snapshot, from) = match &token {
            Some(token) => (self.continued(call, token).await?, Some(&token.start)),
            None => (self.first_page(call).await?, None),
        };
        let mut range = key::selected(call.stored, &call.info.namespace, &call.info.name);
        if let Some(start) = from {
            range.start = Arc::from(format!("{prefix}{start}"));
        }

        let limit = if options.limit == 0 { usize::MAX } else { options.limit };
        let mut items: Vec<Arc<Entry>> = Vec::new();
        let mut has_more = false;
        let converts = filter.reads_custom_fields();
        let mut entries = snapshot.range(&range);
        for (seen, entry) in entries.by_ref().enumerate() {
            if items.len() == limit {
                has_more = true;
                break;
            }
            // Filtering a long list takes time: let other requests run, and the request's
            // time-out take effect.
            if seen % BATCH == BATCH - 1 && !filter.is_everything() {
                tokio::task::yield_now().await;
            }
            let entry = if converts { &call.converter.entry(entry).await? } else { entry };
            if filter.matches(entry) {
                items.push(entry.clone());
            }
        }
        let mut meta = ListMeta { revision: snapshot.revision().0, ..ListMeta::default() };
        if let Some(last) = items.last().filter(|_| has_more) {
            // Not the next object's key: the client may have no right to know that name.
            let start = format!("{}\0", last.key.strip_prefix(prefix.as_str()).unwrap_or_default());
            let since = token.map_or_else(|| Timestamp::now().as_second(), |token| token.since);
            let next = ContinueToken::at(&start, revision_number(&snapshot), since);
            meta.continue_token = next.encode();
            if filter.is_everything() {
                meta.remaining = Some(entries.count() + 1);
            }
            self.store.pin(&snapshot);
        }
        Ok(Page { entries: items, meta })
    }

    /// The state for the first page of a list.
    async fn first_page(&self, call: &Call) -> Result<Snapshot, ApiError> {
        let options = &call.options;
        match (options.version_match, options.resource_version) {
            (Some(VersionMatch::Exact), Some(0)) => Err(list_options_invalid(
                "resourceVersionMatch",
                "Exact",
                "resourceVersionMatch \"exact\" is forbidden for resourceVersion \"0\"",
            )),
            (Some(_), None) => Err(list_options_invalid(
                "resourceVersionMatch",
                "",
                "resourceVersionMatch is forbidden unless resourceVersion is provided",
            )),
            (Some(VersionMatch::Exact), Some(wanted)) => self.exactly(wanted).await,
            // All pages of a list have the same revision, so `limit` with a revision means
            // exactly that one.
            (None, Some(wanted)) if wanted != 0 && options.limit != 0 => self.exactly(wanted).await,
            (Some(VersionMatch::NotOlderThan) | None, revision) => self.not_older(revision).await,
        }
    }

    /// The state at a revision, which this member may not have reached yet.
    async fn exactly(&self, wanted: u64) -> Result<Snapshot, ApiError> {
        if wanted > self.store.revision().0 {
            self.not_older(Some(wanted)).await?;
        }
        Ok(self.store.snapshot_at(Revision(wanted))?)
    }

    /// The state for a later page: the same as for the first.
    async fn continued(&self, call: &Call, token: &ContinueToken) -> Result<Snapshot, ApiError> {
        if call.options.resource_version.is_some_and(|revision| revision != 0) {
            return Err(ApiError::bad_request(
                "specifying resource version is not allowed when using continue",
            ));
        }
        if call.options.version_match.is_some() {
            let why = "resourceVersionMatch is forbidden when continue is provided";
            return Err(list_options_invalid("resourceVersionMatch", "", why));
        }
        // -1: the client accepts the newest state for the rest.
        let Ok(revision) = u64::try_from(token.rv) else { return self.latest().await };
        if token.is_expired(Timestamp::now()) {
            return Err(too_old(token));
        }
        if revision > self.store.revision().0 {
            // The first page may have come from a member that is ahead of this one.
            self.latest().await?;
        }
        match self.store.snapshot_at(Revision(revision)) {
            Ok(snapshot) => Ok(snapshot),
            Err(StoreError::Compacted { .. }) => Err(too_old(token)),
            Err(StoreError::Future { .. }) => Err(ApiError::bad_request(
                "continue key is not valid: its revision has not been reached",
            )),
            Err(other) => Err(other.into()),
        }
    }
}

/// A 410 error with a token that continues with the newest state.
fn too_old(token: &ContinueToken) -> ApiError {
    let mut error = ApiError::expired(
        "The provided continue parameter is too old to display a consistent list result. You can start a new list without the continue parameter, or use the continue token in this response to retrieve the remainder of the results. Continuing with the provided token results in an inconsistent list - objects that were created, modified, or deleted between the time the first chunk was returned and now may show up in the list.",
    );
    let now = Timestamp::now().as_second();
    error.continue_token = ContinueToken::at(&token.start, -1, now).encode();
    error
}

fn revision_number(snapshot: &Snapshot) -> i64 {
    i64::try_from(snapshot.revision().0).unwrap_or(i64::MAX)
}
