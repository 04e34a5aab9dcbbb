//! Refuses requests until a started master has caught up with the others.
//!
//! Its disk may hold tokens and roles that were revoked while it was down. Administrators and
//! peers are known by their certificates alone, so they can inspect and repair it meanwhile.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use http::request::Parts;

use super::ServerState;
use crate::authn::Peer;
use crate::error::ApiError;
use crate::pki::PEER_USER;
use crate::request::info::RequestInfo;
use crate::request::user::{MASTERS, UserInfo};

impl ServerState {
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
                    let _ =
                        store.leadership().wait_for(|leadership| leadership.leader.is_some()).await;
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

        // Find the sender without reading the store. An expired certificate does not count,
        // because authentication would use the request's token instead.
        let peer = parts.extensions.get::<Arc<Peer>>().map(Arc::as_ref);
        let sender = match peer {
            Some(Peer::Certificate { user, not_after }) if skiff_clock::now() <= *not_after => {
                Some(user)
            }
            _ => parts.extensions.get::<UserInfo>(),
        };

        let is_admin_or_master =
            sender.is_some_and(|user| user.in_group(MASTERS) || user.name == PEER_USER);
        let first_path_segment = info.path.split('/').nth(1);
        let is_health_check = matches!(first_path_segment, Some("healthz" | "livez" | "readyz"));
        if is_admin_or_master || is_health_check {
            return Ok(());
        }
        let why = "this master has not reached a quorum since its start; try again, or ask another";
        Err(ApiError::unavailable(why))
    }
}
