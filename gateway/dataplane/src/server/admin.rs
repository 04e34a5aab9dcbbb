//! The admin port: metrics, explanations, and calls between gateways.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use http::request::Parts;
use http::{HeaderValue, Response, StatusCode};
use serde::Serialize;
use serde::de::DeserializeOwned;
use skiff_panics::{Work, spawn_blocking};
use tokio::sync::{Semaphore, SemaphorePermit};

use super::Shared;
use super::listen::Busy;
use crate::message::Refusal;
use crate::message::body::{Body, Limits};
use crate::peers::TOKEN_HEADER;
use crate::telemetry::explain;
use crate::telemetry::metrics::{self, ProcessStats};

pub(super) async fn serve(busy: &Busy, head: Parts, body: Body) -> Response<Body> {
    answer(busy, head, body).await.unwrap_or_else(|mut refusal| {
        refusal.body = Some(refusal.reason.clone().into());
        refusal.response()
    })
}

async fn answer(busy: &Busy, head: Parts, body: Body) -> Result<Response<Body>, Refusal> {
    busy.check_admitted()?;
    let shared = &busy.connection.shared;
    let has_token = shared.filters.peers.accepts(head.headers.get(TOKEN_HEADER));
    match head.uri.path() {
        "/healthz" => Ok(response("text/plain", "ok".into())),
        "/metrics" => {
            let text = report(shared, move |shared| render_metrics(shared, has_token)).await?;
            Ok(response(skiff_metrics::CONTENT_TYPE, text))
        }
        "/routes" => {
            let text = report(shared, |shared| {
                serde_json::to_string(&shared.metrics.report(&shared.table)).ok()
            })
            .await?;
            Ok(response("application/json", text))
        }
        "/consumers" => {
            let render = move |shared: &Shared| {
                shared.metrics.prune(&shared.table.lock());
                serde_json::to_string(&shared.metrics.consumers(has_token)).ok()
            };
            Ok(response("application/json", report(shared, render).await?))
        }
        _ if !has_token => {
            Err(Refusal::new(StatusCode::FORBIDDEN, "the gateway's token is missing or wrong"))
        }
        path => {
            let limits =
                Limits { idle: Some(shared.options.first_request_timeout), ..Limits::default() };
            let (body, _) = Body::limited(body, limits).read().await?;
            match path {
                "/explain" => json(
                    explain(&shared.table.lock(), &parse(&body)?).map_err(Refusal::bad_request)?,
                ),
                "/peer/take" => json(shared.filters.counters.take(&parse(&body)?, Instant::now())),
                "/peer/idle" => json(shared.filters.sleepers.idle_for(&parse(&body)?)),
                _ => Err(Refusal::new(StatusCode::NOT_FOUND, "unknown path")),
            }
        }
    }
}

fn render_metrics(shared: &Shared, has_token: bool) -> Option<String> {
    let (open_connections, refused_connections) = shared.admission.open_and_refused();
    let dropped_log_lines = shared.access_log.as_ref().map_or(0, |log| log.dropped());
    let process = ProcessStats { open_connections, refused_connections, dropped_log_lines };
    let routes = shared.metrics.snapshot(&shared.table);
    let page = metrics::render(routes, shared.metrics.consumers(has_token), process);
    Some([page, shared.tunnels.render()].concat())
}

/// Renders off the worker. Thousands of routes take megabytes, so few reports exist at a time.
async fn report(
    shared: &Arc<Shared>,
    render: impl FnOnce(&Shared) -> Option<String> + Send + 'static,
) -> Result<Bytes, Refusal> {
    static REPORTS: Semaphore = Semaphore::const_new(4);
    let permit = REPORTS.acquire().await.map_err(Refusal::internal)?;
    let shared = shared.clone();
    let render =
        move || Some(Bytes::from_owner(Report { text: render(&shared)?, _permit: permit }));
    let report = spawn_blocking(Work::Connection, "a report", render).await;
    report.ok().flatten().ok_or_else(|| Refusal::internal("cannot render the report"))
}

struct Report {
    text: String,
    _permit: SemaphorePermit<'static>,
}

impl AsRef<[u8]> for Report {
    fn as_ref(&self) -> &[u8] {
        self.text.as_bytes()
    }
}

fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T, Refusal> {
    serde_json::from_slice(body).map_err(Refusal::bad_request)
}

fn json(value: impl Serialize) -> Result<Response<Body>, Refusal> {
    Ok(response("application/json", serde_json::to_vec(&value).map_err(Refusal::internal)?.into()))
}

fn response(content_type: &'static str, text: Bytes) -> Response<Body> {
    let mut response = Response::new(Body::Full(text));
    response
        .headers_mut()
        .insert(http::header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}
