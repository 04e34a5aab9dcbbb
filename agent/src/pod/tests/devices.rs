//! Tests of pods that use GPUs, through Skiff's built-in support or through a device plug-in.

use serde_json::{Value, json};

use super::{POD, TestNode, is_ready, node_with_fake_runtime, one_container_spec};
use crate::devices::plugin::testing::FakePlugin;
use crate::devices::{Offers, Pool, offer};
use crate::runtime::DeviceRequest;
use crate::runtime::fake::FakeRuntime;

const OTHER: &str = "/api/v1/namespaces/ns/pods/other";

async fn node_with_two_gpus() -> TestNode<FakeRuntime> {
    let mut node = node_with_fake_runtime().await;
    node.runtime.serve_devices(&[offer::NVIDIA, "cdi"], &[]);
    let ids = ["GPU-a", "GPU-b"].map(str::to_owned).to_vec();
    let pools = [("nvidia.com/gpu".to_owned(), Pool { driver: offer::NVIDIA, ids })];
    node.offers = Offers { pools: pools.into(), nvidia: true };
    node.stop_agent().await;
    node.start_agent();
    node
}

fn spec_requesting_gpus(count: u32) -> Value {
    let mut spec = one_container_spec();
    let count = json!({"nvidia.com/gpu": count.to_string()});
    spec["containers"][0]["resources"] = json!({"limits": count, "requests": count});
    spec
}

fn with_container_name(mut spec: Value, name: &str) -> Value {
    spec["containers"][0]["name"] = json!(name);
    spec
}

/// Returns the IDs of a container's devices, and the value of its variable
/// `NVIDIA_VISIBLE_DEVICES`.
async fn assigned_devices(node: &TestNode<FakeRuntime>, container: &str) -> (Vec<String>, String) {
    let spec = node.runtime.spec(&node.latest_container(container).await.id).unwrap();
    let visible_gpus =
        spec.env.iter().find_map(|variable| variable.strip_prefix("NVIDIA_VISIBLE_DEVICES="));
    let ids = spec.devices.iter().flat_map(|request| request.ids.clone()).collect();
    (ids, visible_gpus.unwrap_or_default().to_owned())
}

#[tokio::test]
async fn each_gpu_is_assigned_to_one_pod() {
    let mut node = node_with_two_gpus().await;
    node.apply_pod("p", spec_requesting_gpus(1));
    node.wait_for_pod("Ready", is_ready).await;
    assert_eq!(assigned_devices(&node, "a").await, (vec!["GPU-a".into()], "GPU-a".into()));
    node.apply_pod("other", with_container_name(spec_requesting_gpus(1), "b"));
    node.wait_for_object(OTHER, "the other is Ready", is_ready).await;
    assert_eq!(assigned_devices(&node, "b").await.0, ["GPU-b"]);

    // A third pod bypasses the scheduler, and is rejected because no GPU is left. A pod that
    // requests no GPU sees none.
    let late = "/api/v1/namespaces/ns/pods/late";
    node.apply_pod("late", spec_requesting_gpus(1));
    let late =
        node.wait_for_object(late, "refused", |pod| pod["status"]["phase"] == "Failed").await;
    assert_eq!(late["status"]["reason"], "UnexpectedAdmissionError");
    let expected_message = "Pod was rejected: Allocate failed due to requested number of devices unavailable \
                for nvidia.com/gpu. Requested: 1, Available: 0, which is unexpected";
    assert_eq!(late["status"]["message"], expected_message);
    node.apply_pod("plain", with_container_name(one_container_spec(), "c"));
    node.wait_for_object("/api/v1/namespaces/ns/pods/plain", "Ready", is_ready).await;
    assert_eq!(assigned_devices(&node, "c").await, (vec![], "void".into()));

    // A restarted container keeps its GPU, even if the agent has restarted too.
    node.stop_agent().await;
    node.start_agent();
    node.runtime.exit(&node.latest_container("a").await.id, 1);
    node.wait_for_pod("restarted", |pod| {
        pod["status"]["containerStatuses"][0]["restartCount"] == 1 && is_ready(pod)
    })
    .await;
    assert_eq!(assigned_devices(&node, "a").await.0, ["GPU-a"]);
    node.stop_agent().await;
}

#[tokio::test]
async fn gpus_of_ended_and_deleted_pods_are_released() {
    let mut node = node_with_two_gpus().await;
    let mut once = spec_requesting_gpus(2);
    once["restartPolicy"] = json!("Never");
    node.apply_pod("p", once);
    node.wait_for_pod("Ready", is_ready).await;
    node.runtime.exit(&node.latest_container("a").await.id, 0);
    node.wait_for_phase("Succeeded").await;
    node.apply_pod("other", with_container_name(spec_requesting_gpus(2), "b"));
    node.wait_for_object(OTHER, "the other is Ready", is_ready).await;
    // After a restart, the agent does not assign GPUs to the pod that has finished.
    node.stop_agent().await;
    node.start_agent();
    node.api.remove(OTHER);
    node.api.remove(POD);
    node.wait_for_no_containers().await;
    node.apply_pod("next", with_container_name(spec_requesting_gpus(2), "d"));
    node.wait_for_object("/api/v1/namespaces/ns/pods/next", "Ready", is_ready).await;
    assert_eq!(assigned_devices(&node, "d").await.0, ["GPU-a", "GPU-b"]);
    node.stop_agent().await;
}

#[tokio::test]
async fn a_plugin_takes_over_the_gpus_and_its_assignments_outlive_restarts() {
    const SLICES: &str = "GPU-a::0 GPU-b::0 GPU-b::1 !GPU-b::2";
    let mut node = node_with_two_gpus().await;
    node.apply_pod("other", with_container_name(spec_requesting_gpus(1), "b"));
    node.wait_for_object(OTHER, "the other is Ready", is_ready).await;
    let plugin = FakePlugin::start(node.dir.path(), SLICES).await;
    node.apply_pod("p", spec_requesting_gpus(1));
    node.wait_for_pod("Ready", is_ready).await;
    assert_eq!(*plugin.calls.lock().unwrap(), ["Allocate GPU-b::1", "PreStart GPU-b::1"]);
    let spec = node.runtime.spec(&node.latest_container("a").await.id).unwrap();
    let cdi =
        DeviceRequest { driver: "cdi".into(), ids: vec!["a.com/b=0".into(), "a.com/b=1".into()] };
    assert_eq!(spec.devices, [DeviceRequest::for_device_file("/dev/zero", "/dev/card", "r"), cdi]);
    assert!(spec.mounts.iter().any(|mount| mount.target == "/driver" && mount.read_only));
    assert_eq!(spec.labels["skiff.annotation.key"], "value");
    node.apply_pod("late", spec_requesting_gpus(2));
    let refused = |pod: &Value| pod["status"]["reason"] == "UnexpectedAdmissionError";
    node.wait_for_object("/api/v1/namespaces/ns/pods/late", "refused", refused).await;

    // After a restart, the agent waits for the plug-in, and still knows which devices are in use.
    node.stop_agent().await;
    node.runtime.exit(&node.latest_container("a").await.id, 1);
    node.apply_pod("next", with_container_name(spec_requesting_gpus(1), "c"));
    node.start_agent();
    let plugin = FakePlugin::start(node.dir.path(), SLICES).await;
    node.wait_for_object("/api/v1/namespaces/ns/pods/next", "Ready", is_ready).await;
    node.wait_for_pod("restarted", |pod| {
        pod["status"]["containerStatuses"][0]["restartCount"] == 1
    })
    .await;
    assert_eq!(assigned_devices(&node, "a").await.1, "GPU-b::1");
    assert_eq!(assigned_devices(&node, "c").await.1, "GPU-b::0");
    assert_eq!(plugin.calls.lock().unwrap().len(), 3, "only the new pod needs an allocation");
    node.stop_agent().await;
}

#[tokio::test]
async fn a_plugin_that_hangs_or_dies_delays_only_its_own_pods() {
    let mut node = node_with_fake_runtime().await;
    let plugin = FakePlugin::start(node.dir.path(), "hangs").await;
    node.apply_pod("p", spec_requesting_gpus(1));
    node.wait_for_pod("Allocate", |_| !plugin.calls.lock().unwrap().is_empty()).await;
    node.apply_pod("other", with_container_name(one_container_spec(), "b"));
    node.wait_for_object(OTHER, "the other is Ready", is_ready).await;
    drop(plugin);
    node.wait_for_pod("the reason", |pod| {
        pod["status"].to_string().contains("cannot get nvidia.com/gpu")
    })
    .await;
    node.delete_pod("p").await;
    node.wait_for_pod("deleted", Value::is_null).await;
    node.stop_agent().await;
}
