//! Limits of a request: the bytes of bodies, the requests in flight, and time.

use std::sync::Arc;

use axum::body::Body;
use http::Response;
use http::request::Parts;
use skiff_panics::{Work, spawn_blocking};
use tokio::sync::OwnedSemaphorePermit;
use tracing::Instrument as _;

use super::ServerState;
use crate::error::ApiError;
use crate::limits::in_flight::Permit;
use crate::monitoring::audit::AuditContext;
use crate::registry::read_body_within;
use crate::request::info::RequestInfo;
use crate::request::user::UserInfo;

/// Least size in bytes of a large body. Parsing and validating it would block other
/// requests on the same thread.
const LARGE_BODY_BYTES: usize = 100 << 10;

/// Number of large bodies processed at once. Parsed, one can take ten times its size.
pub(crate) const MAX_CONCURRENT_LARGE_BODIES: usize = 2;

/// A request's shares of the limits, which it gives back when they are dropped.
#[derive(Default)]
pub(super) struct RequestPermits {
    body_bytes: Option<Permit>,
    large_body: Option<OwnedSemaphorePermit>,
    in_flight: Option<Permit>,
}

impl ServerState {
    /// Reads the body of a write, and then counts the request as in flight.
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
            permits.body_bytes = limits.map(|limits| limits.bodies.empty_permit(user));
            let reserve_chunk = |chunk_size: usize| {
                body_size += chunk_size;
                self.reserve_capacity(permits.body_bytes.as_mut(), chunk_size)
            };
            let bytes = read_body_within(body, reserve_chunk).await?;
            body = Body::from(bytes);
        }
        if let Some(audit) = audit {
            body = audit.record_body(&parts.headers, body).await?;
        }

        // Only a few large bodies are processed at the same time, so wait if necessary.
        if body_size > LARGE_BODY_BYTES {
            permits.large_body = self.large_body_permits.clone().acquire_owned().await.ok();
        }

        // Count the request as in flight only now, so that a slow upload does not occupy a slot.
        if let Some(limits) = limits {
            let pool = if is_read { &limits.reading } else { &limits.writing };
            permits.in_flight = Some(pool.empty_permit(user));
        }
        self.reserve_capacity(permits.in_flight.as_mut(), 1)?;
        Ok((body, permits))
    }

    /// Takes `more` from an in-flight limit. Fails with a 429 if it is reached.
    fn reserve_capacity(&self, permit: Option<&mut Permit>, amount: usize) -> Result<(), ApiError> {
        let Some(permit) = permit else { return Ok(()) };
        let is_granted = permit.try_reserve(amount);
        if is_granted {
            return Ok(());
        }
        self.metrics.rejected.inc();
        Err(ApiError::too_many("Too many requests, please try again later.", 1))
    }

    /// Runs `work`, and keeps the `permits` until its end. Work on a large body gets a
    /// thread of its own, where it continues if the client disconnects.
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
            Err(_) => Err(ApiError::internal("the request was not finished")),
        })
    }

    /// Applies the request time-out to `work`.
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
