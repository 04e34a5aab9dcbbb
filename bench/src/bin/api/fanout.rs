//! Measures the fan-out of watches, which is the delay until a change of one object reaches all
//! watches of that object.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use http_body_util::{BodyExt as _, Empty};
use hyper_util::rt::TokioIo;
use serde_json::json;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use crate::client::{Connection, TargetServer, encode_json_request};
use crate::load::percentile;
use crate::serve::ServerProcess;

const WATCHED_CONFIG_MAP_PATH: &str = "/api/v1/namespaces/default/configmaps/watched";
const CONFIG_MAPS_PATH: &str = "/api/v1/namespaces/default/configmaps";

/// The pause between two changes of the ConfigMap, so that one change does not delay the next.
const PAUSE: Duration = Duration::from_millis(100);

/// Opens `watches` watches of one ConfigMap, each on a separate connection. Then changes the
/// ConfigMap `changes` times, and prints how long the changes took to reach the watches.
pub(crate) async fn measure_watch_delays(
    target: &TargetServer,
    server: &ServerProcess,
    watches: usize,
    changes: usize,
) -> anyhow::Result<()> {
    let epoch = Instant::now();
    let mut writer = Connection::open(target).await?;
    let first = json!({"metadata": {"name": "watched"}, "data": {"at": "0"}}).to_string();
    let (code, _) = writer.send(&encode_json_request("POST", CONFIG_MAPS_PATH, &first)).await?;
    ensure!(
        code == 201,
        "cannot create the ConfigMap to watch: the API server returned status {code}"
    );
    // Each watch adds one permit to this semaphore as soon as the watch is established.
    let established = Arc::new(Semaphore::new(0));
    let mut tasks = JoinSet::new();
    for _ in 0..watches {
        let target = target.clone();
        let established = Arc::clone(&established);
        tasks
            .spawn(async move { record_watch_delays(&target, changes, epoch, &established).await });
    }
    let watch_count = u32::try_from(watches).context("the value of --watches is too large")?;
    let all_established =
        tokio::time::timeout(Duration::from_secs(60), established.acquire_many(watch_count)).await;
    drop(all_established.context("not all watches were established within 60 seconds")??);

    let before = server.cpu_time()?;
    for _ in 0..changes {
        tokio::time::sleep(PAUSE).await;
        let sent_micros = epoch.elapsed().as_micros().to_string();
        let change =
            json!({"metadata": {"name": "watched"}, "data": {"at": sent_micros}}).to_string();
        let (code, _) =
            writer.send(&encode_json_request("PUT", WATCHED_CONFIG_MAP_PATH, &change)).await?;
        ensure!(
            code == 200,
            "cannot update the watched ConfigMap: the API server returned status {code}"
        );
    }
    let mut micros = Vec::new();
    while let Some(task) = tasks.join_next().await {
        micros.extend(task??);
    }
    let server_cpu_micros = server.cpu_time()?.saturating_sub(before).as_secs_f64() * 1e6;
    micros.sort_unstable();
    println!(
        "fan-out to {watches} watches, {changes} changes: p50 {:.1} ms, p99 {:.1} ms, all {:.1} \
         ms; server {:.1} us per event",
        percentile(&micros, 0.5) / 1e3,
        percentile(&micros, 0.99) / 1e3,
        percentile(&micros, 1.0) / 1e3,
        server_cpu_micros / micros.len().max(1) as f64,
    );
    Ok(())
}

/// Watches the ConfigMap, and returns the delay with which each change arrived, in microseconds.
async fn record_watch_delays(
    target: &TargetServer,
    changes: usize,
    epoch: Instant,
    established: &Semaphore,
) -> anyhow::Result<Vec<u32>> {
    let stream = TokioIo::new(target.connect().await?);
    let (mut sender, connection) = hyper::client::conn::http1::handshake(stream).await?;
    let connection = tokio::spawn(connection);
    let request = http::Request::get(format!(
        "{CONFIG_MAPS_PATH}?watch=1&fieldSelector=metadata.name%3Dwatched"
    ))
    .header("host", "bench")
    .body(Empty::<Bytes>::new())?;
    let mut body = sender.send_request(request).await?.into_body();
    let mut delays = Vec::with_capacity(changes);
    let mut text = Vec::new();
    let mut is_established = false;
    while delays.len() < changes {
        let frame =
            body.frame().await.context("the watch ended before it had delivered all changes")??;
        text.extend_from_slice(frame.data_ref().map_or(&[][..], |data| data));
        while let Some(end) = memchr::memchr(b'\n', &text) {
            let now = epoch.elapsed().as_micros();
            let event: serde_json::Value = serde_json::from_slice(&text[..end])?;
            text.drain(..=end);
            let sent_micros = event["object"]["data"]["at"]
                .as_str()
                .context("a watch event does not contain the ConfigMap's timestamp `data.at`")?;
            if is_established {
                let delay = now.saturating_sub(sent_micros.parse()?);
                delays.push(u32::try_from(delay).unwrap_or(u32::MAX));
            } else {
                is_established = true;
                established.add_permits(1);
            }
        }
    }
    connection.abort();
    Ok(delays)
}
