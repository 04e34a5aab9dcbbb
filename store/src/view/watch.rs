//! Watches: positions in the history window that move forward.

use std::sync::Arc;

use futures::future::select_all;
use tokio::sync::watch;

use super::Shared;
use super::tag::Tag;
use super::waiters::{Woken, place_of};
use crate::types::{Event, Key, KeyRange, Revision, StoreError};

/// Events examined at once. Limits the time under the lock and the size of a
/// batch. A revision is never split, so a batch may be a little larger.
const PAGE: usize = 512;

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
    places: Vec<Key>,
    woken_rxs: Vec<Woken>,
    newest_rx: watch::Receiver<Revision>,
    ended_rx: watch::Receiver<Option<StoreError>>,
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
        shared.view.read().history.page(&ranges, after, 0)?;
        let newest_rx = shared.newest_tx.subscribe();
        let ended_rx = shared.ended_tx.subscribe();
        let places = ranges.iter().map(place_of).collect();
        let woken_rxs = Vec::new();
        Ok(Self { shared, ranges, tag: None, seen: after, places, woken_rxs, newest_rx, ended_rx })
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
            let events = self.try_next()?;
            if !events.is_empty() {
                return Ok(events);
            }
            if !self.fall_asleep() {
                continue;
            }
            tokio::select! {
                biased;
                () = woken(&mut self.woken_rxs) => {}
                error = ended(&mut self.ended_rx) => return Err(error),
            }
        }
    }

    /// Joins the waiters wherever the watch is not among them, unless it has to read newer events.
    fn fall_asleep(&mut self) -> bool {
        let mut waiters = self.shared.waiters.lock();
        let is_current = self.seen >= waiters.revision();
        if is_current {
            for (at, place) in self.places.iter().enumerate() {
                match self.woken_rxs.get_mut(at) {
                    Some(woken_rx) if woken_rx.borrow().is_none() => {}
                    Some(woken_rx) => *woken_rx = waiters.join(place, self.tag.as_ref()),
                    None => self.woken_rxs.push(waiters.join(place, self.tag.as_ref())),
                }
            }
        }
        is_current
    }

    /// Waits until [`Watch::revision`] moves on, and returns the events passed. There may be
    /// none, even for the whole store: on etcd, other keys take revisions too. Cancel-safe.
    pub async fn advance(&mut self) -> Result<Vec<Arc<Event>>, StoreError> {
        let from = self.revision();
        loop {
            // Marked as seen before the read, so that `changed` below reports
            // any change after it.
            self.newest_rx.borrow_and_update();
            let events = self.try_next()?;
            if self.seen > from {
                return Ok(events);
            }
            tokio::select! {
                biased;
                changed = self.newest_rx.changed() => changed.map_err(|_| StoreError::Closed)?,
                error = ended(&mut self.ended_rx) => return Err(error),
            }
        }
    }

    /// The next events if there are any yet, without waiting.
    pub fn try_next(&mut self) -> Result<Vec<Arc<Event>>, StoreError> {
        self.seen = self.revision();
        loop {
            let mut page = self.shared.view.read().history.page(&self.ranges, self.seen, PAGE)?;
            if let Some(tag) = &self.tag {
                page.events.retain(|event| tag.is_on(event));
            }
            let progressed = page.seen > self.seen;
            self.seen = page.seen;
            if !page.events.is_empty() || !progressed {
                return Ok(page.events);
            }
        }
    }

    /// Revision up to which all events were returned or do not concern the watch.
    /// Bookmarks report it.
    pub fn revision(&self) -> Revision {
        if self.woken_rxs.is_empty() {
            return self.seen;
        }
        // Under the lock, no write is half announced.
        let waiters = self.shared.waiters.lock();
        let woken = self.woken_rxs.iter().filter_map(|woken_rx| *woken_rx.borrow());
        self.seen.max(woken.min().unwrap_or(waiters.revision()))
    }
}

/// Waits until one of a watch's places has an event.
async fn woken(woken_rxs: &mut [Woken]) {
    match woken_rxs {
        [] => std::future::pending().await,
        [only] => _ = only.changed().await,
        several => _ = select_all(several.iter_mut().map(|rx| Box::pin(rx.changed()))).await,
    }
}

/// Waits until the store has stopped, and returns the reason.
async fn ended(ended_rx: &mut watch::Receiver<Option<StoreError>>) -> StoreError {
    let ended = ended_rx.wait_for(Option::is_some).await;
    ended.ok().and_then(|ended| ended.clone()).unwrap_or(StoreError::Closed)
}
