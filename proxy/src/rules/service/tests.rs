//! Tests the chains and map elements for a Service.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use super::*;
use crate::rules::Scope;
use crate::view::{Endpoint, Hints, Protocol, Slice};

// Each constant contains an endpoint's conditions `ready`, `serving` and `terminating`.
const READY: (bool, bool, bool) = (true, true, false);
const TERMINATING: (bool, bool, bool) = (false, true, true);
const STARTING: (bool, bool, bool) = (false, false, false);

fn endpoint(last: u8, node: &str, (ready, serving, terminating): (bool, bool, bool)) -> Endpoint {
    Endpoint {
        addresses: vec![IpAddr::from([10, 244, 1, last])],
        ready,
        serving,
        terminating,
        node: Some(node.to_owned()),
        hostname: None,
        hints: None,
    }
}

fn cluster_ip_service() -> Service {
    let port =
        ServicePort { name: "http".to_owned(), protocol: Protocol::Tcp, port: 80, node_port: None };
    Service { cluster_ips: vec![[10, 96, 0, 7].into()], ports: vec![port], ..Service::default() }
}

fn entry_with_endpoints(service: Service, endpoints: Vec<Endpoint>) -> Entry {
    let ports = BTreeMap::from([(("http".to_owned(), Protocol::Tcp), 8080)]);
    let slices = BTreeMap::from([("web-1".to_owned(), Slice { ports, endpoints })]);
    Entry { service: Some(service), slices }
}

fn plan_example_service(service: Service, endpoints: Vec<Endpoint>) -> Fragment {
    let node = NodeContext::example();
    plan_service(
        &ObjectName::new("a", "web"),
        &entry_with_endpoints(service, endpoints),
        &node,
        |_, _| true,
    )
}

/// Describes each frontend in the fragment as a line with its map, its key and its target chain.
fn describe_verdicts(fragment: &Fragment) -> Vec<String> {
    let line = |((map, key), element): (&(MapName, Key), &Element)| match &element.value {
        Value::Verdict(target) => Some(format!("{map} {} {target}", describe_frontend(key))),
        Value::Member => Some(format!("{map} {}", describe_frontend(key))),
        Value::Address(_) | Value::Port(_) => None,
    };
    fragment.elements.iter().filter_map(line).collect()
}

fn describe_frontend(key: &Key) -> String {
    match key {
        Key::Address(ip, protocol, port) => format!("{ip}:{port}/{}", protocol.as_str()),
        Key::NodePort(protocol, port) => format!("{port}/{}", protocol.as_str()),
    }
}

fn last_byte(endpoint: &SocketAddr) -> u8 {
    let IpAddr::V4(ip) = endpoint.ip() else { panic!("{endpoint} is of the other family") };
    ip.octets()[3]
}

#[test]
fn hints_narrow_the_endpoints_of_cluster_policies() {
    let hinted = |last, node_name, zones: &str, nodes: &str| {
        let names = |text: &str| text.split_whitespace().map(str::to_owned).collect();
        let hints = Hints { zones: names(zones), nodes: names(nodes) };
        Endpoint { hints: Some(Box::new(hints)), ..endpoint(last, node_name, READY) }
    };
    let near = || hinted(2, "near", "a", "near");
    let far = || hinted(3, "far", "b", "far");
    // Each case has a name, the endpoints, and the last address bytes of the endpoints that the
    // policies `Cluster` and `Local` should use.
    let cases = [
        ("this node", vec![hinted(1, "here", "a", "here"), near(), far()], vec![1], vec![1]),
        ("else this zone", vec![near(), far()], vec![2], vec![]),
        ("else any", vec![far()], vec![3], vec![]),
        ("one without", vec![near(), far(), endpoint(4, "far", READY)], vec![2, 3, 4], vec![]),
        ("an unready one", vec![near(), far(), endpoint(4, "far", STARTING)], vec![2], vec![]),
        ("lent to another zone", vec![hinted(1, "here", "b", ""), near()], vec![2], vec![1]),
    ];
    let node = NodeContext { zone: Some("a".into()), ..NodeContext::example() };
    let service = Service { external_local: true, ..cluster_ip_service() };
    for (name, endpoints, all, local) in cases {
        let choice = choose_endpoints(
            &entry_with_endpoints(service.clone(), endpoints),
            &service,
            &service.ports[0],
            &node,
        );
        let chosen: Vec<_> = choice.endpoints.iter().map(last_byte).collect();
        assert_eq!(
            (&chosen[choice.cluster_wide], &chosen[choice.local]),
            (&all[..], &local[..]),
            "{name}"
        );
    }
}

#[test]
fn a_table_has_only_services_of_its_family() {
    let mut exposed =
        Service { cluster_ips: vec!["fd00::7".parse().unwrap()], ..cluster_ip_service() };
    exposed.ports[0].node_port = Some(30080);
    let v6 = Endpoint { addresses: vec!["fd01::1".parse().unwrap()], ..endpoint(1, "here", READY) };
    let endpoints = vec![endpoint(1, "here", READY), v6];
    assert_eq!(plan_example_service(exposed.clone(), endpoints.clone()), Fragment::default());
    exposed.cluster_ips.push([10, 96, 0, 7].into());
    assert_eq!(
        describe_verdicts(&plan_example_service(exposed, endpoints)),
        [
            "services 10.96.0.7:80/tcp service-pick-0-1",
            "node-ports 30080/tcp node-port-external-0-1"
        ]
    );
}

#[test]
fn usable_endpoints_are_selected_and_ordered() {
    let here = |last, state| endpoint(last, "here", state);
    let there = |last, state| endpoint(last, "there", state);
    let local = Service { internal_local: true, ..cluster_ip_service() };
    // Each case has a name, a Service and its endpoints. The expected results follow: the order of
    // the endpoints, the range for the policy `Local`, and the range for `Cluster`.
    let cases = [
        ("none", cluster_ip_service(), vec![], vec![], 0..0, 0..0),
        ("not ready", cluster_ip_service(), vec![here(1, STARTING)], vec![], 0..0, 0..0),
        (
            "local first",
            cluster_ip_service(),
            vec![there(1, READY), here(2, READY), there(3, STARTING)],
            vec![2, 1],
            0..1,
            0..2,
        ),
        (
            "ready beats leaving",
            cluster_ip_service(),
            vec![here(1, TERMINATING), there(2, READY)],
            vec![2],
            0..0,
            0..1,
        ),
        (
            "leaving beats none",
            cluster_ip_service(),
            vec![here(1, TERMINATING), there(2, TERMINATING)],
            vec![1, 2],
            0..1,
            0..2,
        ),
        (
            "a local one that leaves serves local policy only",
            local.clone(),
            vec![here(1, TERMINATING), there(2, READY)],
            vec![1, 2],
            0..1,
            1..2,
        ),
        ("local and ready", local, vec![here(1, READY), here(3, TERMINATING)], vec![1], 0..1, 0..1),
    ];
    for (name, service, endpoints, order, local, all) in cases {
        let entry = entry_with_endpoints(service.clone(), endpoints);
        let choice = choose_endpoints(&entry, &service, &service.ports[0], &NodeContext::example());
        let chosen: Vec<_> = choice.endpoints.iter().map(last_byte).collect();
        assert_eq!((chosen, choice.local, choice.cluster_wide), (order, local, all), "{name}");
    }
}

#[test]
fn frontends_follow_their_traffic_policy() {
    let both = || vec![endpoint(1, "here", READY), endpoint(2, "there", READY)];
    let remote = || vec![endpoint(2, "there", READY)];
    let mut exposed = cluster_ip_service();
    exposed.external_ips.insert([192, 0, 2, 9].into());
    exposed.ports[0].node_port = Some(30080);
    let cases = [
        ("plain", cluster_ip_service(), both(), vec!["services 10.96.0.7:80/tcp service-pick-0-2"]),
        (
            "internal local",
            Service { internal_local: true, ..cluster_ip_service() },
            both(),
            vec!["services 10.96.0.7:80/tcp service-pick-0-1"],
        ),
        (
            "internal local, none here",
            Service { internal_local: true, ..cluster_ip_service() },
            remote(),
            vec![],
        ),
        (
            "exposed",
            exposed.clone(),
            both(),
            vec![
                "services 10.96.0.7:80/tcp service-pick-0-2",
                "services 192.0.2.9:80/tcp service-external-0-2",
                "node-ports 30080/tcp node-port-external-0-2",
            ],
        ),
        (
            "external local, none here",
            Service { external_local: true, ..exposed.clone() },
            remote(),
            vec![
                "services 10.96.0.7:80/tcp service-pick-0-1",
                "services 192.0.2.9:80/tcp service-local-0-0-0-1",
                "node-ports 30080/tcp node-port-local-0-0-0-1",
            ],
        ),
        ("no endpoints", exposed.clone(), vec![], vec!["refused 192.0.2.9:80/tcp"]),
        ("headless", Service { headless: true, ..exposed.clone() }, both(), vec![]),
        ("somebody else's", Service { foreign_proxy: true, ..exposed }, both(), vec![]),
    ];
    for (name, service, endpoints, expected) in cases {
        assert_eq!(
            describe_verdicts(&plan_example_service(service, endpoints)),
            expected,
            "{name}"
        );
    }
}

#[test]
fn every_endpoint_has_its_address_and_port() {
    let fragment = plan_example_service(cluster_ip_service(), vec![endpoint(5, "here", READY)]);
    let key = Key::Address([10, 96, 0, 7].into(), Protocol::Tcp, 80);
    let value = |map| fragment.elements[&(map, key)].value.clone();
    let scope = Scope::Address;
    assert_eq!(value(MapName::EndpointAddress(scope, 0)), Value::Address([10, 244, 1, 5].into()));
    assert_eq!(value(MapName::EndpointPort(scope, 0)), Value::Port(8080));
    assert_eq!(fragment.elements.len(), 3);
}

#[test]
fn affinity_has_chains_of_its_own() {
    let sticky = Service { affinity_seconds: Some(60), ..cluster_ip_service() };
    let fragment =
        plan_example_service(sticky, vec![endpoint(1, "here", READY), endpoint(2, "here", READY)]);
    assert_eq!(fragment.sets.len(), 2, "a set of clients for each endpoint");
    let Some(Target::Own(entry)) = fragment.targets().next() else { panic!("no own chain") };
    assert_eq!(
        fragment.chains[entry].rules.len(),
        4,
        "two rules for known clients, the random choice, and its fallback"
    );
    for chain in fragment.chains.keys().chain(fragment.sets.keys()) {
        assert!(chain.contains("a/web/tcp/80"), "{chain}");
    }
}

#[test]
fn clients_are_served_when_the_affinity_set_is_full() {
    let sticky = Service { affinity_seconds: Some(60), ..cluster_ip_service() };
    let fragment = plan_example_service(sticky, vec![endpoint(1, "here", READY)]);
    // If the set is full, the kernel skips the rest of the rule that adds the client. So `dnat`
    // must be in a separate rule.
    let chain = &fragment.chains["sticky/a/web/tcp/80/10.244.1.1/8080"];
    let words: Vec<&str> = (chain.rules.iter())
        .map(|rule| rule.statements.last().unwrap().as_object().unwrap().keys().next().unwrap())
        .map(String::as_str)
        .collect();
    assert_eq!(words, ["set", "dnat"]);
}

#[test]
fn the_longest_names_fit_the_kernel() {
    let label = "a".repeat(63);
    let port =
        ServicePort { name: String::new(), protocol: Protocol::Sctp, port: 65535, node_port: None };
    let affinity = SessionAffinity::new(&ObjectName::new(&label, &label), &port, 86_400);
    let endpoint = "[ffff:ffff:ffff:ffff:ffff:ffff:ffff:ffff]:65535".parse().unwrap();
    for name in [affinity.client_set_name(&endpoint), affinity.endpoint_chain_name(&endpoint)] {
        assert!(name.len() < 256, "{name}");
    }
}

#[test]
fn a_local_api_server_is_reached_at_the_private_address() {
    let mut masters = [endpoint(1, "here", READY), endpoint(2, "there", READY)];
    masters[0].addresses = vec![[192, 0, 2, 10].into()];
    let entry = entry_with_endpoints(cluster_ip_service(), masters.to_vec());
    let node = NodeContext::example();
    let addresses = |name: &ObjectName| {
        let fragment = plan_service(name, &entry, &node, |_, _| true);
        let value = |element: &Element| match element.value {
            Value::Address(ip) => Some(ip.to_string()),
            _ => None,
        };
        fragment.elements.values().filter_map(value).collect::<Vec<_>>()
    };
    assert_eq!(addresses(&reserved::api_service()), ["127.0.0.115", "10.244.1.2"]);
    assert_eq!(addresses(&ObjectName::new("a", "web")), ["192.0.2.10", "10.244.1.2"]);
}

#[test]
fn frontends_of_other_services_are_left_out() {
    let name = ObjectName::new("a", "web");
    let entry = entry_with_endpoints(cluster_ip_service(), vec![endpoint(1, "here", READY)]);
    let node = NodeContext::example();
    assert!(!plan_service(&name, &entry, &node, |_, _| true).elements.is_empty());
    assert!(plan_service(&name, &entry, &node, |_, _| false).elements.is_empty());
}
