//! Tests of the life cycle of a driver's volume, with a fake driver.

use std::sync::Mutex;

use super::*;
use crate::error::StepError;
use crate::volume::driver::{Driver, Mounted, Place, Request, Source};

/// Serves inline `csi` volumes as plain directories.
#[derive(Default)]
pub(super) struct FakeDriver {
    calls: Mutex<Vec<&'static str>>,
    hangs: AtomicBool,
    keeps: AtomicBool,
}

#[async_trait]
impl Driver for FakeDriver {
    fn plugin(&self) -> &'static str {
        "skiff.dev~fake"
    }

    fn handles(&self, source: Source<'_>) -> bool {
        matches!(source, Source::Inline(volume) if volume.csi.is_some())
    }

    async fn set_up(&self, request: &Request<'_>) -> Result<Mounted, StepError> {
        std::fs::create_dir_all(&request.place.dir).unwrap();
        self.calls.lock().unwrap().push("up");
        if self.hangs.load(Ordering::Relaxed) {
            std::future::pending::<()>().await;
        }
        Ok(Mounted { path: request.place.dir.clone(), ..Mounted::default() })
    }

    async fn tear_down(&self, _place: &Place) -> Result<(), StepError> {
        if self.keeps.load(Ordering::Relaxed) {
            return Err("asked to".into());
        }
        self.calls.lock().unwrap().push("down");
        Ok(())
    }
}

fn with_volume() -> Value {
    let mut spec = one();
    spec["containers"][0]["volumeMounts"] = json!([{"name": "v", "mountPath": "/v"}]);
    spec["volumes"] = json!([{"name": "v", "csi": {"driver": "fake"}}]);
    spec
}

async fn running() -> TestNode<FakeRuntime> {
    let node = hollow().await;
    node.apply("p", with_volume());
    node.until("Ready", ready).await;
    node
}

async fn until_calls(node: &TestNode<FakeRuntime>, calls: &[&str]) {
    node.until(&calls.join(", "), |_| *node.driver.calls.lock().unwrap() == calls).await;
}

#[tokio::test]
async fn a_driver_can_create_the_object_of_another_volume() {
    let mut node = hollow().await;
    let mut spec = with_volume();
    let mounts = spec["containers"][0]["volumeMounts"].as_array_mut().unwrap();
    mounts.push(json!({"name": "c", "mountPath": "/c"}));
    spec["volumes"].as_array_mut().unwrap().push(json!({"name": "c", "configMap": {"name": "c"}}));
    node.apply("p", spec);
    until_calls(&node, &["up"]).await;
    let metadata = json!({"name": "c", "namespace": "ns"});
    let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata});
    node.api.put("/api/v1/namespaces/ns/configmaps/c", map);
    node.until("Ready", ready).await;
    node.stop().await;
}

#[tokio::test]
async fn the_end_of_a_pod_interrupts_its_set_up() {
    for is_deleted in [true, false] {
        let mut node = hollow().await;
        node.driver.hangs.store(true, Ordering::Relaxed);
        node.apply("p", with_volume());
        until_calls(&node, &["up"]).await;
        if is_deleted {
            node.delete("p").await;
        } else {
            let mut pod = node.until_phase("Pending").await;
            pod["spec"]["activeDeadlineSeconds"] = json!(0);
            node.api.put(POD, pod);
        }
        until_calls(&node, &["up", "down"]).await;
        node.stop().await;
    }
}

#[tokio::test]
async fn the_object_stays_until_the_tear_down_and_orphans_get_theirs() {
    let mut node = running().await;
    node.driver.keeps.store(true, Ordering::Relaxed);
    node.delete("p").await;
    node.until_event("FailedUnmount").await;
    node.stop().await;
    assert!(node.api.get(POD).is_some());
    node.api.remove(POD);
    node.driver.keeps.store(false, Ordering::Relaxed);
    node.start();
    until_calls(&node, &["up", "down"]).await;
    node.until("removal", |_| !node.config().pod_dir("uid-p").exists()).await;
    assert!(!crate::layout::Layout::of(node.dir.path()).pod_dir("uid-p").exists());
    node.stop().await;
}

#[tokio::test]
async fn a_hanging_driver_delays_containers_only_after_a_reboot() {
    for rebooted in [false, true] {
        let mut node = running().await;
        node.stop().await;
        node.runtime.exit(&node.app("a").await.id, 137);
        node.runtime.exit(&node.app(labels::SANDBOX).await.id, 137);
        if rebooted {
            let file = node.config().pod_dir("uid-p").join("drivers/v.json");
            let text = std::fs::read_to_string(&file).unwrap();
            std::fs::write(file, text.replace(&crate::boot::boot_id(), "earlier")).unwrap();
        }
        node.driver.hangs.store(true, Ordering::Relaxed);
        node.start();
        until_calls(&node, &["up", "up"]).await;
        assert_eq!(node.app(labels::SANDBOX).await.is_running(), !rebooted);
        node.delete("p").await;
        until_calls(&node, &["up", "up", "down"]).await;
        node.stop().await;
    }
}
