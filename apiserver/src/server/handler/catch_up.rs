//! Refuses requests until a started master has caught up with the others.
//!
//! Its disk may hold tokens and roles that were revoked while it was down. Administrators and
//! peers are known by their certificates alone, so they can inspect and repair it meanwhile.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use http::request::Parts;

use super::State;
use crate::authn::Peer;
use crate::error::ApiError;
use crate::pki::PEER_USER;
use crate::request::info::RequestInfo;
use crate::request::user::{MASTERS, UserInfo};

impl State {
    /// Waits until a linearizable read has reached the policy cache, or the store has ended.
    /// Authentication reads the store itself.
    pub(crate) async fn catch_up(&self) {
        let store = &self.registry.store;
        while !self.has_caught_up.load(Ordering::Acquire) {
            match store.snapshot_latest().await {
                Ok(_) => {
                    self.authorizer.policy_cache().catch_up(Duration::MAX).await;
                    self.has_caught_up.store(true, Ordering::Release);
                }
                Err(error) if error.is_retryable() => {
                    let _ = store.leadership().wait_for(|now| now.leader.is_some()).await;
                }
                Err(_) => return,
            }
        }
    }

    /// Refuses a request that outdated state might allow.
    pub(super) fn check_caught_up(
        &self,
        parts: &Parts,
        info: &RequestInfo,
    ) -> Result<(), ApiError> {
        if self.has_caught_up.load(Ordering::Acquire) {
            return Ok(());
        }
        let sender = match parts.extensions.get::<Arc<Peer>>().map(Arc::as_ref) {
            // With an expired certificate, the request's token would count.
            Some(Peer::Certificate { user, not_after }) if skiff_clock::now() <= *not_after => {
                Some(user)
            }
            _ => parts.extensions.get::<UserInfo>(),
        };
        if sender.is_some_and(|user| user.in_group(MASTERS) || user.name == PEER_USER)
            || matches!(info.path.split('/').nth(1), Some("healthz" | "livez" | "readyz"))
        {
            return Ok(());
        }
        let why = "this master has not reached a quorum since its start; try again, or ask another";
        Err(ApiError::unavailable(why))
    }
}
