//! Sizes and removes local volumes at the request of the controllers, if the node's master agrees.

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

/// `PUT /localVolumes/NAME/size/BYTES` creates or expands the volume. A failure is a `Status`;
/// 409 means that the file system grows when no pod uses it.
pub(super) async fn set_volume_size(
    State(node): State<Arc<dyn Backend>>,
    master: Option<Extension<VolumeRequestVerifier>>,
    Path((name, bytes)): Path<(String, u64)>,
) -> Response {
    let reserve = async {
        let mut volume = StoredVolume::from_name(&name, node.volumes_dir())?;
        if let Some(master) = master {
            volume = StoredVolume::from_object(
                &master.confirm_size(&name, bytes).await?,
                node.volumes_dir(),
            )?;
        }
        run_blocking(move || volume.create_or_expand(bytes)).await
    };
    result_to_response(reserve.await)
}

/// `DELETE /localVolumes/NAME`. Succeeds for a missing volume.
pub(super) async fn remove_volume(
    State(node): State<Arc<dyn Backend>>,
    master: Option<Extension<VolumeRequestVerifier>>,
    Path(name): Path<String>,
) -> Response {
    let remove = async {
        let volume = StoredVolume::from_name(&name, node.volumes_dir())?;
        if let Some(master) = master
            && let Err(refusal) = master.confirm_deletion(&name).await
        {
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
