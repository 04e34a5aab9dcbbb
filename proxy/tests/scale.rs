//! Measures how long the proxy takes to apply a change, both among ten thousand Services and in one
//! Service with a thousand endpoints.
//!
//! These tests are ignored by default. Run them with `cargo test -p skiff-proxy --release scale::
//! -- --ignored --nocapture`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use crate::support::{base_config, node_context};
use parking_lot::RwLock;
use skiff_proxy::sync::Rules;
use skiff_proxy::view::{Endpoint, ObjectName, Protocol, Service, ServicePort, Slice, View};
use skiff_test_needs::netns::Namespace;
use skiff_test_needs::{ROOT, skipped};

const SERVICES: u32 = 10_000;
const CHANGES: u32 = 200;
const ENDPOINTS: u32 = 1000;

/// Adds or replaces the Service `service-{number}` with this number of `endpoints`, and returns the
/// Service's name.
fn put_numbered_service(view: &mut View, number: u32, endpoints: u32) -> ObjectName {
    let name = ObjectName::new("scale", &format!("service-{number}"));
    let address = |base: u32, number: u32| std::net::Ipv4Addr::from(base + number);
    let port =
        ServicePort { name: "http".into(), protocol: Protocol::Tcp, port: 80, node_port: None };
    let service = Service {
        cluster_ips: vec![address(0x0a60_0100, number).into()],
        ports: vec![port],
        ..Service::default()
    };
    let endpoint = |n| Endpoint {
        addresses: vec![address(0x0af4_0000, number * 4 + n).into()],
        ready: true,
        serving: true,
        terminating: false,
        node: None,
        hostname: None,
        hints: None,
    };
    let ports = BTreeMap::from([(("http".to_owned(), Protocol::Tcp), 8080)]);
    view.put_service(&name, service);
    view.put_slice(
        &name,
        &name,
        Slice { ports, endpoints: (0..endpoints).map(endpoint).collect() },
    );
    name
}

#[test]
#[ignore = "a measurement, not a test"]
fn one_change_among_ten_thousand_services() {
    if skipped(ROOT) {
        return;
    }
    let node = Namespace::new();
    let mut times: Vec<Duration> = node.block_on(|| async {
        let view = RwLock::new(View::default());
        for number in 0..SERVICES {
            put_numbered_service(&mut view.write(), number, 2);
        }
        let mut rules = Rules::new(base_config(), node_context());
        let started = Instant::now();
        rules.apply(&view, BTreeSet::new()).await.unwrap();
        println!("full load of {SERVICES} services: {:?}", started.elapsed());
        let mut times = Vec::new();
        for number in 0..CHANGES {
            let endpoints = 1 + (number % 2) * 2;
            let name = put_numbered_service(&mut view.write(), number * 37 % SERVICES, endpoints);
            let started = Instant::now();
            rules.apply(&view, BTreeSet::from([name])).await.unwrap();
            times.push(started.elapsed());
        }
        times
    });
    times.sort_unstable();
    let percentile = |percent: usize| times[(times.len() - 1) * percent / 100];
    println!(
        "one change: median {:?}, p90 {:?}, p99 {:?}",
        percentile(50),
        percentile(90),
        percentile(99)
    );
}

#[test]
#[ignore = "a measurement, not a test"]
fn one_service_with_a_thousand_endpoints() {
    if skipped(ROOT) {
        return;
    }
    let node = Namespace::new();
    let steps = node.block_on(|| async {
        let view = RwLock::new(View::default());
        let mut rules = Rules::new(base_config(), node_context());
        rules.apply(&view, BTreeSet::new()).await.unwrap();
        let mut steps = Vec::new();
        for endpoints in (0..=ENDPOINTS).step_by(10) {
            let name = put_numbered_service(&mut view.write(), 0, endpoints);
            let started = Instant::now();
            rules.apply(&view, BTreeSet::from([name])).await.unwrap();
            steps.push((endpoints, started.elapsed()));
        }
        steps
    });
    for (endpoints, took) in steps.iter().filter(|(endpoints, _)| endpoints % 200 == 0) {
        println!("{endpoints} endpoints, ten more than before: {took:?}");
    }
    let verdicts = node.exec("nft list ruleset").matches("goto service-endpoint").count();
    println!("verdicts in the kernel: {verdicts}");
}
