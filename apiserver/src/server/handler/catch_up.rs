//! A master that has just started rejects requests until it has caught up with the other masters.
//!
//! Tokens and roles may have been revoked while this master was down, but its disk still contains
//! them. If the master served requests at once, it could allow access that is now forbidden. So it
//! responds with a 503 until its copy of the store is up to date.
//!
//! Administrators and other masters are exempt, because their certificates alone identify them.
//! They can therefore inspect and repair the master in the meantime. Health checks are exempt too.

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
    /// Waits until this master has caught up with the other masters, and then allows all requests.
    /// Returns early if the store has stopped.
    pub(crate) async fn catch_up_with_other_masters(&self) {
        let store = &self.registry.store;
        while !self.has_caught_up.load(Ordering::Acquire) {
            // This read is linearizable: it succeeds only when this master's copy of the store
            // contains all acknowledged writes.
            match store.snapshot_latest().await {
                Ok(_) => {
                    // Authentication reads the store directly, but authorization reads a cache of
                    // roles. So wait for this cache too.
                    self.authorizer.policy_cache().catch_up(Duration::MAX).await;
                    self.has_caught_up.store(true, Ordering::Release);
                }
                Err(error) if error.is_retryable() => {
                    // Try again as soon as the Raft group has a leader.
                    let _ =
                        store.leadership().wait_for(|leadership| leadership.leader.is_some()).await;
                }
                Err(_) => return,
            }
        }
    }

    /// Fails with a 503 if this master has just started and has not yet caught up with the other
    /// masters. Its copy of the store may contain revoked tokens or roles. Health checks are always
    /// let through, and so are requests from administrators and other masters.
    pub(super) fn check_store_caught_up_since_start(
        &self,
        parts: &Parts,
        info: &RequestInfo,
    ) -> Result<(), ApiError> {
        if self.has_caught_up.load(Ordering::Acquire) {
            return Ok(());
        }

        // Identify the client without reading the store, which may be outdated. Use its TLS
        // certificate, or the user of an in-process client. Ignore an expired certificate, because
        // such a client would be authenticated by its token instead.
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

        let why = "this master has not reached a quorum since its start; \
                   try again, or use another master";
        Err(ApiError::unavailable(why))
    }
}
