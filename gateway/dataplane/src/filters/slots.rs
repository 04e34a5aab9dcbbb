//! Limits the number of concurrent requests. Each key, such as a client's address, has its own
//! count.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;

#[derive(Clone, Default)]
pub(super) struct ConcurrencySlots(Arc<Mutex<HashMap<String, u32>>>);

/// Counts as one concurrent request for its key until it is dropped.
pub(super) struct ConcurrencySlot(ConcurrencySlots, String);

impl ConcurrencySlots {
    /// Takes a slot for `key`, or returns `None` if `limit` slots are already in use.
    pub(super) fn try_acquire(&self, key: String, limit: u32) -> Option<ConcurrencySlot> {
        let mut counts = self.0.lock();
        let count = counts.get(&key).copied().unwrap_or(0);
        (count < limit).then(|| {
            counts.insert(key.clone(), count + 1);
            ConcurrencySlot(self.clone(), key)
        })
    }
}

impl Drop for ConcurrencySlot {
    fn drop(&mut self) {
        let Self(ConcurrencySlots(counts), key) = self;
        let mut counts = counts.lock();
        if let Some((key, count @ 2..)) = counts.remove_entry(key) {
            counts.insert(key, count - 1);
        }
    }
}
