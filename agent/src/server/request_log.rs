//! Logs each request to the agent, together with the request id that the API server passes on.

use axum::{extract::Request, middleware::Next, response::Response};
use tracing::Instrument as _;

pub(super) async fn log_request(request: Request, next: Next) -> Response {
    let id = request.headers().get("audit-id").and_then(|id| id.to_str().ok());
    // Log only the path, because the query may contain a command with confidential arguments.
    let span = tracing::info_span!("request", request_id = id, path = request.uri().path());
    let response = next.run(request).instrument(span.clone()).await;
    span.in_scope(|| tracing::debug!(code = response.status().as_u16(), "responded to a request"));
    response
}
