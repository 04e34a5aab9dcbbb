//! Serves `/stats/summary`, `/metrics` and the pages below it.

use std::sync::Arc;

use axum::{
    Json,
    extract::{RawQuery, State},
    http::header,
    response::{IntoResponse, Response},
};

use super::backend::{Backend, BackendError};

type Node = Arc<dyn Backend>;

pub(super) async fn summary(
    State(node): State<Node>,
    RawQuery(query): RawQuery,
) -> Result<Response, BackendError> {
    let dir = node.volumes_dir().parent().unwrap_or(node.volumes_dir());
    let is_short = query.is_some_and(|query| query.contains("only_cpu_and_memory=true"));
    let meter = node.meter();
    let summary = if is_short { meter.short_summary(dir).await } else { meter.summary(dir).await };
    Ok(Json(summary?).into_response())
}

pub(super) async fn metrics(State(node): State<Node>) -> Response {
    let volumes = node.meter().volume_metrics().await;
    let version = skiff_metrics::page([skiff_metrics::build_info(crate::node::KUBELET_VERSION)]);
    prometheus([node.metrics(), volumes, version].concat())
}

pub(super) async fn probes(State(node): State<Node>) -> Response {
    prometheus(node.meter().probes())
}

pub(super) async fn health() -> Response {
    let checks = skiff_metrics::Family::gauge("kubernetes_healthcheck", "1 if the check passes.");
    prometheus(skiff_metrics::page([checks.with(&[("name", "ping"), ("type", "healthz")], 1)]))
}

pub(super) async fn resources(State(node): State<Node>) -> Result<Response, BackendError> {
    Ok(prometheus(node.meter().resources().await?))
}

pub(super) async fn cadvisor(State(node): State<Node>) -> Result<Response, BackendError> {
    let dir = node.volumes_dir().parent().unwrap_or(node.volumes_dir());
    Ok(prometheus(node.meter().cadvisor(dir).await?))
}

fn prometheus(text: String) -> Response {
    ([(header::CONTENT_TYPE, skiff_metrics::CONTENT_TYPE)], text).into_response()
}
