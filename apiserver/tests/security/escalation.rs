//! Tests that users and nodes cannot escalate their privileges by writing objects.

use serde_json::{Value, json};
use skiff_apiserver::user::UserInfo;

use super::{DEFAULT_NAMESPACE, node_user, send_yaml_as};
use crate::common::{self, Server};

const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1";

/// Allows the user `jane` to use `verb` on all resources, and returns that user.
async fn grant_verb_to_jane(server: &Server, verb: &str) -> UserInfo {
    let rules = json!([{"apiGroups": ["*"], "resources": ["*"], "verbs": [verb]}]);
    let role = json!({"metadata": {"name": verb}, "rules": rules});
    server.post(&format!("{RBAC}/clusterroles"), role).await.expect(201);
    server
        .post(&format!("{RBAC}/clusterrolebindings"), role_binding(verb, "jane"))
        .await
        .expect(201);
    UserInfo::new("jane", [])
}

fn role_binding(role: &str, user: &str) -> Value {
    json!({
        "metadata": {"name": role},
        "roleRef": {"kind": "ClusterRole", "name": role},
        "subjects": [{"kind": "User", "name": user}],
    })
}

#[tokio::test]
async fn a_namespace_has_no_namespaces() {
    let server = common::start().await;
    let bindings = format!("{RBAC}/namespaces/default/rolebindings");
    server.post(&bindings, role_binding("cluster-admin", "jane")).await.expect(201);
    for method in ["GET", "POST", "PATCH", "DELETE"] {
        for path in ["", "/default", "/kube-node-lease", "/kube-node-lease/status"] {
            let uri = format!("{DEFAULT_NAMESPACE}/namespaces{path}");
            send_yaml_as(&server, &UserInfo::new("jane", []), method, &uri, "{}").await.expect(404);
        }
    }
}

#[tokio::test]
async fn only_owners_and_finalizers_change_without_the_granted_permissions() {
    let server = common::start().await;
    let jane = grant_verb_to_jane(&server, "patch").await;
    let bindings = format!("{RBAC}/namespaces/default/rolebindings");
    server.post(&bindings, role_binding("cluster-admin", "ann")).await.expect(201);
    for collection in
        [bindings, format!("{RBAC}/clusterrolebindings"), format!("{RBAC}/clusterroles")]
    {
        let uri = format!("{collection}/cluster-admin");
        let label = "metadata: {labels: {rbac.authorization.k8s.io/aggregate-to-view: 'true'}}";
        let refusal =
            send_yaml_as(&server, &jane, "PATCH", &uri, label).await.expect(403).to_string();
        assert!(refusal.contains("attempting to grant RBAC permissions"), "{refusal}");
        let owner = "metadata: {ownerReferences: [{apiVersion: v1, kind: Node, name: a, uid: a}]}";
        send_yaml_as(&server, &jane, "PATCH", &uri, owner).await.expect(200);
        server.delete(&uri, json!({"propagationPolicy": "Foreground"})).await;
        send_yaml_as(&server, &jane, "PATCH", &uri, "metadata: {finalizers: null}")
            .await
            .expect(200);
        server.get(&uri).await.expect(404);
    }
    let view = format!("{RBAC}/clusterroles/view");
    send_yaml_as(&server, &jane, "PATCH", &view, "{aggregationRule: null, rules: []}")
        .await
        .expect(403);
}

#[tokio::test]
async fn a_put_creates_only_with_the_permission_to_create() {
    let server = common::start().await;
    let lease = "/apis/coordination.k8s.io/v1/namespaces/default/leases/new";
    for (verb, code) in [("update", 403), ("create", 201)] {
        let jane = grant_verb_to_jane(&server, verb).await;
        send_yaml_as(&server, &jane, "PUT", lease, "metadata: {name: new}").await.expect(code);
    }
}

#[tokio::test]
async fn a_node_cannot_attract_pods_that_were_kept_off_it() {
    let server = common::start().await;
    let n1 = node_user("n1");
    for name in ["n1", "n2"] {
        server.post("/api/v1/nodes", json!({"metadata": {"name": name}})).await.expect(201);
    }
    for (label, code) in [
        ("skiff.dev/gateway: 'true'", 403),
        ("skiff.dev/gateway: 'false'", 200),
        ("skiff.dev/gateway: null", 403),
        ("skiff.dev/hollow: 'true'", 200),
        ("skiff.dev/hollow: null", 403),
        ("kubernetes.io/hostname: n1", 200),
        ("kubernetes.io/hostname: n2", 403),
        ("kubernetes.io/hostname: absent", 403),
    ] {
        for uri in ["/api/v1/nodes/n1", "/api/v1/nodes/n1/status"] {
            let patch = format!("metadata: {{labels: {{{label}}}}}");
            assert_eq!(
                send_yaml_as(&server, &n1, "PATCH", uri, &patch).await.code,
                code,
                "{uri} {label}"
            );
        }
    }
    for (spec, code) in
        [("unschedulable: true", 200), ("unschedulable: null", 403), ("taints: []", 403)]
    {
        let patch = format!("spec: {{{spec}}}");
        send_yaml_as(&server, &n1, "PATCH", "/api/v1/nodes/n1", &patch).await.expect(code);
    }

    let create_mirror_pod = async |name: &str| {
        let pod = format!(
            "{{metadata: {{name: m, labels: {{app.kubernetes.io/name: {name}}},
                          annotations: {{kubernetes.io/config.mirror: x}}}},
              spec: {{nodeName: n1, containers: [{{name: c, image: i}}]}}}}"
        );
        send_yaml_as(&server, &n1, "POST", "/api/v1/namespaces/kube-system/pods", &pod).await
    };
    create_mirror_pod("skiff-gateway").await.expect(403);
    create_mirror_pod("skiff-mesh").await.expect(403);
    let owner = &create_mirror_pod("web").await.expect(201)["metadata"]["ownerReferences"][0];
    assert!(owner["name"] == "n1" && owner["controller"] == true, "{owner}");
    for (uid, code) in [(json!("of-a-replica-set"), 403), (owner["uid"].clone(), 201)] {
        let mut pod = common::pod("owned");
        pod["spec"]["nodeName"] = json!("n1");
        pod["metadata"]["annotations"] = json!({"kubernetes.io/config.mirror": "x"});
        pod["metadata"]["ownerReferences"] = json!([owner]);
        pod["metadata"]["ownerReferences"][0]["uid"] = uid;
        let pods = "/api/v1/namespaces/kube-system/pods";
        send_yaml_as(&server, &n1, "POST", pods, &pod.to_string()).await.expect(code);
    }
}

#[tokio::test]
async fn only_the_control_plane_and_administrators_set_a_pod_range() {
    let server = common::start().await;
    let n1 = node_user("n1");
    let uri = "/api/v1/nodes/n1";
    let node = "{metadata: {name: n1}, spec: {podCIDRs: [10.9.0.0/24, 'fd09::/64']}}";
    send_yaml_as(&server, &n1, "POST", "/api/v1/nodes", node).await.expect(403);
    send_yaml_as(&server, &n1, "POST", "/api/v1/nodes", "metadata: {name: n1}").await.expect(201);
    for patch in ["spec: {podCIDR: 10.9.0.0/24}", "spec: {podCIDRs: [10.9.0.0/24]}"] {
        send_yaml_as(&server, &n1, "PATCH", uri, patch).await.expect(403);
    }
    // The first pod range is rejected, because it contains the master's address.
    for (range, code) in [("192.0.0.0/4", 422), ("10.9.0.0/24", 200)] {
        server.patch(uri, "merge-patch", json!({"spec": {"podCIDR": range}})).await.expect(code);
    }
    send_yaml_as(&server, &n1, "PATCH", uri, "metadata: {labels: {a: b}}").await.expect(200);
}
