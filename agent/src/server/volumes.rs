//! Sizes and removes local volumes at the request of the controllers.

use std::io::{self, ErrorKind};
use std::sync::Arc;

use axum::Json;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use serde_json::json;

use super::backend::Backend;
use crate::volume::local::Stored;
use crate::volume::{blocking, persistent};

/// `PUT /localVolumes/NAME/size/BYTES` creates or expands the volume. A failure is a `Status`;
/// 409 means that the file system grows when no pod uses it.
pub(super) async fn set_size(
    State(node): State<Arc<dyn Backend>>,
    Path((name, bytes)): Path<(String, u64)>,
) -> Response {
    let volume = Stored::named(&name, node.volumes_dir());
    answer(blocking(move || volume?.reserve(bytes)).await)
}

/// `DELETE /localVolumes/NAME`. Succeeds for a missing volume.
pub(super) async fn remove(
    State(node): State<Arc<dyn Backend>>,
    Path(name): Path<String>,
) -> Response {
    answer(persistent::remove(&name, node.volumes_dir()).await)
}

fn answer(done: io::Result<()>) -> Response {
    let Err(error) = done else {
        return StatusCode::NO_CONTENT.into_response();
    };
    let code = match error.kind() {
        ErrorKind::InvalidInput => StatusCode::BAD_REQUEST,
        ErrorKind::ResourceBusy => StatusCode::CONFLICT,
        _ => StatusCode::INTERNAL_SERVER_ERROR,
    };
    let status = json!({"status": "Failure", "code": code.as_u16(), "message": error.to_string()});
    (code, Json(status)).into_response()
}
