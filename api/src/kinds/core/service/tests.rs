use serde_json::json;

use crate::kinds::testing::{Kind, row};

use super::*;

fn spec_with_defaults(spec: Value) -> Value {
    let object = json!({"metadata": {"name": "web"}, "spec": spec});
    let mut object: Service = serde_json::from_value(object).unwrap();
    set_defaults(&mut object);
    fill_family_policy_and_cluster_ips(&mut object);
    serde_json::to_value(object.spec).unwrap()
}

#[test]
fn fills_in_a_minimal_service() {
    let spec = spec_with_defaults(json!({"selector": {"app": "web"}, "ports": [{"port": 80}]}));
    let expected = json!({
        "internalTrafficPolicy": "Cluster",
        "ipFamilyPolicy": "SingleStack",
        "ports": [{"port": 80, "protocol": "TCP", "targetPort": 80}],
        "selector": {"app": "web"},
        "sessionAffinity": "None",
        "type": "ClusterIP",
    });
    assert_eq!(spec, expected);
}

#[test]
fn each_type_gets_its_fields() {
    let spec = spec_with_defaults(
        json!({"type": "LoadBalancer", "ports": [{"port": 1, "targetPort": "x"}]}),
    );
    assert_eq!(spec["externalTrafficPolicy"], "Cluster");
    assert_eq!(spec["allocateLoadBalancerNodePorts"], true);
    assert_eq!(spec["ports"][0]["targetPort"], "x");

    let spec = spec_with_defaults(json!({"type": "ExternalName", "externalName": "a.b"}));
    assert_eq!(spec["ipFamilies"], json!(null));
    assert_eq!(spec["internalTrafficPolicy"], json!(null));

    let spec = spec_with_defaults(json!({"clusterIP": "None"}));
    assert_eq!(spec["clusterIPs"], json!(["None"]));
    assert_eq!(spec["ipFamilyPolicy"], "RequireDualStack");

    let spec = spec_with_defaults(json!({"sessionAffinity": "ClientIP"}));
    assert_eq!(spec["sessionAffinityConfig"], json!({"clientIP": {"timeoutSeconds": 10800}}));
}

fn service_fixture() -> Kind<Service> {
    Kind {
        minimal: json!({
            "metadata": {"name": "web", "namespace": "dev"},
            "spec": {"selector": {"app": "web"}, "ports": [{"port": 80}]},
        }),
        default: |service| {
            set_defaults(service);
            fill_family_policy_and_cluster_ips(service);
        },
    }
}

#[test]
fn services() {
    service_fixture().assert_create_cases(&[
        ("/metadata/name", json!("1web"), &["metadata.name: Invalid: a DNS-1035 label must consist of"]),
        ("/spec/type", json!("x"), &["spec.type: NotSupported: supported values: \"ClusterIP\", \"ExternalName\", \"LoadBalancer\", \"NodePort\""]),
        ("/spec/type", json!("NodePort"), &[]),
        ("/spec/type", json!("LoadBalancer"), &[]),
        ("/spec/type", json!("ExternalName"), &["spec.externalName: Required"]),
        ("/spec/ports", json!([]), &["spec.ports: Required"]),
        (
            "/spec/ports",
            json!([{"port": 80}, {"port": 80}]),
            &["spec.ports[0].name: Required", "spec.ports[1].name: Required", "spec.ports[1]: Duplicate"],
        ),
        (
            "/spec/ports",
            json!([{"port": 80, "name": "a"}, {"port": 80, "name": "a", "protocol": "UDP"}]),
            &["spec.ports[1].name: Duplicate"],
        ),
        (
            "/spec/ports",
            json!([{"port": 0, "targetPort": 70000, "nodePort": 30000, "protocol": "x"}]),
            &[
                "spec.ports[0].port: Invalid: must be between 1 and 65535, inclusive",
                "spec.ports[0].targetPort: Invalid",
                "spec.ports[0].nodePort: Forbidden: may not be used when `type` is 'ClusterIP'",
                "spec.ports[0].protocol: NotSupported",
            ],
        ),
        ("/spec/ports/0/targetPort", json!("no_name"), &["spec.ports[0].targetPort: Invalid"]),
        ("/spec/sessionAffinity", json!("x"), &["spec.sessionAffinity: NotSupported"]),
        ("/spec/clusterIP", json!("x"), &["spec.clusterIPs[0]: Invalid: must be a valid IP address"]),
        ("/spec/clusterIPs", json!(["10.0.0.1"]), &["spec.clusterIPs: Invalid: must be empty"]),
        ("/spec/externalIPs", json!(["127.0.0.1", "x"]), &["spec.externalIPs[0]: Invalid: may not be in the loopback range", "spec.externalIPs[1]: Invalid"]),
        ("/spec/loadBalancerSourceRanges", json!(["x"]), &["spec.loadBalancerSourceRanges: Forbidden", "spec.loadBalancerSourceRanges[0]: Invalid"]),
        ("/spec/externalTrafficPolicy", json!("Local"), &["spec.externalTrafficPolicy: Invalid: may only be set for externally-accessible services"]),
        ("/spec/selector", json!({"a": "b c"}), &["spec.selector: Invalid"]),
    ]);
    service_fixture().assert_create_errors(
        &[
            ("/spec/sessionAffinity", json!("ClientIP")),
            ("/spec/sessionAffinityConfig", json!({"clientIP": {"timeoutSeconds": 90000}})),
        ],
        &["spec.sessionAffinityConfig.clientIP.timeoutSeconds: Invalid: must be greater than 0 and less than 86400"],
    );
    service_fixture().assert_create_errors(
        &[("/spec/clusterIP", json!("None")), ("/spec/ports", json!([]))],
        &[],
    );
    service_fixture().assert_create_errors(
        &[("/spec/clusterIP", json!("None")), ("/spec/type", json!("NodePort"))],
        &["spec.clusterIPs[0]: Invalid: may not be set to 'None' for NodePort services"],
    );
    service_fixture().assert_create_errors(
        &[("/spec/type", json!("ExternalName")), ("/spec/externalName", json!("example.com."))],
        &[],
    );
}

#[test]
fn cluster_ip_is_immutable() {
    let old = [("/spec/clusterIP", json!("10.96.0.7")), ("/spec/clusterIPs", json!(["10.96.0.7"]))];
    service_fixture().assert_update_cases_from(
        &old,
        Part::Main,
        &[
            ("/spec/ports", json!([{"port": 81}]), &[]),
            (
                "/spec/clusterIP",
                json!("10.96.0.8"),
                &[
                    "spec.clusterIP: Invalid: may not change once set",
                    "spec.clusterIPs: Invalid: first value must match `clusterIP`",
                    "spec.clusterIPs[0]: Invalid: may not change once set",
                ],
            ),
        ],
    );
    service_fixture().assert_update_cases(
        Part::Status,
        &[(
            "/status",
            json!({"loadBalancer": {"ingress": [{"ip": "1.2.3.4"}]}}),
            &["status.loadBalancer.ingress: Forbidden: may only be used when `spec.type`"],
        )],
    );
}

#[test]
fn prints_columns() {
    let cases = [
        (
            json!({"spec": {"type": "NodePort", "clusterIP": "10.96.0.9", "ports": [{"port": 80, "nodePort": 30080, "protocol": "TCP"}, {"port": 53, "protocol": "UDP"}]}}),
            "x | NodePort | 10.96.0.9 | <none> | 80:30080/TCP,53/UDP | 5m",
        ),
        (
            json!({"spec": {"type": "LoadBalancer", "clusterIP": "10.96.0.9", "ports": [{"port": 80}]}, "status": {"loadBalancer": {}}}),
            "x | LoadBalancer | 10.96.0.9 | <pending> | 80/TCP | 5m",
        ),
    ];
    for (object, expected) in cases {
        assert_eq!(row(&ENTRY, object), expected);
    }
}
