//! Tests of the limits on a pod's claims: mount options, and the capacity of an account's claim.

use std::path::{Path, PathBuf};

use rustix::fs::{StatVfsMountFlags as Flags, statvfs};
use skiff_api::volume::{LOCAL_PROVISIONER, PROVISIONED_BY};
use skiff_test_needs::{ROOT, skipped};

use super::*;

const CLEANER: &str = "/api/v1/namespaces/ns/pods/cleaner";
const REPLACEMENT: &str = "/api/v1/namespaces/ns/pods/replacement";
/// The agent measures a claim at least twice within this time.
const TWO_MEASUREMENTS: Duration = Duration::from_secs(40);

/// Creates the claim `c` of 1 MiB, whose volume is the directory `path`.
fn put_claim(node: &TestNode<FakeRuntime>, path: &Path, annotations: Value, options: &[&str]) {
    let spec = json!({"local": {"path": path}, "claimRef": {"name": "c", "uid": "c"},
        "capacity": {"storage": "1Mi"}, "mountOptions": options});
    let volume = json!({"kind": "PersistentVolume", "apiVersion": "v1", "spec": spec,
        "metadata": {"name": "v", "annotations": annotations}});
    node.api.put("/api/v1/persistentvolumes/v", volume);
    let claim = json!({"kind": "PersistentVolumeClaim", "apiVersion": "v1",
        "metadata": {"name": "c", "namespace": "ns", "uid": "c"}, "spec": {"volumeName": "v"}});
    node.api.put("/api/v1/namespaces/ns/persistentvolumeclaims/c", claim);
}

fn spec_with_claim(is_read_only: bool) -> Value {
    let mut spec = one_container_spec();
    spec["containers"][0]["volumeMounts"] =
        json!([{"name": "data", "mountPath": "/data", "readOnly": is_read_only}]);
    spec["volumes"] = json!([{"name": "data", "persistentVolumeClaim": {"claimName": "c"}}]);
    spec
}

/// Deletes the pods and stops the agent, so that no mount is left behind.
async fn clean_up(mut node: TestNode<FakeRuntime>, pods: &[&str]) {
    for name in pods {
        node.delete_pod(name).await;
        while node.config().pod_dir(&format!("uid-{name}")).exists() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }
    node.stop_agent().await;
}

/// Runs the pod `p` with a provisioned volume, in a namespace with these labels. Returns the
/// volume's directory, after the agent has had the time to measure it.
async fn run_writer(node: &TestNode<FakeRuntime>, labels: Value) -> PathBuf {
    let metadata = json!({"name": "ns", "labels": labels});
    let namespace = json!({"kind": "Namespace", "apiVersion": "v1", "metadata": metadata});
    node.api.put("/api/v1/namespaces/ns", namespace);
    let path = node.config().data_dir.join("volumes/v");
    put_claim(node, &path, json!({PROVISIONED_BY: LOCAL_PROVISIONER}), &[]);
    node.apply_pod("p", spec_with_claim(false));
    node.wait_for_phase("Running").await;
    tokio::time::sleep(TWO_MEASUREMENTS).await;
    path
}

#[tokio::test(start_paused = true)]
async fn an_accounts_pod_is_evicted_only_while_its_full_claim_grows() {
    let node = node_with_fake_runtime().await;
    let path = run_writer(&node, json!({skiff_api::account::LABEL: "ns"})).await;
    std::fs::write(path.join("output"), vec![1; 2 << 20]).unwrap();
    tokio::time::sleep(TWO_MEASUREMENTS).await;
    let pod = node.wait_for_phase("Failed").await;
    assert_eq!(pod["status"]["reason"], "Evicted");
    let message = pod["status"]["message"].as_str().unwrap();
    assert!(message.starts_with("The claim \"c\" is larger than its capacity"), "{message}");
    assert!(path.join("output").exists());

    node.apply_pod("cleaner", spec_with_claim(false));
    node.wait_for_event("ClaimFull").await;
    tokio::time::sleep(TWO_MEASUREMENTS).await;
    assert_eq!(node.api.get(CLEANER).unwrap()["status"]["phase"], "Running");

    // The claim may grow again after it was expanded.
    let mut volume = node.api.get("/api/v1/persistentvolumes/v").unwrap();
    volume["spec"]["capacity"]["storage"] = json!("1Gi");
    node.api.put("/api/v1/persistentvolumes/v", volume);
    std::fs::write(path.join("more"), vec![1; 1 << 20]).unwrap();
    tokio::time::sleep(TWO_MEASUREMENTS).await;
    assert_eq!(node.api.get(CLEANER).unwrap()["status"]["phase"], "Running");
    clean_up(node, &["p", "cleaner"]).await;
}

#[tokio::test(start_paused = true)]
async fn a_deployments_new_pod_waits_until_the_full_claim_is_cleaned_up() {
    let node = node_with_fake_runtime().await;
    let path = run_writer(&node, json!({skiff_api::account::LABEL: "ns"})).await;
    std::fs::write(path.join("output"), vec![1; 2 << 20]).unwrap();
    tokio::time::sleep(TWO_MEASUREMENTS).await;
    node.wait_for_phase("Failed").await;

    let owner = json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "web", "uid": "web",
        "controller": true});
    let metadata = json!({"name": "replacement", "namespace": "ns", "uid": "uid-replacement",
        "generation": 1, "ownerReferences": [owner]});
    let mut spec = spec_with_claim(false);
    spec["nodeName"] = json!("n1");
    let pod = json!({"kind": "Pod", "apiVersion": "v1", "metadata": metadata, "spec": spec});
    node.api.put(REPLACEMENT, pod);
    let is_refused = |_: &Value| {
        let events = Value::from(node.api.objects_with_path_containing("/events"));
        events.to_string().contains("so no Deployment")
    };
    let waiting = node.wait_for_object(REPLACEMENT, "the refusal", is_refused).await;
    assert_ne!(waiting["status"]["phase"], "Running");

    std::fs::remove_file(path.join("output")).unwrap();
    node.wait_for_object(REPLACEMENT, "the start", |pod| pod["status"]["phase"] == "Running").await;
    clean_up(node, &["p", "replacement"]).await;
}

#[tokio::test(start_paused = true)]
async fn an_administrators_pod_may_fill_its_claim() {
    let node = node_with_fake_runtime().await;
    let path = run_writer(&node, json!({})).await;
    std::fs::write(path.join("output"), vec![1; 2 << 20]).unwrap();
    tokio::time::sleep(TWO_MEASUREMENTS).await;
    assert_eq!(node.api.get(POD).unwrap()["status"]["phase"], "Running");
    clean_up(node, &["p"]).await;
}

#[tokio::test]
async fn the_mount_options_of_a_directory_reach_the_container() {
    if skipped(ROOT) {
        return;
    }
    // Each case has the mount options, and whether the container asks for a read-only mount. Then
    // come the flags of the mount's source, and whether Docker must make the mount read-only.
    let cases: [(&[&str], _, _, _); 4] = [
        (&["ro"], false, Flags::RDONLY, true),
        (&["discard"], false, Flags::empty(), false),
        (&["noexec"], false, Flags::NOEXEC, false),
        (&["noexec"], true, Flags::NOEXEC | Flags::RDONLY, false),
    ];
    for (options, is_read_only, expected_flags, docker_protects) in cases {
        let node = node_with_fake_runtime().await;
        let data = tempfile::tempdir().unwrap();
        let flags_of =
            |path: &Path| statvfs(path).unwrap().f_flag & (Flags::NOEXEC | Flags::RDONLY);
        let flags_of_host = flags_of(data.path());
        put_claim(&node, data.path(), json!({}), options);
        node.apply_pod("p", spec_with_claim(is_read_only));
        node.wait_for_phase("Running").await;

        let mounts = node.runtime.spec(&node.latest_container("a").await.id).unwrap().mounts;
        let mount = mounts.iter().find(|mount| mount.target == "/data").unwrap();
        assert_eq!(
            flags_of(Path::new(&mount.source)),
            flags_of_host | expected_flags,
            "{options:?}"
        );
        assert_eq!(mount.read_only, docker_protects, "{options:?}");
        assert_eq!(flags_of(data.path()), flags_of_host, "the host's directory is unchanged");
        // The agent knows by this link that the volume is in use.
        let marker = node.config().pod_dir("uid-p").join("set-up/data");
        assert_eq!(marker.read_link().unwrap(), data.path(), "{options:?}");
        clean_up(node, &["p"]).await;
    }
}

#[tokio::test]
async fn a_directory_with_an_unknown_mount_option_is_not_mounted() {
    let node = node_with_fake_runtime().await;
    let data = tempfile::tempdir().unwrap();
    put_claim(&node, data.path(), json!({}), &["umask=077"]);
    node.apply_pod("p", spec_with_claim(false));
    node.wait_for_event("FailedMount").await;
    let events = Value::from(node.api.objects_with_path_containing("/events")).to_string();
    assert!(events.contains("umask=077"), "{events}");
    clean_up(node, &["p"]).await;
}
