//! Backward-compatible versions of `Key` (identifies an object) and `Cluster` (an in-memory copy of
//! the objects). They support only the kinds of objects that an earlier release of
//! `skiff-observability` knew.

pub use current::{Mark, Version};
use skiff_observability::cluster as current;

use crate::kind::Kind;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Key {
    pub kind: Kind,
    pub namespace: String,
    pub name: String,
}

impl Key {
    pub fn new(kind: Kind, namespace: &str, name: &str) -> Self {
        Self { kind, namespace: namespace.to_owned(), name: name.to_owned() }
    }

    /// Converts this backward-compatible object key into the current `Key` type of the crate
    /// `skiff-observability`.
    pub(crate) fn to_current_key(&self) -> current::Key {
        current::Key::new(self.kind.current(), &self.namespace, &self.name)
    }
}

pub struct Cluster(pub(crate) current::Cluster);

impl Default for Cluster {
    /// Creates an empty object cache that knows only the kinds in this crate's `Kind` enum. Skiff
    /// has added further kinds later. An object of such a kind is reported as unknown, not as
    /// missing.
    fn default() -> Self {
        Self(current::Cluster::of(&Vec::from_iter(Kind::ALL.iter().map(|kind| kind.current()))))
    }
}

impl Cluster {
    pub fn revision(&self, key: &Key) -> Option<u64> {
        self.0.revision(&key.to_current_key())
    }

    pub fn put(&mut self, key: &Key, version: Version<'_>) -> serde_json::Result<()> {
        self.0.put(&key.to_current_key(), version)
    }

    pub fn size(&self) -> usize {
        self.0.size()
    }

    pub fn remove(&mut self, key: &Key) {
        self.0.remove(&key.to_current_key());
    }

    pub fn agents(&self) -> impl Iterator<Item = &str> {
        self.0.agents()
    }

    pub fn affected(&self, key: &Key) -> Vec<Key> {
        let to_released_key = |current::Key { kind, namespace, name }| {
            Some(Key { kind: Kind::named(kind.name())?, namespace, name })
        };
        self.0.affected(&key.to_current_key()).into_iter().filter_map(to_released_key).collect()
    }
}
