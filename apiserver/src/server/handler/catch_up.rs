//! A master that has just started rejects requests until it has caught up with the other masters.
//!
//! Tokens and roles may have been revoked while this master was down, but its disk still contains
//! them. If the master served requests at once, it could allow access that is now forbidden. So it
//! responds with a 503 until its copy of the store is up to date.
//!
//! Skiff's own commands and the other masters are exempt, because their certificates cannot be
//! revoked. Root can therefore inspect and repair the master in the meantime. Health checks are
//! exempt too. An administrator's request waits until the master knows the newest revocations.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use http::request::Parts;

use super::ServerState;
use crate::additions::revocations;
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
                    // Authentication reads the store directly, except for the revocations.
                    // Authorization reads a cache of roles. So update both of these too.
                    self.authenticator.pki.add_revocations(&revocations::read_from_store(store));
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

    /// Decides about a request that arrives before this master has caught up with the other
    /// masters. Fails with a 503, unless the request is one of the exceptions.
    pub(super) async fn check_request_before_catching_up(
        &self,
        parts: &Parts,
        info: &RequestInfo,
    ) -> Result<(), ApiError> {
        let first_path_segment = info.path.split('/').nth(1);
        if matches!(first_path_segment, Some("healthz" | "livez" | "readyz")) {
            return Ok(());
        }

        // Identify the client without reading the store, which may be outdated. Use the user of an
        // in-process client, or the client's TLS certificate.
        let is_admin_or_master = |user: &UserInfo| user.in_group(MASTERS) || user.name == PEER_USER;
        if parts.extensions.get::<UserInfo>().is_some_and(is_admin_or_master) {
            return Ok(());
        }
        if let Some(peer) = parts.extensions.get::<Arc<Peer>>()
            && let Peer::Certificate(certificate) = &**peer
            && is_admin_or_master(&certificate.user)
        {
            let store = &self.registry.store;
            let knows_enough = !certificate.is_revocable() || store.snapshot_latest().await.is_ok();
            self.authenticator.pki.add_revocations(&revocations::read_from_store(store));
            // A client whose certificate is refused would be authenticated by its token instead.
            if knows_enough
                && !self.authenticator.refuses_certificate(peer, skiff_util::clock::now())
            {
                return Ok(());
            }
        }

        let why = "this master has not reached a quorum since its start; \
                   try again, or use another master";
        Err(ApiError::unavailable(why))
    }
}
