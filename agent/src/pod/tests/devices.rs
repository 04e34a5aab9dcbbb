//! Tests of pods with GPUs, built in or of a device plug-in.

use serde_json::{Value, json};

use super::{POD, TestNode, hollow, one, ready};
use crate::devices::plugin::testing::FakePlugin;
use crate::devices::{Offers, Pool, offer};
use crate::runtime::DeviceRequest;
use crate::runtime::fake::FakeRuntime;

const OTHER: &str = "/api/v1/namespaces/ns/pods/other";

async fn with_gpus() -> TestNode<FakeRuntime> {
    let mut node = hollow().await;
    node.runtime.serve_devices(&[offer::NVIDIA, "cdi"], &[]);
    let ids = ["GPU-a", "GPU-b"].map(str::to_owned).to_vec();
    let pools = [("nvidia.com/gpu".to_owned(), Pool { driver: offer::NVIDIA, ids })];
    node.offers = Offers { pools: pools.into(), nvidia: true };
    node.stop().await;
    node.start();
    node
}

fn asks(count: u32) -> Value {
    let mut spec = one();
    let count = json!({"nvidia.com/gpu": count.to_string()});
    spec["containers"][0]["resources"] = json!({"limits": count, "requests": count});
    spec
}

fn named(mut spec: Value, name: &str) -> Value {
    spec["containers"][0]["name"] = json!(name);
    spec
}

/// The devices of a container, and its environment variable for visible GPUs.
async fn devices(node: &TestNode<FakeRuntime>, container: &str) -> (Vec<String>, String) {
    let spec = node.runtime.spec(&node.app(container).await.id).unwrap();
    let told = spec.env.iter().find_map(|one| one.strip_prefix("NVIDIA_VISIBLE_DEVICES="));
    let ids = spec.devices.iter().flat_map(|request| request.ids.clone()).collect();
    (ids, told.unwrap_or_default().to_owned())
}

#[tokio::test]
async fn each_gpu_is_assigned_to_one_pod() {
    let mut node = with_gpus().await;
    node.apply("p", asks(1));
    node.until("Ready", ready).await;
    assert_eq!(devices(&node, "a").await, (vec!["GPU-a".into()], "GPU-a".into()));
    node.apply("other", named(asks(1), "b"));
    node.until_at(OTHER, "the other is Ready", ready).await;
    assert_eq!(devices(&node, "b").await.0, ["GPU-b"]);

    // A pod that bypassed the scheduler; and a pod without a request sees no GPU.
    let late = "/api/v1/namespaces/ns/pods/late";
    node.apply("late", asks(1));
    let late = node.until_at(late, "refused", |pod| pod["status"]["phase"] == "Failed").await;
    assert_eq!(late["status"]["reason"], "UnexpectedAdmissionError");
    let said = "Pod was rejected: Allocate failed due to requested number of devices unavailable \
                for nvidia.com/gpu. Requested: 1, Available: 0, which is unexpected";
    assert_eq!(late["status"]["message"], said);
    node.apply("plain", named(one(), "c"));
    node.until_at("/api/v1/namespaces/ns/pods/plain", "Ready", ready).await;
    assert_eq!(devices(&node, "c").await, (vec![], "void".into()));

    // A restarted container keeps its GPU, also with a restarted agent.
    node.stop().await;
    node.start();
    node.runtime.exit(&node.app("a").await.id, 1);
    node.until("restarted", |pod| {
        pod["status"]["containerStatuses"][0]["restartCount"] == 1 && ready(pod)
    })
    .await;
    assert_eq!(devices(&node, "a").await.0, ["GPU-a"]);
    node.stop().await;
}

#[tokio::test]
async fn gpus_of_ended_and_deleted_pods_are_released() {
    let mut node = with_gpus().await;
    let mut once = asks(2);
    once["restartPolicy"] = json!("Never");
    node.apply("p", once);
    node.until("Ready", ready).await;
    node.runtime.exit(&node.app("a").await.id, 0);
    node.until_phase("Succeeded").await;
    node.apply("other", named(asks(2), "b"));
    node.until_at(OTHER, "the other is Ready", ready).await;
    // The next agent does not assign GPUs to the ended pod.
    node.stop().await;
    node.start();
    node.api.remove(OTHER);
    node.api.remove(POD);
    node.until_empty().await;
    node.apply("next", named(asks(2), "d"));
    node.until_at("/api/v1/namespaces/ns/pods/next", "Ready", ready).await;
    assert_eq!(devices(&node, "d").await.0, ["GPU-a", "GPU-b"]);
    node.stop().await;
}

#[tokio::test]
async fn a_plugin_takes_over_the_gpus_and_its_assignments_outlive_restarts() {
    const SLICES: &str = "GPU-a::0 GPU-b::0 GPU-b::1 !GPU-b::2";
    let mut node = with_gpus().await;
    node.apply("other", named(asks(1), "b"));
    node.until_at(OTHER, "the other is Ready", ready).await;
    let plugin = FakePlugin::start(node.dir.path(), SLICES).await;
    node.apply("p", asks(1));
    node.until("Ready", ready).await;
    assert_eq!(*plugin.calls.lock().unwrap(), ["Allocate GPU-b::1", "PreStart GPU-b::1"]);
    let spec = node.runtime.spec(&node.app("a").await.id).unwrap();
    let cdi =
        DeviceRequest { driver: "cdi".into(), ids: vec!["a.com/b=0".into(), "a.com/b=1".into()] };
    assert_eq!(spec.devices, [DeviceRequest::node("/dev/zero", "/dev/card", "r"), cdi]);
    assert!(spec.mounts.iter().any(|one| one.target == "/driver" && one.read_only));
    assert_eq!(spec.labels["skiff.annotation.key"], "value");
    node.apply("late", asks(2));
    let refused = |pod: &Value| pod["status"]["reason"] == "UnexpectedAdmissionError";
    node.until_at("/api/v1/namespaces/ns/pods/late", "refused", refused).await;

    // The next agent waits for the plug-in, and knows the devices that are taken.
    node.stop().await;
    node.runtime.exit(&node.app("a").await.id, 1);
    node.apply("next", named(asks(1), "c"));
    node.start();
    let plugin = FakePlugin::start(node.dir.path(), SLICES).await;
    node.until_at("/api/v1/namespaces/ns/pods/next", "Ready", ready).await;
    node.until("restarted", |pod| pod["status"]["containerStatuses"][0]["restartCount"] == 1).await;
    assert_eq!(devices(&node, "a").await.1, "GPU-b::1");
    assert_eq!(devices(&node, "c").await.1, "GPU-b::0");
    assert_eq!(plugin.calls.lock().unwrap().len(), 3, "only the new pod needs an allocation");
    node.stop().await;
}

#[tokio::test]
async fn a_plugin_that_hangs_or_dies_delays_only_its_own_pods() {
    let mut node = hollow().await;
    let plugin = FakePlugin::start(node.dir.path(), "hangs").await;
    node.apply("p", asks(1));
    node.until("Allocate", |_| !plugin.calls.lock().unwrap().is_empty()).await;
    node.apply("other", named(one(), "b"));
    node.until_at(OTHER, "the other is Ready", ready).await;
    drop(plugin);
    node.until("the reason", |pod| pod["status"].to_string().contains("cannot get nvidia.com/gpu"))
        .await;
    node.delete("p").await;
    node.until("deleted", Value::is_null).await;
    node.stop().await;
}
