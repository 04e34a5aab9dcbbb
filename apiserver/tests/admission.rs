//! Tests admission as a client sees it: ResourceQuotas, Pod Security levels, RuntimeClasses and
//! LimitRanges.

use crate::common::{Server, pod, start};
use http::Method;
use serde_json::{Value, json};

const PODS: &str = "/api/v1/namespaces/default/pods";
const QUOTAS: &str = "/api/v1/namespaces/default/resourcequotas";
const SERVICES: &str = "/api/v1/namespaces/default/services";

async fn create_quota(server: &Server, name: &str, spec: Value) {
    let quota = json!({ "metadata": { "name": name }, "spec": spec });
    server.post(QUOTAS, quota).await.expect(201);
}

/// Returns `status.used` of the ResourceQuota `name`.
async fn quota_usage(server: &Server, name: &str) -> Value {
    server.get(&format!("{QUOTAS}/{name}")).await.expect(200)["status"]["used"].clone()
}

fn pod_requesting_cpu(name: &str, cpu: &str) -> Value {
    let mut pod = pod(name);
    pod["spec"]["containers"][0]["resources"] = json!({ "requests": { "cpu": cpu } });
    pod
}

fn service_with_two_ports(name: &str, service_type: &str) -> Value {
    let ports = json!([{ "name": "a", "port": 1 }, { "name": "b", "port": 2 }]);
    json!({ "metadata": { "name": name }, "spec": { "type": service_type, "ports": ports } })
}

#[tokio::test]
async fn admission_leaves_no_nulls_in_a_pod() {
    let server = start().await;
    let limits = json!([{ "type": "Container", "default": { "cpu": "1" } }]);
    let range = json!({ "metadata": { "name": "r" }, "spec": { "limits": limits } });
    server.post("/api/v1/namespaces/default/limitranges", range).await.expect(201);
    let created = server.post(PODS, pod("p")).await.expect(201);
    assert_eq!(created["spec"]["containers"][0]["resources"]["limits"]["cpu"], "1");
    assert!(!created["spec"].to_string().contains("null"), "{}", created["spec"]);
}

#[tokio::test]
async fn concurrent_creations_do_not_exceed_a_quota() {
    let server = start().await;
    create_quota(&server, "q", json!({ "hard": { "pods": "5", "requests.cpu": "10" } })).await;
    let pods: Vec<Value> =
        (0..40).map(|number| pod_requesting_cpu(&format!("p{number}"), "1")).collect();
    let answers =
        futures::future::join_all(pods.iter().map(|pod| server.post(PODS, pod.clone()))).await;
    let created = answers.iter().filter(|answer| answer.code == 201).count();
    assert_eq!(created, 5);
    for refused in answers.iter().filter(|answer| answer.code != 201) {
        assert_eq!(refused.code, 403, "{}", refused.body);
        let message = refused.body["message"].as_str().unwrap();
        let expected_suffix =
            "is forbidden: exceeded quota: q, requested: pods=1, used: pods=5, limited: pods=5";
        assert!(message.ends_with(expected_suffix), "{message}");
    }
    assert_eq!(quota_usage(&server, "q").await, json!({ "pods": "5", "requests.cpu": "5" }));
}

#[tokio::test]
async fn dry_runs_check_quota_and_use_none() {
    let server = start().await;
    create_quota(&server, "q", json!({ "hard": { "pods": "1" } })).await;
    let dry_run_uri = format!("{PODS}?dryRun=All");
    for _ in 0..3 {
        server.post(&dry_run_uri, pod("p")).await.expect(201);
    }
    assert_eq!(quota_usage(&server, "q").await, Value::Null);
    server.post(PODS, pod("p")).await.expect(201);
    server.post(&dry_run_uri, pod("other")).await.expect(403);
    assert_eq!(quota_usage(&server, "q").await, json!({ "pods": "1" }));
}

#[tokio::test]
async fn failed_writes_use_no_quota() {
    let server = start().await;
    create_quota(&server, "q", json!({ "hard": { "pods": "9", "cpu": "1" } })).await;
    let without_cpu_request = server.post(PODS, pod("p")).await.expect(403);
    assert_eq!(
        without_cpu_request["message"],
        "pods \"p\" is forbidden: failed quota: q: must specify cpu for: c"
    );
    server.post(PODS, pod_requesting_cpu("p", "600m")).await.expect(201);
    server.post(PODS, pod_requesting_cpu("p", "300m")).await.expect(409);
    let over_quota = server.post(PODS, pod_requesting_cpu("q", "600m")).await.expect(403);
    assert_eq!(
        over_quota["message"],
        "pods \"q\" is forbidden: exceeded quota: q, requested: cpu=600m, used: cpu=600m, \
         limited: cpu=1"
    );
    assert_eq!(quota_usage(&server, "q").await, json!({ "pods": "1", "cpu": "600m" }));
    // The quota that a deleted pod used is available at once, before the quota controller has
    // counted the pods again.
    server.delete(&format!("{PODS}/p?gracePeriodSeconds=0"), Value::Null).await.expect(200);
    server.post(PODS, pod_requesting_cpu("q", "600m")).await.expect(201);
    assert_eq!(quota_usage(&server, "q").await, json!({ "pods": "1", "cpu": "600m" }));
}

#[tokio::test]
async fn updates_use_quota_for_additional_usage() {
    let server = start().await;
    create_quota(&server, "q", json!({ "hard": { "services": "9", "services.nodeports": "3" } }))
        .await;
    server.post(SERVICES, service_with_two_ports("a", "NodePort")).await.expect(201);
    server.post(SERVICES, service_with_two_ports("b", "ClusterIP")).await.expect(201);
    let service_uri = format!("{SERVICES}/b");
    let to_node_port = json!({ "spec": { "type": "NodePort" } });
    let refused = server.patch(&service_uri, "merge-patch", to_node_port.clone()).await.expect(403);
    assert_eq!(
        refused["message"],
        "services \"b\" is forbidden: exceeded quota: q, requested: services.nodeports=2, used: \
         services.nodeports=2, limited: services.nodeports=3"
    );
    let larger_quota = json!({ "spec": { "hard": { "services.nodeports": "4" } } });
    server.patch(&format!("{QUOTAS}/q"), "merge-patch", larger_quota).await.expect(200);
    server.patch(&service_uri, "merge-patch", to_node_port).await.expect(200);
    let label = json!({ "metadata": { "labels": { "a": "b" } } });
    server.patch(&service_uri, "merge-patch", label).await.expect(200);
    // The third Service is `kubernetes`, which the API server creates itself.
    assert_eq!(
        quota_usage(&server, "q").await,
        json!({ "services": "3", "services.nodeports": "4" })
    );
}

#[tokio::test]
async fn quotas_with_scopes_and_object_counts() {
    let server = start().await;
    let scoped = json!({ "hard": { "pods": "0" }, "scopes": ["BestEffort"] });
    create_quota(&server, "best-effort", scoped).await;
    let counts = json!({ "hard": { "count/deployments.apps": "1", "configmaps": "1" } });
    create_quota(&server, "counts", counts).await;
    server.post(PODS, pod("p")).await.expect(403);
    server.post(PODS, pod_requesting_cpu("p", "1m")).await.expect(201);
    create_quota(&server, "jobs", json!({ "hard": { "pods": "0" }, "scopes": ["Terminating"] }))
        .await;
    let deadline = json!({ "spec": { "activeDeadlineSeconds": 9 } });
    server.patch(&format!("{PODS}/p"), "merge-patch", deadline).await.expect(403);
    let deployments = "/apis/apps/v1/namespaces/default/deployments";
    server.post(deployments, crate::common::deployment("a")).await.expect(201);
    let refused = server.post(deployments, crate::common::deployment("b")).await.expect(403);
    assert_eq!(
        refused["message"],
        "deployments.apps \"b\" is forbidden: exceeded quota: counts, requested: \
         count/deployments.apps=1, used: count/deployments.apps=1, limited: \
         count/deployments.apps=1"
    );
    let maps = "/api/v1/namespaces/default/configmaps";
    server.post(maps, crate::common::configmap("a")).await.expect(201);
    server.post(maps, crate::common::configmap("b")).await.expect(403);
}

#[tokio::test]
async fn pod_security_refuses_and_warns_with_reasons() {
    let server = start().await;
    let labels = |labels: Value| json!({ "metadata": { "labels": labels } });
    let namespace = "/api/v1/namespaces/default";
    let patch_namespace = |change: Value| server.patch(namespace, "merge-patch", change);

    let warned = labels(json!({ "pod-security.kubernetes.io/warn": "restricted" }));
    patch_namespace(warned).await.expect(200);
    let answer = server.post(PODS, pod("p")).await;
    let [warning] = &answer.warnings()[..] else { panic!("{:?}", answer.warnings()) };
    assert!(
        warning.starts_with("299 - \"would violate PodSecurity \\\"restricted:latest\\\": allowPrivilegeEscalation != false (container \\\"c\\\" must set"),
        "{warning}"
    );
    answer.expect(201);
    let deployments = "/apis/apps/v1/namespaces/default/deployments";
    let answer = server.post(deployments, crate::common::deployment("d")).await;
    assert!(answer.warnings()[0].contains("would violate PodSecurity"));
    answer.expect(201);

    let enforced = labels(json!({
        "pod-security.kubernetes.io/enforce": "baseline",
        "pod-security.kubernetes.io/enforce-version": "v1.30",
    }));
    let answer = patch_namespace(enforced).await;
    assert_eq!(
        answer.warnings(),
        Vec::<String>::new(),
        "the existing pod meets the baseline level"
    );
    answer.expect(200);
    let mut bad = pod("bad");
    bad["spec"]["hostNetwork"] = json!(true);
    let refused = server.post(PODS, bad.clone()).await;
    assert_eq!(
        refused.warnings(),
        Vec::<String>::new(),
        "a rejected request should get no additional warning"
    );
    let body = refused.expect(403);
    assert_eq!(
        body["message"],
        "pods \"bad\" is forbidden: violates PodSecurity \"baseline:v1.30\": host namespaces \
         (hostNetwork=true)"
    );
    let mut workload = crate::common::deployment("e");
    workload["spec"]["template"]["spec"]["hostNetwork"] = json!(true);
    server.post(deployments, workload).await.expect(201);

    let stricter = labels(json!({ "pod-security.kubernetes.io/enforce": "restricted" }));
    let answer = patch_namespace(stricter).await;
    assert_eq!(
        answer.warnings(),
        [
            "299 - \"existing pods in namespace \\\"default\\\" violate the new PodSecurity \
             enforce level \\\"restricted:v1.30\\\"\"",
            "299 - \"p: allowPrivilegeEscalation != false, unrestricted capabilities, \
             runAsNonRoot != true, seccompProfile\"",
        ]
    );
    answer.expect(200);
    // Existing pods are kept. An update of such a pod is allowed if it does not affect the pod's
    // security.
    let label = json!({ "metadata": { "labels": { "x": "y" } } });
    server.patch(&format!("{PODS}/p"), "merge-patch", label).await.expect(200);
    let image = json!({ "spec": { "containers": [{ "name": "c", "image": "other" }] } });
    server.patch(&format!("{PODS}/p"), "strategic-merge-patch", image).await.expect(403);

    let invalid_level = labels(json!({ "pod-security.kubernetes.io/audit": "sometimes" }));
    let refused = patch_namespace(invalid_level).await.expect(422);
    assert_eq!(
        refused["message"],
        "Namespace \"default\" is invalid: metadata.labels[pod-security.kubernetes.io/audit]: \
         Invalid value: \"sometimes\": must be one of privileged, baseline, restricted"
    );
}

#[tokio::test]
async fn runtime_classes_add_overhead_and_scheduling() {
    let server = start().await;
    let class = json!({
        "metadata": { "name": "heavy" },
        "handler": "runc",
        "overhead": { "podFixed": { "memory": "64Mi" } },
        "scheduling": {
            "nodeSelector": { "runtime": "heavy" },
            "tolerations": [{ "key": "heavy", "operator": "Exists" }],
        },
    });
    server.post("/apis/node.k8s.io/v1/runtimeclasses", class).await.expect(201);
    let pod_with_class = |name: &str, spec_overrides: Value| {
        let mut pod = pod(name);
        pod["spec"]["runtimeClassName"] = json!("heavy");
        for (key, value) in spec_overrides.as_object().unwrap() {
            pod["spec"][key] = value.clone();
        }
        pod
    };
    let created = server.post(PODS, pod_with_class("p", json!({}))).await.expect(201);
    assert_eq!(created["spec"]["overhead"], json!({ "memory": "64Mi" }));
    assert_eq!(created["spec"]["nodeSelector"], json!({ "runtime": "heavy" }));
    let tolerations = created["spec"]["tolerations"].as_array().unwrap();
    assert!(tolerations.iter().any(|toleration| toleration["key"] == "heavy"));

    let cases = [
        (
            pod_with_class("q", json!({ "runtimeClassName": "light" })),
            "pod rejected: RuntimeClass \"light\" not found",
        ),
        (
            pod_with_class("q", json!({ "overhead": { "memory": "1Mi" } })),
            "pod rejected: Pod's Overhead doesn't match RuntimeClass's defined Overhead",
        ),
        (
            pod_with_class("q", json!({ "nodeSelector": { "runtime": "other" } })),
            "conflict: runtimeClass.scheduling.nodeSelector[runtime] = heavy; \
             pod.spec.nodeSelector[runtime] = other",
        ),
        (
            pod_with_class(
                "q",
                json!({ "runtimeClassName": null, "overhead": { "memory": "1Mi" } }),
            ),
            "pod rejected: Pod Overhead set without corresponding RuntimeClass defined Overhead",
        ),
    ];
    for (pod, why) in cases {
        let refused = server.post(PODS, pod).await.expect(403);
        assert_eq!(refused["message"], format!("pods \"q\" is forbidden: {why}"));
    }
}

#[tokio::test]
async fn limit_ranges_set_defaults_and_limits() {
    let server = start().await;
    let limit = json!({
        "type": "Container",
        "default": { "cpu": "200m" },
        "defaultRequest": { "cpu": "100m", "memory": "1Mi" },
        "max": { "cpu": "1" },
    });
    let range = json!({ "metadata": { "name": "r" }, "spec": { "limits": [limit] } });
    let ranges = "/api/v1/namespaces/default/limitranges";
    server.send(Method::POST, ranges, &[], range.to_string()).await.expect(201);
    let created = server.post(PODS, pod("p")).await.expect(201);
    assert_eq!(
        created["spec"]["containers"][0]["resources"],
        json!({ "limits": { "cpu": "200m" }, "requests": { "cpu": "100m", "memory": "1Mi" } })
    );
    assert_eq!(
        created["metadata"]["annotations"]["kubernetes.io/limit-ranger"],
        "LimitRanger plugin set: cpu, memory request for container c; cpu limit for container c"
    );
    let mut large = pod("q");
    large["spec"]["containers"][0]["resources"] = json!({ "limits": { "cpu": "2" } });
    let refused = server.post(PODS, large).await.expect(403);
    assert_eq!(
        refused["message"],
        "pods \"q\" is forbidden: maximum cpu usage per Container is 1, but limit is 2"
    );
}

#[tokio::test]
async fn a_claim_outside_a_newer_limit_range_can_be_deleted() {
    let server = start().await;
    let claims = "/api/v1/namespaces/default/persistentvolumeclaims";
    let resources = json!({ "requests": { "storage": "2Gi" } });
    let spec = json!({ "accessModes": ["ReadWriteOnce"], "resources": resources });
    server.post(claims, json!({ "metadata": { "name": "c" }, "spec": spec })).await.expect(201);
    let limits = json!([{ "type": "PersistentVolumeClaim", "max": { "storage": "1Gi" } }]);
    let range = json!({ "metadata": { "name": "r" }, "spec": { "limits": limits } });
    server.post("/api/v1/namespaces/default/limitranges", range).await.expect(201);
    let claim = format!("{claims}/c");
    let remove_finalizers = json!({ "metadata": { "finalizers": null } });
    server.patch(&claim, "merge-patch", remove_finalizers.clone()).await.expect(403);
    server.delete(&claim, Value::Null).await.expect(200);
    server.patch(&claim, "merge-patch", remove_finalizers).await.expect(200);
    server.get(&claim).await.expect(404);
}

#[tokio::test]
async fn priorities_survive_updates_and_system_classes_stay() {
    let server = start().await;
    let created = server.post(PODS, pod("p")).await.expect(201);
    let omit = json!({ "spec": { "priority": null, "preemptionPolicy": null } });
    let updated = server.patch(&format!("{PODS}/p"), "merge-patch", omit).await.expect(200);
    assert_eq!(updated["spec"], created["spec"]);
    assert_eq!(updated["metadata"]["generation"], created["metadata"]["generation"]);
    let class = "/apis/scheduling.k8s.io/v1/priorityclasses/system-node-critical";
    server.delete(class, Value::Null).await.expect(403);
}
