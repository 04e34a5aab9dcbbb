//! Caches the field values that field selectors need, for recently written objects.
//!
//! Several watches need the same values. The scheduler and a pod's node both select the pod by its
//! fields. Also, each version of an object is read twice: as the new object of one event, and as
//! the old object of the next event. With this cache, only the first of these reads parses the
//! object.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use parking_lot::Mutex;
use skiff_store::{Entry, Key, Revision};

use crate::error::ApiError;

/// The maximum number of object versions in the cache. Most watches process the same change at
/// about the same time, so a small cache is enough. A watch that falls further behind parses the
/// objects itself.
const MAX_CACHED_OBJECTS: usize = 512;

/// The names and values of an object's fields that field selectors use.
type FieldValues = Vec<(String, Option<String>)>;

/// A cache of the field values that field selectors use. All watches share it.
#[derive(Clone, Default)]
pub(crate) struct FieldCache(Arc<Mutex<CachedFieldValues>>);

#[derive(Default)]
struct CachedFieldValues {
    fields_by_version: HashMap<(Key, Revision), FieldValues>,
    /// The cached object versions in the order in which they were added, oldest first.
    order: VecDeque<(Key, Revision)>,
}

impl FieldCache {
    /// Returns the values of `fields` in the stored object `entry`. If the values are not all
    /// cached, calls `read` and caches its result.
    pub(super) fn get_or_read_field_values(
        &self,
        entry: &Entry,
        fields: &[&str],
        read: impl FnOnce() -> Result<FieldValues, ApiError>,
    ) -> Result<FieldValues, ApiError> {
        let version = (entry.key.clone(), entry.modified);
        if let Some(cached) = self.get_cached(&version, fields) {
            return Ok(cached);
        }
        let values = read()?;
        self.add_to_cache(version, &values);
        Ok(values)
    }

    fn get_cached(&self, version: &(Key, Revision), fields: &[&str]) -> Option<FieldValues> {
        let recent = self.0.lock();
        let cached = recent.fields_by_version.get(version)?;
        let find_cached = |field: &&str| cached.iter().find(|(name, _)| name == field).cloned();
        fields.iter().map(find_cached).collect()
    }

    fn add_to_cache(&self, version: (Key, Revision), values: &FieldValues) {
        let mut recent = self.0.lock();
        let recent = &mut *recent;
        if let Some(cached) = recent.fields_by_version.get_mut(&version) {
            let new = values
                .iter()
                .filter(|(name, _)| !cached.iter().any(|(cached_name, _)| cached_name == name));
            let new: FieldValues = new.cloned().collect();
            cached.extend(new);
            return;
        }
        if recent.order.len() >= MAX_CACHED_OBJECTS
            && let Some(oldest) = recent.order.pop_front()
        {
            recent.fields_by_version.remove(&oldest);
        }
        recent.order.push_back(version.clone());
        recent.fields_by_version.insert(version, values.clone());
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    fn empty_entry(key: &str, revision: u64) -> Entry {
        Entry {
            key: key.into(),
            value: Bytes::new(),
            created: Revision(1),
            modified: Revision(revision),
            encrypted: false,
        }
    }

    fn single_field(name: &str, value: &str) -> FieldValues {
        vec![(name.to_owned(), Some(value.to_owned()))]
    }

    fn unexpected_read() -> Result<FieldValues, ApiError> {
        panic!("it is cached")
    }

    #[test]
    fn each_field_is_read_once() {
        let cache = FieldCache::default();
        let pod = empty_entry("/pods/a/p", 7);
        let node = || Ok(single_field("spec.nodeName", "n1"));
        assert_eq!(
            cache.get_or_read_field_values(&pod, &["spec.nodeName"], node).unwrap(),
            node().unwrap()
        );
        assert_eq!(
            cache.get_or_read_field_values(&pod, &["spec.nodeName"], unexpected_read).unwrap(),
            node().unwrap()
        );
        let both = || {
            Ok([single_field("spec.nodeName", "n1"), single_field("status.phase", "Running")]
                .concat())
        };
        let fields = ["spec.nodeName", "status.phase"];
        assert_eq!(cache.get_or_read_field_values(&pod, &fields, both).unwrap(), both().unwrap());
        assert_eq!(
            cache.get_or_read_field_values(&pod, &fields, unexpected_read).unwrap(),
            both().unwrap()
        );
        assert_eq!(cache.0.lock().fields_by_version.len(), 1);
    }

    #[test]
    fn objects_and_revisions_are_cached_separately() {
        let cache = FieldCache::default();
        let fields = ["spec.nodeName"];
        for (key, revision, node) in [("p", 7, "n1"), ("q", 7, "n2"), ("p", 8, "n3")] {
            let read = || Ok(single_field("spec.nodeName", node));
            let values =
                cache.get_or_read_field_values(&empty_entry(key, revision), &fields, read).unwrap();
            assert_eq!(values, single_field("spec.nodeName", node), "{key} {revision}");
        }
    }

    #[test]
    fn evicts_the_oldest_and_caches_no_errors() {
        let cache = FieldCache::default();
        let fields = ["f"];
        let broken = cache.get_or_read_field_values(&empty_entry("p", 1), &fields, || {
            Err(ApiError::internal("damaged"))
        });
        assert!(broken.is_err());
        for revision in 1..=MAX_CACHED_OBJECTS as u64 + 1 {
            cache
                .get_or_read_field_values(&empty_entry("p", revision), &fields, || {
                    Ok(single_field("f", "v"))
                })
                .unwrap();
        }
        assert_eq!(cache.0.lock().fields_by_version.len(), MAX_CACHED_OBJECTS);
        assert_eq!(cache.0.lock().order.len(), MAX_CACHED_OBJECTS);
        let mut read = false;
        let again = || {
            read = true;
            Ok(single_field("f", "v"))
        };
        cache.get_or_read_field_values(&empty_entry("p", 1), &fields, again).unwrap();
        assert!(read);
    }
}
