//! Table tests for the planning of load balancer addresses.

use serde_json::{Value, from_value};
use skiff_api::load_balancer::{CONDITION, RESERVED};

use super::*;

fn parse_settings(key: &str, value: &str) -> Result<LoadBalancerSettings, String> {
    LoadBalancerSettings::from_config_map_data([(&key.to_owned(), &value.to_owned())].into_iter())
        .map_err(|error| error.to_string())
}

/// Returns a Service of type LoadBalancer on port 80. The fields of `extra` are added to its spec.
fn load_balancer_service(extra: Value) -> Value {
    let mut spec = json!({"type": "LoadBalancer", "ipFamilies": ["IPv4"], "ports": [{"port": 80}]});
    spec.as_object_mut().unwrap().extend(extra.as_object().unwrap().clone());
    json!({"metadata": {"namespace": "a", "name": "web"}, "spec": spec})
}

fn service_with_address(ip: &str) -> Value {
    let mut service = load_balancer_service(json!({}));
    service["status"] = json!({
        "conditions": [{"type": CONDITION, "lastTransitionTime": "2026-01-01T00:00:00Z"}],
        "loadBalancer": {"ingress": [{"ip": ip, "ports": [{"port": 80, "protocol": "TCP"}]}]},
    });
    service
}

/// Plans the addresses of the Services in `cases`, in a cluster with one node and no endpoints.
/// Asserts that each Service's addresses and message contain the expected text.
#[track_caller]
fn assert_planned_addresses(settings: &LoadBalancerSettings, cases: &[(Value, &str)]) {
    let reserved = "192.0.2.1:80/TCP,192.0.2.1:81/TCP,192.0.2.1:22/TCP unavailable";
    let node = json!({"metadata": {"name": "n", "annotations": {RESERVED: reserved}}, "status": {
        "addresses": [{"type": "InternalIP", "address": "192.0.2.1"}],
        "conditions": [{"type": "Ready", "status": "True"}],
    }});
    let pod = json!({"spec": {"nodeName": "n", "containers": [{"ports": [{"hostPort": 81}]}]}});
    let cluster = ClusterSnapshot {
        services: cases.iter().map(|case| from_value(case.0.clone()).unwrap()).collect(),
        nodes: vec![from_value(node).unwrap()],
        pods: vec![from_value(pod).unwrap()],
        user_namespaces: vec!["ann".into()],
    };
    let plan = plan_addresses(&cluster, settings, &|_, _| false);
    for (service, (_, expected)) in cluster.services.iter().zip(cases) {
        let outcome = match plan.iter().find(|entry| std::ptr::eq(entry.0, &**service)) {
            None => "untouched".to_owned(),
            Some((_, None)) => "released".to_owned(),
            Some((_, Some(assignment))) => {
                let status =
                    from_value(plan_status(service, Some(assignment), meta::now()).unwrap());
                let written = Service { status: status.unwrap(), ..(**service).clone() };
                assert_eq!(
                    plan_status(&written, Some(assignment), meta::now()),
                    None,
                    "written twice"
                );
                format!("{:?} {}", assignment.addresses, assignment.status_message())
            }
        };
        assert!(outcome.contains(expected), "{outcome:?} lacks {expected:?}");
    }
}

#[test]
fn the_pool_serves_holders_then_requests_then_the_rest() {
    let pool = parse_settings("addresses", "192.0.2.1-192.0.2.4, 2001:db8::/32").unwrap();
    let cases = [
        (load_balancer_service(json!({"ipFamilies": ["IPv6", "IPv4"]})), "[2001:db8::, 192.0.2.4]"),
        (load_balancer_service(json!({"loadBalancerIP": "192.0.2.2"})), "is in use"),
        (load_balancer_service(json!({"loadBalancerIP": "192.0.2.3"})), "[192.0.2.3]"),
        (load_balancer_service(json!({"loadBalancerIP": "192.0.2.9"})), "not in the pool"),
        (service_with_address("192.0.2.2"), "[192.0.2.2]"),
        (service_with_address("192.0.2.2"), "no free IPv4 address"),
    ];
    assert_planned_addresses(&pool, &cases);
}

fn with_metallb_annotation(mut service: Value, key: &str, value: &str) -> Value {
    service["metadata"]["annotations"][format!("metallb.{key}")] = json!(value);
    service
}

#[test]
fn services_with_one_key_share_an_address_on_different_ports() {
    let sharing = |service| with_metallb_annotation(service, "universe.tf/allow-shared-ip", "dns");
    let at = |service, ip| with_metallb_annotation(sharing(service), "io/loadBalancerIPs", ip);
    let on =
        |port: u16| load_balancer_service(json!({"ports": [{"port": port, "protocol": "UDP"}]}));
    let local = |port: u16, app: &str| {
        let ports = json!([{"port": port}]);
        let selector = json!({"app": app});
        load_balancer_service(
            json!({"ports": ports, "selector": selector, "externalTrafficPolicy": "Local"}),
        )
    };
    let mut edited = service_with_address("192.0.2.5");
    edited["status"]["loadBalancer"]["ingress"][0]["ports"][0]["port"] = json!(81);
    let cases = [
        (at(edited, "192.0.2.5"), "with the same port"),
        (sharing(service_with_address("192.0.2.5")), "[192.0.2.5]"),
        (at(on(80), "192.0.2.5"), "[192.0.2.5]"),
        (sharing(on(81)), "[192.0.2.5]"),
        (sharing(on(81)), "[192.0.2.2]"),
        (
            with_metallb_annotation(at(on(82), "192.0.2.5"), "io/allow-shared-ip", ""),
            "allow-shared-ip on both",
        ),
        (at(local(1, "a"), "192.0.2.5"), "the same pods"),
        (at(local(1, "a"), "192.0.2.6"), "[192.0.2.6]"),
        (at(local(2, "a"), "192.0.2.6"), "[192.0.2.6]"),
        (at(local(3, "b"), "192.0.2.6"), "the same pods"),
    ];
    assert_planned_addresses(&parse_settings("addresses", "192.0.2.0/28").unwrap(), &cases);
}

#[test]
fn annotations_choose_addresses_and_pools() {
    let at = |service, ips| with_metallb_annotation(service, "io/loadBalancerIPs", ips);
    let from =
        |name| with_metallb_annotation(load_balancer_service(json!({})), "io/address-pool", name);
    let mut pools = parse_settings("addresses", "192.0.2.0/28, 2001:db8::/32").unwrap();
    assert_planned_addresses(&pools, &[(from("any"), "[192.0.2.2]")]);
    pools.named_pools = parse_settings("addresses.dmz", "192.0.2.64/28").unwrap().named_pools;
    let dual = load_balancer_service(json!({"ipFamilies": ["IPv4", "IPv6"]}));
    let cases = [
        (at(dual, "2001:db8::7, 192.0.2.7"), "[192.0.2.7, 2001:db8::7]"),
        (at(service_with_address("192.0.2.3"), "192.0.2.70"), "[192.0.2.70]"),
        (at(service_with_address("192.0.2.4"), "192.0.2.99"), "[192.0.2.4]"),
        (at(load_balancer_service(json!({})), "x"), "is not an IP address"),
        (
            at(load_balancer_service(json!({"loadBalancerIP": "192.0.2.8"})), "192.0.2.9"),
            "one per family",
        ),
        (from("dmz"), "[192.0.2.65]"),
        (at(from("dmz"), "192.0.2.9"), "not in the pool"),
        (from("any"), "add addresses.any"),
    ];
    assert_planned_addresses(&pools, &cases);
}

#[test]
fn a_holder_moves_only_to_an_address_that_it_gets() {
    let moving =
        |from, to| with_metallb_annotation(service_with_address(from), "io/loadBalancerIPs", to);
    let cases = [
        (load_balancer_service(json!({})), "[192.0.2.7]"),
        (service_with_address("192.0.2.2"), "[192.0.2.2]"),
        (moving("192.0.2.3", "192.0.2.2"), "[192.0.2.3] Assigned from the pool; loadBalancerIP"),
        (moving("192.0.2.4", "192.0.2.3"), "[192.0.2.4]"),
        (moving("192.0.2.5", "192.0.2.6"), "[192.0.2.6]"),
        (moving("192.0.2.6", "192.0.2.5"), "[192.0.2.5]"),
    ];
    assert_planned_addresses(&parse_settings("addresses", "192.0.2.0/28").unwrap(), &cases);
}

#[test]
fn nodes_lend_only_free_ports() {
    let on = |port: u16| load_balancer_service(json!({"ports": [{"port": port}]}));
    let cases = [
        (on(80), "used by service a/web"),
        (service_with_address("192.0.2.1"), "[192.0.2.1]"),
        (on(22), "used by the host"),
        (on(81), "used by a pod's hostPort"),
        (on(82), "[] Waiting"),
        (on(30080), "nodePort"),
        (
            load_balancer_service(json!({"type": "NodePort", "ports": [{"nodePort": 30080}]})),
            "untouched",
        ),
        (
            load_balancer_service(json!({"externalTrafficPolicy": "Local"})),
            "without a ready endpoint",
        ),
        (load_balancer_service(json!({"loadBalancerIP": "192.0.2.9"})), "belongs to no node"),
    ];
    assert_planned_addresses(&LoadBalancerSettings::default(), &cases);
    for (namespace, expected) in [("ann", "[192.0.2.1]"), ("shop", "externalIPs")] {
        let spec =
            json!({"type": "ClusterIP", "externalIPs": ["192.0.2.1"], "ports": [{"port": 80}]});
        let mut other = load_balancer_service(spec);
        other["metadata"]["namespace"] = namespace.into();
        assert_planned_addresses(
            &LoadBalancerSettings::default(),
            &[(other, "untouched"), (on(80), expected)],
        );
    }
    let mut gateway = load_balancer_service(json!({"type": "NodePort", "ports": [{"port": 22}]}));
    gateway["metadata"]["labels"] = json!({"app.kubernetes.io/managed-by": "skiff-gateway"});
    assert_planned_addresses(
        &LoadBalancerSettings::default(),
        &[(gateway, "untouched"), (on(22), "used by Skiff's gateway")],
    );
}

#[test]
fn services_of_other_programs_are_left_alone() {
    let class = |name: &str| load_balancer_service(json!({"loadBalancerClass": name}));
    let mut foreign = service_with_address("192.0.2.9");
    foreign["status"]["conditions"] = json!([]);
    assert_planned_addresses(
        &LoadBalancerSettings::default(),
        &[(foreign, "untouched"), (class("a.test/b"), "untouched")],
    );
    let cases = [
        (load_balancer_service(json!({})), "untouched"),
        (service_with_address("192.0.2.1"), "released"),
        (class("skiff.dev/load-balancer"), "[192.0.2.1]"),
    ];
    assert_planned_addresses(&parse_settings("requireClass", "true").unwrap(), &cases);
}

#[test]
fn invalid_settings_are_refused() {
    for pool in ["x", "192.0.2.9-192.0.2.1", "192.0.2.1-2001:db8::1", "127.0.0.1", "::/0"] {
        assert!(parse_settings("addresses", pool).unwrap_err().contains(pool));
    }
    assert!(parse_settings("adresses", "192.0.2.1").is_err());
    assert!(parse_settings("requireClass", "yes").is_err());
}
