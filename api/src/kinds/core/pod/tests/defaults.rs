//! Tests of the default values of pods.

use k8s_openapi::api::core::v1::Pod;
use serde_json::{Value, json};

use crate::kinds::core::pod;

fn pod_with_defaults(object: Value) -> Value {
    let mut object: Pod = serde_json::from_value(object).unwrap();
    pod::set_defaults(&mut object);
    let once = serde_json::to_value(&object).unwrap();
    pod::set_defaults(&mut object);
    assert_eq!(once, serde_json::to_value(&object).unwrap(), "defaulting twice is once");
    once
}

#[test]
fn fills_in_a_minimal_pod() {
    let pod = pod_with_defaults(json!({
        "metadata": {"name": "web"},
        "spec": {"containers": [{"name": "c", "image": "nginx"}]},
    }));
    let expected = json!({
        "containers": [{
            "name": "c",
            "image": "nginx",
            "imagePullPolicy": "Always",
            "resources": {},
            "terminationMessagePath": "/dev/termination-log",
            "terminationMessagePolicy": "File",
        }],
        "dnsPolicy": "ClusterFirst",
        "enableServiceLinks": true,
        "restartPolicy": "Always",
        "schedulerName": "default-scheduler",
        "securityContext": {},
        "terminationGracePeriodSeconds": 30,
    });
    assert_eq!(pod["spec"], expected);
}

#[test]
fn negative_grace_periods_become_one_second() {
    let grace = |seconds: i64| {
        let spec = json!({"terminationGracePeriodSeconds": seconds, "containers": []});
        pod_with_defaults(json!({"spec": spec}))["spec"]["terminationGracePeriodSeconds"].clone()
    };
    assert_eq!((grace(-7), grace(0), grace(9)), (json!(1), json!(0), json!(9)));
}

#[test]
fn parts_of_containers_are_completed() {
    let pod = pod_with_defaults(json!({
        "spec": {
            "hostNetwork": true,
            "serviceAccount": "robot",
            "containers": [{
                "name": "c",
                "image": "nginx:1",
                "ports": [{"containerPort": 80}, {"containerPort": 53, "protocol": "UDP"}],
                "env": [{"name": "A", "valueFrom": {"fieldRef": {"fieldPath": "status.podIP"}}}],
                "livenessProbe": {"httpGet": {"port": 80}, "periodSeconds": 5},
                "lifecycle": {"preStop": {"httpGet": {"port": 80}}},
                "resources": {"limits": {"cpu": "1", "memory": "1Gi"}, "requests": {"cpu": "100m"}},
            }],
        },
    }));
    let spec = &pod["spec"];
    assert_eq!(spec["serviceAccountName"], "robot");
    let container = &spec["containers"][0];
    assert_eq!(container["imagePullPolicy"], "IfNotPresent");
    assert_eq!(
        container["ports"],
        json!([
            {"containerPort": 80, "hostPort": 80, "protocol": "TCP"},
            {"containerPort": 53, "hostPort": 53, "protocol": "UDP"},
        ])
    );
    assert_eq!(container["env"][0]["valueFrom"]["fieldRef"]["apiVersion"], "v1");
    assert_eq!(
        container["livenessProbe"],
        json!({
            "httpGet": {"port": 80, "path": "/", "scheme": "HTTP"},
            "timeoutSeconds": 1, "periodSeconds": 5, "successThreshold": 1, "failureThreshold": 3,
        })
    );
    assert_eq!(container["lifecycle"]["preStop"]["httpGet"]["scheme"], "HTTP");
    assert_eq!(container["resources"]["requests"], json!({"cpu": "100m", "memory": "1Gi"}));
}

#[test]
fn volumes_are_completed() {
    let pod = pod_with_defaults(json!({
        "spec": {
            "containers": [],
            "volumes": [
                {"name": "a"},
                {"name": "b", "configMap": {"name": "m"}},
                {"name": "c", "hostPath": {"path": "/x"}},
                {"name": "d", "projected": {"sources": [
                    {"serviceAccountToken": {"path": "token"}},
                    {"downwardAPI": {"items": [
                        {"path": "p", "fieldRef": {"fieldPath": "metadata.labels"}},
                    ]}},
                ]}},
            ],
        },
    }));
    assert_eq!(
        pod["spec"]["volumes"],
        json!([
            {"name": "a", "emptyDir": {}},
            {"name": "b", "configMap": {"name": "m", "defaultMode": 420}},
            {"name": "c", "hostPath": {"path": "/x", "type": ""}},
            {"name": "d", "projected": {"defaultMode": 420, "sources": [
                {"serviceAccountToken": {"path": "token", "expirationSeconds": 3600}},
                {"downwardAPI": {"items": [
                    {"path": "p", "fieldRef": {"apiVersion": "v1", "fieldPath": "metadata.labels"}},
                ]}},
            ]}},
        ])
    );
}

#[test]
fn specs_that_differ_only_by_a_default_are_the_same() {
    let spec = |disk| {
        serde_json::from_value(json!({"volumes": [{"name": "v", "azureDisk": disk}]})).unwrap()
    };
    assert!(crate::pod::same_spec(&spec(json!({})), &spec(json!({"kind": "Shared"}))));
    assert!(!crate::pod::same_spec(&spec(json!({})), &spec(json!({"kind": "Managed"}))));
}
