//! Measures the latency that a validating webhook adds to a write. Everything runs on one machine.
//!
//! The webhook is the Python server from `examples/extension/`. It runs in a pod and is called
//! through its Service, so the result includes the time that this server needs. The writes are dry
//! runs, so the disk does not affect the result. The writes alternate between a namespace that the
//! webhook reviews and a namespace that the webhook ignores.

use std::time::Instant;

use serde_json::json;
use skiff_bench::report::{head, row, spread};
use skiff_tests::{Cluster, client_of, deploy_extension};

const WRITES: usize = 3000;

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    let cluster = Cluster::up();
    deploy_extension(&cluster.kubeconfig());
    cluster.kubectl(&["delete", "mutatingwebhookconfigurations", "--all"]).ok();
    let server = format!("https://127.0.0.1:{}", cluster.port());
    let client = client_of(&cluster.kubeconfig(), &server).await;
    let write = async |namespace: &str, key: &str| {
        let config_map = json!({"metadata": {"name": "bench"}, "data": {key: "value"}});
        let request =
            http::Request::post(format!("/api/v1/namespaces/{namespace}/configmaps?dryRun=All"))
                .header("content-type", "application/json")
                .body(config_map.to_string().into_bytes())?;
        let begun = Instant::now();
        client.request_text(request).await?;
        anyhow::Ok(begun.elapsed().as_secs_f64() * 1000.0)
    };
    anyhow::ensure!(
        write("default", "secret").await.is_err(),
        "the API server does not call the webhook: it accepted a ConfigMap that the webhook \
         should reject"
    );
    write("kube-system", "secret").await?;

    let mut reviewed = Vec::new();
    let mut plain = Vec::new();
    for _ in 0..WRITES {
        reviewed.push(write("default", "key").await?);
        plain.push(write("kube-system", "key").await?);
    }
    let reviewed = spread(&mut reviewed).1;
    let plain = spread(&mut plain).1;
    head();
    let measured = format!("{:.2} ms ({reviewed:.2} against {plain:.2})", reviewed - plain);
    row("median latency that a webhook on the same node adds", &measured, "1 ms");
    Ok(())
}
