use super::*;
use skiff_store::{Store, Txn};

fn allocator() -> ClusterIpAndNodePortAllocator {
    ClusterIpAndNodePortAllocator::new("10.96.0.0/16".parse().unwrap(), 30000..=32767)
}

fn service_with_spec(spec: Value) -> Value {
    json!({"metadata": {"name": "s", "namespace": "n"}, "spec": spec})
}

async fn commit_plan(store: &Store, plan: AllocationPlan) {
    store.commit(Txn { compares: plan.compares, writes: plan.writes }).await.unwrap();
}

#[tokio::test]
async fn services_get_the_allocations_of_their_type() {
    let store = Store::memory().await.unwrap();
    let port = json!([{"port": 80}]);
    let cases = [
        ("plain", json!({"type": "ClusterIP", "ports": port}), true, false, false),
        (
            "headless",
            json!({"type": "ClusterIP", "clusterIP": "None", "ports": port}),
            false,
            false,
            false,
        ),
        ("node port", json!({"type": "NodePort", "ports": port}), true, true, false),
        (
            "local balancer",
            json!({"type": "LoadBalancer", "externalTrafficPolicy": "Local", "ports": port}),
            true,
            true,
            true,
        ),
        ("external", json!({"type": "ExternalName", "externalName": "x"}), false, false, false),
    ];
    for (name, spec, address, node_port, health) in cases {
        let mut service = service_with_spec(spec);
        let plan = allocator().plan_create(&store.snapshot(), &mut service).unwrap();
        assert_eq!(
            plan.writes.len(),
            [address, node_port, health].iter().filter(|b| **b).count(),
            "{name}"
        );
        assert_eq!(
            string_at(&service, "/spec/clusterIP").parse::<IpAddr>().is_ok(),
            address,
            "{name}"
        );
        assert_eq!(service.pointer("/spec/ports/0/nodePort").is_some(), node_port, "{name}");
        assert_eq!(service.pointer("/spec/healthCheckNodePort").is_some(), health, "{name}");
    }
}

#[tokio::test]
async fn taken_numbers_are_refused_until_released() {
    let store = Store::memory().await.unwrap();
    let spec = json!({"type": "NodePort", "clusterIP": "10.96.0.7", "ports": [{"port": 80, "nodePort": 30007}]});
    let mut first = service_with_spec(spec);
    let plan = allocator().plan_create(&store.snapshot(), &mut first).unwrap();
    commit_plan(&store, plan).await;
    let error = allocator().plan_create(&store.snapshot(), &mut first.clone()).unwrap_err();
    assert_eq!(
        error.message,
        "Service \"s\" is invalid: [spec.clusterIPs: Invalid value: [\"10.96.0.7\"]: failed to allocate IP 10.96.0.7: \
         provided IP is already allocated, spec.ports[0].nodePort: Invalid value: 30007: provided port is already \
         allocated]"
    );
    commit_plan(&store, ClusterIpAndNodePortAllocator::plan_freeing_ips_and_ports(&first)).await;
    assert!(allocator().plan_create(&store.snapshot(), &mut first).is_ok());
}

#[tokio::test]
async fn updates_keep_and_release_allocations() {
    let store = Store::memory().await.unwrap();
    let mut old = service_with_spec(json!({"type": "NodePort", "ports": [{"port": 80}]}));
    let plan = allocator().plan_create(&store.snapshot(), &mut old).unwrap();
    commit_plan(&store, plan).await;

    // An update that specifies neither a cluster IP nor a node port keeps both.
    let mut same = service_with_spec(json!({"type": "NodePort", "ports": [{"port": 80}]}));
    copy_ips_and_ports_from_old_service(&mut same, &old);
    let plan = allocator().plan_update(&store.snapshot(), &mut same, &old).unwrap();
    assert_eq!(plan, AllocationPlan::default());
    assert_eq!(same["spec"]["clusterIP"], old["spec"]["clusterIP"]);

    // Changing the type to ClusterIP releases the node port and keeps the cluster IP.
    let mut plain = old.clone();
    plain["spec"]["type"] = json!("ClusterIP");
    copy_ips_and_ports_from_old_service(&mut plain, &old);
    assert!(plain.pointer("/spec/ports/0/nodePort").is_none());
    let plan = allocator().plan_update(&store.snapshot(), &mut plain, &old).unwrap();
    assert_eq!((plan.compares.len(), plan.writes.len()), (0, 1));

    // Changing the type to ExternalName releases the cluster IP and the node port.
    let mut external = old.clone();
    external["spec"]["type"] = json!("ExternalName");
    copy_ips_and_ports_from_old_service(&mut external, &old);
    let plan = allocator().plan_update(&store.snapshot(), &mut external, &old).unwrap();
    assert_eq!(plan.writes.len(), 2);
    assert!(external.pointer("/spec/clusterIP").is_none());
}

#[tokio::test]
async fn node_ports_are_kept_by_port_name() {
    let store = Store::memory().await.unwrap();
    let ports = |ports: Value| service_with_spec(json!({"type": "NodePort", "ports": ports}));
    let cases = [
        (
            "the number changed",
            json!([{"port": 80, "nodePort": 30001}]),
            json!([{"port": 8080}]),
            [Some(30001), None],
        ),
        (
            "swapped",
            json!([{"name": "http", "port": 80, "nodePort": 30001}, {"name": "https", "port": 443, "nodePort": 30002}]),
            json!([{"name": "http", "port": 80}, {"name": "https", "port": 443, "nodePort": 30001}]),
            [None, Some(30001)],
        ),
        (
            "one more",
            json!([{"name": "http", "port": 80, "nodePort": 30001}]),
            json!([{"name": "new", "port": 81}, {"name": "http", "port": 80}]),
            [None, Some(30001)],
        ),
    ];
    for (name, before, after, expected) in cases {
        let old = ports(before);
        let mut new = ports(after);
        copy_ips_and_ports_from_old_service(&mut new, &old);
        allocator().plan_update(&store.snapshot(), &mut new, &old).unwrap();
        let given: Vec<i64> =
            new["spec"]["ports"].as_array().unwrap().iter().map(node_port).collect();
        for (index, number) in given.iter().enumerate() {
            assert_ne!(*number, 0, "{name}");
            assert!(
                expected[index].is_none_or(|expected| expected == *number),
                "{name}: {given:?}"
            );
        }
        assert_eq!(given.iter().collect::<BTreeSet<_>>().len(), given.len(), "{name}: {given:?}");
    }
}

#[tokio::test]
async fn two_protocols_of_a_port_share_a_node_port() {
    let store = Store::memory().await.unwrap();
    let port = |protocol: &str, port: i64, node: i64| json!({"name": format!("{protocol}{port}"), "protocol": protocol, "port": port, "nodePort": node});
    let cases = [
        ("none given", [port("UDP", 53, 0), port("TCP", 53, 0)], true),
        ("the second given", [port("UDP", 53, 0), port("TCP", 53, 30053)], true),
        ("two ports", [port("UDP", 53, 0), port("TCP", 54, 0)], false),
        ("one protocol", [port("TCP", 53, 0), port("TCP", 54, 30054)], false),
    ];
    for (name, ports, same) in cases {
        let mut created = service_with_spec(json!({"type": "NodePort", "ports": ports}));
        allocator().plan_create(&store.snapshot(), &mut created).unwrap();
        let given = [0, 1].map(|index| node_port(&created["spec"]["ports"][index]));
        assert!(!given.contains(&0), "{name}");
        assert_eq!(given[0] == given[1], same, "{name}: {given:?}");
    }
}

#[tokio::test]
async fn release_finds_allocations_by_owner() {
    let store = Store::memory().await.unwrap();
    let mut created = service_with_spec(json!({"type": "NodePort", "ports": [{"port": 80}]}));
    let plan = allocator().plan_create(&store.snapshot(), &mut created).unwrap();
    commit_plan(&store, plan).await;
    assert_eq!(
        allocator().plan_release_by_owner(&store.snapshot(), "n/other"),
        AllocationPlan::default()
    );
    let mut released = allocator().plan_release_by_owner(&store.snapshot(), "n/s").writes;
    let mut expected = ClusterIpAndNodePortAllocator::plan_freeing_ips_and_ports(&created).writes;
    for writes in [&mut released, &mut expected] {
        writes.sort_by_key(|write| format!("{write:?}"));
    }
    assert_eq!(released, expected);
}

#[tokio::test]
async fn dual_stack_is_allowed_as_preference_only() {
    let store = Store::memory().await.unwrap();
    let selector = json!({"app": "web"});
    let cases = [
        (
            json!({"selector": selector, "ipFamilyPolicy": "PreferDualStack", "ipFamilies": ["IPv4"]}),
            vec![],
        ),
        (
            json!({"selector": selector, "ipFamilyPolicy": "RequireDualStack", "ipFamilies": ["IPv4", "IPv6"]}),
            vec!["spec.ipFamilyPolicy", "spec.ipFamilies[1]"],
        ),
        // Without a selector the user writes the endpoints, of any family.
        (
            json!({"clusterIP": "None", "ipFamilyPolicy": "RequireDualStack", "ipFamilies": ["IPv4", "IPv6"]}),
            vec![],
        ),
    ];
    for (mut spec, refused) in cases {
        spec["type"] = json!("ClusterIP");
        let mut service = service_with_spec(spec.clone());
        let planned = allocator().plan_create(&store.snapshot(), &mut service);
        let fields: Vec<String> = match &planned {
            Ok(_) => {
                assert_eq!(service["spec"]["ipFamilyPolicy"], spec["ipFamilyPolicy"]);
                assert_eq!(service["spec"]["ipFamilies"], spec["ipFamilies"]);
                Vec::new()
            }
            Err(error) => {
                let causes = error.to_value()["details"]["causes"].take();
                let causes = causes.as_array().cloned().unwrap_or_default();
                causes.iter().map(|cause| cause["field"].as_str().unwrap().to_owned()).collect()
            }
        };
        assert_eq!(fields, refused, "{spec}");
    }
}

const DUAL_STACK_CIDRS: &str = "10.96.0.0/16,fd00::/112";

/// Returns the Service's IP families if planning succeeded, and otherwise the fields that have
/// errors. The items are joined by spaces.
fn families_or_error_fields(planned: &Result<AllocationPlan, ApiError>, service: &Value) -> String {
    let Err(error) = planned else {
        return strings_in_array(&service["spec"]["ipFamilies"]).join(" ");
    };
    let status = error.to_value();
    let causes = status["details"]["causes"].as_array().unwrap();
    causes.iter().map(|cause| string_at(cause, "/field")).collect::<Vec<_>>().join(" ")
}

#[tokio::test]
async fn families_follow_the_policy_and_the_cluster() {
    let store = Store::memory().await.unwrap();
    let single = "SingleStack";
    let prefer = "PreferDualStack";
    let require = "RequireDualStack";
    let cases = [
        (DUAL_STACK_CIDRS, single, json!({}), "IPv4"),
        ("fd00::/112,10.96.0.0/16", prefer, json!({}), "IPv6 IPv4"),
        ("fd00::/112", prefer, json!({}), "IPv6"),
        ("fd00::/112", single, json!({"ipFamilies": ["IPv4"]}), "spec.ipFamilies[0]"),
        (DUAL_STACK_CIDRS, single, json!({"clusterIP": "fd00::7"}), "IPv6"),
        (DUAL_STACK_CIDRS, require, json!({"ipFamilies": ["IPv6"]}), "IPv6 IPv4"),
        (DUAL_STACK_CIDRS, single, json!({"ipFamilies": ["IPv4", "IPv6"]}), "spec.ipFamilyPolicy"),
        (
            DUAL_STACK_CIDRS,
            require,
            json!({"clusterIPs": ["10.96.0.7", "10.96.0.8"]}),
            "spec.clusterIPs[1]",
        ),
        (
            DUAL_STACK_CIDRS,
            require,
            json!({"clusterIPs": ["10.96.0.7", "fd01::7"]}),
            "spec.clusterIPs",
        ),
        (
            DUAL_STACK_CIDRS,
            single,
            json!({"clusterIP": "fd00::7", "ipFamilies": ["IPv4"]}),
            "spec.clusterIPs[0]",
        ),
    ];
    for (cluster, policy, mut spec, expected) in cases {
        spec["ipFamilyPolicy"] = json!(policy);
        let mut created = service_with_spec(spec.clone());
        let allocator = ClusterIpAndNodePortAllocator::new(cluster.parse().unwrap(), 30000..=32767);
        let planned = allocator.plan_create(&store.snapshot(), &mut created);
        assert_eq!(families_or_error_fields(&planned, &created), expected, "{cluster} {spec}");
        if let Ok(plan) = planned {
            assert_eq!(plan.writes.len(), expected.split(' ').count(), "{cluster} {spec}");
        }
    }
}

#[tokio::test]
async fn the_policy_adds_and_removes_the_second_address() {
    let store = Store::memory().await.unwrap();
    let allocator =
        ClusterIpAndNodePortAllocator::new(DUAL_STACK_CIDRS.parse().unwrap(), 30000..=32767);
    let mut old = service_with_spec(json!({"clusterIP": "10.96.0.7"}));
    commit_plan(&store, allocator.plan_create(&store.snapshot(), &mut old).unwrap()).await;
    // Each step lists an update, its expected outcome, and the number of allocations afterwards.
    let steps = [
        (json!({"ipFamilyPolicy": "PreferDualStack"}), "IPv4 IPv6", 2),
        (json!({"clusterIP": "10.96.0.7"}), "IPv4 IPv6", 2),
        (json!({"clusterIPs": ["10.96.0.7", "fd00::2"]}), "spec.clusterIPs[1]", 2),
        (json!({"clusterIPs": ["10.96.0.7"]}), "spec.ipFamilyPolicy", 2),
        (json!({"ipFamilyPolicy": "SingleStack"}), "IPv4", 1),
    ];
    for (spec, expected, allocations) in steps {
        let mut new = service_with_spec(spec.clone());
        copy_ips_and_ports_from_old_service(&mut new, &old);
        let planned = allocator.plan_update(&store.snapshot(), &mut new, &old);
        assert_eq!(families_or_error_fields(&planned, &new), expected, "{spec}");
        if let Ok(plan) = planned {
            commit_plan(&store, plan).await;
            old = new;
        }
        assert_eq!(
            allocator.plan_release_by_owner(&store.snapshot(), "n/s").writes.len(),
            allocations
        );
        assert_eq!(old["spec"]["clusterIP"], "10.96.0.7");
    }
}

#[test]
fn updates_drop_the_fields_that_lose_their_use() {
    let external = json!({"type": "ClusterIP", "externalIPs": ["192.0.2.1"], "externalTrafficPolicy": "Local"});
    let balancer = json!({"type": "LoadBalancer", "ports": [{"nodePort": 30001}]});
    let closed = json!({"allocateLoadBalancerNodePorts": false, "ports": [{}]});
    let headless = json!({"type": "ClusterIP", "clusterIP": "None", "clusterIPs": ["None"]});
    for (old, change, field, is_kept) in [
        (&external, json!({"externalIPs": null}), "/externalTrafficPolicy", false),
        (&external, json!({"type": "NodePort"}), "/externalTrafficPolicy", true),
        (&balancer, json!({"ports": [{}]}), "/ports/0/nodePort", true),
        (&balancer, closed, "/ports/0/nodePort", false),
        (&headless, json!({"type": "ExternalName", "clusterIP": null}), "/clusterIPs", false),
        (&headless, json!({"type": "ExternalName", "clusterIP": ""}), "/clusterIP", false),
    ] {
        let mut new = service_with_spec(old.clone());
        new["spec"].as_object_mut().unwrap().extend(change.as_object().unwrap().clone());
        copy_ips_and_ports_from_old_service(&mut new, &service_with_spec(old.clone()));
        assert_eq!(new["spec"].pointer(field).is_some(), is_kept, "{change}");
    }
}

#[tokio::test]
async fn a_small_port_range_limits_only_new_ports() {
    let snapshot = Store::memory().await.unwrap().snapshot();
    let small =
        ClusterIpAndNodePortAllocator::new(DUAL_STACK_CIDRS.parse().unwrap(), 20000..=20000);
    let mut old = service_with_spec(
        json!({"type": "LoadBalancer", "externalTrafficPolicy": "Local", "ports": [{"port": 80}]}),
    );
    let planned = small.plan_create(&snapshot, &mut old.clone());
    assert_eq!(families_or_error_fields(&planned, &old), "spec.healthCheckNodePort");
    allocator().plan_create(&snapshot, &mut old).unwrap();
    assert_eq!(
        small.plan_update(&snapshot, &mut old.clone(), &old).unwrap(),
        AllocationPlan::default()
    );
}
