//! Routes for the controllers' requests about volumes of the class `shared`.

use std::sync::Arc;

use axum::{Json, extract::State, http::StatusCode};
use skiff_api::shared_volume::{Assignment, NasDirectory, Report};

use super::backend::Backend;
use crate::volume::shared::nas;

type Failure = (StatusCode, String);

/// `PUT /sharedVolumes`
pub(super) async fn assign(
    State(node): State<Arc<dyn Backend>>,
    Json(desired): Json<Assignment>,
) -> Result<Json<Report>, Failure> {
    let shared = node.shared_volumes().ok_or((StatusCode::NOT_FOUND, String::new()))?;
    let report = shared.assign(desired).await;
    report.map(Json).map_err(|error| (StatusCode::INTERNAL_SERVER_ERROR, format!("{error:#}")))
}

/// `PUT /nasDirectories`
pub(super) async fn ensure_on_nas(
    State(node): State<Arc<dyn Backend>>,
    Json(desired): Json<NasDirectory>,
) -> Result<(), Failure> {
    let data_dir = node.volumes_dir().parent().ok_or((StatusCode::NOT_FOUND, String::new()))?;
    nas::ensure(data_dir, &desired).await.map_err(|why| (StatusCode::INTERNAL_SERVER_ERROR, why))
}
