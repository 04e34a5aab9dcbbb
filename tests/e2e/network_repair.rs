//! Tests that Skiff repairs the pod network after other software changes it. The test flushes
//! routes and nftables rules, changes links and addresses, and adds a firewall. After each change,
//! pods must reach pods on other nodes, and must reach Services by name.

use std::time::{Duration, Instant};

use skiff_tests::{Lab, eventually, step};

/// The time limit for one repair of the network. A repair takes much less than a second, but
/// `kubectl exec` and a busy machine add delays.
const LIMIT: Duration = Duration::from_secs(20);

const WEB_DAEMONSET_AND_SERVICE: &str = r#"
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: web}
spec:
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      terminationGracePeriodSeconds: 0
      containers:
      - name: web
        image: skiff-example/busybox:latest
        imagePullPolicy: IfNotPresent
        command: [sh, -c, "mkdir /www; hostname > /www/index.html; exec httpd -f -p 8080 -h /www"]
        readinessProbe: {tcpSocket: {port: 8080}, periodSeconds: 1}
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec:
  selector: {app: web}
  ports: [{port: 80, targetPort: 8080}]
"#;

#[test]
fn routes_rules_and_addresses_are_repaired() {
    let lab = Lab::up(2);
    lab.kubectl_with(&["apply", "-f", "-"], WEB_DAEMONSET_AND_SERVICE).ok();
    lab.kubectl(&["rollout", "status", "daemonset/web", "--timeout=40s"]).ok();
    let pod_on = |node: &str| {
        let field = format!("spec.nodeName={node}");
        let query = "jsonpath={.items[0].metadata.name} {.items[0].status.podIP}";
        let arguments = ["get", "pods", "-l", "app=web", "--field-selector", &field, "-o", query];
        let output = lab.kubectl(&arguments).ok();
        let (name, ip) = output.split_once(' ').unwrap();
        (name.to_owned(), ip.to_owned())
    };
    let (near, near_ip) = pod_on("node-1");
    let (far, far_ip) = pod_on("node-2");
    let fetch = |from: &str, url: &str| {
        lab.kubectl(&["exec", from, "--", "timeout", "2", "wget", "-q", "-O", "-", url]).result()
    };
    let wait_until_reachable = |what: &str| {
        let began = Instant::now();
        eventually(what, LIMIT, || {
            let there = fetch(&near, &format!("http://{far_ip}:8080/"))?;
            let back = fetch(&far, &format!("http://{near_ip}:8080/"))?;
            assert_eq!((&there, &back), (&far, &near));
            fetch(&near, "http://web.default.svc.cluster.local/")
        });
        println!("{what}: pods, services and names reached after {:?}", began.elapsed());
    };
    let run_on_node = |words: &str| lab.exec("node-1", &words.split(' ').collect::<Vec<_>>()).ok();
    wait_until_reachable("at first");
    let routes = run_on_node("ip route");

    let removals = [
        ("routes flushed", "ip route flush proto 115; ip route flush proto 116"),
        ("rules flushed", "nft flush ruleset"),
        ("link down and up", "ip link set eth0 down; ip link set eth0 up"),
        (
            "address taken and given back",
            "a=$(ip -o -4 address show eth0 | awk '{print $4}'); \
             ip address del $a dev eth0; ip address add $a dev eth0",
        ),
        (
            "a firewall that drops",
            "iptables -A INPUT -i lo -j ACCEPT; iptables -A INPUT -i eth0 -j ACCEPT; \
             iptables -P INPUT DROP; iptables -P FORWARD DROP",
        ),
    ];
    for (what, script) in removals {
        step(what);
        lab.exec("node-1", &["sh", "-c", script]).ok();
        wait_until_reachable(what);
        eventually(what, LIMIT, || {
            let current_routes = run_on_node("ip route");
            if current_routes == routes { Ok(()) } else { Err(current_routes) }
        });
        let tables = run_on_node("nft list tables");
        for table in ["skiff-network", "skiff-proxy"] {
            assert!(tables.contains(table), "{what}: {tables}");
        }
        assert!(run_on_node("nft list table ip skiff-proxy").contains("loopback-guard"), "{what}");
    }
}
