//! Caches the objects of one kind in parsed form, for configuration objects that many requests
//! need.
//!
//! Every read compares the cache with the newest snapshot, so a configuration object already
//! applies to the first request after its creation. While no object of the kind exists, a read
//! costs only one look-up.

use std::sync::Arc;

use parking_lot::Mutex;
use serde_json::Value;
use skiff_store::{Entry, KeyRange, Snapshot};

use crate::stored::decode;
use crate::stored::object_keys;

/// A cache of all objects of one kind in parsed form, sorted by their store keys.
pub(crate) struct ParsedObjects<T> {
    range: KeyRange,
    parse: fn(&Value) -> T,
    cache: Mutex<Vec<ParsedEntry<T>>>,
}

/// A store entry together with its parsed form, which is `None` if the entry is not valid JSON.
struct ParsedEntry<T>(Arc<Entry>, Option<Arc<T>>);

impl<T> ParsedObjects<T> {
    /// Creates an empty cache for the objects of one kind in all namespaces. `parse` converts each
    /// object to its cached form.
    pub(crate) fn new(group: &str, plural: &str, parse: fn(&Value) -> T) -> Self {
        Self { range: object_keys::range(group, plural, ""), parse, cache: Mutex::default() }
    }

    /// Returns the parsed objects in `snapshot`. Only the objects that have changed since the last
    /// call are parsed again.
    pub(crate) fn read(&self, snapshot: &Snapshot) -> Vec<Arc<T>> {
        let mut entries = snapshot.range(&self.range).peekable();
        if entries.peek().is_none() {
            // All objects have been deleted, so free the cached copies. Use `try_lock`, so that no
            // request has to wait for this.
            if let Some(mut cache) = self.cache.try_lock() {
                cache.clear();
            }
            return Vec::new();
        }
        let mut cache = self.cache.lock();
        let mut old = std::mem::take(&mut *cache).into_iter().peekable();
        cache.reserve(old.len());
        for entry in entries {
            // Skip the cached entries whose objects were deleted or changed. Most entries are
            // unchanged, so compare the pointers first, which avoids comparing the keys.
            let is_same = |cached: &ParsedEntry<T>| Arc::ptr_eq(&cached.0, entry);
            while old.next_if(|cached| !is_same(cached) && cached.0.key < entry.key).is_some() {}
            let current = old.next_if(is_same).unwrap_or_else(|| {
                let parsed = decode(entry).map(|object| Arc::new((self.parse)(&object)));
                ParsedEntry(Arc::clone(entry), parsed)
            });
            cache.push(current);
        }
        cache.iter().filter_map(|cached| cached.1.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use skiff_store::{Draft, Store, Txn, Write};

    use super::*;

    #[tokio::test]
    async fn only_changed_objects_are_parsed_again() {
        let store = Store::memory().await.unwrap();
        let commit = async |writes: Vec<Write>| {
            let txn = writes.into_iter().fold(Txn::default(), Txn::write);
            store.commit(txn).await.unwrap();
        };
        let put = |name: &str, text: &str| {
            let bytes = json!({ "text": text }).to_string().into();
            let draft = Draft { bytes, revision_at: None, encrypted: false };
            Write::Put(object_keys::object("g", "things", "", name).as_str().into(), draft)
        };
        let objects = ParsedObjects::new("g", "things", |object| object["text"].to_string());
        let read = || objects.read(&store.snapshot());
        assert!(read().is_empty());

        commit(vec![put("a", "1"), put("c", "3")]).await;
        let first = read();
        assert_eq!(first.iter().map(|text| text.as_str()).collect::<Vec<_>>(), ["\"1\"", "\"3\""]);
        commit(vec![put("b", "2"), put("c", "4")]).await;
        let second = read();
        let texts: Vec<_> = second.iter().map(|text| text.as_str()).collect();
        assert_eq!(texts, ["\"1\"", "\"2\"", "\"4\""]);
        assert!(Arc::ptr_eq(&first[0], &second[0]));
        let deleted_key = object_keys::object("g", "things", "", "a");
        commit(vec![Write::Delete(deleted_key.as_str().into())]).await;
        assert!(Arc::ptr_eq(&read()[0], &second[1]));
        let remaining_keys = ["b", "c"].map(|name| object_keys::object("g", "things", "", name));
        commit(remaining_keys.map(|key| Write::Delete(key.as_str().into())).into()).await;
        assert!(read().is_empty() && Arc::strong_count(&second[1]) == 1);
    }
}
