//! Lets the [`Cluster`]s of all observers share their Nodes, Namespaces and Events.
//!
//! These kinds are most of the objects that an observer needs. A trace uses only their newest
//! version and no history, so one parsed copy is right for everybody. An observer gets a copy only
//! by presenting the same version, so sharing shows nobody an additional object.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use crate::cluster::{Cluster, Key, Version};
use crate::kind::Kind;
use crate::marks::ObjectHistory;
use crate::object::Object;

/// Finds the parsed objects that are in some observer's [`Cluster`]. It keeps no object alive.
#[derive(Default)]
pub struct SharedObjects(Mutex<BTreeMap<Key, Weak<Object>>>);

impl SharedObjects {
    /// Stores a version of an object in `cluster`, like [`Cluster::put`]. If possible, `cluster`
    /// gets the copy that other observers already use.
    pub fn put(
        &self,
        cluster: &mut Cluster,
        key: &Key,
        version: Version<'_>,
    ) -> serde_json::Result<()> {
        if !matches!(key.kind, Kind::Node | Kind::Namespace | Kind::Event) {
            return cluster.put(key, version);
        }
        // If the new version cannot be parsed, the old version must not stay in its place.
        cluster.remove(key);
        cluster.insert(key, self.find_or_parse(key, version)?);
        Ok(())
    }

    /// Forgets an object that was deleted.
    pub fn forget(&self, key: &Key) {
        self.0.lock().remove(key);
    }

    /// Forgets the objects that no observer uses any more. Call this after dropping a [`Cluster`].
    pub fn forget_unused(&self) {
        self.0.lock().retain(|_, object| object.strong_count() > 0);
    }

    fn find_or_parse(&self, key: &Key, version: Version<'_>) -> serde_json::Result<Arc<Object>> {
        let Version { json, created, modified } = version;
        let revision = modified.revision;
        // The lock is held while parsing, because all observers receive a new version at once.
        let mut objects = self.0.lock();
        let known = objects.get(key).and_then(Weak::upgrade);
        let known_revision = known.as_ref().map(|object| object.marks.modified.revision);
        if let Some(object) = known.filter(|_| known_revision == Some(revision)) {
            return Ok(object);
        }

        let mut object = Object::parse(key.kind, json)?;
        object.marks = ObjectHistory { created, modified, ..ObjectHistory::default() };
        let object = Arc::new(object);
        // An observer that replays the store's history must not displace the newest version.
        if known_revision < Some(revision) {
            objects.insert(key.clone(), Arc::downgrade(&object));
        }
        Ok(object)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::Mark;

    #[test]
    fn observers_share_only_the_same_version_and_only_while_they_use_it() {
        let shared = SharedObjects::default();
        let key = Key::new(Kind::Node, "", "a");
        let observe = |revision| {
            let modified = Mark { revision, ..Mark::default() };
            let version = Version { json: b"{}", created: Mark::default(), modified };
            let mut cluster = Cluster::default();
            shared.put(&mut cluster, &key, version).unwrap();
            cluster
        };

        let [first, replaying, second] = [7, 3, 7].map(observe);
        assert!(std::ptr::eq(first.get(&key).unwrap(), second.get(&key).unwrap()));
        assert_eq!(replaying.revision(&key), Some(3));

        drop((first, replaying, second));
        shared.forget_unused();
        assert!(shared.0.lock().is_empty());
    }
}
