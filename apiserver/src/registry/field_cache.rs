//! Cache of field-selector values for recently written objects.
//!
//! The scheduler and a pod's node both select it by fields, and each version is the new one of
//! one event and the old one of the next. Only the first of these reads parses the object.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use parking_lot::Mutex;
use skiff_store::{Entry, Key, Revision};

use crate::error::ApiError;

/// Number of cached objects. Watches normally lag each other by at most a burst of
/// changes; one that lags more parses objects itself.
const OBJECTS: usize = 512;

/// Fields of an object that selectors use, with their values.
type Fields = Vec<(String, Option<String>)>;

/// The cache, shared by all watches.
#[derive(Clone, Default)]
pub(crate) struct FieldCache(Arc<Mutex<Recent>>);

#[derive(Default)]
struct Recent {
    found: HashMap<(Key, Revision), Fields>,
    /// Oldest first.
    order: VecDeque<(Key, Revision)>,
}

impl FieldCache {
    /// The values of `fields` in an object. Calls `read` if they are not cached.
    pub(super) fn get_or_read(
        &self,
        entry: &Entry,
        fields: &[&str],
        read: impl FnOnce() -> Result<Fields, ApiError>,
    ) -> Result<Fields, ApiError> {
        let at = (entry.key.clone(), entry.modified);
        if let Some(known) = self.known(&at, fields) {
            return Ok(known);
        }
        let values = read()?;
        self.keep(at, &values);
        Ok(values)
    }

    fn known(&self, at: &(Key, Revision), fields: &[&str]) -> Option<Fields> {
        let recent = self.0.lock();
        let found = recent.found.get(at)?;
        let known = |field: &&str| found.iter().find(|(name, _)| name == field).cloned();
        fields.iter().map(known).collect()
    }

    fn keep(&self, at: (Key, Revision), values: &Fields) {
        let mut recent = self.0.lock();
        let recent = &mut *recent;
        if let Some(found) = recent.found.get_mut(&at) {
            let new =
                values.iter().filter(|(name, _)| !found.iter().any(|(known, _)| known == name));
            let new: Fields = new.cloned().collect();
            found.extend(new);
            return;
        }
        if recent.order.len() >= OBJECTS
            && let Some(oldest) = recent.order.pop_front()
        {
            recent.found.remove(&oldest);
        }
        recent.order.push_back(at.clone());
        recent.found.insert(at, values.clone());
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    fn entry(key: &str, revision: u64) -> Entry {
        Entry {
            key: key.into(),
            value: Bytes::new(),
            created: Revision(1),
            modified: Revision(revision),
            encrypted: false,
        }
    }

    fn value(name: &str, value: &str) -> Fields {
        vec![(name.to_owned(), Some(value.to_owned()))]
    }

    fn unexpected() -> Result<Fields, ApiError> {
        panic!("it is cached")
    }

    #[test]
    fn each_field_is_read_once() {
        let cache = FieldCache::default();
        let pod = entry("/pods/a/p", 7);
        let node = || Ok(value("spec.nodeName", "n1"));
        assert_eq!(cache.get_or_read(&pod, &["spec.nodeName"], node).unwrap(), node().unwrap());
        assert_eq!(
            cache.get_or_read(&pod, &["spec.nodeName"], unexpected).unwrap(),
            node().unwrap()
        );
        let both = || Ok([value("spec.nodeName", "n1"), value("status.phase", "Running")].concat());
        let fields = ["spec.nodeName", "status.phase"];
        assert_eq!(cache.get_or_read(&pod, &fields, both).unwrap(), both().unwrap());
        assert_eq!(cache.get_or_read(&pod, &fields, unexpected).unwrap(), both().unwrap());
        assert_eq!(cache.0.lock().found.len(), 1);
    }

    #[test]
    fn objects_and_revisions_are_cached_separately() {
        let cache = FieldCache::default();
        let fields = ["spec.nodeName"];
        for (key, revision, node) in [("p", 7, "n1"), ("q", 7, "n2"), ("p", 8, "n3")] {
            let read = || Ok(value("spec.nodeName", node));
            let found = cache.get_or_read(&entry(key, revision), &fields, read).unwrap();
            assert_eq!(found, value("spec.nodeName", node), "{key} {revision}");
        }
    }

    #[test]
    fn evicts_the_oldest_and_caches_no_errors() {
        let cache = FieldCache::default();
        let fields = ["f"];
        let broken =
            cache.get_or_read(&entry("p", 1), &fields, || Err(ApiError::internal("damaged")));
        assert!(broken.is_err());
        for revision in 1..=OBJECTS as u64 + 1 {
            cache.get_or_read(&entry("p", revision), &fields, || Ok(value("f", "v"))).unwrap();
        }
        assert_eq!(cache.0.lock().found.len(), OBJECTS);
        assert_eq!(cache.0.lock().order.len(), OBJECTS);
        let mut read = false;
        let again = || {
            read = true;
            Ok(value("f", "v"))
        };
        cache.get_or_read(&entry("p", 1), &fields, again).unwrap();
        assert!(read);
    }
}
