//! A wrapper that hides the type of a work queue's keys.
//!
//! Controllers use different types of keys. If the queue and the runner were generic over the key,
//! Rust would compile them again for each type. They work with `AnyKey` instead, so that all
//! controllers share one compiled copy.

use std::any::Any;
use std::fmt::{self, Debug};
use std::hash::{Hash, Hasher};
use std::sync::Arc;

/// A type that can be the key of a work queue. A trait object cannot use `Eq` and `Hash` directly,
/// so this trait offers both in another form.
pub(crate) trait QueueKey: Any + Debug + Send + Sync {
    /// Returns whether `other` has the same type and the same value as this key.
    fn equals(&self, other: &dyn Any) -> bool;
    /// Feeds this key into `hasher`, as `Hash::hash` does.
    fn hash_into(&self, hasher: &mut dyn Hasher);
}

impl<K: Any + Debug + Eq + Hash + Send + Sync> QueueKey for K {
    fn equals(&self, other: &dyn Any) -> bool {
        other.downcast_ref() == Some(self)
    }

    fn hash_into(&self, mut hasher: &mut dyn Hasher) {
        self.hash(&mut hasher);
    }
}

/// A queue key of any type. An `AnyKey` is compared, hashed and printed like the key that it wraps.
#[derive(Clone)]
pub(crate) struct AnyKey(Arc<dyn QueueKey>);

impl AnyKey {
    pub(crate) fn new(key: impl QueueKey) -> Self {
        Self(Arc::new(key))
    }

    /// Returns the wrapped key. Panics if the key is not of type `K`.
    pub(crate) fn downcast<K: QueueKey>(&self) -> &K {
        let key: &dyn Any = &*self.0;
        key.downcast_ref().expect("all keys in a work queue must have the same type")
    }
}

impl PartialEq for AnyKey {
    fn eq(&self, other: &Self) -> bool {
        self.0.equals(&*other.0)
    }
}

impl Eq for AnyKey {}

impl Hash for AnyKey {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        self.0.hash_into(hasher);
    }
}

impl Debug for AnyKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
