//! Serves the node's resource usage and metrics: `/stats/summary`, `/metrics`, and the paths below
//! `/metrics`.

use std::sync::Arc;

use axum::{
    Json,
    extract::{RawQuery, State},
    http::header,
    response::{IntoResponse, Response},
};

use super::backend::{Backend, BackendError};

type SharedBackend = Arc<dyn Backend>;

pub(super) async fn serve_stats_summary(
    State(node): State<SharedBackend>,
    RawQuery(query): RawQuery,
) -> Result<Response, BackendError> {
    let dir = node.volumes_dir().parent().unwrap_or(node.volumes_dir());
    let query = query.unwrap_or_default();
    let mut parameters = form_urlencoded::parse(query.as_bytes());
    let is_short = parameters.any(|(name, value)| name == "only_cpu_and_memory" && value == "true");
    let meter = node.meter();
    let summary = if is_short {
        meter.cpu_memory_and_disk_summary(dir).await
    } else {
        meter.summary(dir).await
    };
    Ok(Json(summary?).into_response())
}

pub(super) async fn serve_agent_metrics(State(node): State<SharedBackend>) -> Response {
    let volumes = node.meter().volume_metrics().await;
    let version =
        skiff_util::metrics::page([skiff_util::metrics::build_info(crate::node::KUBELET_VERSION)]);
    prometheus_response([node.metrics(), volumes, version].concat())
}

pub(super) async fn serve_probe_metrics(State(node): State<SharedBackend>) -> Response {
    prometheus_response(node.meter().probe_metrics())
}

pub(super) async fn serve_health_metrics() -> Response {
    let checks =
        skiff_util::metrics::Family::gauge("kubernetes_healthcheck", "1 if the check passes.");
    prometheus_response(skiff_util::metrics::page([
        checks.with(&[("name", "ping"), ("type", "healthz")], 1)
    ]))
}

pub(super) async fn serve_resource_metrics(
    State(node): State<SharedBackend>,
) -> Result<Response, BackendError> {
    Ok(prometheus_response(node.meter().resources().await?))
}

pub(super) async fn serve_cadvisor_metrics(
    State(node): State<SharedBackend>,
) -> Result<Response, BackendError> {
    let dir = node.volumes_dir().parent().unwrap_or(node.volumes_dir());
    Ok(prometheus_response(node.meter().cadvisor(dir).await?))
}

fn prometheus_response(text: String) -> Response {
    ([(header::CONTENT_TYPE, skiff_util::metrics::CONTENT_TYPE)], text).into_response()
}
