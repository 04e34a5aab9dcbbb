//! Reads objects, with the verbs `get` and `list`.
//!
//! A read has two problems to solve. First, this master's copy of the store may lag behind the
//! other masters. By default, a read therefore waits until the copy has all acknowledged writes. A
//! client that accepts older data says so with the option `resourceVersion`.
//!
//! Second, a collection may be too large for one response. A client can then request it in pages,
//! with the option `limit`. Each page except the last has a continue token, which records the
//! list's revision and the position of the next page. All pages are read from the snapshot at that
//! revision, so they fit together even if objects change in the meantime.
//!
//! Skiff obeys `limit` even in a list with `resourceVersion=0`. Kubernetes may ignore it there.

use std::sync::Arc;

use axum::body::Body;
use bytes::Bytes;
use http::{Response, StatusCode};
use jiff::Timestamp;
use skiff_store::{Entry, Revision, Snapshot, StoreError};

use crate::error::ApiError;
use crate::registry::continue_token::ContinueToken;
use crate::registry::filter::SelectorFilter;
use crate::registry::view::{ListMeta, ResponseFormat};
use crate::registry::{ObjectRegistry, ResourceCall, key};
use crate::request::options::{ResourceVersionMatch, invalid_list_options_error};

/// A list with a selector examines this many objects, and then lets other requests on the same
/// thread run.
const OBJECTS_BETWEEN_YIELDS: usize = 256;

/// The result of a list: either a whole collection, or one page of the collection.
pub(crate) struct ListPage {
    /// The store entries of the listed objects, in the order of their keys.
    pub(crate) entries: Vec<Arc<Entry>>,
    /// The list's revision, and the continue token if more pages follow.
    pub(crate) meta: ListMeta,
}

impl ObjectRegistry {
    /// Serves a GET request for a single object.
    pub(crate) async fn get(&self, call: &ResourceCall) -> Result<Response<Body>, ApiError> {
        let entry = self.read_entry(call, &call.info.name).await?;
        let bytes = call.converter.convert_bytes(entry.value.clone()).await?;
        ResponseFormat::from_call(call).object_response(StatusCode::OK, &bytes)
    }

    /// Reads the store entry of the object `name`. The snapshot is at least as new as the client
    /// requires. Fails with a 404 if the object does not exist.
    pub(crate) async fn read_entry(
        &self,
        call: &ResourceCall,
        name: &str,
    ) -> Result<Arc<Entry>, ApiError> {
        let snapshot = self.snapshot_not_older_than(call.options.resource_version).await?;
        snapshot.get(&call.store_key(name)).ok_or_else(|| call.not_found(name))
    }

    /// Returns a snapshot of the store whose revision is at least `revision`. If `revision` is
    /// `None`, returns the newest snapshot.
    pub(crate) async fn snapshot_not_older_than(
        &self,
        revision: Option<u64>,
    ) -> Result<Snapshot, ApiError> {
        let Some(wanted) = revision else { return self.latest_snapshot().await };

        // This master's copy of the store is usually new enough.
        let snapshot = self.store.snapshot();
        if snapshot.revision().0 >= wanted {
            return Ok(snapshot);
        }

        // The client may have got the revision from a master that is ahead, so catch up.
        let snapshot = self.latest_snapshot().await?;
        if snapshot.revision().0 >= wanted {
            return Ok(snapshot);
        }

        let newest = snapshot.revision();
        Err(StoreError::Future { wanted: Revision(wanted), newest }.into())
    }

    /// Serves a GET request for a collection of objects.
    pub(crate) async fn list(&self, call: &ResourceCall) -> Result<Response<Body>, ApiError> {
        let ListPage { entries, meta } = self.read_list_page(call).await?;
        let items: Vec<Bytes> = entries.iter().map(|entry| entry.value.clone()).collect();
        skiff_util::malloc::record_work(items.iter().map(Bytes::len).sum());
        let items = call.converter.convert_list_to_request_version(items).await?;
        ResponseFormat::from_call(call).list_response(items, &meta)
    }

    /// Reads one page of a list. The page contains the objects that match the call's selectors. It
    /// begins at the position in the `continue` token, and has at most `limit` objects.
    pub(crate) async fn read_list_page(&self, call: &ResourceCall) -> Result<ListPage, ApiError> {
        let filter = SelectorFilter::from_request_selectors(call)?;
        let key_prefix = key::collection_key_prefix(call.stored, &call.info.namespace);
        let options = &call.options;
        if options.send_initial_events.is_some() {
            return Err(invalid_list_options_error(
                "sendInitialEvents",
                "true",
                "sendInitialEvents is forbidden for list",
            ));
        }

        // Choose the snapshot and the keys to read. Only the first page has no continue token.
        let token = match options.continue_token.as_str() {
            "" => None,
            text => Some(ContinueToken::decode(text)?),
        };
        let snapshot = match &token {
            Some(token) => self.snapshot_for_later_page(call, token).await?,
            None => self.snapshot_for_first_page(call).await?,
        };
        let mut range = key::selected_range(call.stored, &call.info.namespace, &call.info.name);
        if let Some(token) = &token {
            range.start = Arc::from(format!("{key_prefix}{}", token.start));
        }

        // Collect the matching objects until the page is full. A limit of 0 means no limit.
        let limit = if options.limit == 0 { usize::MAX } else { options.limit };
        let needs_conversion = filter.reads_custom_fields();
        let mut items: Vec<Arc<Entry>> = Vec::new();
        let mut has_more = false;
        let mut unread_entries = snapshot.range(&range);
        for (index, entry) in unread_entries.by_ref().enumerate() {
            if items.len() == limit {
                has_more = true;
                break;
            }

            // Filtering a long list takes time. So return control to the async runtime regularly.
            // Other requests can then run, and this request's timeout can take effect.
            let is_time_to_yield = index % OBJECTS_BETWEEN_YIELDS == OBJECTS_BETWEEN_YIELDS - 1;
            if is_time_to_yield && !filter.matches_everything() {
                tokio::task::yield_now().await;
            }

            // A field selector on a custom resource refers to the requested API version.
            let entry =
                if needs_conversion { &call.converter.convert_entry(entry).await? } else { entry };
            if filter.matches(entry) {
                items.push(entry.clone());
            }
        }

        // If more objects follow, tell the client how to request the next page.
        let mut meta = ListMeta { revision: snapshot.revision().0, ..ListMeta::default() };
        if has_more && let Some(last_entry) = items.last() {
            let next_token = next_page_token(last_entry, &key_prefix, &snapshot, token.as_ref());
            meta.continue_token = next_token.encode();
            if filter.matches_everything() {
                // Count the objects after this page. Add 1, because the first of them was already
                // taken from the iterator before the page was found to be full.
                meta.remaining = Some(unread_entries.count() + 1);
            }
            // Keep the snapshot available for the next page.
            self.store.pin(&snapshot);
        }
        Ok(ListPage { entries: items, meta })
    }

    /// Returns the snapshot for reading the first page of a list. The options `resourceVersion` and
    /// `resourceVersionMatch` select the snapshot.
    async fn snapshot_for_first_page(&self, call: &ResourceCall) -> Result<Snapshot, ApiError> {
        let options = &call.options;
        match (options.version_match, options.resource_version) {
            (Some(ResourceVersionMatch::Exact), Some(0)) => Err(invalid_list_options_error(
                "resourceVersionMatch",
                "Exact",
                "resourceVersionMatch \"exact\" is forbidden for resourceVersion \"0\"",
            )),
            (Some(_), None) => Err(invalid_list_options_error(
                "resourceVersionMatch",
                "",
                "resourceVersionMatch is forbidden unless resourceVersion is provided",
            )),
            (Some(ResourceVersionMatch::Exact), Some(wanted)) => {
                self.snapshot_at_exact_revision(wanted).await
            }
            // All pages of a list have the same revision. So a `resourceVersion` together with a
            // `limit` means exactly that revision.
            (None, Some(wanted)) if wanted != 0 && options.limit != 0 => {
                self.snapshot_at_exact_revision(wanted).await
            }
            (Some(ResourceVersionMatch::NotOlderThan) | None, revision) => {
                self.snapshot_not_older_than(revision).await
            }
        }
    }

    /// Returns the snapshot at exactly the revision `wanted`. If this master has not reached that
    /// revision yet, it catches up first.
    async fn snapshot_at_exact_revision(&self, wanted: u64) -> Result<Snapshot, ApiError> {
        if wanted > self.store.revision().0 {
            self.snapshot_not_older_than(Some(wanted)).await?;
        }
        Ok(self.store.snapshot_at(Revision(wanted))?)
    }

    /// Returns the snapshot for reading a later page of a list. This is normally the same snapshot
    /// as for the first page.
    async fn snapshot_for_later_page(
        &self,
        call: &ResourceCall,
        token: &ContinueToken,
    ) -> Result<Snapshot, ApiError> {
        // The client's continue token determines the revision of the list. So the request must not
        // also specify a `resourceVersion`.
        if call.options.resource_version.is_some_and(|revision| revision != 0) {
            return Err(ApiError::bad_request(
                "specifying resource version is not allowed when using continue",
            ));
        }
        if call.options.version_match.is_some() {
            let why = "resourceVersionMatch is forbidden when continue is provided";
            return Err(invalid_list_options_error("resourceVersionMatch", "", why));
        }

        // The revision -1 means that the client accepts the newest snapshot for the remaining
        // pages.
        let Ok(revision) = u64::try_from(token.rv) else { return self.latest_snapshot().await };
        if token.is_expired(Timestamp::now()) {
            return Err(expired_token_error(token));
        }

        // The first page may have come from a master that is ahead, so catch up if necessary.
        if revision > self.store.revision().0 {
            self.latest_snapshot().await?;
        }
        match self.store.snapshot_at(Revision(revision)) {
            Ok(snapshot) => Ok(snapshot),
            Err(StoreError::Compacted { .. }) => Err(expired_token_error(token)),
            Err(StoreError::Future { .. }) => Err(ApiError::bad_request(
                "continue key is not valid: its revision has not been reached",
            )),
            Err(other) => Err(other.into()),
        }
    }
}

/// Returns the continue token for the page that follows `last_entry`. `current_token` is the
/// token of the current page, or `None` on the first page.
fn next_page_token(
    last_entry: &Entry,
    key_prefix: &str,
    snapshot: &Snapshot,
    current_token: Option<&ContinueToken>,
) -> ContinueToken {
    // The next page starts at the smallest possible key after the last key. The token does not
    // contain the next object's real key, because the client may have no right to know that name.
    let last_key = last_entry.key.strip_prefix(key_prefix).unwrap_or_default();
    let start = format!("{last_key}\0");

    // The continue tokens for all pages of one paginated list must expire at the same time. So each
    // token contains the time at which the first page was served.
    let first_page_time = match current_token {
        Some(token) => token.since,
        None => Timestamp::now().as_second(),
    };

    let revision = i64::try_from(snapshot.revision().0).unwrap_or(i64::MAX);
    ContinueToken::for_page(&start, revision, first_page_time)
}

/// Returns the 410 error for a continue token that is too old. The error contains a new token. The
/// client can use it to read the remaining pages from the newest snapshot.
fn expired_token_error(token: &ContinueToken) -> ApiError {
    let mut error = ApiError::expired(
        "The provided continue parameter is too old to display a consistent list result. You can \
         start a new list without the continue parameter, or use the continue token in this \
         response to retrieve the remainder of the results. Continuing with the provided token \
         results in an inconsistent list - objects that were created, modified, or deleted \
         between the time the first chunk was returned and now may show up in the list.",
    );
    let now = Timestamp::now().as_second();
    error.continue_token = ContinueToken::for_page(&token.start, -1, now).encode();
    error
}
