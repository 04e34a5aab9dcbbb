//! Limits of a request: the bytes of bodies, the requests in flight, and time.

use std::sync::Arc;

use axum::body::Body;
use http::Response;
use http::request::Parts;
use skiff_panics::{Work, spawn_blocking};
use tokio::sync::OwnedSemaphorePermit;
use tracing::Instrument as _;

use super::State;
use crate::error::ApiError;
use crate::limits::in_flight::Permit;
use crate::monitoring::audit::AuditContext;
use crate::registry::read_body_within;
use crate::request::info::RequestInfo;
use crate::request::user::UserInfo;

/// Least size in bytes of a large body. Parsing and validating it would block other
/// requests on the same thread.
const LARGE: usize = 100 << 10;

/// Number of large bodies processed at once. Parsed, one can take ten times its size.
pub(crate) const LARGE_AT_ONCE: usize = 2;

/// A request's shares of the limits, which it gives back when they are dropped.
#[derive(Default)]
pub(super) struct Permits {
    body: Option<Permit>,
    large: Option<OwnedSemaphorePermit>,
    request: Option<Permit>,
}

impl State {
    /// Reads the body of a write, and then counts the request as in flight.
    pub(super) async fn limit(
        &self,
        user: &UserInfo,
        info: &RequestInfo,
        parts: &Parts,
        mut body: Body,
        audit: Option<&mut AuditContext>,
    ) -> Result<(Body, Permits), ApiError> {
        let reads = matches!(info.verb, "get" | "list" | "head");
        let limits = self.in_flight.of(user, &info.path);
        let mut size = 0;
        let mut permits = Permits::default();
        if !reads {
            permits.body = limits.map(|limits| limits.bodies.permit(user));
            let reserve = |more| {
                size += more;
                self.take(permits.body.as_mut(), more)
            };
            body = read_body_within(body, reserve).await?.into();
        }
        if let Some(audit) = audit {
            body = audit.record_body(&parts.headers, body).await?;
        }
        if size > LARGE {
            permits.large = self.large.clone().acquire_owned().await.ok();
        }
        let pool = limits.map(|limits| if reads { &limits.reading } else { &limits.writing });
        permits.request = pool.map(|pool| pool.permit(user));
        self.take(permits.request.as_mut(), 1)?;
        Ok((body, permits))
    }

    /// Takes `more` from an in-flight limit. Fails with a 429 if it is reached.
    fn take(&self, permit: Option<&mut Permit>, more: usize) -> Result<(), ApiError> {
        if permit.is_none_or(|permit| permit.take(more)) {
            return Ok(());
        }
        self.metrics.rejected.inc();
        Err(ApiError::too_many("Too many requests, please try again later.", 1))
    }

    /// Runs `work`, and keeps the `permits` until its end. Work on a large body gets a
    /// thread of its own, where it continues if the client disconnects.
    pub(super) async fn run<F>(
        self: &Arc<Self>,
        permits: Permits,
        work: impl FnOnce() -> F,
    ) -> Result<Response<Body>, ApiError>
    where
        F: Future<Output = Result<Response<Body>, ApiError>> + Send + 'static,
    {
        if permits.large.is_none() {
            return work().await;
        }
        let state = Arc::clone(self);
        let runtime = tokio::runtime::Handle::current();
        let work = Box::pin(work()).in_current_span();
        let done = spawn_blocking(Work::Request, "a large body", move || {
            let answer = runtime.block_on(state.with_timeout(work));
            drop(permits);
            answer
        });
        done.await.unwrap_or_else(|error| match error.try_into_panic() {
            Ok(panic) => std::panic::resume_unwind(panic),
            Err(_) => Err(ApiError::internal("the request was not finished")),
        })
    }

    /// Applies the request time-out to `work`.
    pub(super) async fn with_timeout<T>(
        &self,
        work: impl Future<Output = Result<T, ApiError>>,
    ) -> Result<T, ApiError> {
        tokio::time::timeout(self.config.request_timeout, work).await.unwrap_or_else(|_| {
            Err(ApiError::timeout(
                "request did not complete within requested timeout - context deadline exceeded",
            ))
        })
    }
}
