//! Keeps the results of a request's authentication for as long as the request is open.
//!
//! An open request is checked again when the configuration changes. By then its token or
//! certificate may have expired, or an authentication service may respond differently. So the new
//! check reuses each earlier result, unless the settings that produced the result have changed.

use std::any::Any;
use std::sync::Arc;

/// A hash of some authentication settings, and the result of authenticating the request with these
/// settings. Examples of a result are the claims of a token and the response of an authentication
/// service.
type AuthResult = (u128, Arc<dyn Any + Send + Sync>);

#[derive(Clone, Default)]
pub(crate) struct AuthResults {
    /// An open request is authenticated again after each configuration change. These are the
    /// results of its previous authentication. The field is `None` during the first authentication.
    earlier: Option<Vec<AuthResult>>,
    current: Vec<AuthResult>,
}

impl AuthResults {
    /// Prepares for authenticating the same request again after a configuration change. The
    /// returned value keeps only the results that this authentication used, so that they can be
    /// reused.
    pub(crate) fn carry_over_for_reauthentication(&self) -> Self {
        Self { earlier: Some(self.current.clone()), current: Vec::new() }
    }

    pub(crate) fn is_first_check(&self) -> bool {
        self.earlier.is_none()
    }

    pub(crate) fn previous_auth_result<T: Any + Send + Sync>(
        &self,
        settings_digest: u128,
    ) -> Option<Arc<T>> {
        let mut matching =
            self.earlier.iter().flatten().filter(|(digest, _)| *digest == settings_digest);
        matching.find_map(|(_, result)| result.clone().downcast().ok())
    }

    pub(crate) fn remember_auth_result(
        &mut self,
        settings_digest: u128,
        result: Arc<dyn Any + Send + Sync>,
    ) {
        self.current.push((settings_digest, result));
    }
}
