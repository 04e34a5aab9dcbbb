//! Protects the API server from overload, by limiting what requests may use.
//!
//! Too many requests at once could use up the server's memory, and delay important requests such as
//! the renewals of the nodes' Leases. So this file applies four limits:
//!
//! - The total size of the request bodies in memory. A request that exceeds it gets a 429.
//! - The number of requests in flight, which are the requests that the server is working on. A
//!   request that exceeds it gets a 429.
//! - The number of large bodies that are processed at the same time. Further requests wait.
//! - The duration of each request. A request that takes too long fails with a timeout.
//!
//! A request's share of a limit is a permit. Dropping the permit releases the share.

use std::sync::Arc;

use axum::body::Body;
use http::Response;
use http::request::Parts;
use skiff_util::panics::{Work, spawn_blocking};
use tokio::sync::OwnedSemaphorePermit;
use tracing::Instrument as _;

use super::ServerState;
use crate::error::ApiError;
use crate::limits::in_flight::Permit;
use crate::monitoring::audit::AuditContext;
use crate::registry::body::read_reserving_memory;
use crate::request::info::RequestInfo;
use crate::request::user::UserInfo;

/// A request body of more than this many bytes counts as large. It is processed on a separate
/// thread, because parsing and validating it would delay other requests on the same thread.
const LARGE_BODY_BYTES: usize = 100 << 10;

/// The maximum number of large request bodies that are processed at the same time. A parsed body
/// can need ten times as much memory as its bytes.
pub(crate) const MAX_CONCURRENT_LARGE_BODIES: usize = 2;

/// The server capacity that one request has reserved, such as memory for its body. Dropping this
/// value releases the capacity. A field is `None` if its limit does not apply to the request.
#[derive(Default)]
pub(super) struct RequestPermits {
    /// The request's reservation of memory for its body. It counts towards the limit on the total
    /// size of all request bodies.
    body_bytes: Option<Permit>,
    /// The permit to process a large body.
    large_body: Option<OwnedSemaphorePermit>,
    /// The permit that counts the request as in flight.
    in_flight: Option<Permit>,
}

impl ServerState {
    /// Reads the body of a write request into memory, and then counts the request as in flight.
    ///
    /// Returns the body and the request's permits. Fails with a 429 if a limit has been reached.
    pub(super) async fn read_body_and_acquire_permits(
        &self,
        user: &UserInfo,
        info: &RequestInfo,
        parts: &Parts,
        mut body: Body,
        audit: Option<&mut AuditContext>,
    ) -> Result<(Body, RequestPermits), ApiError> {
        // Administrators have no limits, so `limits` is `None` for them.
        let is_read = matches!(info.verb, "get" | "list" | "head");
        let limits = self.in_flight.limits_for_request(user, &info.path);
        let mut permits = RequestPermits::default();

        // Read the body of a write, and reserve memory for each chunk as it arrives.
        let mut body_size = 0;
        if !is_read {
            permits.body_bytes =
                limits.map(|limits| limits.bodies.new_permit_without_reservation(user));
            let reserve_chunk = |chunk_size: usize| {
                body_size += chunk_size;
                self.reserve_capacity(permits.body_bytes.as_mut(), chunk_size)
            };
            let bytes = read_reserving_memory(body, reserve_chunk).await?;
            body = Body::from(bytes);
        }
        if let Some(audit) = audit {
            body = audit.add_request_body_to_audit_event(&parts.headers, body).await?;
        }

        // Only a few large bodies are processed at the same time, so wait if necessary.
        if body_size > LARGE_BODY_BYTES {
            permits.large_body = self.large_body_permits.clone().acquire_owned().await.ok();
        }

        // Count the request as in flight only now, so that a slow upload does not occupy a slot.
        if let Some(limits) = limits {
            let pool = if is_read { &limits.reading } else { &limits.writing };
            permits.in_flight = Some(pool.new_permit_without_reservation(user));
        }
        self.reserve_capacity(permits.in_flight.as_mut(), 1)?;
        Ok((body, permits))
    }

    /// Reserves `amount` more units (bytes or requests) of a server limit, and adds them to
    /// `permit`. Fails with a 429 if this would exceed the limit. If `permit` is `None`, no limit
    /// applies.
    fn reserve_capacity(&self, permit: Option<&mut Permit>, amount: usize) -> Result<(), ApiError> {
        let Some(permit) = permit else { return Ok(()) };
        let is_granted = permit.try_reserve(amount);
        if is_granted {
            return Ok(());
        }
        self.metrics.rejected.inc();
        Err(ApiError::too_many("Too many requests, please try again later.", 1))
    }

    /// Runs `work`, and releases the `permits` when the work has finished.
    ///
    /// If the request has a large body, the work runs on a separate thread. It continues there even
    /// if the client disconnects.
    pub(super) async fn run_with_permits<F>(
        self: &Arc<Self>,
        permits: RequestPermits,
        work: impl FnOnce() -> F,
    ) -> Result<Response<Body>, ApiError>
    where
        F: Future<Output = Result<Response<Body>, ApiError>> + Send + 'static,
    {
        if permits.large_body.is_none() {
            return work().await;
        }

        // Move the work to a blocking thread. The caller's timeout cannot cancel that thread, so
        // the thread applies the timeout itself.
        let state = Arc::clone(self);
        let runtime = tokio::runtime::Handle::current();
        let work = Box::pin(work()).in_current_span();
        let thread = spawn_blocking(Work::Request, "a large body", move || {
            let result = runtime.block_on(state.with_timeout(work));
            drop(permits);
            result
        });

        // If the thread has panicked, continue the panic here, so that the client gets a 500.
        thread.await.unwrap_or_else(|join_error| match join_error.try_into_panic() {
            Ok(panic) => std::panic::resume_unwind(panic),
            Err(_) => Err(ApiError::internal(
                "the request was not finished because its task was cancelled",
            )),
        })
    }

    /// Runs `work`, and fails with a timeout error if it takes longer than the configured request
    /// timeout.
    pub(super) async fn with_timeout<T>(
        &self,
        work: impl Future<Output = Result<T, ApiError>>,
    ) -> Result<T, ApiError> {
        match tokio::time::timeout(self.config.request_timeout, work).await {
            Ok(result) => result,
            Err(_) => Err(ApiError::timeout(
                "request did not complete within requested timeout - context deadline exceeded",
            )),
        }
    }
}
