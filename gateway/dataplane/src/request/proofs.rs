//! The results of a request's authentication, kept for as long as the request is open.
//!
//! Tokens and certificates expire, and a service may change its answer. So a request that is
//! judged again reuses each result, unless the settings that led to it have changed.

use std::any::Any;
use std::sync::Arc;

/// A result, with the digest of its settings.
type AuthResult = (u128, Arc<dyn Any + Send + Sync>);

#[derive(Clone, Default)]
pub(crate) struct AuthResults {
    /// Those of the last judgement; `None` during the first.
    earlier: Option<Vec<AuthResult>>,
    current: Vec<AuthResult>,
}

impl AuthResults {
    /// Begins the next judgement. It forgets the results that the last one has not used.
    pub(crate) fn for_next_check(&self) -> Self {
        Self { earlier: Some(self.current.clone()), current: Vec::new() }
    }

    pub(crate) fn is_first_check(&self) -> bool {
        self.earlier.is_none()
    }

    pub(crate) fn earlier_result<T: Any + Send + Sync>(
        &self,
        settings_digest: u128,
    ) -> Option<Arc<T>> {
        let mut matching =
            self.earlier.iter().flatten().filter(|(digest, _)| *digest == settings_digest);
        matching.find_map(|(_, result)| result.clone().downcast().ok())
    }

    pub(crate) fn store_result(
        &mut self,
        settings_digest: u128,
        result: Arc<dyn Any + Send + Sync>,
    ) {
        self.current.push((settings_digest, result));
    }
}
