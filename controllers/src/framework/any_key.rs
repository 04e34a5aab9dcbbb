//! Queue keys without their type, so that all controllers share one compiled queue and runner.

use std::any::Any;
use std::fmt::{self, Debug};
use std::hash::{Hash, Hasher};
use std::sync::Arc;

/// A type that can be a key: `Eq` and `Hash` in a form that a trait object can have.
pub(crate) trait QueueKey: Any + Debug + Send + Sync {
    fn equals(&self, other: &dyn Any) -> bool;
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

/// A key of any type. It compares, hashes and prints as that key.
#[derive(Clone)]
pub(crate) struct AnyKey(Arc<dyn QueueKey>);

impl AnyKey {
    pub(crate) fn new(key: impl QueueKey) -> Self {
        Self(Arc::new(key))
    }

    pub(crate) fn downcast<K: QueueKey>(&self) -> &K {
        let key: &dyn Any = &*self.0;
        key.downcast_ref().expect("a queue holds keys of one type")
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
