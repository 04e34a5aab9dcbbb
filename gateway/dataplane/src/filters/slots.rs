//! Limits on concurrent requests, by key.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;

#[derive(Clone, Default)]
pub(super) struct Slots(Arc<Mutex<HashMap<String, u32>>>);

/// Counts as one request until it is dropped.
pub(super) struct Slot(Slots, String);

impl Slots {
    pub(super) fn take(&self, key: String, limit: u32) -> Option<Slot> {
        let mut counts = self.0.lock();
        let count = counts.get(&key).copied().unwrap_or(0);
        (count < limit).then(|| {
            counts.insert(key.clone(), count + 1);
            Slot(self.clone(), key)
        })
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let Self(Slots(counts), key) = self;
        let mut counts = counts.lock();
        if let Some((key, count @ 2..)) = counts.remove_entry(key) {
            counts.insert(key, count - 1);
        }
    }
}
