//! Serves `/stats/summary`, `/metrics/resource` and `/metrics/cadvisor`.

use std::sync::Arc;

use axum::{
    Json,
    extract::State,
    http::header,
    response::{IntoResponse, Response},
};

use super::backend::{Backend, BackendError};

type Node = Arc<dyn Backend>;

pub(super) async fn summary(State(node): State<Node>) -> Result<Response, BackendError> {
    let dir = node.volumes_dir().parent().unwrap_or(node.volumes_dir());
    Ok(Json(node.meter().summary(dir).await?).into_response())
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
