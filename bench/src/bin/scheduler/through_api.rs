//! Measures how many pods per second can be created through the API server and bound to nodes.
//!
//! The clients connect over TLS to a lab with one master and many hollow (simulated) nodes. During
//! the measurement, the controllers are active, and the nodes report their pods as running.

use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use futures::{AsyncBufReadExt as _, StreamExt as _, TryStreamExt as _};
use http::Request;
use kube::Client;
use serde_json::{Value, json};
use skiff_bench::process;
use skiff_bench::report::{head, megabytes, row};
use skiff_tests::{Lab, client_of};

/// The number of requests that create pods concurrently.
const CLIENTS: usize = 64;
/// The longest time to wait until all pods of one burst are created, bound and running.
const BURST_TIMEOUT: Duration = Duration::from_secs(300);
/// The interval at which the benchmark creates one pod that preempts another pod, and one pod that
/// fits on no node. This makes five pods of each type per second.
const DISTURBANCE_INTERVAL: Duration = Duration::from_millis(200);
/// A memory request of more than half of a hollow node's memory, so that exactly one such pod fits
/// on each node.
const LARGE_MEMORY_REQUEST: &str = "17Gi";

/// Prints how many pods per second are scheduled, from the first create request to the last
/// binding. The rate is measured twice. The second time, the scheduler must also handle pods that
/// preempt other pods, and pods that fit on no node.
pub(crate) fn measure_scheduling_rate(nodes: usize, pods: usize) -> anyhow::Result<()> {
    let lab = Lab::planned();
    let began = Instant::now();
    lab.lab(&["up", "--masters", "1", "--nodes", "0", "--hollow", &nodes.to_string()]).ok();
    head();
    row(&format!("{nodes} hollow nodes ready"), &format!("{:.1?}", began.elapsed()), "10 s");
    let pids = lab.machines().into_iter().filter_map(|machine| machine["pid"].as_u64());
    let resident =
        pids.map(|pid| process::resident(pid.try_into()?)).sum::<anyhow::Result<u64>>()?;
    row("resident memory of master and nodes", &format!("{:.0} MB", megabytes(resident)), "300 MB");
    let url = lab.kubectl(&["config", "view", "-o", "jsonpath={.clusters[0].cluster.server}"]).ok();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        measure_pod_bursts(&client_of(&lab.kubeconfig(), &url).await, nodes, pods).await
    })
}

async fn measure_pod_bursts(client: &Client, nodes: usize, pods: usize) -> anyhow::Result<()> {
    let class = json!({"metadata": {"name": "urgent"}, "value": 1000});
    post_object(client, "/apis/scheduling.k8s.io/v1/priorityclasses", &class).await?;
    for name in ["plain", "slots", "disturbed", "urgent", "hopeless"] {
        post_object(client, "/api/v1/namespaces", &json!({"metadata": {"name": name}})).await?;
    }
    let plain = json!({"cpu": "100m", "memory": "64Mi"});
    let rate = measure_binding_rate(client, "plain", pods, &plain).await?;
    row(&format!("{pods} pods, create to bound"), &format!("{rate:.0}/s"), "900/s");

    // Put one large pod on each node, so that each urgent pod must preempt a pod.
    measure_binding_rate(client, "slots", nodes, &json!({"memory": LARGE_MEMORY_REQUEST})).await?;
    let disturbing = tokio::spawn(create_disturbing_pods(client.clone()));
    let rate = measure_binding_rate(client, "disturbed", pods, &plain).await?;
    disturbing.abort();
    let what = format!("{pods} more, among 5 preemptors and 5 hopeless pods a second");
    row(&what, &format!("{rate:.0}/s"), "900/s");
    ensure!(
        count_pods(client, "urgent", "spec.nodeName!=").await? > 0,
        "none of the high-priority pods got a node through preemption"
    );
    Ok(())
}

/// Regularly creates a high-priority pod that must preempt another pod, and a pod that fits on no
/// node.
async fn create_disturbing_pods(client: Client) -> anyhow::Result<()> {
    let mut timer = tokio::time::interval(DISTURBANCE_INTERVAL);
    for number in 0.. {
        timer.tick().await;
        create_pod(&client, "urgent", number, &json!({"memory": LARGE_MEMORY_REQUEST})).await?;
        create_pod(&client, "hopeless", number, &json!({"cpu": 1000 + number})).await?;
    }
    Ok(())
}

/// Creates `pods` pods, and returns how many pods per second were bound to a node. Before it
/// returns, the function waits until no pod is pending, so that the next burst begins on an idle
/// cluster.
async fn measure_binding_rate(
    client: &Client,
    namespace: &str,
    pods: usize,
    requests: &Value,
) -> anyhow::Result<f64> {
    let bound_pods_path =
        format!("/api/v1/namespaces/{namespace}/pods?watch=1&fieldSelector=spec.nodeName!=");
    let events =
        client.request_stream(Request::get(bound_pods_path).body(Vec::new())?).await?.lines();
    let added =
        events.try_filter(|line| std::future::ready(line.starts_with(r#"{"type":"ADDED""#)));
    let began = Instant::now();
    let watch = async {
        let seen = added.take(pods).try_fold(0, async |seen, _| Ok(seen + 1)).await?;
        ensure!(seen == pods, "the watch ended before all pods were bound");
        Ok(began.elapsed())
    };
    let creates = futures::stream::iter(0..pods)
        .map(|number| create_pod(client, namespace, number, requests));
    let whole_burst = async {
        let (took, ()) =
            tokio::try_join!(watch, creates.buffer_unordered(CLIENTS).try_collect::<()>())?;
        while count_pods(client, namespace, "status.phase=Pending&limit=1").await? > 0 {
            tokio::time::sleep(Duration::from_secs(3)).await;
        }
        anyhow::Ok(took)
    };
    let took = tokio::time::timeout(BURST_TIMEOUT, whole_burst)
        .await
        .context("the pods were not all bound and running before the timeout")??;
    Ok(pods as f64 / took.as_secs_f64())
}

async fn create_pod(
    client: &Client,
    namespace: &str,
    number: usize,
    requests: &Value,
) -> anyhow::Result<()> {
    let class = (namespace == "urgent").then_some("urgent");
    let container = json!({"name": "c", "image": "none", "resources": {"requests": requests}});
    let pod = json!({
        "metadata": {"name": format!("pod-{number}"), "labels": {"app": "bench"}},
        "spec": {"priorityClassName": class, "containers": [container]},
    });
    post_object(client, &format!("/api/v1/namespaces/{namespace}/pods"), &pod).await
}

async fn post_object(client: &Client, path: &str, object: &Value) -> anyhow::Result<()> {
    let request = Request::post(path).header("content-type", "application/json");
    client.request_text(request.body(object.to_string().into_bytes())?).await?;
    Ok(())
}

/// Returns the number of pods in `namespace` that match the field selector `fields`.
async fn count_pods(client: &Client, namespace: &str, fields: &str) -> anyhow::Result<usize> {
    let path = format!("/api/v1/namespaces/{namespace}/pods?fieldSelector={fields}");
    let list: Value = client.request(Request::get(path).body(Vec::new())?).await?;
    Ok(list["items"].as_array().map_or(0, Vec::len))
}
