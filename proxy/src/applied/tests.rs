//! Tests which elements a change affects, and which of two Services gets a frontend.

use std::collections::BTreeMap;

use super::*;
use crate::view::{Endpoint, Service, ServicePort, Slice};

/// A service with one external address and this many endpoints.
fn put(view: &mut View, name: &str, external: &str, endpoints: u16) -> ObjectName {
    put_created(view, name, external, endpoints, 0)
}

fn put_created(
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

fn update(applied: &mut Applied, view: &View, names: &[&ObjectName]) -> Change {
    let dirty = names.iter().map(|name| (*name).clone()).collect();
    applied.plan_update(view, &NodeContext::example(), dirty)
}

fn owner<'a>(applied: &'a Applied, frontend: &str) -> Option<&'a str> {
    let at: SocketAddr = frontend.parse().unwrap();
    let owner = applied.owners.get(&Key::Address(at.ip(), Protocol::Tcp, at.port()));
    owner.map(|name| name.name.as_str())
}

#[test]
fn changes_affect_only_their_service() {
    let mut view = View::default();
    let mut applied = Applied::default();
    let one = put(&mut view, "one", "192.0.2.1:80", 2);
    let two = put(&mut view, "two", "192.0.2.2:80", 2);
    let first = update(&mut applied, &view, &[&one, &two]);
    assert!(first.commands.len() > 4, "shared chains and elements");
    assert!(update(&mut applied, &view, &[&one]).commands.is_empty(), "nothing changed");

    put(&mut view, "one", "192.0.2.1:80", 1);
    let change = update(&mut applied, &view, &[&one]);
    let text = serde_json::to_string(&change.commands).unwrap();
    assert!(text.contains("192.0.2.1") && !text.contains("192.0.2.2"), "{text}");
}

#[test]
fn flows_are_checked_after_endpoint_changes() {
    let mut view = View::default();
    let mut applied = Applied::default();
    let frontend: SocketAddr = "192.0.2.1:80".parse().unwrap();
    // Number of endpoints, and number of valid destinations.
    let steps = [
        ("none yet", 0, None),
        ("the first two", 2, Some(2)),
        ("a third", 3, None),
        ("one goes", 2, Some(2)),
        ("all go", 0, Some(0)),
    ];
    for (name, endpoints, expected) in steps {
        let one = put(&mut view, "one", "192.0.2.1:80", endpoints);
        let change = update(&mut applied, &view, &[&one]);
        let judged = change.judged.addresses.get(&frontend).map(BTreeSet::len);
        assert_eq!(judged, expected, "{name}");
    }
}

#[test]
fn the_older_service_gets_a_contested_frontend() {
    let mut view = View::default();
    let mut applied = Applied::default();
    let at = "192.0.2.1:80";
    let old = put_created(&mut view, "old", at, 1, 100);
    let new = put_created(&mut view, "new", at, 2, 200);
    update(&mut applied, &view, &[&new]);
    assert_eq!(owner(&applied, at), Some("new"), "nobody else is known yet");
    update(&mut applied, &view, &[&old]);
    assert_eq!(owner(&applied, at), Some("old"));
    for round in 1..3 {
        put_created(&mut view, "old", at, round, 100);
        update(&mut applied, &view, &[&old]);
        assert_eq!(owner(&applied, at), Some("old"), "through its own changes, too");
    }
    let base = BaseConfig::example();
    let (_, restarted) = plan_all(&view, &base, &NodeContext::example());
    assert_eq!(owner(&restarted, at), Some("old"), "and after a restart");

    view.remove_service(&old);
    update(&mut applied, &view, &[&old]);
    assert_eq!(owner(&applied, at), Some("new"));
    assert!(applied.contested.is_empty());
}

#[test]
fn api_server_addresses_are_released_by_services() {
    let mut view = View::default();
    let mut applied = Applied::default();
    let master = "192.0.2.77:6443";
    let agent = "192.0.2.77:10250";
    let thief = put(&mut view, "thief", master, 1);
    let second = put(&mut view, "second", agent, 1);
    update(&mut applied, &view, &[&thief, &second]);
    assert_eq!((owner(&applied, master), owner(&applied, agent)), (Some("thief"), None));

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
    update(&mut applied, &view, &[&api_service()]);
    assert_eq!(owner(&applied, master), None);

    view.remove_slice(&api_service());
    update(&mut applied, &view, &[&api_service(), &thief]);
    assert_eq!(owner(&applied, master), None, "the masters are still there");
}

#[test]
fn adding_an_endpoint_changes_one_verdict_each() {
    let mut view = View::default();
    let mut applied = Applied::default();
    let mut last = 0;
    for count in (100..=400).step_by(100) {
        for more in 0..3 {
            let one = put(&mut view, "one", "192.0.2.1:80", count + more);
            let change = update(&mut applied, &view, &[&one]);
            last = serde_json::to_string(&change.commands).unwrap().len();
        }
    }
    // Two protocols, and each endpoint has a verdict in one chain.
    assert!(last < 402 * 120 + 4000, "{last} bytes for one endpoint more of 402");
}
