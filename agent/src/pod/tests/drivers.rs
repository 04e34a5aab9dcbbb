//! Tests of the life cycle of a volume that a driver provides. They use a fake driver.

use std::sync::Mutex;

use super::*;
use crate::volume::driver::{Driver, MountedVolume, SetUpRequest, VolumeLocation, VolumeSource};

/// A fake volume driver that provides inline `csi` volumes as plain directories.
#[derive(Default)]
pub(super) struct FakeDriver {
    calls: Mutex<Vec<&'static str>>,
    set_up_hangs: AtomicBool,
    tear_down_fails: AtomicBool,
}

#[async_trait]
impl Driver for FakeDriver {
    fn plugin_name(&self) -> &'static str {
        "skiff.dev~fake"
    }

    fn handles(&self, source: VolumeSource<'_>) -> bool {
        matches!(source, VolumeSource::Inline(volume) if volume.csi.is_some())
    }

    async fn set_up(&self, request: &SetUpRequest<'_>) -> anyhow::Result<MountedVolume> {
        std::fs::create_dir_all(&request.place.dir).unwrap();
        self.calls.lock().unwrap().push("up");
        if self.set_up_hangs.load(Ordering::Relaxed) {
            std::future::pending::<()>().await;
        }
        Ok(MountedVolume { path: request.place.dir.clone(), ..MountedVolume::default() })
    }

    async fn tear_down(&self, _place: &VolumeLocation) -> anyhow::Result<()> {
        if self.tear_down_fails.load(Ordering::Relaxed) {
            bail!("asked to");
        }
        self.calls.lock().unwrap().push("down");
        Ok(())
    }
}

fn spec_with_csi_volume() -> Value {
    let mut spec = one_container_spec();
    spec["containers"][0]["volumeMounts"] = json!([{"name": "v", "mountPath": "/v"}]);
    spec["volumes"] = json!([{"name": "v", "csi": {"driver": "fake"}}]);
    spec
}

async fn node_with_running_pod() -> TestNode<FakeRuntime> {
    let node = node_with_fake_runtime().await;
    node.apply_pod("p", spec_with_csi_volume());
    node.wait_for_pod("Ready", is_ready).await;
    node
}

async fn wait_for_driver_calls(node: &TestNode<FakeRuntime>, calls: &[&str]) {
    node.wait_for_pod(&calls.join(", "), |_| *node.driver.calls.lock().unwrap() == calls).await;
}

#[tokio::test]
async fn a_driver_can_create_the_object_of_another_volume() {
    let mut node = node_with_fake_runtime().await;
    let mut spec = spec_with_csi_volume();
    let mounts = spec["containers"][0]["volumeMounts"].as_array_mut().unwrap();
    mounts.push(json!({"name": "c", "mountPath": "/c"}));
    spec["volumes"].as_array_mut().unwrap().push(json!({"name": "c", "configMap": {"name": "c"}}));
    node.apply_pod("p", spec);
    wait_for_driver_calls(&node, &["up"]).await;
    let metadata = json!({"name": "c", "namespace": "ns"});
    let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata});
    node.api.put("/api/v1/namespaces/ns/configmaps/c", map);
    node.wait_for_pod("Ready", is_ready).await;
    node.stop_agent().await;
}

#[tokio::test]
async fn the_end_of_a_pod_interrupts_its_set_up() {
    for is_deleted in [true, false] {
        let mut node = node_with_fake_runtime().await;
        node.driver.set_up_hangs.store(true, Ordering::Relaxed);
        node.apply_pod("p", spec_with_csi_volume());
        wait_for_driver_calls(&node, &["up"]).await;
        if is_deleted {
            node.delete_pod("p").await;
        } else {
            let mut pod = node.wait_for_phase("Pending").await;
            pod["spec"]["activeDeadlineSeconds"] = json!(0);
            node.api.put(POD, pod);
        }
        wait_for_driver_calls(&node, &["up", "down"]).await;
        node.stop_agent().await;
    }
}

#[tokio::test]
async fn deletion_waits_for_the_tear_down_and_orphaned_volumes_are_torn_down() {
    let mut node = node_with_running_pod().await;
    node.driver.tear_down_fails.store(true, Ordering::Relaxed);
    node.delete_pod("p").await;
    node.wait_for_event("FailedUnmount").await;
    node.stop_agent().await;
    assert!(node.api.get(POD).is_some());
    node.api.remove(POD);
    node.driver.tear_down_fails.store(false, Ordering::Relaxed);
    node.start_agent();
    wait_for_driver_calls(&node, &["up", "down"]).await;
    node.wait_for_pod("removal", |_| !node.config().pod_dir("uid-p").exists()).await;
    assert!(!crate::layout::Layout::of(node.dir.path()).pod_dir("uid-p").exists());
    node.stop_agent().await;
}

#[tokio::test]
async fn a_hanging_driver_delays_containers_only_after_a_reboot() {
    for rebooted in [false, true] {
        let mut node = node_with_running_pod().await;
        node.stop_agent().await;
        node.runtime.exit(&node.latest_container("a").await.id, 137);
        node.runtime.exit(&node.latest_container(labels::SANDBOX).await.id, 137);
        if rebooted {
            let file = node.config().pod_dir("uid-p").join("drivers/v.json");
            let text = std::fs::read_to_string(&file).unwrap();
            std::fs::write(file, text.replace(&crate::boot::boot_id(), "earlier")).unwrap();
        }
        node.driver.set_up_hangs.store(true, Ordering::Relaxed);
        node.start_agent();
        wait_for_driver_calls(&node, &["up", "up"]).await;
        assert_eq!(node.latest_container(labels::SANDBOX).await.is_running(), !rebooted);
        node.delete_pod("p").await;
        wait_for_driver_calls(&node, &["up", "up", "down"]).await;
        node.stop_agent().await;
    }
}
