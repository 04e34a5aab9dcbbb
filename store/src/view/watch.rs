//! Watches, which deliver every change of some keys once and in order.
//!
//! A controller must learn about each change without reading all objects again and again. A watch
//! is a position in the history window (see `history`). It reads the events after that position,
//! and moves forward. When it has read all events, it waits until a write affects one of its keys
//! (see `waiters`).

use std::sync::Arc;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::sync::watch;

use super::SharedStoreState;
use super::tag::Tag;
use super::waiters::{WakeReceiver, watch_path_for_range};
use crate::types::{Event, Key, KeyRange, Revision, StoreError};

/// The number of events that a watch examines in one read of the history. It limits the time under
/// the lock and the size of a batch. A batch may be a little larger, because a revision is never
/// split.
const EVENTS_PER_PAGE: usize = 512;

/// A watch on some ranges of keys. It reports each change after a given revision, exactly once and
/// in order.
///
/// A watch has no queue of events, so it needs only a few bytes even if nobody polls it. It reads
/// from the store's history of recent events. If that history has already dropped the watch's next
/// event, the watch fails with [`StoreError::Compacted`].
pub struct Watch {
    shared: Arc<SharedStoreState>,
    ranges: Vec<KeyRange>,
    /// An optional filter on a JSON field. If it is set, the watch reports only the changes whose
    /// old or new value matches the filter.
    tag: Option<Tag>,
    /// The watch's position. It has examined all events up to this revision.
    seen: Revision,
    /// For each range, the key or key prefix that covers it. A write to a matching key wakes this
    /// watch (see `waiters`).
    paths: Vec<Key>,
    /// For each watched range of keys, the channel that wakes this watch after a write. Empty until
    /// the watch first waits.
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
        shared: Arc<SharedStoreState>,
        ranges: Vec<KeyRange>,
        after: Revision,
    ) -> Result<Self, StoreError> {
        // Fail now if the store's history of recent events does not cover the revision `after`.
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

    /// Restricts the watch to the changes whose old or new value contains the JSON field and value
    /// that `tag` specifies. Other changes do not even wake the watch.
    #[must_use]
    pub fn tagged(self, tag: Tag) -> Self {
        Self { tag: Some(tag), ..self }
    }

    /// Waits for the next events, and returns them in order. The result has at least one event, and
    /// never contains only a part of a revision.
    ///
    /// This method is cancel-safe. If the future is dropped, no event is lost, and the next call
    /// continues after the last call that finished.
    pub async fn next(&mut self) -> Result<Vec<Arc<Event>>, StoreError> {
        loop {
            // Return the events that are already in the history.
            let events = self.try_next()?;
            if !events.is_empty() {
                return Ok(events);
            }

            // Ask the store to wake this watch at the next relevant write. If a write has happened
            // since the read above, read its events first.
            let is_registered = self.register_for_wake_up_if_idle();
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

    /// Registers the watch to be woken by the next write that affects it. Returns `false` without
    /// registering if there are newer events that the watch must read first.
    fn register_for_wake_up_if_idle(&mut self) -> bool {
        let mut waiters = self.shared.waiters.lock();
        if self.seen < waiters.revision() {
            return false;
        }

        for (index, path) in self.paths.iter().enumerate() {
            match self.wake_rxs.get_mut(index) {
                // No write has used this range's wake-up channel since the watch last waited, so
                // keep the channel.
                Some(wake_rx) if wake_rx.borrow().is_none() => {}
                // A write has already used this range's wake-up channel. Each channel works only
                // once, so get a new channel.
                Some(wake_rx) => *wake_rx = waiters.register_watch(path, self.tag.as_ref()),
                // The watch waits for the first time.
                None => self.wake_rxs.push(waiters.register_watch(path, self.tag.as_ref())),
            }
        }
        true
    }

    /// Waits until [`Watch::revision`] increases, and returns the watch's events up to the new
    /// revision. This method is cancel-safe.
    ///
    /// The result is empty if only other keys have changed. On etcd, that can happen even to a
    /// watch of the whole store, because writes by other users of etcd also increase the revision.
    pub async fn advance(&mut self) -> Result<Vec<Arc<Event>>, StoreError> {
        let start_revision = self.revision();
        loop {
            // Mark the newest revision as seen before reading the history, so that `changed` below
            // reports every write that follows the read.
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

    /// Returns the next events without waiting. The result is empty if there are no new events.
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

    /// Returns the watch's current revision. The watch has delivered all its events up to this
    /// revision. The API server sends this revision to clients in bookmark events.
    pub fn revision(&self) -> Revision {
        if self.wake_rxs.is_empty() {
            return self.seen;
        }

        // Lock the list of waiting watches. A write wakes watches under this lock, so this watch's
        // wake-up channels cannot change while they are read below.
        let waiters = self.shared.waiters.lock();

        // If a write has woken this watch, the wake-up channel contains a revision, and the watch
        // must continue after it. Otherwise the watch has no unread event up to
        // `waiters.revision()`.
        let resume_after = self.wake_rxs.iter().filter_map(|wake_rx| *wake_rx.borrow()).min();
        let nothing_missed_through = resume_after.unwrap_or(waiters.revision());
        self.seen.max(nothing_missed_through)
    }
}

/// Waits until one of a watch's channels reports an event. Never returns if there are no channels.
async fn wait_until_woken(wake_rxs: &mut [WakeReceiver]) {
    match wake_rxs {
        [] => std::future::pending().await,
        [wake_rx] => {
            let _ = wake_rx.changed().await;
        }
        several => {
            // If the task wakes up for another reason, this set polls none of the receivers.
            let mut changes: FuturesUnordered<_> =
                several.iter_mut().map(WakeReceiver::changed).collect();
            changes.next().await;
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
