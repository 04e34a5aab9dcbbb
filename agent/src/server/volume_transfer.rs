//! The routes below `/localVolumes/NAME`, which measure and transfer the data of local and shared
//! volumes, and the routes below `/snapshots/ID`.
//!
//! The API server waits only briefly for the start of a response. So for long-running work, the
//! response starts immediately and has one [`Report`] on each line. The work is cancelled if the
//! caller disconnects.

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
use skiff_api::volume_snapshot::{Assignment, Outcome, Step};
use skiff_api::volume_transfer::Report;
use tokio::io::AsyncWriteExt;
use tokio_util::io::ReaderStream;

use super::upgrade::spawn_connection;
use crate::tls::{Caller, CallingNode};
use crate::volume::transfer::{ReceivedBytes, VolumeTransfers};

/// The interval between two progress reports.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);
/// The interval between two lines in the response that keeps a snapshot open.
const SIGN_OF_LIFE_INTERVAL: Duration = Duration::from_secs(10);
/// After importing an archive into a volume, the agent sends the result to the client. It then
/// keeps the connection open for this long, so that the client can read the result and disconnect.
const CLOSE_DELAY: Duration = Duration::from_secs(5);

type TransfersState = State<Arc<VolumeTransfers>>;

/// The query parameters of a request to transfer a volume's data.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Asked {
    /// The caller announces each transfer of a volume's data in an annotation of the
    /// PersistentVolume. This is the value of that annotation.
    transfer: String,
    /// The name of the target volume. Another node wants to copy the data into it.
    target: String,
    overwrite: bool,
    /// The ID of the snapshot from which the data is read.
    snapshot: Option<String>,
}

pub(super) fn volume_transfer_router(transfers: Arc<VolumeTransfers>) -> Router {
    Router::new()
        .route("/localVolumes", get(list_volumes))
        .route("/diskThresholds", get(disk_eviction_thresholds))
        .route("/localVolumes/{name}/room", get(available_space))
        .route("/localVolumes/{name}/usage", get(measure_volume_usage))
        .route("/localVolumes/{name}/hasFiles", get(volume_has_files))
        .route("/localVolumes/{name}/fetch", put(fetch_volume_data))
        .route("/localVolumes/{name}/import", post(import_volume))
        .route("/localVolumes/{name}/copy", delete(remove_volume_copy))
        .route("/snapshots/{id}", put(open_snapshot))
        .route("/snapshots/{id}/steps", put(step_snapshot))
        .route_layer(middleware::from_fn(super::require_api_server))
        .route("/localVolumes/{name}/tar", get(export_volume))
        .route_layer(middleware::from_fn(super::request_log::log_request))
        .route_layer(middleware::from_fn(super::require_api_server_or_node))
        .with_state(transfers)
}

/// Responds with the names of this node's volumes, as a JSON array.
async fn list_volumes(State(volumes): TransfersState) -> impl IntoResponse {
    let names = volumes.list_volumes_on_disk().await;
    names.map(Json).map_err(|error| (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))
}

/// Responds with the eviction threshold for the disk of each directory. Pods are evicted when the
/// number of free bytes falls below this threshold.
async fn disk_eviction_thresholds(State(volumes): TransfersState) -> impl IntoResponse {
    let disks = volumes.space.disk_thresholds().await.into_iter();
    Json(serde_json::Value::from_iter(
        disks.map(|disk| (disk.dir.display().to_string(), disk.bytes)),
    ))
}

/// Responds with the number of bytes that are available for new content of the volume.
async fn available_space(
    State(volumes): TransfersState,
    Path(name): Path<String>,
) -> impl IntoResponse {
    let available = volumes.available_bytes_for(&name).await;
    available.map(Json).map_err(|error| (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))
}

async fn measure_volume_usage(State(volumes): TransfersState, Path(name): Path<String>) -> Body {
    progress_report_body(ReceivedBytes::default(), async move {
        volumes.estimate_volume_size(&name).await.map(Report::Done)
    })
}

/// Reports 1 if the volume contains any files, and 0 otherwise.
async fn volume_has_files(State(volumes): TransfersState, Path(name): Path<String>) -> Body {
    let work = async move { volumes.has_files(&name).await.map(u64::from).map(Report::Done) };
    progress_report_body(ReceivedBytes::default(), work)
}

async fn fetch_volume_data(
    State(volumes): TransfersState,
    Path(name): Path<String>,
    Query(query): Query<Asked>,
) -> Body {
    let progress = ReceivedBytes::default();
    progress_report_body(progress.clone(), async move {
        volumes.fetch_volume(&name, &query.transfer, query.snapshot.as_deref(), &progress).await
    })
}

/// Opens a snapshot, and keeps it open for as long as the caller stays connected.
async fn open_snapshot(
    State(volumes): TransfersState,
    Path(id): Path<String>,
    Json(assignment): Json<Assignment>,
) -> Body {
    let snapshot = match volumes.open_snapshot(id, assignment).await {
        Ok(snapshot) => snapshot,
        Err(error) => return report_line(&Report::Failed(format!("{error:#}"))).into(),
    };
    // The stream owns the snapshot. It keeps writing, because a failed write reveals a caller whose
    // machine is gone.
    let signs_of_life = futures::stream::unfold(snapshot, async |snapshot| {
        tokio::time::sleep(SIGN_OF_LIFE_INTERVAL).await;
        Some((Report::Progress(0), snapshot))
    });
    let reports = futures::stream::iter([Report::Stepped(Outcome::default())]).chain(signs_of_life);
    Body::from_stream(reports.map(|report| Ok::<_, Infallible>(report_line(&report))))
}

async fn step_snapshot(
    State(volumes): TransfersState,
    Path(id): Path<String>,
    Json(steps): Json<Vec<Step>>,
) -> Body {
    let work = async move { volumes.step_snapshot(&id, &steps).await.map(Report::Stepped) };
    progress_report_body(ReceivedBytes::default(), work)
}

async fn remove_volume_copy(State(volumes): TransfersState, Path(name): Path<String>) -> Body {
    let work = async move {
        volumes.remove_old_copy_of_moved_volume(&name).await.map(|()| Report::Done(0))
    };
    progress_report_body(ReceivedBytes::default(), work)
}

/// Responds with a tar archive of the volume. Only the API server and the transfer's target node
/// may request it.
async fn export_volume(
    State(volumes): TransfersState,
    Path(name): Path<String>,
    Query(query): Query<Asked>,
    Extension(caller): Extension<Caller>,
    Extension(CallingNode(node)): Extension<CallingNode>,
) -> Result<Body, (StatusCode, String)> {
    if caller != Caller::ApiServer {
        let checked = volumes.authorize_reading_node(&name, &query.target, &node).await;
        checked.map_err(|error| (StatusCode::FORBIDDEN, format!("{error:#}")))?;
    }
    let archive = volumes.export_archive(&name, query.snapshot.as_deref()).await;
    archive.map(Body::from_stream).map_err(|error| (StatusCode::CONFLICT, format!("{error:#}")))
}

/// Imports an archive into a volume. The archive arrives on an upgraded connection, because the
/// client library `kube` cannot stream a request body.
async fn import_volume(
    State(volumes): TransfersState,
    Path(name): Path<String>,
    Query(query): Query<Asked>,
    mut request: Request,
) -> Response {
    if !request.headers().contains_key(header::UPGRADE) {
        return (StatusCode::BAD_REQUEST, "Upgrade request required").into_response();
    }
    let upgrade = hyper::upgrade::on(&mut request);
    spawn_connection("an import into a volume", async move {
        if let Ok(connection) = upgrade.await {
            receive_archive(volumes, name, query, connection).await;
        }
    });
    let headers = [(header::CONNECTION, "Upgrade"), (header::UPGRADE, "tcp")];
    (StatusCode::SWITCHING_PROTOCOLS, headers).into_response()
}

async fn receive_archive(
    volumes: Arc<VolumeTransfers>,
    name: String,
    query: Asked,
    connection: Upgraded,
) {
    let (input, mut output) = tokio::io::split(TokioIo::new(connection));
    let archive = ReaderStream::with_capacity(input, 256 << 10);
    let progress = ReceivedBytes::default();
    let mut lines = progress_report_lines(progress.clone(), async move {
        volumes
            .import_archive(&name, &query.transfer, query.overwrite, archive.boxed(), &progress)
            .await
    });
    while let Some(line) = lines.next().await {
        if output.write_all(line.as_bytes()).await.is_err() || output.flush().await.is_err() {
            return;
        }
    }
    // Wait before closing the connection. Closing a connection that has unread data resets it. The
    // client could then lose the last line, which has the result of the import.
    tokio::time::sleep(CLOSE_DELAY).await;
}

fn progress_report_body(
    progress: ReceivedBytes,
    work: impl Future<Output = anyhow::Result<Report>> + Send + 'static,
) -> Body {
    Body::from_stream(progress_report_lines(progress, work).map(Ok::<_, Infallible>))
}

/// Returns a stream of JSON lines: regular progress reports, and then the result of `work`. The
/// work advances only while the stream is being read.
fn progress_report_lines(
    progress: ReceivedBytes,
    work: impl Future<Output = anyhow::Result<Report>> + Send + 'static,
) -> BoxStream<'static, String> {
    let reports = futures::stream::unfold(Some((work.boxed(), progress)), |state| async move {
        let (mut work, progress) = state?;
        let result = tokio::time::timeout(PROGRESS_INTERVAL, &mut work).await;
        Some(match result {
            Ok(Ok(report)) => (report, None),
            Ok(Err(error)) => (Report::Failed(format!("{error:#}")), None),
            Err(_) => (Report::Progress(progress.load(Ordering::Relaxed)), Some((work, progress))),
        })
    });
    reports.map(|report| report_line(&report)).boxed()
}

fn report_line(report: &Report) -> String {
    format!("{}\n", serde_json::json!(report))
}
