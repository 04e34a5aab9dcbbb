//! The results of a request's authentication, kept for as long as the request is open.
//!
//! Tokens and certificates expire, and a service may change its answer. So a request that is
//! judged again reuses each result, unless the settings that led to it have changed.

use std::any::Any;
use std::sync::Arc;

/// A result, with the digest of its settings.
type Proof = (u128, Arc<dyn Any + Send + Sync>);

#[derive(Clone, Default)]
pub(crate) struct Proofs {
    /// Those of the last judgement; `None` during the first.
    earlier: Option<Vec<Proof>>,
    current: Vec<Proof>,
}

impl Proofs {
    /// Begins the next judgement. It forgets the results that the last one has not used.
    pub(crate) fn next(&self) -> Self {
        Self { earlier: Some(self.current.clone()), current: Vec::new() }
    }

    pub(crate) fn is_first(&self) -> bool {
        self.earlier.is_none()
    }

    pub(crate) fn recall<T: Any + Send + Sync>(&self, settings: u128) -> Option<Arc<T>> {
        let mut same = self.earlier.iter().flatten().filter(|(of, _)| *of == settings);
        same.find_map(|(_, proof)| proof.clone().downcast().ok())
    }

    pub(crate) fn keep(&mut self, settings: u128, proof: Arc<dyn Any + Send + Sync>) {
        self.current.push((settings, proof));
    }
}
