//! Routes for the data of local and shared volumes, below `/localVolumes/NAME`.
//!
//! The API server waits only briefly for the start of an answer. So long work is answered at once,
//! with a [`Report`] on each line, and ends when the caller leaves.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{Path, Query, Request, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{delete, get, post, put};
use axum::{Extension, Json, Router, middleware};
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use serde::Deserialize;
use skiff_api::volume_transfer::Report;
use tokio::io::AsyncWriteExt;
use tokio_util::io::ReaderStream;

use super::upgrade::spawn_connection;
use crate::tls::{Caller, CallingNode};
use crate::volume::transfer::{Progress, Transfers};

/// Pause between two reports of progress.
const PULSE: Duration = Duration::from_millis(500);
/// Time for the sender of an archive to read the last report and leave.
const LINGER: Duration = Duration::from_secs(5);

type Shared = State<Arc<Transfers>>;

#[derive(Default, Deserialize)]
#[serde(default)]
struct Asked {
    /// The volume's annotation, as the caller has set it.
    transfer: String,
    /// The volume that another node wants to fill.
    target: String,
    overwrite: bool,
}

pub(super) fn router(transfers: Arc<Transfers>) -> Router {
    Router::new()
        .route("/localVolumes", get(list))
        .route("/diskThresholds", get(thresholds))
        .route("/localVolumes/{name}/room", get(room))
        .route("/localVolumes/{name}/usage", get(usage))
        .route("/localVolumes/{name}/hasFiles", get(has_files))
        .route("/localVolumes/{name}/fetch", put(fetch))
        .route("/localVolumes/{name}/import", post(import))
        .route("/localVolumes/{name}/copy", delete(remove_copy))
        .route_layer(middleware::from_fn(super::only_the_api_server))
        .route("/localVolumes/{name}/tar", get(export))
        .route_layer(middleware::from_fn(super::request_log::log))
        .route_layer(middleware::from_fn(super::nodes_too))
        .with_state(transfers)
}

/// Answers with the names as a JSON array.
async fn list(State(volumes): Shared) -> impl IntoResponse {
    let names = volumes.list().await;
    names.map(Json).map_err(|error| (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))
}

/// Answers with the free bytes at which pods are evicted, by directory.
async fn thresholds(State(volumes): Shared) -> impl IntoResponse {
    let disks = volumes.space.disks().await.into_iter();
    Json(serde_json::Value::from_iter(
        disks.map(|disk| (disk.dir.display().to_string(), disk.bytes)),
    ))
}

/// Answers with the bytes that new content of the volume may take.
async fn room(State(volumes): Shared, Path(name): Path<String>) -> impl IntoResponse {
    let left = volumes.room_for(&name).await;
    left.map(Json).map_err(|error| (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))
}

async fn usage(State(volumes): Shared, Path(name): Path<String>) -> Body {
    answer(Progress::default(), async move { volumes.measure(&name).await.map(Report::Done) })
}

/// Answers with 1 or 0.
async fn has_files(State(volumes): Shared, Path(name): Path<String>) -> Body {
    let work = async move { volumes.has_files(&name).await.map(u64::from).map(Report::Done) };
    answer(Progress::default(), work)
}

async fn fetch(
    State(volumes): Shared,
    Path(name): Path<String>,
    Query(asked): Query<Asked>,
) -> Body {
    let progress = Progress::default();
    answer(progress.clone(), async move { volumes.fetch(&name, &asked.transfer, &progress).await })
}

async fn remove_copy(State(volumes): Shared, Path(name): Path<String>) -> Body {
    let work = async move { volumes.remove_copy(&name).await.map(|()| Report::Done(0)) };
    answer(Progress::default(), work)
}

/// The volume's archive, for the API server or the node to which it goes.
async fn export(
    State(volumes): Shared,
    Path(name): Path<String>,
    Query(asked): Query<Asked>,
    Extension(caller): Extension<Caller>,
    Extension(CallingNode(node)): Extension<CallingNode>,
) -> Result<Body, (StatusCode, String)> {
    if caller != Caller::ApiServer {
        let checked = volumes.check_reader(&name, &asked.target, &node).await;
        checked.map_err(|error| (StatusCode::FORBIDDEN, format!("{error:#}")))?;
    }
    let archive = volumes.export(&name).await;
    archive.map(Body::from_stream).map_err(|error| (StatusCode::CONFLICT, format!("{error:#}")))
}

/// Takes an archive on an upgraded connection, because `kube` cannot stream a request's body.
async fn import(
    State(volumes): Shared,
    Path(name): Path<String>,
    Query(asked): Query<Asked>,
    mut request: Request,
) -> Response {
    if !request.headers().contains_key(header::UPGRADE) {
        return (StatusCode::BAD_REQUEST, "Upgrade request required").into_response();
    }
    let upgrade = hyper::upgrade::on(&mut request);
    spawn_connection("an import into a volume", async move {
        if let Ok(connection) = upgrade.await {
            receive(volumes, name, asked, connection).await;
        }
    });
    let headers = [(header::CONNECTION, "Upgrade"), (header::UPGRADE, "tcp")];
    (StatusCode::SWITCHING_PROTOCOLS, headers).into_response()
}

async fn receive(volumes: Arc<Transfers>, name: String, asked: Asked, connection: Upgraded) {
    let (input, mut output) = tokio::io::split(TokioIo::new(connection));
    let archive = ReaderStream::with_capacity(input, 256 << 10);
    let progress = Progress::default();
    let mut lines = reports(progress.clone(), async move {
        volumes.import(&name, &asked.transfer, asked.overwrite, archive.boxed(), &progress).await
    });
    while let Some(line) = lines.next().await {
        if output.write_all(line.as_bytes()).await.is_err() || output.flush().await.is_err() {
            return;
        }
    }
    // Closing with unread data resets the connection, which may discard the report.
    tokio::time::sleep(LINGER).await;
}

fn answer(
    progress: Progress,
    work: impl Future<Output = anyhow::Result<Report>> + Send + 'static,
) -> Body {
    Body::from_stream(reports(progress, work).map(Ok::<_, Infallible>))
}

/// Runs `work` while the lines of its progress and result are read.
fn reports(
    progress: Progress,
    work: impl Future<Output = anyhow::Result<Report>> + Send + 'static,
) -> BoxStream<'static, String> {
    let reports = futures::stream::unfold(Some((work.boxed(), progress)), |state| async move {
        let (mut work, progress) = state?;
        let result = tokio::time::timeout(PULSE, &mut work).await;
        Some(match result {
            Ok(Ok(report)) => (report, None),
            Ok(Err(error)) => (Report::Failed(format!("{error:#}")), None),
            Err(_) => (Report::Progress(progress.load(Ordering::Relaxed)), Some((work, progress))),
        })
    });
    reports.map(|report| format!("{}\n", serde_json::json!(report))).boxed()
}
