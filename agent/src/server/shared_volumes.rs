//! Routes for the controllers' requests about volumes of the class `shared`.

use std::sync::Arc;

use axum::extract::{Query, State};
use axum::{Extension, Json, http::StatusCode};
use kube::ResourceExt;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use skiff_api::shared_volume::{Assignment, NasDirectory, Report};

use super::backend::Backend;
use super::master::Master;
use crate::volume::shared::nas;

type Failure = (StatusCode, String);

#[derive(Deserialize)]
pub(super) struct Origin {
    /// Missing in the requests of earlier releases, which may lead during an upgrade.
    sender: Option<String>,
}

/// `PUT /sharedVolumes?sender=ID`
pub(super) async fn assign(
    State(node): State<Arc<dyn Backend>>,
    master: Option<Extension<Master>>,
    Query(origin): Query<Origin>,
    Json(body): Json<Value>,
) -> Result<Json<Report>, Failure> {
    let desired: Assignment = parse(&body)?;
    let shared = node.shared_volumes().ok_or((StatusCode::NOT_FOUND, String::new()))?;
    if let Some(master) = master {
        master.confirm_sender(origin.sender.as_deref()).await.map_err(refused)?;
    }
    let report = shared.assign(desired).await;
    report.map(Json).map_err(|error| (StatusCode::INTERNAL_SERVER_ERROR, format!("{error:#}")))
}

/// `PUT /nasDirectories`
pub(super) async fn ensure_on_nas(
    State(node): State<Arc<dyn Backend>>,
    master: Option<Extension<Master>>,
    Json(body): Json<Value>,
) -> Result<(), Failure> {
    let mut desired: NasDirectory = parse(&body)?;
    let data_dir = node.volumes_dir().parent().ok_or((StatusCode::NOT_FOUND, String::new()))?;
    // A new directory precedes its object, and harms nothing.
    if let Some(master) = master.filter(|_| !desired.exists) {
        let name = desired.volume.name_any();
        desired.volume = master.confirm_deletion(&name).await.map_err(refused)?;
    }
    let done = nas::ensure(data_dir, &desired).await;
    done.map_err(|error| (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))
}

fn refused(error: std::io::Error) -> Failure {
    (StatusCode::FORBIDDEN, error.to_string())
}

/// `Json<T>` would compile a second parser for `T` and for every type within it.
fn parse<T: DeserializeOwned>(body: &Value) -> Result<T, Failure> {
    skiff_codec::decode(body)
        .map_err(|error| (StatusCode::UNPROCESSABLE_ENTITY, format!("invalid body: {error}")))
}
