//! Tests the life cycle of the mesh's DaemonSet, from the first pod that needs the mesh until the
//! last member has left.

use kube::api::{DeleteParams, Patch, PatchParams, PostParams};
use serde_json::{Value, json};
use skiff_api::mesh::{CONDITION, ENABLED, LABEL, NAME, NAMESPACE};
use skiff_client::Api;

use crate::{Cluster, eventually};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_mesh_runs_until_its_last_member_has_left() {
    let mut cluster = Cluster::start().await;
    let [namespaces, pods, accounts, sets] = [
        ("", "namespaces", ""),
        ("", "pods", "default"),
        ("", "serviceaccounts", NAMESPACE),
        ("apps", "daemonsets", NAMESPACE),
    ]
    .map(|(group, plural, namespace)| {
        Api::<Value>::of_resource(cluster.client.clone(), group, "v1", plural, namespace)
    });
    let params = PatchParams::default();
    let label = |value: Option<&str>| Patch::Merge(json!({"metadata": {"labels": {LABEL: value}}}));
    let conditions =
        |conditions: Value| Patch::Merge(json!({"status": {"conditions": conditions}}));
    let is_announced = async || {
        let namespace = namespaces.get(NAMESPACE).await.unwrap();
        skiff_api::meta::annotation(&namespace, "skiff.dev/mesh-running").is_some()
    };
    let pod =
        json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "c", "image": "i"}]}});
    eventually("a pod", || async { pods.create(&PostParams::default(), &pod).await.ok() }).await;

    namespaces.patch("default", &params, &label(Some(ENABLED))).await.unwrap();
    eventually("the DaemonSet", || async { sets.get(NAME).await.ok() }).await;
    let term = json!({"matchFields": [{"key": "metadata.name", "operator": "NotIn", "values": ["stolen"]}]});
    let nodes =
        json!({"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [term]}});
    let barred = json!({"affinity": {"nodeAffinity": nodes}, "nodeSelector": {"a": "b"}, "tolerations": null});
    let barred = Patch::Merge(json!({"spec": {"template": {"spec": barred}}}));
    let first = sets.patch(NAME, &params, &barred).await.unwrap();
    let pod_spec = |set: &Value| set["spec"]["template"]["spec"].clone();
    assert!(is_announced().await);
    accounts.delete(NAME, &DeleteParams::default()).await.unwrap();
    eventually("a new account", || async { accounts.get(NAME).await.ok() }).await;
    let second = eventually("a roll-out, which brings valid tokens", || async {
        sets.get(NAME).await.ok().filter(|set| set["spec"] != first["spec"])
    })
    .await;
    assert_eq!(pod_spec(&second), pod_spec(&first), "the node stays barred");

    cluster.stop_controllers().await;
    let leaving = conditions(json!([{"type": CONDITION, "status": "False"}]));
    pods.patch_status("p", &params, &leaving).await.unwrap();
    namespaces.patch("default", &params, &label(None)).await.unwrap();
    sets.delete(NAME, &DeleteParams::background()).await.unwrap();
    cluster.start_controllers();
    let third =
        eventually("a DaemonSet for the leaving pod", || async { sets.get(NAME).await.ok() }).await;
    assert_eq!(pod_spec(&third), pod_spec(&first), "also in a new DaemonSet");

    pods.patch_status("p", &params, &conditions(json!([]))).await.unwrap();
    eventually("the mesh's end", || async { (!is_announced().await).then_some(()) }).await;
    assert_eq!(sets.get_opt(NAME).await.unwrap(), None);
    cluster.stop().await;
}
