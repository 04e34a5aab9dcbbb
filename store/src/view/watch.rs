//! Watches: positions in the history window that move forward.

use std::sync::Arc;

use futures::future::select_all;
use tokio::sync::watch;

use super::Shared;
use super::tag::Tag;
use super::waiters::{WakeReceiver, watch_path_for_range};
use crate::types::{Event, Key, KeyRange, Revision, StoreError};

/// Events examined at once. Limits the time under the lock and the size of a
/// batch. A revision is never split, so a batch may be a little larger.
const EVENTS_PER_PAGE: usize = 512;

/// Reports every change of some ranges of keys after a revision, once and in order.
///
/// A watch holds no events and no queue, so one that is not polled takes only a
/// few bytes. If its position leaves the history window, it fails with
/// [`StoreError::Compacted`].
pub struct Watch {
    shared: Arc<Shared>,
    ranges: Vec<KeyRange>,
    tag: Option<Tag>,
    seen: Revision,
    /// The places at which it sleeps, and from its first sleep a channel for each; see `waiters`.
    paths: Vec<Key>,
    wake_rxs: Vec<WakeReceiver>,
    newest_rx: watch::Receiver<Revision>,
    stop_reason_rx: watch::Receiver<Option<StoreError>>,
}

impl std::fmt::Debug for Watch {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Watch")
            .field("ranges", &self.ranges)
            .field("seen", &self.seen)
            .finish_non_exhaustive()
    }
}

impl Watch {
    pub(crate) fn new(
        shared: Arc<Shared>,
        ranges: Vec<KeyRange>,
        after: Revision,
    ) -> Result<Self, StoreError> {
        // Fail now if the history cannot serve a watch from this revision.
        shared.view.read().history.read_page(&ranges, after, 0)?;

        let newest_rx = shared.newest_tx.subscribe();
        let stop_reason_rx = shared.stop_reason_tx.subscribe();
        let paths = ranges.iter().map(watch_path_for_range).collect();
        Ok(Self {
            shared,
            ranges,
            tag: None,
            seen: after,
            paths,
            wake_rxs: Vec::new(),
            newest_rx,
            stop_reason_rx,
        })
    }

    /// Leaves out the changes that have the tag neither before nor after. They do not even
    /// wake the watch.
    #[must_use]
    pub fn tagged(self, tag: Tag) -> Self {
        Self { tag: Some(tag), ..self }
    }

    /// Waits for the next events: at least one, whole revisions, in order.
    ///
    /// Cancel-safe: dropping the future loses nothing, the next call starts
    /// where the last finished one ended.
    pub async fn next(&mut self) -> Result<Vec<Arc<Event>>, StoreError> {
        loop {
            // Return the events that are already in the history.
            let events = self.try_next()?;
            if !events.is_empty() {
                return Ok(events);
            }

            // Register to be woken. If a write came in between, read its events first.
            let is_registered = self.register_if_up_to_date();
            if !is_registered {
                continue;
            }

            // Wait until a write affects this watch, or the store stops.
            tokio::select! {
                biased;
                () = wait_until_woken(&mut self.wake_rxs) => {}
                error = wait_until_stopped(&mut self.stop_reason_rx) => return Err(error),
            }
        }
    }

    /// Joins the waiters wherever the watch is not among them, unless it has to read newer events.
    fn register_if_up_to_date(&mut self) -> bool {
        let mut waiters = self.shared.waiters.lock();
        if self.seen < waiters.revision() {
            return false;
        }

        for (index, path) in self.paths.iter().enumerate() {
            match self.wake_rxs.get_mut(index) {
                // The channel from the last wait has not fired, so it is still registered.
                Some(wake_rx) if wake_rx.borrow().is_none() => {}
                // A channel fires only once, so replace it.
                Some(wake_rx) => *wake_rx = waiters.register_watch(path, self.tag.as_ref()),
                // The watch waits for the first time.
                None => self.wake_rxs.push(waiters.register_watch(path, self.tag.as_ref())),
            }
        }
        true
    }

    /// Waits until [`Watch::revision`] moves on, and returns the events passed. There may be
    /// none, even for the whole store: on etcd, other keys take revisions too. Cancel-safe.
    pub async fn advance(&mut self) -> Result<Vec<Arc<Event>>, StoreError> {
        let start_revision = self.revision();
        loop {
            // Marked as seen before the read, so that `changed` below reports
            // any change after it.
            self.newest_rx.borrow_and_update();
            let events = self.try_next()?;
            if self.seen > start_revision {
                return Ok(events);
            }
            tokio::select! {
                biased;
                changed = self.newest_rx.changed() => changed.map_err(|_| StoreError::Closed)?,
                error = wait_until_stopped(&mut self.stop_reason_rx) => return Err(error),
            }
        }
    }

    /// The next events if there are any yet, without waiting.
    pub fn try_next(&mut self) -> Result<Vec<Arc<Event>>, StoreError> {
        // Skip the revisions that did not affect this watch while it was waiting.
        self.seen = self.revision();

        // Read page by page, until a page has events for this watch or the history ends.
        loop {
            let mut page = self.shared.view.read().history.read_page(
                &self.ranges,
                self.seen,
                EVENTS_PER_PAGE,
            )?;
            if let Some(tag) = &self.tag {
                page.events.retain(|event| tag.matches_event(event));
            }

            let is_at_end = page.examined_through <= self.seen;
            self.seen = page.examined_through;
            if !page.events.is_empty() || is_at_end {
                return Ok(page.events);
            }
        }
    }

    /// Revision up to which all events were returned or do not concern the watch.
    /// Bookmarks report it.
    pub fn revision(&self) -> Revision {
        if self.wake_rxs.is_empty() {
            return self.seen;
        }

        // Take the lock, so that a write is either announced on all channels or on none.
        let waiters = self.shared.waiters.lock();

        // A channel that has fired says where the watch must resume. If no channel has fired,
        // the watch has missed nothing up to the newest announced revision.
        let resume_after = self.wake_rxs.iter().filter_map(|wake_rx| *wake_rx.borrow()).min();
        let nothing_missed_through = resume_after.unwrap_or(waiters.revision());
        self.seen.max(nothing_missed_through)
    }
}

/// Waits until one of a watch's places has an event.
async fn wait_until_woken(wake_rxs: &mut [WakeReceiver]) {
    match wake_rxs {
        [] => std::future::pending().await,
        [wake_rx] => {
            let _ = wake_rx.changed().await;
        }
        several => {
            let changes = several.iter_mut().map(|wake_rx| Box::pin(wake_rx.changed()));
            let _ = select_all(changes).await;
        }
    }
}

/// Waits until the store has stopped, and returns the reason.
async fn wait_until_stopped(
    stop_reason_rx: &mut watch::Receiver<Option<StoreError>>,
) -> StoreError {
    match stop_reason_rx.wait_for(Option::is_some).await {
        Ok(stop_reason) => stop_reason.clone().unwrap_or(StoreError::Closed),
        Err(_) => StoreError::Closed,
    }
}
