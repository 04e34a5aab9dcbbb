//! Tests of the quota usage of objects, and of quota scopes.

use serde_json::json;

use super::pod::requests_or_limits_including_resize;
use super::*;

fn now() -> Timestamp {
    "2026-01-01T00:10:00Z".parse().unwrap()
}

fn parse_quantity(text: &str) -> Quantity {
    text.parse().unwrap()
}

fn container(name: &str, requests: Value, limits: Value) -> Value {
    json!({ "name": name, "resources": { "requests": requests, "limits": limits } })
}

fn pod_with_spec(spec: Value) -> Value {
    json!({ "metadata": { "name": "p" }, "spec": spec })
}

#[test]
fn resource_names_belong_to_kinds() {
    let core = |plural: &str| Some((String::new(), plural.to_owned()));
    let cases = [
        ("pods", core("pods")),
        ("cpu", core("pods")),
        ("limits.memory", core("pods")),
        ("requests.nvidia.com/gpu", core("pods")),
        ("hugepages-2Mi", core("pods")),
        ("services.nodeports", core("services")),
        ("requests.storage", core("persistentvolumeclaims")),
        ("gold.storageclass.storage.k8s.io/requests.storage", core("persistentvolumeclaims")),
        ("count/secrets", core("secrets")),
        ("count/deployments.apps", Some(("apps".to_owned(), "deployments".to_owned()))),
        ("deployments", None),
    ];
    for (name, kind) in cases {
        assert_eq!(kind_of(name), kind, "{name}");
    }
}

#[test]
fn pod_requests_cover_init_containers_and_sidecars() {
    let cpu = |amount: &str| json!({ "cpu": amount });
    let sidecar = |name: &str, amount: &str| {
        let mut container = container(name, cpu(amount), json!({}));
        container["restartPolicy"] = json!("Always");
        container
    };
    let plain = |amount: &str| container("c", cpu(amount), json!({}));
    let cases = [
        ("containers add up", json!({ "containers": [plain("1"), plain("2")] }), "3"),
        (
            "the largest init container",
            json!({ "containers": [plain("1")], "initContainers": [plain("2"), plain("3")] }),
            "3",
        ),
        (
            "sidecars stay",
            json!({ "containers": [plain("1")], "initContainers": [sidecar("s", "1")] }),
            "2",
        ),
        (
            "init after a sidecar",
            json!({ "containers": [plain("1")], "initContainers": [sidecar("s", "1"), plain("3")] }),
            "4",
        ),
        (
            "init before a sidecar",
            json!({ "containers": [plain("1")], "initContainers": [plain("2"), sidecar("s", "1")] }),
            "2",
        ),
        (
            "the sandbox",
            json!({ "containers": [plain("1")], "overhead": { "cpu": "250m" } }),
            "1250m",
        ),
        (
            "the pod's own word",
            json!({ "containers": [plain("1")], "resources": { "requests": { "cpu": "5" } } }),
            "5",
        ),
    ];
    for (name, spec, expected) in cases {
        let requests = requests_or_limits_including_resize(&pod_with_spec(spec), "requests");
        assert_eq!(requests["cpu"], parse_quantity(expected), "{name}");
    }
    let limited = pod_with_spec(json!({
        "containers": [container("c", json!({}), json!({ "memory": "1Gi" }))],
        "overhead": { "cpu": "1", "memory": "1Gi" },
    }));
    let limits = requests_or_limits_including_resize(&limited, "limits");
    assert_eq!(limits["memory"], parse_quantity("2Gi"));
    assert!(!limits.contains_key("cpu"), "no limit stays none");
}

#[test]
fn ended_pods_count_only_as_objects() {
    let counted_as = |status: Value, metadata: Value| {
        let usage = usage(
            "",
            "pods",
            &json!({ "metadata": metadata, "status": status, "spec": {} }),
            now(),
        );
        (usage.contains_key("count/pods"), usage.contains_key("pods"))
    };
    let deleted = |timestamp: &str| json!({ "deletionTimestamp": timestamp, "deletionGracePeriodSeconds": 30 });
    assert_eq!(counted_as(json!({ "phase": "Running" }), json!({})), (true, true));
    assert_eq!(counted_as(json!({ "phase": "Succeeded" }), json!({})), (true, false));
    assert_eq!(counted_as(json!({ "phase": "Failed" }), json!({})), (true, false));
    assert_eq!(counted_as(json!({}), deleted("2026-01-01T00:09:45Z")), (true, true));
    assert_eq!(counted_as(json!({}), deleted("2026-01-01T00:09:00Z")), (true, false));
}

#[test]
fn services_and_claims_are_counted_by_type_and_class() {
    let service = |spec: Value| {
        let usage = usage("", "services", &json!({ "spec": spec }), now());
        (
            usage["services.nodeports"].units(),
            usage["services.loadbalancers"].units(),
            usage["services"].units(),
        )
    };
    let ports = json!([{ "port": 1 }, { "port": 2, "nodePort": 30000 }]);
    assert_eq!(service(json!({ "type": "ClusterIP", "ports": ports })), (0, 0, 1));
    assert_eq!(service(json!({ "type": "NodePort", "ports": ports })), (2, 0, 1));
    assert_eq!(service(json!({ "type": "LoadBalancer", "ports": ports })), (2, 1, 1));
    let without_node_port_allocation =
        json!({ "type": "LoadBalancer", "ports": ports, "allocateLoadBalancerNodePorts": false });
    assert_eq!(service(without_node_port_allocation), (1, 1, 1));

    let claim = json!({ "spec": { "storageClassName": "gold", "resources": { "requests": { "storage": "1Gi" } } } });
    let usage = usage("", "persistentvolumeclaims", &claim, now());
    assert_eq!(usage["requests.storage"], parse_quantity("1Gi"));
    assert_eq!(usage["gold.storageclass.storage.k8s.io/requests.storage"], parse_quantity("1Gi"));
    assert_eq!(usage["gold.storageclass.storage.k8s.io/persistentvolumeclaims"].units(), 1);
    assert!(!usage.contains_key("silver.storageclass.storage.k8s.io/requests.storage"));
}

#[test]
fn scopes_select_pods() {
    let plain = pod_with_spec(json!({ "containers": [container("c", json!({}), json!({}))] }));
    let demanding = pod_with_spec(json!({
        "containers": [container("c", json!({ "cpu": "1" }), json!({}))],
        "activeDeadlineSeconds": 5,
        "priorityClassName": "high",
        "affinity": { "podAffinity": { "requiredDuringSchedulingIgnoredDuringExecution": [{ "namespaces": ["x"] }] } },
    }));
    let scopes = |scopes: &[&str]| json!({ "scopes": scopes });
    let class = |operator: &str, values: &[&str]| {
        json!({ "scopeSelector": { "matchExpressions": [
            { "scopeName": "PriorityClass", "operator": operator, "values": values },
        ] } })
    };
    let cases = [
        ("none", json!({}), true, true),
        ("best effort", scopes(&["BestEffort"]), true, false),
        ("not best effort", scopes(&["NotBestEffort"]), false, true),
        ("terminating", scopes(&["Terminating"]), false, true),
        ("not terminating", scopes(&["NotTerminating"]), true, false),
        ("both must hold", scopes(&["NotBestEffort", "NotTerminating"]), false, false),
        ("any class", scopes(&["PriorityClass"]), false, true),
        ("crossing", scopes(&["CrossNamespacePodAffinity"]), false, true),
        ("unknown", scopes(&["Purple"]), false, false),
        ("class in", class("In", &["high"]), false, true),
        ("class in another", class("In", &["low"]), false, false),
        ("class not in", class("NotIn", &["high"]), true, false),
        ("class exists", class("Exists", &[]), false, true),
        ("class does not exist", class("DoesNotExist", &[]), true, false),
        ("odd operator", class("Gt", &["1"]), false, false),
    ];
    for (name, spec, matches_plain, matches_demanding) in cases {
        assert_eq!(matches(&spec, "", "pods", &plain), matches_plain, "{name}");
        assert_eq!(matches(&spec, "", "pods", &demanding), matches_demanding, "{name}");
    }
    assert!(matches(&json!({}), "", "services", &json!({})));
    assert!(!matches(&scopes(&["NotTerminating"]), "", "services", &json!({})));
}

#[test]
fn containers_without_a_limited_resource_are_reported() {
    let hard = parse(&json!({ "limits.memory": "1Gi", "cpu": "1", "pods": "1" }));
    let with_resources =
        |name: &str| container(name, json!({ "cpu": "1" }), json!({ "memory": "1" }));
    let without_resources = |name: &str| container(name, json!({}), json!({}));
    let complete =
        pod_with_spec(json!({ "containers": [with_resources("a"), with_resources("b")] }));
    assert_eq!(unspecified(&hard, &complete), None);
    let incomplete = pod_with_spec(
        json!({ "containers": [with_resources("a"), without_resources("b")], "initContainers": [without_resources("i")] }),
    );
    assert_eq!(
        unspecified(&hard, &incomplete).unwrap(),
        "must specify cpu for: b,i; limits.memory for: b,i"
    );
    assert_eq!(unspecified(&parse(&json!({ "pods": "1" })), &incomplete), None);
    let with_pod_level_limit = json!({ "containers": [without_resources("a")], "resources": { "limits": { "cpu": "1" } } });
    assert_eq!(unspecified(&hard, &pod_with_spec(with_pod_level_limit)), None);
}

#[test]
fn the_message_names_the_exceeded_limits() {
    let hard = parse(&json!({ "pods": "2", "requests.cpu": "1" }));
    let new_pod = pod_with_spec(
        json!({ "containers": [container("c", json!({ "cpu": "600m" }), json!({}))] }),
    );
    let requested = usage("", "pods", &new_pod, now());
    assert_eq!(exceeded("q", &hard, &Usage::new(), &requested), None);
    let used = total(&hard, &json!({}), ("", "pods"), [&new_pod], now());
    assert_eq!(used, parse(&json!({ "pods": "1", "requests.cpu": "600m" })));
    assert_eq!(
        exceeded("q", &hard, &used, &requested).unwrap(),
        "exceeded quota: q, requested: requests.cpu=600m, used: requests.cpu=600m, limited: \
         requests.cpu=1"
    );
}

#[test]
fn a_class_in_the_annotation_counts() {
    let annotations = json!({ "volume.beta.kubernetes.io/storage-class": "gold" });
    let claim = json!({ "metadata": { "annotations": annotations } });
    let usage = usage("", "persistentvolumeclaims", &claim, now());
    assert_eq!(usage["gold.storageclass.storage.k8s.io/persistentvolumeclaims"].units(), 1);
}

#[test]
fn a_pending_resize_counts_with_the_larger_size() {
    let sized = |cpu, memory| [container("c", json!({ "cpu": cpu }), json!({ "memory": memory }))];
    let mut pod = pod_with_spec(json!({ "containers": sized("2", "1Gi") }));
    pod["status"] = json!({ "containerStatuses": sized("1", "8Gi") });
    let usage = usage("", "pods", &pod, now());
    assert_eq!([usage["cpu"], usage["limits.memory"]], ["2", "8Gi"].map(parse_quantity));
}

#[test]
fn a_scope_selects_claims_by_their_attributes_class() {
    let claims = [
        json!({"spec": {}}),
        json!({"spec": {"volumeAttributesClassName": "gold"}}),
        json!({"spec": {"volumeAttributesClassName": "tin"}}),
        json!({
            "spec": {"volumeAttributesClassName": "tin"},
            "status": {"currentVolumeAttributesClassName": "gold"},
        }),
    ];
    let selector = |operator: &str| {
        let expression =
            json!({"scopeName": "VolumeAttributesClass", "operator": operator, "values": ["gold"]});
        json!({"scopeSelector": {"matchExpressions": [expression]}})
    };
    let cases = [
        (json!({"scopes": ["VolumeAttributesClass"]}), [false, true, true, true]),
        (selector("In"), [false, true, false, true]),
        (selector("NotIn"), [true, false, true, true]),
        (selector("DoesNotExist"), [true, false, false, false]),
        (json!({"scopes": ["NotTerminating"]}), [false; 4]),
    ];
    for (spec, expected) in cases {
        let counted =
            claims.each_ref().map(|claim| matches(&spec, "", "persistentvolumeclaims", claim));
        assert_eq!(counted, expected, "{spec}");
    }
}
