//! Caches the results of slow checks for a limited time. The key of a result is a digest of the
//! check's input.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// The whole cache is cleared after this many bytes have been added to it.
const MAX_BYTES: usize = 4 << 20;
const ENTRY_BYTES: usize = 256;

pub(crate) struct ResultCache<T>(Mutex<CacheEntries<T>>);

struct CacheEntries<T> {
    by_key: HashMap<u128, (Instant, Duration, T)>,
    added_bytes: usize,
}

impl<T> Default for ResultCache<T> {
    fn default() -> Self {
        Self(Mutex::new(CacheEntries { by_key: HashMap::new(), added_bytes: 0 }))
    }
}

impl<T: Clone> ResultCache<T> {
    pub(crate) fn get(&self, key: u128) -> Option<T> {
        let results = self.0.lock();
        let (inserted_at, lifetime, result) = results.by_key.get(&key)?;
        (inserted_at.elapsed() < *lifetime).then(|| result.clone())
    }

    pub(crate) fn insert(&self, key: u128, result: T, lifetime: Duration, size_bytes: usize) {
        let mut results = self.0.lock();
        if results.added_bytes >= MAX_BYTES {
            results.by_key.clear();
            results.added_bytes = 0;
        }
        results.added_bytes += ENTRY_BYTES + size_bytes;
        results.by_key.insert(key, (Instant::now(), lifetime, result));
    }
}
