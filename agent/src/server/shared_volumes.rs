//! The agent's HTTP handlers for the controllers' requests about volumes of the storage class
//! `shared`.

use std::sync::Arc;

use axum::extract::{Query, State};
use axum::{Extension, Json, http::StatusCode};
use kube::ResourceExt;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use skiff_api::shared_volume::{Assignment, NasDirectory, Report};

use super::backend::Backend;
use super::master::VolumeRequestVerifier;
use crate::volume::shared::nas;

type ErrorResponse = (StatusCode, String);

#[derive(Deserialize)]
pub(super) struct Origin {
    /// The id of the shared volume controller that sent this HTTP request.
    sender: String,
}

/// Handles `PUT /sharedVolumes?sender=ID`. The controller's request tells the node which shared
/// volumes it must serve. It also tells the node how to reach the shared volumes that its pods use.
/// The response describes the resulting state of the node's shared volumes.
pub(super) async fn assign_shared_volumes_to_node(
    State(node): State<Arc<dyn Backend>>,
    Extension(master): Extension<VolumeRequestVerifier>,
    Query(origin): Query<Origin>,
    Json(body): Json<Value>,
) -> Result<Json<Report>, ErrorResponse> {
    let desired: Assignment = decode_body(&body)?;
    let shared = node.shared_volumes().ok_or((StatusCode::NOT_FOUND, String::new()))?;
    master.confirm_sender(&origin.sender).await.map_err(forbidden_response)?;
    let report = shared.apply_shared_volume_assignment(desired).await;
    report.map(Json).map_err(|error| (StatusCode::INTERNAL_SERVER_ERROR, format!("{error:#}")))
}

/// Handles `PUT /nasDirectories`, which creates or deletes a volume's directory on a NAS (network
/// storage server).
pub(super) async fn ensure_nas_directory(
    State(node): State<Arc<dyn Backend>>,
    Extension(master): Extension<VolumeRequestVerifier>,
    Json(body): Json<Value>,
) -> Result<(), ErrorResponse> {
    let mut desired: NasDirectory = decode_body(&body)?;
    let data_dir = node.volumes_dir().parent().ok_or((StatusCode::NOT_FOUND, String::new()))?;
    // Only a deletion must be confirmed with the master. A new directory is harmless, and is
    // created before its PersistentVolume exists.
    if !desired.exists {
        let name = desired.volume.name_any();
        desired.volume = master.confirm_deletion(&name).await.map_err(forbidden_response)?;
    }
    let done = nas::ensure_nas_directory(data_dir, &desired).await;
    done.map_err(|error| (StatusCode::INTERNAL_SERVER_ERROR, format!("{error:#}")))
}

fn forbidden_response(error: std::io::Error) -> ErrorResponse {
    (StatusCode::FORBIDDEN, error.to_string())
}

/// Decodes the JSON body into `T`. The extractor `Json<T>` is not used, because it would compile a
/// second parser for `T` and for every type within `T`.
fn decode_body<T: DeserializeOwned>(body: &Value) -> Result<T, ErrorResponse> {
    skiff_codec::decode(body).map_err(|error| {
        (StatusCode::UNPROCESSABLE_ENTITY, format!("invalid request body: {error}"))
    })
}
