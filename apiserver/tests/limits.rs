//! Tests the store's size quota, and the limits on the number of open watches and traces.

use std::net::Ipv4Addr;

use http::Method;
use serde_json::{Value, json};
use skiff_apiserver::config::Limits;
use skiff_apiserver::user::UserInfo;

use crate::common::{self, Server, configmap, pod};

const MAPS: &str = "/api/v1/namespaces/default/configmaps";
const PODS: &str = "/api/v1/namespaces/default/pods";
const BUDGETS: &str = "/apis/policy/v1/namespaces/default/poddisruptionbudgets";
const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";

/// Restarts the API server on the same store. `change` modifies the default limits.
async fn restart_with_limits(mut api: Server, change: impl FnOnce(&mut Limits)) -> Server {
    let dir = api.server.kubeconfig().parent().unwrap();
    let mut config = skiff_apiserver::Config::new(
        dir,
        (Ipv4Addr::LOCALHOST, 0).into(),
        common::ADVERTISED.into(),
    );
    let pki = api.server.pki().clone();
    change(&mut config.limits);
    api.server.shutdown().await;
    api.server = skiff_apiserver::serve(config, pki, api.store.clone()).await.unwrap();
    api.server.bootstrap().await.unwrap();
    api
}

fn large_configmap(name: &str) -> Value {
    json!({"metadata": {"name": name}, "data": {"k": "v".repeat(600_000)}})
}

fn node_user() -> UserInfo {
    UserInfo::new("system:node:n", ["system:nodes", "system:authenticated"])
}

#[tokio::test]
async fn writes_stop_at_the_quota_and_resume_after_a_deletion() {
    let api = common::start().await;
    api.post(MAPS, large_configmap("a")).await.expect(201);
    let quota = api.store.bytes() - 10_000;
    let api = restart_with_limits(api, |limits| limits.store_bytes = Some(quota)).await;

    let refusal = api.post(MAPS, configmap("b")).await.expect(507);
    assert!(refusal["message"].as_str().unwrap().contains("--store-quota"), "{refusal}");
    let configmap_uri = format!("{MAPS}/a");
    let grow_by = |bytes| json!({"data": {"more": "v".repeat(bytes)}});
    api.patch(&configmap_uri, "merge-patch", grow_by(5_000)).await.expect(507);
    api.patch(&configmap_uri, "merge-patch", grow_by(5)).await.expect(200);
    let metrics = api.get("/metrics").await.expect(200);
    assert!(metrics.as_str().unwrap().contains(&format!("skiff_store_quota_bytes {quota}\n")));

    api.delete(&configmap_uri, Value::Null).await.expect(200);
    api.post(MAPS, configmap("b")).await.expect(201);
}

#[tokio::test]
async fn a_store_beyond_its_reserve_deletes_and_renews_leases() {
    let api = common::start().await;
    for name in ["a", "b"] {
        api.post(MAPS, large_configmap(name)).await.expect(201);
        let mut pod = pod(name);
        pod["spec"]["nodeName"] = json!("n");
        pod["metadata"]["finalizers"] = json!(["example.com/a", "example.com/b"]);
        api.post(PODS, pod).await.expect(201);
    }
    let budget = json!({"metadata": {"name": "b"}, "spec": {"minAvailable": 0, "selector": {}}});
    api.post(BUDGETS, budget).await.expect(201);
    let allow_one_disruption = json!({"status": {
        "observedGeneration": 1, "disruptionsAllowed": 1,
        "currentHealthy": 1, "desiredHealthy": 0, "expectedPods": 1,
    }});
    api.patch(&format!("{BUDGETS}/b/status"), "merge-patch", allow_one_disruption)
        .await
        .expect(200);
    let running = json!({"status": {"phase": "Running"}});
    api.patch(&format!("{PODS}/b/status"), "merge-patch", running).await.expect(200);
    let api = restart_with_limits(api, |limits| limits.store_bytes = Some(1)).await;
    let pod_uri = format!("{PODS}/a");
    let label = json!({"metadata": {"labels": {"x": "y"}}});
    api.patch(&pod_uri, "merge-patch", label).await.expect(507);
    api.patch(&format!("{MAPS}/a"), "merge-patch", json!({"data": {"k": "v".repeat(590_000)}}))
        .await
        .expect(200);

    let eviction =
        json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "b"}});
    api.post(&format!("{PODS}/b/eviction"), eviction).await.expect(201);
    api.delete(&pod_uri, Value::Null).await.expect(200);
    for remaining_finalizers in [json!(["example.com/b"]), json!([])] {
        let patch = json!({"metadata": {"finalizers": remaining_finalizers}});
        api.patch(&format!("{pod_uri}?fieldManager=other"), "merge-patch", patch).await.expect(200);
    }
    api.delete(&pod_uri, json!({"gracePeriodSeconds": 0})).await.expect(200);
    api.get(&pod_uri).await.expect(404);

    let headers = [("content-type", "application/json")];
    let lease = json!({"metadata": {"name": "n"}});
    api.send_as(node_user(), Method::POST, LEASES, &headers, lease.to_string()).await.expect(201);
    let holder = json!({"spec": {"holderIdentity": "another"}});
    api.patch(&format!("{LEASES}/n"), "merge-patch", holder).await.expect(200);
}

#[tokio::test]
async fn watches_are_limited_for_each_user() {
    const WATCH: &str = "/api/v1/services?watch=true";
    let api =
        restart_with_limits(common::start().await, |limits| limits.watches_per_user = 1).await;
    let first = api.watch(WATCH).await;
    for path in [WATCH, "/api/v1/watch/pods"] {
        let refusal = api.get(path).await.expect(429);
        assert!(refusal["message"].as_str().unwrap().contains("\"admin\" has 1 open"), "{refusal}");
    }
    let mut other_watches = Vec::new();
    for user in [
        UserInfo::new("ada", ["system:masters"]),
        node_user(),
        node_user(),
        UserInfo::loopback(),
        UserInfo::loopback(),
    ] {
        other_watches.push(api.watch_by(user, WATCH).await);
    }
    drop(first);
    api.get("/api/v1/nothing?watch=true").await.expect(404);
    api.watch(WATCH).await;
}

#[tokio::test]
async fn a_class_keeps_its_dashboards_open_and_still_gets_traces() {
    const TRACE: &str = "/skiff/trace?kind=Pod&namespace=default&name=web";
    const PICTURE: &str = "/skiff/picture?namespace=default";
    let api = common::start().await;
    api.post(PODS, pod("web")).await.expect(201);
    let rbac = "/apis/rbac.authorization.k8s.io/v1";
    let rule =
        json!({"apiGroups": [""], "resources": ["pods", "events"], "verbs": ["list", "watch"]});
    let role = json!({"metadata": {"name": "student"}, "rules": [rule]});
    api.post(&format!("{rbac}/clusterroles"), role).await.expect(201);
    for (group, role) in [("class", "student"), ("teachers", "cluster-admin")] {
        let binding = json!({
            "metadata": {"name": group},
            "roleRef": {"kind": "ClusterRole", "name": role},
            "subjects": [{"kind": "Group", "name": group}],
        });
        api.post(&format!("{rbac}/clusterrolebindings"), binding).await.expect(201);
    }
    let student = |number| UserInfo::new(&format!("s{number}"), ["class", "system:authenticated"]);
    let mut open_streams = Vec::new();
    for _ in 0..64 {
        open_streams.push(api.watch_by(student(0), PICTURE).await);
    }
    let refusal = api.send_as(student(0), Method::GET, PICTURE, &[], "").await.expect(429);
    assert!(refusal["message"].as_str().unwrap().contains("\"s0\" has too many"), "{refusal}");
    for number in (1..=40).flat_map(|number| [number; 3]) {
        open_streams.push(api.watch_by(student(number), PICTURE).await);
        open_streams.push(api.watch_by(student(number), &format!("{TRACE}&watch=true")).await);
    }
    for _ in 0..65 {
        open_streams.push(api.watch_by(UserInfo::new("teacher", ["teachers"]), PICTURE).await);
    }
    api.send_as(student(0), Method::GET, TRACE, &[], "").await.expect(200);
}

#[tokio::test]
async fn an_overview_reports_each_write_of_its_own_namespace() {
    let api = common::start().await;
    api.post("/api/v1/namespaces", json!({"metadata": {"name": "mine"}})).await.expect(201);
    let account = json!({"metadata": {"name": "default"}});
    api.post("/api/v1/namespaces/mine/serviceaccounts", account).await.expect(201);
    let mut overview = api.watch("/skiff/picture?namespace=mine").await;
    let mut next_ids = async || loop {
        if let Some(items) = overview.next().await.unwrap()["items"].as_object() {
            break items.keys().cloned().collect::<Vec<_>>();
        }
    };
    assert!(next_ids().await.is_empty());
    api.post(PODS, pod("other")).await.expect(201);
    api.post("/api/v1/namespaces/mine/pods", pod("web")).await.expect(201);
    assert_eq!(next_ids().await, ["Pod/mine/web"]);
    // A new label does not change the pod's item in the overview. The item is still sent again,
    // because the dashboard must then reload the object.
    let path = "/api/v1/namespaces/mine/pods/web";
    let label = json!({"metadata": {"labels": {"a": "b"}}});
    api.patch(path, "merge-patch", label).await.expect(200);
    assert_eq!(next_ids().await, ["Pod/mine/web"]);
}
