//! Measures the API server's memory use and the latency of list requests while it stores many pods
//! (10,000 by default).

use std::time::Instant;

use anyhow::ensure;
use serde_json::json;
use skiff_bench::report::mebibytes;
use tokio::task::JoinSet;

use crate::client::{Connection, TargetServer, encode_get_request, encode_json_request};
use crate::load::parse_json_body;
use crate::serve::ServerProcess;

const PODS_PATH: &str = "/api/v1/namespaces/default/pods";

/// The number of connections that create pods concurrently.
const CONNECTIONS: usize = 32;

/// The number of times that each list request is timed. The result is the median.
const LIST_REPETITIONS: usize = 9;

/// The size that each pod should have in the store, in bytes.
const POD_BYTES: usize = 2048;

/// Creates `count` pods of 2 KB each, and prints the server's memory use and the latency of list
/// requests.
pub(crate) async fn measure_memory_and_lists(
    target: &TargetServer,
    server: &ServerProcess,
    baseline_target: &TargetServer,
    count: usize,
) -> anyhow::Result<()> {
    let mut connection = Connection::open(target).await?;
    let account = json!({"metadata": {"name": "default"}}).to_string();
    let path = "/api/v1/namespaces/default/serviceaccounts";
    connection.send(&encode_json_request("POST", path, &account)).await?;
    // Create one pod without padding first. Its size, with the fields that the server adds, shows
    // how much padding the other pods need.
    let (_, body) = connection
        .send(&encode_json_request("POST", PODS_PATH, &padded_pod_json("probe", 0)))
        .await?;
    let padding = POD_BYTES.saturating_sub(body.len());
    let before = server.resident_bytes()?;
    let begun = Instant::now();
    let mut tasks = JoinSet::new();
    for first in 0..CONNECTIONS {
        let target = target.clone();
        tasks.spawn(async move {
            let mut connection = Connection::open(&target).await?;
            for n in (first..count).step_by(CONNECTIONS) {
                let request = encode_json_request(
                    "POST",
                    PODS_PATH,
                    &padded_pod_json(&format!("pod-{n:06}"), padding),
                );
                let (code, body) = connection.send(&request).await?;
                ensure!(
                    code == 201,
                    "cannot create a pod: the API server returned status {code}: {}",
                    String::from_utf8_lossy(&body)
                );
            }
            anyhow::Ok(())
        });
    }
    while let Some(task) = tasks.join_next().await {
        task??;
    }
    let rate = count as f64 / begun.elapsed().as_secs_f64();
    let after = server.resident_bytes()?;
    println!(
        "{count} pods of {POD_BYTES} bytes: created {rate:.0}/s; resident {:.1} MiB, before {:.1} \
         MiB",
        mebibytes(after),
        mebibytes(before),
    );
    let (full_list, _) = time_pod_list(&mut connection, "").await?;
    let listed = parse_json_body(&full_list)?["items"].as_array().map_or(0, Vec::len);
    ensure!(listed >= count, "the list of pods does not contain all pods that were created");
    for (name, query) in [("500", "?limit=500"), ("all", "")] {
        let (body, millis) = time_pod_list(&mut connection, query).await?;
        let mut baseline_connection = Connection::open(baseline_target).await?;
        let baseline_millis =
            median_get_millis(&mut baseline_connection, &format!("/bytes/{}", body.len())).await?;
        println!(
            "list of {name:>5} pods: {millis:>7.2} ms, {:.1} MB; as many bytes from hello \
             {baseline_millis:.2} ms; ratio {:.2}",
            body.len() as f64 / 1e6,
            millis / baseline_millis,
        );
    }
    println!("resident after the lists: {:.1} MiB", mebibytes(server.resident_bytes()?));
    Ok(())
}

/// Lists the pods. Returns the body of the response and the median duration of the request in
/// milliseconds.
async fn time_pod_list(
    connection: &mut Connection,
    query: &str,
) -> anyhow::Result<(bytes::Bytes, f64)> {
    let path = format!("{PODS_PATH}{query}");
    let (code, body) = connection.send(&encode_get_request(&path)).await?;
    ensure!(
        code == 200,
        "cannot list the pods: the API server returned status {code}: {}",
        String::from_utf8_lossy(&body)
    );
    Ok((body, median_get_millis(connection, &path).await?))
}

/// Repeats a GET request for `path`, and returns the median duration in milliseconds.
async fn median_get_millis(connection: &mut Connection, path: &str) -> anyhow::Result<f64> {
    let mut millis = Vec::new();
    for _ in 0..LIST_REPETITIONS {
        let begun = Instant::now();
        connection.send(&encode_get_request(path)).await?;
        millis.push(begun.elapsed().as_secs_f64() * 1e3);
    }
    millis.sort_by(f64::total_cmp);
    Ok(millis.get(LIST_REPETITIONS / 2).copied().unwrap_or(f64::NAN))
}

fn padded_pod_json(name: &str, padding: usize) -> String {
    json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {
            "name": name,
            "labels": {"app": "bench"},
            "annotations": {"example.com/padding": "x".repeat(padding)},
        },
        "spec": {"containers": [{"name": "c", "image": "example.com/bench:1"}]},
    })
    .to_string()
}
