//! Limits the number of concurrent requests. Each key, such as a client's address, has its own
//! count.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;

#[derive(Clone, Default)]
pub(super) struct ConcurrencySlots(Arc<Mutex<HashMap<String, u32>>>);

/// A guard that counts as one running request in a concurrency limit, until it is dropped. The
/// string identifies the counter, for example by policy and client address.
pub(super) struct ConcurrencySlot(ConcurrencySlots, String);

impl ConcurrencySlots {
    /// Counts one more running request for `key`, and returns a guard. Dropping the guard lowers
    /// the count again. Returns `None` if `limit` requests are already running for this key.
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
