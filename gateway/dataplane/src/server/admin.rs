//! Serves the gateway's admin port, which provides statistics, routing explanations and the calls
//! between gateways. Only the health check needs no token.

use std::io;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use http::request::Parts;
use http::{HeaderValue, Response, StatusCode};
use serde::Serialize;
use serde::de::DeserializeOwned;
use skiff_util::panics::{Work, spawn_blocking};
use tokio::sync::{Semaphore, SemaphorePermit};

use super::listen::ActiveRequest;
use super::{Proxy, StateSharedByWorkers, offer_report};
use crate::message::RequestRefusal;
use crate::message::body::{Body, BodyLimits};
use crate::peers::TOKEN_HEADER;
use crate::telemetry::consumers::UserNames;
use crate::telemetry::explain;
use crate::telemetry::metrics::{self, ProcessStats};

impl Proxy {
    /// Offers the metrics and the counters of the routes to the node's agent, at the abstract Unix
    /// sockets with these names. The returned future never completes.
    pub fn offer_reports(
        &self,
        metrics_socket: &'static str,
        routes_socket: &'static str,
    ) -> impl Future<Output = ()> + use<> {
        let shared = self.shared.clone();
        async move {
            let report = |render: fn(&StateSharedByWorkers) -> Option<String>| {
                let shared = &shared;
                move || async move {
                    let report = render_report(shared, render).await;
                    report.map_err(|refusal| io::Error::other(refusal.reason.to_string()))
                }
            };
            let metrics = report(|shared| render_metrics(shared, UserNames::Hidden));
            tokio::join!(
                offer_report(metrics_socket, metrics),
                offer_report(routes_socket, report(render_routes)),
            );
        }
    }
}

pub(super) async fn serve_admin_request(
    active_request: &ActiveRequest,
    head: Parts,
    body: Body,
) -> Response<Body> {
    handle_admin_request(active_request, head, body).await.unwrap_or_else(|mut refusal| {
        refusal.body = Some(refusal.reason.clone().into());
        refusal.to_response()
    })
}

async fn handle_admin_request(
    active_request: &ActiveRequest,
    head: Parts,
    body: Body,
) -> Result<Response<Body>, RequestRefusal> {
    active_request.check_within_limit()?;
    let shared = &active_request.connection.shared;
    let has_token = shared.filters.peers.accepts_token(head.headers.get(TOKEN_HEADER));
    match head.uri.path() {
        "/healthz" => Ok(ok_response("text/plain", "ok".into())),
        _ if !has_token => Err(RequestRefusal::new(
            StatusCode::FORBIDDEN,
            "the gateway's token is missing or wrong; to read the metrics, request \
             /metrics/gateway from the node's agent",
        )),
        "/metrics" => {
            let text =
                render_report(shared, |shared| render_metrics(shared, UserNames::Shown)).await?;
            Ok(ok_response(skiff_util::metrics::CONTENT_TYPE, text))
        }
        "/routes" => {
            Ok(ok_response("application/json", render_report(shared, render_routes).await?))
        }
        "/consumers" => {
            let render = |shared: &StateSharedByWorkers| {
                shared.metrics.prune_deleted_routes(&shared.table.lock());
                serde_json::to_string(&shared.metrics.consumer_stats(UserNames::Shown)).ok()
            };
            Ok(ok_response("application/json", render_report(shared, render).await?))
        }
        path => {
            let limits = BodyLimits {
                idle: Some(shared.options.first_request_timeout),
                ..BodyLimits::default()
            };
            let (body, _) = Body::with_limits(body, limits).read_to_end().await?;
            match path {
                "/explain" => json_response(
                    explain(&shared.table.lock(), &parse_json_body(&body)?)
                        .map_err(RequestRefusal::bad_request)?,
                ),
                "/peer/take" => json_response(
                    shared
                        .filters
                        .counters
                        .count_request_against_limit(&parse_json_body(&body)?, Instant::now()),
                ),
                "/peer/idle" => {
                    json_response(shared.filters.sleepers.idle_for(&parse_json_body(&body)?))
                }
                _ => Err(RequestRefusal::new(
                    StatusCode::NOT_FOUND,
                    "the gateway's admin port does not serve this path",
                )),
            }
        }
    }
}

fn render_routes(shared: &StateSharedByWorkers) -> Option<String> {
    serde_json::to_string(&shared.metrics.route_reports(&shared.table)).ok()
}

fn render_metrics(shared: &StateSharedByWorkers, names: UserNames) -> Option<String> {
    let (open_connections, refused_connections) =
        shared.connection_limiter.open_and_refused_counts();
    let dropped_log_lines = shared.access_log.as_ref().map_or(0, |log| log.dropped_line_count());
    let process = ProcessStats { open_connections, refused_connections, dropped_log_lines };
    let routes = shared.metrics.route_stats(&shared.table);
    let page = metrics::render_metrics_page(routes, shared.metrics.consumer_stats(names), process);
    Some([page, shared.tunnels.render()].concat())
}

/// Runs `render` on a thread for blocking work, so that it does not block the worker thread. A
/// report on thousands of routes takes megabytes, so only a few reports may be in memory at a time.
async fn render_report(
    shared: &Arc<StateSharedByWorkers>,
    render: impl FnOnce(&StateSharedByWorkers) -> Option<String> + Send + 'static,
) -> Result<Bytes, RequestRefusal> {
    static REPORTS: Semaphore = Semaphore::const_new(4);
    let permit = REPORTS.acquire().await.map_err(RequestRefusal::internal)?;
    let shared = shared.clone();
    let render = move || {
        Some(Bytes::from_owner(ReportWithSemaphorePermit {
            text: render(&shared)?,
            _permit: permit,
        }))
    };
    let report = spawn_blocking(Work::Connection, "a report", render).await;
    report
        .ok()
        .flatten()
        .ok_or_else(|| RequestRefusal::internal("cannot render the requested report"))
}

struct ReportWithSemaphorePermit {
    text: String,
    _permit: SemaphorePermit<'static>,
}

impl AsRef<[u8]> for ReportWithSemaphorePermit {
    fn as_ref(&self) -> &[u8] {
        self.text.as_bytes()
    }
}

fn parse_json_body<T: DeserializeOwned>(body: &[u8]) -> Result<T, RequestRefusal> {
    serde_json::from_slice(body).map_err(RequestRefusal::bad_request)
}

fn json_response(value: impl Serialize) -> Result<Response<Body>, RequestRefusal> {
    Ok(ok_response(
        "application/json",
        serde_json::to_vec(&value).map_err(RequestRefusal::internal)?.into(),
    ))
}

fn ok_response(content_type: &'static str, text: Bytes) -> Response<Body> {
    let mut response = Response::new(Body::Full(text));
    response
        .headers_mut()
        .insert(http::header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}
