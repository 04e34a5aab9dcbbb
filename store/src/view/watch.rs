//! Watches: positions in the history window that move forward.

use std::sync::Arc;

use tokio::sync::watch;

use super::Shared;
use crate::types::{Event, KeyRange, Revision, StoreError};

/// Events examined at once. Limits the time under the lock and the size of a
/// batch. A revision is never split, so a batch may be a little larger.
const PAGE: usize = 512;

/// Reports every change of a range of keys after a revision, once and in order.
///
/// A watch holds no events and no queue, so one that is not polled takes only a
/// few bytes. If its position leaves the history window, it fails with
/// [`StoreError::Compacted`].
pub struct Watch {
    shared: Arc<Shared>,
    range: KeyRange,
    seen: Revision,
    /// Moves the position on while the watch sleeps; see `waiters`.
    quiet_rx: Option<watch::Receiver<Revision>>,
    newest_rx: watch::Receiver<Revision>,
    ended_rx: watch::Receiver<Option<StoreError>>,
}

impl std::fmt::Debug for Watch {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Watch")
            .field("range", &self.range)
            .field("seen", &self.seen)
            .finish_non_exhaustive()
    }
}

impl Watch {
    pub(crate) fn new(
        shared: Arc<Shared>,
        range: KeyRange,
        after: Revision,
    ) -> Result<Self, StoreError> {
        shared.view.read().history.page(&range, after, 0)?;
        let newest_rx = shared.newest_tx.subscribe();
        let ended_rx = shared.ended_tx.subscribe();
        Ok(Self { shared, range, seen: after, quiet_rx: None, newest_rx, ended_rx })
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
            self.quiet_rx = self.shared.waiters.lock().join(&self.range, self.seen);
            let Some(quiet_rx) = &mut self.quiet_rx else { continue };
            tokio::select! {
                biased;
                _ = quiet_rx.changed() => {}
                error = ended(&mut self.ended_rx) => return Err(error),
            }
        }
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
        self.quiet_rx = None;
        loop {
            let page = self.shared.view.read().history.page(&self.range, self.seen, PAGE)?;
            let progressed = page.seen > self.seen;
            self.seen = page.seen;
            if !page.events.is_empty() || !progressed {
                return Ok(page.events);
            }
        }
    }

    /// Revision up to which all events were returned or lie outside the range.
    /// Bookmarks report it.
    pub fn revision(&self) -> Revision {
        self.quiet_rx.as_ref().map_or(self.seen, |quiet_rx| self.seen.max(*quiet_rx.borrow()))
    }
}

/// Waits until the store has stopped, and returns the reason.
async fn ended(ended_rx: &mut watch::Receiver<Option<StoreError>>) -> StoreError {
    let ended = ended_rx.wait_for(Option::is_some).await;
    ended.ok().and_then(|ended| ended.clone()).unwrap_or(StoreError::Closed)
}
