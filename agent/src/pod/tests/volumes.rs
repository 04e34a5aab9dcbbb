//! Tests of volumes and files of running pods.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use super::*;

const LABELS_FILE: &str = "volumes/labels/labels";

/// Returns a pod spec that mounts these volumes, and one more volume that contains the pod's
/// labels.
fn spec_with_labels_volume(mut volumes: Vec<Value>) -> Value {
    let items = json!([{"path": "labels", "fieldRef": {"fieldPath": "metadata.labels"}}]);
    volumes.push(json!({"name": "labels", "downwardAPI": {"items": items}}));
    let mut spec = one_container_spec();
    let mount = |volume: &Value| json!({"name": volume["name"], "mountPath": volume["name"]});
    spec["containers"][0]["volumeMounts"] = volumes.iter().map(mount).collect();
    spec["volumes"] = json!(volumes);
    spec
}

fn read_pod_file(node: &TestNode<FakeRuntime>, file: &str) -> String {
    std::fs::read_to_string(node.config().pod_dir("uid-p").join(file)).unwrap_or_default()
}

async fn wait_for_file_text(node: &TestNode<FakeRuntime>, file: &str, wanted: &str) {
    for _ in 0..max_polls() {
        if read_pod_file(node, file).contains(wanted) {
            return;
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    panic!("{file} has no {wanted:?} but {:?}", read_pod_file(node, file));
}

/// Changes a label of the pod, and waits until the agent has updated the pod's volumes.
async fn change_label_and_wait(node: &TestNode<FakeRuntime>, label: &str) {
    let mut pod = node.api.get(POD).unwrap();
    pod["metadata"]["labels"] = json!({"tier": label});
    node.api.put(POD, pod);
    wait_for_file_text(node, LABELS_FILE, &format!("tier=\"{label}\"")).await;
}

fn put_config_map(node: &TestNode<FakeRuntime>, value: &str) {
    let map = json!({"kind": "ConfigMap", "apiVersion": "v1",
        "metadata": {"name": "conf", "namespace": "ns"}, "data": {"x": value}});
    node.api.put("/api/v1/namespaces/ns/configmaps/conf", map);
}

/// Creates the claim `c`, bound to a local volume for an existing directory. Returns a pod volume
/// that uses the claim.
fn create_claim(node: &TestNode<FakeRuntime>, path: &Path) -> Value {
    let volume = json!({"kind": "PersistentVolume", "apiVersion": "v1", "metadata": {"name": "v"},
        "spec": {"local": {"path": path}, "claimRef": {"name": "c", "uid": "c"}}});
    node.api.put("/api/v1/persistentvolumes/v", volume);
    let claim = json!({"kind": "PersistentVolumeClaim", "apiVersion": "v1",
        "metadata": {"name": "c", "namespace": "ns", "uid": "c"}, "spec": {"volumeName": "v"}});
    node.api.put("/api/v1/namespaces/ns/persistentvolumeclaims/c", claim);
    json!({"name": "data", "persistentVolumeClaim": {"claimName": "c"}})
}

#[tokio::test]
async fn a_restored_pod_waits_for_the_orderly_end_of_a_vanished_one() {
    let mut node = node_with_fake_runtime().await;
    let data = tempfile::tempdir().unwrap();
    let mut spec = spec_with_labels_volume(vec![create_claim(&node, data.path())]);
    spec["containers"][0]["lifecycle"] = json!({"preStop": {"sleep": {"seconds": 2}}});
    node.apply_pod("p", spec);
    let mut restored = node.wait_for_pod("Ready", is_ready).await;
    node.stop_agent().await;
    node.api.remove(POD);
    node.api.simulate_revision_gap_of_restore();
    restored["metadata"]["name"] = json!("older");
    restored["metadata"]["uid"] = json!("uid-older");
    node.api.put("/api/v1/namespaces/ns/pods/older", restored);
    let since = std::time::Instant::now();
    node.start_agent();
    node.wait_for_event("FailedMount").await;
    assert!(
        json!(node.api.objects_with_path_containing("/events/"))
            .to_string()
            .contains("still has the claim c")
    );
    // After another restart, the agent no longer detects the restore, but the new pod must still
    // wait.
    node.stop_agent().await;
    node.start_agent();
    let has_started = |_: &Value| node.config().pod_dir("uid-older").exists();
    node.wait_for_pod("the set-up", has_started).await;
    assert!(since.elapsed() >= Duration::from_secs(2), "the hook has its time");
    node.stop_agent().await;
}

#[tokio::test]
async fn a_forced_deletion_in_the_agents_absence_leaves_no_grace() {
    let mut node = node_with_fake_runtime().await;
    let mut spec = spec_with_labels_volume(Vec::new());
    spec["terminationGracePeriodSeconds"] = json!(600);
    spec["containers"][0]["lifecycle"] = json!({"preStop": {"sleep": {"seconds": 600}}});
    node.apply_pod("p", spec);
    node.wait_for_pod("Ready", is_ready).await;
    node.stop_agent().await;
    node.api.remove(POD);
    node.start_agent();
    node.wait_for_no_containers().await;
    node.stop_agent().await;
}

#[tokio::test]
async fn fs_group_is_applied_once_per_pod() {
    let mut node = node_with_fake_runtime().await;
    let data = tempfile::tempdir().unwrap();
    let key = data.path().join("key");
    std::fs::write(&key, "").unwrap();
    let mut spec = spec_with_labels_volume(vec![create_claim(&node, data.path())]);
    spec["securityContext"] = json!({"fsGroup": nix::unistd::getegid().as_raw()});
    node.apply_pod("p", spec.clone());
    node.wait_for_pod("Ready", is_ready).await;
    let mode = || std::fs::metadata(&key).unwrap().permissions().mode() & 0o777;
    assert_eq!(mode() & 0o660, 0o660);
    // Make the file private again, as databases and ssh require for their keys.
    std::fs::set_permissions(&key, std::fs::Permissions::from_mode(0o600)).unwrap();
    change_label_and_wait(&node, "a").await;
    assert_eq!(mode(), 0o600, "the volume is in use");
    node.stop_agent().await;
    node.start_agent();
    change_label_and_wait(&node, "b").await;
    assert_eq!(mode(), 0o600, "the next agent knows");
    // The second pod reaches the same volume through a different path, as happens with a disk.
    std::os::unix::fs::symlink(".", data.path().join("alias")).unwrap();
    create_claim(&node, &data.path().join("alias"));
    spec["securityContext"] = json!({"fsGroup": 4242});
    node.apply_pod("backup", spec);
    node.wait_for_event("AlreadyMountedVolume").await;
    let runs = |pod: &Value| pod["status"]["phase"] == "Running";
    node.wait_for_object("/api/v1/namespaces/ns/pods/backup", "Running", runs).await;
    assert_eq!(mode(), 0o600, "a second pod joins");
    node.stop_agent().await;
}

#[tokio::test]
async fn a_failed_volume_update_does_not_delay_others() {
    let mut node = node_with_fake_runtime().await;
    put_config_map(&node, "1");
    node.apply_pod(
        "p",
        spec_with_labels_volume(vec![json!({"name": "conf", "configMap": {"name": "conf"}})]),
    );
    node.wait_for_pod("Ready", is_ready).await;
    node.api.remove("/api/v1/namespaces/ns/configmaps/conf");
    node.wait_for_event("FailedMount").await;
    change_label_and_wait(&node, "a").await;
    assert_eq!(read_pod_file(&node, "volumes/conf/x"), "1", "it shows what it showed");
    put_config_map(&node, "2");
    wait_for_file_text(&node, "volumes/conf/x", "2").await;
    node.stop_agent().await;
}

#[tokio::test]
async fn a_restarted_agent_updates_volumes_of_host_network_pods() {
    let mut node = node_with_fake_runtime().await;
    put_config_map(&node, "1");
    let mut spec =
        spec_with_labels_volume(vec![json!({"name": "conf", "configMap": {"name": "conf"}})]);
    spec["hostNetwork"] = json!(true);
    node.apply_pod("p", spec);
    node.wait_for_pod("Ready", is_ready).await;
    node.stop_agent().await;
    put_config_map(&node, "2");
    node.start_agent();
    wait_for_file_text(&node, "volumes/conf/x", "2").await;
    put_config_map(&node, "3");
    wait_for_file_text(&node, "volumes/conf/x", "3").await;
    node.stop_agent().await;
}

#[tokio::test]
async fn pods_restart_while_the_api_is_unavailable() {
    if skiff_test_needs::skipped(skiff_test_needs::ROOT) {
        return;
    }
    let mut node = node_with_fake_runtime().await;
    let data = tempfile::tempdir().unwrap();
    let token = json!({"name": "token", "projected": {"sources": [
        {"serviceAccountToken": {"path": "token"}}]}});
    let spec = spec_with_labels_volume(vec![create_claim(&node, data.path()), token]);
    node.apply_pod("p", spec);
    node.wait_for_pod("Ready", is_ready).await;
    let sandbox = node.latest_container(labels::SANDBOX).await;
    let app = node.latest_container("a").await;
    node.api.set_api_server_down(true);
    // Both containers exit, as happens during an upgrade of Docker.
    node.runtime.exit(&app.id, 137);
    node.runtime.exit(&sandbox.id, 137);
    for _ in 0..max_polls() {
        let current = node.latest_container("a").await;
        if current.is_running() && current.id != app.id {
            node.stop_agent().await;
            // Remove the volumes explicitly, because the token's volume is a mounted file system.
            crate::volume::remove(&node.config().pod_dir("uid-p")).await.unwrap();
            return;
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    panic!("it is not started again: {:?}", node.containers().await);
}

/// An adopted pod may have no `hostname` file. Without this file, Docker cannot restart its
/// containers.
#[tokio::test]
async fn adopted_pods_get_a_missing_hostname_file() {
    for (host_network, text) in [(false, "p\n"), (true, "\n")] {
        let mut node = node_with_fake_runtime().await;
        let mut spec = one_container_spec();
        spec["hostNetwork"] = json!(host_network);
        node.apply_pod("p", spec);
        node.wait_for_pod("Ready", is_ready).await;
        node.stop_agent().await;
        std::fs::remove_file(node.config().pod_dir("uid-p").join("hostname")).unwrap();
        node.start_agent();
        wait_for_file_text(&node, "hostname", text).await;
        node.stop_agent().await;
    }
}

#[tokio::test]
async fn changes_to_resolv_conf_are_kept() {
    let mut node = node_with_fake_runtime().await;
    node.apply_pod("p", spec_with_labels_volume(vec![]));
    node.wait_for_pod("Ready", is_ready).await;
    let files: Vec<PathBuf> =
        ["resolv.conf", "etc-hosts"].map(|name| node.config().pod_dir("uid-p").join(name)).into();
    for file in &files {
        assert!(!std::fs::read_to_string(file).unwrap().is_empty());
        std::fs::write(file, "of a VPN").unwrap();
    }
    change_label_and_wait(&node, "a").await;
    node.stop_agent().await;
    node.start_agent();
    change_label_and_wait(&node, "b").await;
    for file in &files {
        assert_eq!(std::fs::read_to_string(file).unwrap(), "of a VPN", "{}", file.display());
    }
    // If the pod gets a new sandbox, the agent generates its files again.
    node.runtime.exit(&node.latest_container(labels::SANDBOX).await.id, 137);
    wait_for_file_text(&node, "resolv.conf", "nameserver").await;
    node.stop_agent().await;
}

#[tokio::test]
async fn only_used_volumes_are_set_up_and_only_until_the_pod_ends() {
    let mut node = node_with_fake_runtime().await;
    let data = tempfile::tempdir().unwrap();
    std::fs::write(data.path().join("kept"), "").unwrap();
    let mut spec = spec_with_labels_volume(vec![
        create_claim(&node, data.path()),
        json!({"name": "tmp", "emptyDir": {}}),
    ]);
    let unused = json!({"name": "unused", "secret": {"secretName": "absent"}});
    spec["volumes"].as_array_mut().unwrap().push(unused);
    spec["restartPolicy"] = json!("Never");
    node.apply_pod("p", spec);
    node.wait_for_phase("Running").await;
    let scratch = node.config().pod_dir("uid-p").join("volumes/tmp");
    assert!(scratch.exists());
    node.runtime.exit(&node.latest_container("a").await.id, 0);
    node.wait_for_container_count(1).await;
    assert!(!scratch.exists() && data.path().join("kept").exists());
    node.stop_agent().await;
}

#[tokio::test]
async fn a_volume_is_mounted_only_on_its_node() {
    let mut node = node_with_fake_runtime().await;
    let data = tempfile::tempdir().unwrap();
    let spec = spec_with_labels_volume(vec![create_claim(&node, data.path())]);
    let mut volume = node.api.get("/api/v1/persistentvolumes/v").unwrap();
    volume["spec"]["nodeAffinity"] = json!({"required": {"nodeSelectorTerms": [
        {"matchExpressions": [{"key": "disk", "operator": "Exists"}]}]}});
    node.api.put("/api/v1/persistentvolumes/v", volume);
    node.apply_pod("p", spec);
    node.wait_for_event("FailedMount").await;
    assert!(node.containers().await.is_empty());
    node.facts.send_modify(|facts| facts.labels = [("disk".into(), "a".into())].into());
    node.wait_for_phase("Running").await;
    node.stop_agent().await;
}
