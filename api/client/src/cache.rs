//! Watch cache: the objects of one kind by namespace and name, each reduced to the part
//! that its user needs. A [`Reflector`](crate::Reflector) feeds it.

use std::collections::BTreeMap;
use std::fmt;

use kube::Resource;
use kube::core::ObjectMeta;

use crate::Change;

/// Projections `V` of watched objects.
#[derive(Debug)]
pub struct Cache<V> {
    objects: BTreeMap<Key, V>,
    /// The running list. Readers see the earlier objects until it is complete.
    listing: Option<BTreeMap<Key, V>>,
    is_synced: bool,
}

impl<V> Default for Cache<V> {
    fn default() -> Self {
        Self { objects: BTreeMap::new(), listing: None, is_synced: false }
    }
}

impl<V: PartialEq> Cache<V> {
    /// Applies a change. An object that `project` turns into `None` is not kept.
    ///
    /// Returns whether readers should look again: after a change of a projection, and at the
    /// end of a list, but not during it.
    pub fn apply<K: Resource>(
        &mut self,
        change: Change<K>,
        project: impl FnOnce(K) -> Option<V>,
    ) -> bool {
        match change {
            Change::Put(object) => {
                let key = Key::of_object(&object);
                let projection = project(object);
                self.set_projection(key, projection)
            }
            Change::Delete(object) => self.set_projection(Key::of_object(&object), None),
            Change::Listing => {
                // Collect the list separately, so that readers never see a part of it.
                self.listing = Some(BTreeMap::new());
                false
            }
            Change::Listed(_) => {
                // Replace all objects at once. This also removes the objects that were deleted.
                self.objects = self.listing.take().unwrap_or_default();
                self.is_synced = true;
                true
            }
        }
    }

    /// Stores the projection for `key`, or removes the key if `projection` is `None`. Returns
    /// whether readers can see a difference.
    fn set_projection(&mut self, key: Key, projection: Option<V>) -> bool {
        let is_listing = self.listing.is_some();
        let objects = match &mut self.listing {
            Some(listed_objects) => listed_objects,
            None => &mut self.objects,
        };

        let old_projection = objects.remove(&key);
        let has_changed = old_projection != projection;
        if let Some(projection) = projection {
            objects.insert(key, projection);
        }
        has_changed && !is_listing
    }

    /// The objects; `None` before the first complete list.
    pub fn objects(&self) -> Option<&BTreeMap<Key, V>> {
        self.is_synced.then_some(&self.objects)
    }

    /// The objects in the order of their keys; none before the first complete list.
    pub fn values(&self) -> impl Iterator<Item = &V> {
        self.objects().into_iter().flat_map(BTreeMap::values)
    }
}

/// Names an object of a kind that the context implies. Ordered by namespace first, so that
/// the objects of one namespace are a range.
#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Key {
    /// The namespace, empty for cluster-scoped objects.
    pub namespace: String,
    /// The name.
    pub name: String,
}

impl Key {
    /// The key of `namespace` and `name`.
    pub fn new(namespace: &str, name: &str) -> Self {
        Self { namespace: namespace.to_owned(), name: name.to_owned() }
    }

    /// The key of the object that carries `meta`.
    pub fn of(meta: &ObjectMeta) -> Self {
        Self {
            namespace: meta.namespace.clone().unwrap_or_default(),
            name: meta.name.clone().unwrap_or_default(),
        }
    }

    /// The key of an object.
    pub fn of_object<K: Resource>(object: &K) -> Self {
        Self::of(object.meta())
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.namespace.is_empty() {
            f.write_str(&self.name)
        } else {
            write!(f, "{}/{}", self.namespace, self.name)
        }
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Node;

    use super::*;

    fn put_node(name: &str) -> Change<Node> {
        let metadata = ObjectMeta { name: Some(name.into()), ..ObjectMeta::default() };
        Change::Put(Node { metadata, ..Node::default() })
    }

    #[test]
    fn a_part_of_a_list_is_not_shown() {
        let listed = || Change::Listed([].into());
        let mut cache = Cache::default();
        // An endpoint moves from `a` to `z`. Readers must see it all the time.
        let steps = [
            (Change::Listing, None, 0),
            (put_node("a"), Some(()), 0),
            (put_node("z"), None, 0),
            (listed(), None, 1),
            (Change::Listing, None, 1),
            (put_node("a"), None, 1),
            (put_node("z"), Some(()), 1),
            (listed(), None, 1),
        ];
        for (step, (change, projection, count)) in steps.into_iter().enumerate() {
            cache.apply(change, |_| projection);
            assert_eq!(cache.values().count(), count, "step {step}");
        }
    }
}
