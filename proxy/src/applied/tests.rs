//! Tests which map elements a change affects, and which of two Services gets a frontend that both
//! request.

use std::collections::BTreeMap;

use super::*;
use crate::view::{Endpoint, Service, ServicePort, Slice};

/// Adds a Service to the view. The Service has one external address and the given number of
/// endpoints.
fn put_external_service(view: &mut View, name: &str, external: &str, endpoints: u16) -> ObjectName {
    put_service_created_at(view, name, external, endpoints, 0)
}

fn put_service_created_at(
    view: &mut View,
    name: &str,
    external: &str,
    endpoints: u16,
    created_at: i64,
) -> ObjectName {
    let name = ObjectName::new("a", name);
    let external: SocketAddr = external.parse().unwrap();
    let port = |protocol| ServicePort {
        name: String::new(),
        protocol,
        port: external.port(),
        node_port: None,
    };
    let service = Service {
        created_at,
        ports: vec![port(Protocol::Udp), port(Protocol::Tcp)],
        external_ips: BTreeSet::from([external.ip()]),
        ..Service::default()
    };
    view.put_service(&name, service);
    put_endpoints(view, &name, endpoints, 8080);
    name
}

fn put_endpoints(view: &mut View, name: &ObjectName, count: u16, port: u16) {
    let endpoint = |number: u16| Endpoint {
        addresses: vec![[10, 244, number.to_be_bytes()[0], number.to_be_bytes()[1]].into()],
        ready: true,
        serving: true,
        terminating: false,
        node: None,
        hostname: None,
        hints: None,
    };
    let protocols = [Protocol::Udp, Protocol::Tcp];
    let slice = Slice {
        ports: protocols.map(|protocol| ((String::new(), protocol), port)).into(),
        endpoints: (1..=count).map(endpoint).collect(),
    };
    view.put_slice(name, name, slice);
}

fn plan_update_for(
    applied: &mut AppliedRules,
    view: &View,
    names: &[&ObjectName],
) -> NftablesUpdatePlan {
    let dirty = names.iter().map(|name| (*name).clone()).collect();
    applied.plan_update(view, &NodeContext::example(), dirty)
}

fn frontend_owner<'a>(applied: &'a AppliedRules, frontend: &str) -> Option<&'a str> {
    let address: SocketAddr = frontend.parse().unwrap();
    let owner =
        applied.frontend_owners.get(&Key::Address(address.ip(), Protocol::Tcp, address.port()));
    owner.map(|name| name.name.as_str())
}

#[test]
fn changes_affect_only_their_service() {
    let mut view = View::default();
    let mut applied = AppliedRules::default();
    let first_service = put_external_service(&mut view, "one", "192.0.2.1:80", 2);
    let second_service = put_external_service(&mut view, "two", "192.0.2.2:80", 2);
    let first_change = plan_update_for(&mut applied, &view, &[&first_service, &second_service]);
    assert!(first_change.commands.len() > 4, "shared chains and elements");
    assert!(
        plan_update_for(&mut applied, &view, &[&first_service]).commands.is_empty(),
        "nothing changed"
    );

    put_external_service(&mut view, "one", "192.0.2.1:80", 1);
    let change = plan_update_for(&mut applied, &view, &[&first_service]);
    let text = serde_json::to_string(&change.commands).unwrap();
    assert!(text.contains("192.0.2.1") && !text.contains("192.0.2.2"), "{text}");
}

#[test]
fn flows_are_checked_after_endpoint_changes() {
    let mut view = View::default();
    let mut applied = AppliedRules::default();
    let frontend: SocketAddr = "192.0.2.1:80".parse().unwrap();
    // Each step has a name, the Service's number of endpoints, and the expected number of valid
    // endpoints for UDP flows. `None` means that the flows are not checked.
    let steps = [
        ("none yet", 0, None),
        ("the first two", 2, Some(2)),
        ("a third", 3, None),
        ("one goes", 2, Some(2)),
        ("all go", 0, Some(0)),
    ];
    for (name, endpoints, expected) in steps {
        let service = put_external_service(&mut view, "one", "192.0.2.1:80", endpoints);
        let change = plan_update_for(&mut applied, &view, &[&service]);
        let valid_endpoints = change.flows_to_check.addresses.get(&frontend).map(BTreeSet::len);
        assert_eq!(valid_endpoints, expected, "{name}");
    }
}

#[test]
fn the_older_service_gets_a_contested_frontend() {
    let mut view = View::default();
    let mut applied = AppliedRules::default();
    let frontend = "192.0.2.1:80";
    let old = put_service_created_at(&mut view, "old", frontend, 1, 100);
    let new = put_service_created_at(&mut view, "new", frontend, 2, 200);
    plan_update_for(&mut applied, &view, &[&new]);
    assert_eq!(frontend_owner(&applied, frontend), Some("new"), "nobody else is known yet");
    plan_update_for(&mut applied, &view, &[&old]);
    assert_eq!(frontend_owner(&applied, frontend), Some("old"));
    for round in 1..3 {
        put_service_created_at(&mut view, "old", frontend, round, 100);
        plan_update_for(&mut applied, &view, &[&old]);
        assert_eq!(frontend_owner(&applied, frontend), Some("old"), "through its own changes, too");
    }
    let base = BaseConfig::default_config_for_tests();
    let restarted = plan_rules_for_all_services(&view, &base, &NodeContext::example()).applied;
    assert_eq!(frontend_owner(&restarted, frontend), Some("old"), "and after a restart");

    view.remove_service(&old);
    plan_update_for(&mut applied, &view, &[&old]);
    assert_eq!(frontend_owner(&applied, frontend), Some("new"));
    assert!(applied.contested.is_empty());
}

#[test]
fn api_server_addresses_are_released_by_services() {
    let mut view = View::default();
    let mut applied = AppliedRules::default();
    let master = "192.0.2.77:6443";
    let agent = "192.0.2.77:10250";
    let thief = put_external_service(&mut view, "thief", master, 1);
    let second = put_external_service(&mut view, "second", agent, 1);
    plan_update_for(&mut applied, &view, &[&thief, &second]);
    assert_eq!(
        (frontend_owner(&applied, master), frontend_owner(&applied, agent)),
        (Some("thief"), None)
    );

    view.put_service(&api_service(), Service::default());
    let endpoint = Endpoint {
        addresses: vec![[192, 0, 2, 77].into()],
        ready: true,
        serving: true,
        terminating: false,
        node: None,
        hostname: None,
        hints: None,
    };
    let slice = Slice {
        ports: BTreeMap::from([(("https".to_owned(), Protocol::Tcp), 6443)]),
        endpoints: vec![endpoint],
    };
    view.put_slice(&api_service(), &api_service(), slice);
    plan_update_for(&mut applied, &view, &[&api_service()]);
    assert_eq!(frontend_owner(&applied, master), None);

    view.remove_slice(&api_service());
    plan_update_for(&mut applied, &view, &[&api_service(), &thief]);
    assert_eq!(frontend_owner(&applied, master), None, "the masters are still there");
}

#[test]
fn adding_an_endpoint_changes_one_verdict_each() {
    let mut view = View::default();
    let mut applied = AppliedRules::default();
    let mut last_change_bytes = 0;
    for count in (100..=400).step_by(100) {
        for more in 0..3 {
            let service = put_external_service(&mut view, "one", "192.0.2.1:80", count + more);
            let change = plan_update_for(&mut applied, &view, &[&service]);
            last_change_bytes = serde_json::to_string(&change.commands).unwrap().len();
        }
    }
    // The Service has two protocols, but they share one chain with a verdict for each endpoint.
    assert!(
        last_change_bytes < 402 * 120 + 4000,
        "{last_change_bytes} bytes for one endpoint more of 402"
    );
}
