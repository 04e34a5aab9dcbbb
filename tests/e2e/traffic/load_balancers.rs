//! Tests load balancers on several nodes. The master runs no Service proxy, so it can act as a
//! client outside the cluster.

use std::net::{IpAddr, TcpListener, TcpStream};
use std::time::{Duration, Instant};

use serde_json::json;
use skiff_tests::{Lab, Sandbox, fetch, scaled, step};

use super::{
    LIMIT, SERVE_NAME_SCRIPT, apply, dual_stack_lab, load_balancer_manifest, pod_manifest,
    skiffctl, wait_until, words,
};

const POOL_ADDRESSES: [&str; 2] = ["172.29.200.1", "fd00:172:29::200:1"];

#[test]
fn addresses_come_from_nodes_and_from_the_pool() {
    let lab = dual_stack_lab(3);
    let client = namespace_of(&lab, "master-1");
    apply(&lab, &[pod_manifest("web-1", "node-1", SERVE_NAME_SCRIPT)]);
    Sandbox::of(&lab, "web-1");

    step("nodes lend their addresses, except where the host uses the port");
    let server =
        run_in_namespace(&namespace_of(&lab, "node-3"), || TcpListener::bind("[::]:80").unwrap());
    let foreign =
        load_balancer_manifest("foreign", json!({"loadBalancerClass": "example.test/other"}));
    apply(&lab, &[foreign, load_balancer_manifest("web", json!({}))]);
    let lent = "172.29.1.1 172.29.1.2 fd00:172:29::1:1 fd00:172:29::1:2";
    wait_for_ingress_ips(&lab, "web", lent);
    lent.split(' ').for_each(|ip| wait_until(ip, || fetch_page(&client, ip).is_some()));
    wait_for_condition_message(&lab, "web", "on node node-3 is used by the host");
    apply(
        &lab,
        &[load_balancer_manifest(
            "second",
            json!({"loadBalancerIP": "172.29.1.1", "ipFamilyPolicy": "SingleStack"}),
        )],
    );
    wait_for_condition_message(&lab, "second", "used by service default/web");
    drop(server);
    wait_until("the freed port", || fetch_page(&client, "172.29.1.3").is_some());

    step("a pool takes over");
    // Exclude the pod's node from announcing addresses, so that the pod stays reachable when the
    // announcing node is lost.
    lab.kubectl(&words(
        "label node node-1 node.kubernetes.io/exclude-from-external-load-balancers=",
    ))
    .ok();
    let pool = format!(
        "--from-literal=addresses={}-172.29.200.9,{}",
        POOL_ADDRESSES[0], POOL_ADDRESSES[1]
    );
    lab.kubectl(&words(&format!("-n kube-system create configmap skiff-load-balancer {pool}")))
        .ok();
    wait_for_ingress_ips(&lab, "web", &POOL_ADDRESSES.join(" "));
    wait_for_condition_message(&lab, "second", "not in the pool");
    let url = skiffctl(&lab, "service web --url").ok();
    assert!(url.starts_with("http://127.0.0.1:"), "the host has no route to the pool: {url}");
    assert!(skiffctl(&lab, "service list").ok().contains(&url));
    POOL_ADDRESSES.iter().for_each(|ip| wait_until(ip, || fetch_page(&client, ip).is_some()));
    // Flush the client's neighbour cache, so that the client must look up the addresses with ARP
    // and NDP.
    lab.exec("master-1", &words("ip neigh flush dev eth0")).ok();
    POOL_ADDRESSES.iter().for_each(|ip| wait_until(ip, || fetch_page(&client, ip).is_some()));
    let node = namespace_of(&lab, "node-2");
    wait_until("ports are released", || {
        run_in_namespace(&node, || TcpListener::bind("[::]:80").is_ok())
    });

    step("externalTrafficPolicy: Local follows the pod");
    let spec = json!({
        "externalTrafficPolicy": "Local", "loadBalancerIP": "172.29.200.7", "selector": {"app": "near"},
    });
    apply(&lab, &[load_balancer_manifest("near", spec)]);
    for (name, node) in [("near-2", "node-2"), ("near-3", "node-3")] {
        apply(&lab, &[pod_manifest(name, node, SERVE_NAME_SCRIPT)]);
        wait_until(name, || {
            fetch_page(&client, "172.29.200.7").is_some_and(|page| page.contains(name))
        });
        assert_eq!(announcing_node(&lab, "172.29.200.7"), node);
        lab.kubectl(&["delete", "pod", name]).ok();
    }
    lab.kubectl(&words(r#"patch service near -p {"spec":{"type":"ClusterIP"}}"#)).ok();
    for name in ["near", "foreign"] {
        let line = format!("get service {name} -o jsonpath={{.status}}");
        lab.wait(name, LIMIT, &words(&line), |status| status == r#"{"loadBalancer":{}}"#);
    }

    step("addresses leave a lost node, even without the API server");
    lab.lab(&words("kill master-1")).ok();
    for ip in POOL_ADDRESSES {
        wait_until(ip, || fetch_page(&client, ip).is_some());
        let lost = announcing_node(&lab, ip);
        lab.lab(&["partition", lost]).ok();
        let began = Instant::now();
        wait_until("moved", || fetch_page(&client, ip).is_some());
        println!("{ip} left {lost} after {:?}", began.elapsed());
        assert_ne!(announcing_node(&lab, ip), lost);
        lab.lab(&["heal"]).ok();
    }
    lab.lab(&words("start master-1")).ok();
}

#[track_caller]
fn wait_for_ingress_ips(lab: &Lab, service: &str, expected: &str) {
    let line = format!("get service {service} -o jsonpath={{.status.loadBalancer.ingress[*].ip}}");
    lab.wait(expected, LIMIT, &words(&line), |addresses| addresses == expected);
}

#[track_caller]
fn wait_for_condition_message(lab: &Lab, service: &str, part: &str) {
    let line = format!("get service {service} -o jsonpath={{.status.conditions[0].message}}");
    lab.wait(part, LIMIT, &words(&line), |message| message.contains(part));
}

/// Returns the node to which the client sends the packets for an address, according to the client's
/// neighbour cache.
fn announcing_node(lab: &Lab, address: &str) -> &'static str {
    let entry = lab.exec("master-1", &["ip", "neigh", "show", address]).ok();
    let mac = entry.split(' ').skip_while(|word| *word != "lladdr").nth(1).unwrap();
    let has_mac = |node: &&str| lab.exec(node, &words("ip link show eth0")).ok().contains(mac);
    ["node-2", "node-3"].into_iter().find(has_mac).unwrap()
}

/// Fetches the page on port 80 of an address, as a client in the network namespace `namespace`.
/// Returns `None` if that fails.
pub(crate) fn fetch_page(namespace: &str, address: &str) -> Option<String> {
    let to = (address.parse::<IpAddr>().unwrap(), 80).into();
    run_in_namespace(namespace, || {
        TcpStream::connect_timeout(&to, scaled(Duration::from_millis(100))).ok()?;
        fetch(to, "/").ok()
    })
}

pub(crate) fn run_in_namespace<T: Send>(namespace: &str, work: impl FnOnce() -> T + Send) -> T {
    let entered = || skiff_lab::netns::enter(namespace).map(|()| work()).unwrap();
    std::thread::scope(|scope| scope.spawn(entered).join().unwrap())
}

fn namespace_of(lab: &Lab, machine: &str) -> String {
    let machine = lab.machines().into_iter().find(|row| row["name"] == machine).unwrap();
    machine["namespace"].as_str().unwrap().to_owned()
}
