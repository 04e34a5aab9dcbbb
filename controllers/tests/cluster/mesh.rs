//! Tests the life cycle of the mesh's DaemonSet, from the first pod that needs the mesh until the
//! last member has left. Also tests that no access policy is ignored unnoticed.

use kube::api::{DeleteParams, Patch, PatchParams, PostParams};
use serde_json::{Value, json};
use skiff_api::mesh::policy::{PolicyKind, enforcement_reason, status_condition};
use skiff_api::mesh::{
    CONDITION, DISABLED, ENABLED, ENFORCED, ISTIO_LABEL, LABEL, NAME, NAMESPACE, TRANSLATES_ISTIO,
};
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_traffic_policy_is_enforced_or_refused_or_reported() {
    let spec = json!({"targetRefs": [{"kind": "Service", "name": "db"}], "mutualTLS": "Strict"});
    follow_policy(PolicyKind::TrafficPolicy, spec, LABEL).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_policy_of_istio_is_enforced_or_refused_or_reported() {
    let spec = json!({"targetRefs": [{"kind": "Service", "name": "db"}]});
    follow_policy(PolicyKind::AuthorizationPolicy, spec, "istio-injection").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_policy_is_reported_while_another_controller_serves_its_ingress() {
    let mut cluster = Cluster::start().await;
    let kind = PolicyKind::TrafficPolicy;
    let [definitions, classes, ingresses, policies] = [
        ("apiextensions.k8s.io", "v1", "customresourcedefinitions", ""),
        ("networking.k8s.io", "v1", "ingressclasses", ""),
        ("networking.k8s.io", "v1", "ingresses", "default"),
        (kind.group(), "v1alpha1", kind.plural(), "default"),
    ]
    .map(|(group, version, plural, namespace)| {
        Api::<Value>::of_resource(cluster.client.clone(), group, version, plural, namespace)
    });
    let params = PostParams::default();
    let wait_for_reason = async |expected: Option<&str>| {
        eventually("the policy's reason", || async {
            let policy = policies.get("p").await.unwrap();
            (enforcement_reason(&policy) == expected).then_some(policy)
        })
        .await
    };

    definitions.create(&params, &definition(kind)).await.unwrap();
    let spec = json!({"ingressClassName": "nginx", "rules": [{"host": "a.test"}]});
    ingresses.create(&params, &json!({"metadata": {"name": "web"}, "spec": spec})).await.unwrap();
    let policy = json!({
        "apiVersion": format!("{}/v1alpha1", kind.group()), "kind": "TrafficPolicy",
        "metadata": {"name": "p"},
        "spec": {"targetRefs": [{"kind": "Ingress", "name": "web"}], "allow": ["192.0.2.0/24"]},
    });
    eventually("the policy", || async { policies.create(&params, &policy).await.ok() }).await;

    let class = json!({"metadata": {"name": "nginx"}, "spec": {"controller": "example.com/other"}});
    classes.create(&params, &class).await.unwrap();
    let reported = wait_for_reason(Some("NotServed")).await;
    assert_eq!(status_condition(&reported, "Accepted").unwrap()["status"], "False");

    cluster.change_leader().await;
    classes.delete("nginx", &DeleteParams::default()).await.unwrap();
    assert_eq!(status_condition(&wait_for_reason(None).await, "Accepted"), None);
    cluster.stop().await;
}

/// Follows a policy for the Service `db`, while its pod joins the mesh through the namespace's label
/// `key`, and then tries each way to leave.
async fn follow_policy(kind: PolicyKind, spec: Value, key: &str) {
    let cluster = Cluster::start().await;
    let api = |group, version, plural, namespace| {
        Api::<Value>::of_resource(cluster.client.clone(), group, version, plural, namespace)
    };
    let [pods, services, events] =
        ["pods", "services", "events"].map(|plural| api("", "v1", plural, "default"));
    let namespaces = api("", "v1", "namespaces", "");
    let policies = api(kind.group(), kind.versions()[0], kind.plural(), "default");
    let create =
        async |api: &Api<Value>, object: &Value| api.create(&PostParams::default(), object).await;
    let patch = async |api: &Api<Value>, name: &str, patch: Value| {
        api.patch(name, &PatchParams::default(), &Patch::Merge(patch)).await
    };
    let label = async |api: &Api<Value>, name: &str, labels: Value| {
        patch(api, name, json!({"metadata": {"labels": labels}})).await
    };
    let pod = |name: &str, app: &str| {
        let spec = json!({"containers": [{"name": "c", "image": "i"}]});
        json!({"metadata": {"name": name, "labels": {"app": app}}, "spec": spec})
    };
    let wait_for_status = async |expected: &str| {
        eventually(expected, || async {
            let policy = policies.get("p").await.unwrap();
            (status_condition(&policy, ENFORCED)?["status"] == expected).then_some(policy)
        })
        .await
    };

    let definitions = api("apiextensions.k8s.io", "v1", "customresourcedefinitions", "");
    create(&definitions, &definition(kind)).await.unwrap();
    eventually("the kind", || async { policies.list(&Default::default()).await.ok() }).await;
    eventually("Istio's labels", || async {
        let namespace = namespaces.get(NAMESPACE).await.unwrap();
        let translates = skiff_api::meta::annotation(&namespace, TRANSLATES_ISTIO).is_some();
        (translates == kind.istio_definition().is_some()).then_some(())
    })
    .await;
    eventually("a pod", || async { create(&pods, &pod("db", "db")).await.ok() }).await;
    create(&pods, &pod("web", "web")).await.unwrap();
    let service = json!({"selector": {"app": "db"}, "ports": [{"port": 80}]});
    create(&services, &json!({"metadata": {"name": "db"}, "spec": service})).await.unwrap();

    let api_version = format!("{}/{}", kind.group(), kind.versions()[0]);
    let policy = json!({
        "apiVersion": api_version, "kind": format!("{kind:?}"), "metadata": {"name": "p"}, "spec": spec,
    });
    assert_refused(create(&policies, &policy).await, "run `skiffctl mesh enable default`");
    label(&namespaces, "default", json!({key: ENABLED})).await.unwrap();
    create(&policies, &policy).await.unwrap();
    wait_for_status("True").await;
    let sets = api("apps", "v1", "daemonsets", NAMESPACE);
    eventually("the proxies", || async { sets.get(NAME).await.ok() }).await;

    // A pod that runs without having joined is reported, and the policy still guards its labels.
    let report = async |status: Value| {
        let patch = Patch::Merge(json!({"status": status}));
        pods.patch_status("db", &PatchParams::default(), &patch).await.unwrap();
    };
    report(json!({"podIP": "10.244.0.2", "podIPs": [{"ip": "10.244.0.2"}]})).await;
    assert_eq!(enforcement_reason(&wait_for_status("False").await), Some("UnprotectedPod"));
    assert_refused(label(&pods, "db", json!({LABEL: DISABLED})).await, "kept out of the mesh");
    report(json!({"conditions": [{"type": CONDITION, "status": "True"}]})).await;
    wait_for_status("True").await;

    if kind.istio_definition().is_some() {
        let exempt = json!({"metadata": {"annotations": {"sidecar.istio.io/inject": "false"}}});
        assert_refused(patch(&pods, "db", exempt).await, "kept out of the mesh");
    }
    assert_refused(label(&namespaces, "default", json!({key: null})).await, "would leave the mesh");

    // With its own label, the pod no longer needs the label of its namespace.
    label(&pods, "db", json!({LABEL: ENABLED})).await.unwrap();
    label(&namespaces, "default", json!({key: null})).await.unwrap();
    assert_refused(create(&pods, &pod("second", "db")).await, "pod second is not in the mesh");
    let other_pods = json!({"spec": {"selector": {"app": "web"}}});
    assert_refused(patch(&services, "db", other_pods).await, "pod web is not in the mesh");
    create(&pods, &pod("unprotected", "web")).await.unwrap();

    // An enforced policy keeps its pods in the mesh even if their namespace has opted out.
    label(&namespaces, "default", json!({LABEL: DISABLED})).await.unwrap();
    assert_refused(label(&pods, "db", json!({LABEL: null})).await, "pod db is not in the mesh");

    label(&namespaces, "default", json!({LABEL: ENABLED})).await.unwrap();
    label(&pods, "db", json!({LABEL: null})).await.unwrap();
    label(&namespaces, "default", json!({LABEL: DISABLED})).await.unwrap();
    let reported = wait_for_status("False").await;
    let is_accepted_false = status_condition(&reported, "Accepted")
        .is_some_and(|accepted| accepted["status"] == "False");
    assert_eq!(is_accepted_false, kind == PolicyKind::TrafficPolicy);
    eventually("the Event", || async {
        let all = events.list(&Default::default()).await.unwrap();
        all.into_iter().find(|event| event["reason"] == "NotInMesh")
    })
    .await;

    // A policy that is reported as not enforced blocks neither its pods nor its own metadata.
    label(&namespaces, "default", json!({LABEL: null})).await.unwrap();
    create(&pods, &pod("second", "db")).await.unwrap();
    label(&policies, "p", json!({"a": "b"})).await.unwrap();
    label(&namespaces, "default", json!({key: ENABLED})).await.unwrap();
    assert_eq!(status_condition(&wait_for_status("True").await, "Accepted"), None);
    cluster.stop().await;
}

/// Returns a CRD that accepts any object of this kind.
fn definition(kind: PolicyKind) -> Value {
    let schema = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true});
    let version = json!({
        "name": kind.versions()[0], "served": true, "storage": true,
        "schema": {"openAPIV3Schema": schema}, "subresources": {"status": {}},
    });
    let labels = kind.istio_definition().map(|_| json!({ISTIO_LABEL.0: ISTIO_LABEL.1}));
    let names = json!({"kind": format!("{kind:?}"), "plural": kind.plural()});
    json!({
        "metadata": {"name": format!("{}.{}", kind.plural(), kind.group()), "labels": labels},
        "spec": {"group": kind.group(), "scope": "Namespaced", "names": names, "versions": [version]},
    })
}

#[track_caller]
fn assert_refused(result: kube::Result<Value>, cause: &str) {
    let error = result.unwrap_err().to_string();
    assert!(error.contains(cause), "{error}");
}
