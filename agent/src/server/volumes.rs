//! The agent's HTTP handlers that let the controllers resize and remove local volumes. Before the
//! agent acts on a request, it checks the request against the objects in the API of its own
//! cluster.

use std::io::{self, ErrorKind};
use std::sync::Arc;

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use serde_json::json;

use super::backend::Backend;
use super::master::VolumeRequestVerifier;
use crate::volume::local::StoredVolume;
use crate::volume::{persistent, run_blocking};

/// Handles `PUT /localVolumes/NAME/size/BYTES`, which creates or expands a volume.
///
/// A failure is returned as a `Status` object. The code 409 means that the file system can grow
/// only when no pod uses the volume.
pub(super) async fn set_volume_size(
    State(node): State<Arc<dyn Backend>>,
    Extension(master): Extension<VolumeRequestVerifier>,
    Path((name, bytes)): Path<(String, u64)>,
) -> Response {
    let reserve = async {
        // Reject an invalid name before it becomes a part of a request to the master.
        StoredVolume::from_name(&name, node.volumes_dir())?;
        let confirmed = master.confirm_volume_size(&name, bytes).await?;
        let volume = StoredVolume::from_object(&confirmed, node.volumes_dir())?;
        run_blocking(move || volume.create_or_expand(bytes)).await
    };
    result_to_response(reserve.await)
}

/// Handles `DELETE /localVolumes/NAME`, which removes a volume's files. It also succeeds if the
/// volume does not exist.
pub(super) async fn remove_volume(
    State(node): State<Arc<dyn Backend>>,
    Extension(master): Extension<VolumeRequestVerifier>,
    Path(name): Path<String>,
) -> Response {
    let remove = async {
        let volume = StoredVolume::from_name(&name, node.volumes_dir())?;
        if let Err(refusal) = master.confirm_deletion(&name).await {
            // Either the API says that this volume must not be deleted, or the API could not be
            // asked. Return that error if the volume still exists on this node. If the volume is
            // already gone, report success.
            return run_blocking(move || volume.find_and_mount())
                .await?
                .map_or(Ok(()), |_| Err(refusal));
        }
        persistent::remove(&name, node.volumes_dir()).await
    };
    result_to_response(remove.await)
}

fn result_to_response(result: io::Result<()>) -> Response {
    let Err(error) = result else {
        return StatusCode::NO_CONTENT.into_response();
    };
    let code = match error.kind() {
        ErrorKind::InvalidInput => StatusCode::BAD_REQUEST,
        ErrorKind::PermissionDenied => StatusCode::FORBIDDEN,
        ErrorKind::ResourceBusy => StatusCode::CONFLICT,
        _ => StatusCode::INTERNAL_SERVER_ERROR,
    };
    let status = json!({
        "apiVersion": "v1", "kind": "Status",
        "status": "Failure", "code": code.as_u16(), "message": error.to_string(),
    });
    (code, Json(status)).into_response()
}
