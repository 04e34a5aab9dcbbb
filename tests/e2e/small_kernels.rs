//! Tests nodes whose kernel lacks some features of nftables. To simulate such a kernel, a wrapper
//! script for `nft` rejects the rules that need those features.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt as _;
use std::time::Duration;

use serde_json::json;
use skiff_tests::{Lab, Sandbox, eventually, run, scaled, skiff, step, words};
use tempfile::TempDir;

use crate::bystanders::wait_for_kubectl_text;

const LIMIT: Duration = Duration::from_secs(60);

/// Simulates a kernel that lacks features of nftables. The directory contains a wrapper for `nft`,
/// which rejects every rule set that matches a regular expression.
struct LimitedKernel(TempDir);

impl LimitedKernel {
    fn rejecting_rules(pattern: &str) -> Self {
        let kernel = Self(tempfile::tempdir().unwrap());
        let script = r#"#!/bin/bash
            PATH=${PATH#*:}:/usr/sbin
            crash() { [ ! -e "$0.crashes" ] || { ulimit -c 0; kill -SEGV $$; }; }
            [[ $* != *"list ruleset"* && $* != *"list tables"* ]] || crash
            [[ $* == *"-f -" ]] || exec nft "$@"
            input=$(cat)
            [[ $input == *'{"list":{"table":'* || $input == *$'\nlist table '* ]] || crash
            ! grep -Eqf "$0.refused" <<<"$input" && exec nft "$@" <<<"$input""#;
        let nft = kernel.0.path().join("nft");
        std::fs::write(&nft, script).unwrap();
        std::fs::set_permissions(&nft, std::fs::Permissions::from_mode(0o755)).unwrap();
        kernel.set_rejected_pattern(pattern);
        kernel
    }

    fn set_rejected_pattern(&self, pattern: &str) {
        std::fs::write(self.0.path().join("nft.refused"), pattern).unwrap();
    }

    /// Makes `nft` crash whenever it would read all tables, as an old `nft` does after a newer
    /// `nft` has created a set.
    fn crash_on_other_tables(&self) {
        std::fs::write(self.0.path().join("nft.crashes"), "").unwrap();
    }

    fn path_variable(&self) -> String {
        format!("{}:{}", self.0.path().display(), std::env::var("PATH").unwrap())
    }

    fn start_lab(&self) -> Lab {
        let mut lab = Lab::planned();
        lab.set("PATH", self.path_variable());
        lab.begin(1, 1);
        lab
    }
}

/// Connects from the network namespace of `client` to `address`, and returns all that the server
/// sends.
fn connect_and_read(client: &Sandbox, address: &str) -> Result<String, String> {
    let address = address.parse().unwrap();
    let timeout = scaled(Duration::from_secs(1));
    let result = client.run(|| {
        let mut stream = TcpStream::connect_timeout(&address, timeout)?;
        let mut name = String::new();
        stream.read_to_string(&mut name).map(|_| name)
    });
    result.map_err(|error| error.to_string())
}

#[test]
fn services_and_policies_need_neither_fib_nor_numgen() {
    let kernel = LimitedKernel::rejecting_rules(r"\b(fib|numgen|socket)\b");
    let lab = kernel.start_lab();
    let pod = |name, port| {
        let container = json!({"name": "c", "image": "skiff-example/busybox:latest",
            "imagePullPolicy": "Never", "command": ["sleep", "999"],
            "ports": [{"containerPort": 80, "hostPort": port}]});
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"app": "web"}},
            "spec": {"terminationGracePeriodSeconds": 0, "containers": [container]}})
    };
    let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "web"},
        "spec": {"type": "NodePort", "clusterIP": "10.96.0.80", "selector": {"app": "web"},
            "ports": [{"port": 80, "nodePort": 30080}]}});
    lab.apply(&[pod("a", 81), pod("b", 82), pod("c", 83), service]);
    let [pod_a, ..] = ["a", "b", "c"].map(|name| {
        let sandbox = Sandbox::of(&lab, name);
        let listener = sandbox.run(|| TcpListener::bind("0.0.0.0:80").unwrap());
        let send_name = move |mut stream: TcpStream| drop(stream.write_all(name.as_bytes()));
        std::thread::spawn(move || listener.incoming().flatten().for_each(send_name));
        sandbox
    });

    step("connections are spread evenly, also to the caller itself");
    eventually("an even spread", LIMIT, || {
        let mut counts = BTreeMap::<_, u32>::new();
        for _ in 0..900 {
            *counts.entry(connect_and_read(&pod_a, "10.96.0.80:80")?).or_default() += 1;
        }
        let is_even = counts.len() == 3 && counts.values().all(|count| count.abs_diff(300) < 60);
        if is_even { Ok(()) } else { Err(format!("{counts:?}")) }
    });
    wait_for_kubectl_text(&lab, "exec a -- nslookup web.default.svc.cluster.local", "10.96.0.80");

    step("node ports and host ports follow the node's addresses and local routes");
    let master = lab.machines()[0]["namespace"].as_str().unwrap().to_owned();
    let master = Sandbox::at(skiff_lab::netns::path(&master), Vec::new()).unwrap();
    lab.exec("master-1", &words("ip route add 192.0.2.0/24 via 172.29.1.1")).ok();
    for (address, change) in [
        ("192.0.2.1", "ip address VERB 192.0.2.1/32 dev eth0"),
        ("192.0.2.130", "ip route VERB local 192.0.2.128/25 dev lo"),
    ] {
        for (verb, is_open) in [("add", true), ("del", false)] {
            lab.exec("node-1", &words(&change.replace("VERB", verb))).ok();
            eventually(&format!("{verb} {address}"), LIMIT, || {
                let responses =
                    [30080, 82].map(|port| connect_and_read(&master, &format!("{address}:{port}")));
                let is_as_expected = responses.iter().all(|response| response.is_ok() == is_open);
                if is_as_expected { Ok(()) } else { Err(format!("{responses:?}")) }
            });
        }
    }

    step("a policy is enforced, and a new pod's first packet passes the source check");
    lab.apply(&[json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
        "metadata": {"name": "deny"}, "spec": {"podSelector": {"matchLabels": {"app": "web"}}}})]);
    eventually("the policy", LIMIT, || {
        connect_and_read(&pod_a, "172.29.1.1:82").map_or(Ok(()), Err)
    });
    let image = "--image=skiff-example/busybox:latest --image-pull-policy=Never";
    lab.kubectl_line(&format!("run new {image} --restart=Never -- ping -c 1 172.29.1.1")).ok();
    wait_for_kubectl_text(&lab, "get pod new", "Completed");
}

#[test]
fn the_start_names_a_missing_module() {
    let kernel = LimitedKernel::rejecting_rules("jhash");
    let dir = tempfile::tempdir().unwrap();
    let mut command = skiff(&["agent", "--server", "https://127.0.0.1:1", "--data-dir"]);
    command.arg(dir.path().join("data")).env("PATH", kernel.path_variable());
    let error = run(command, None).refused();
    assert!(error.contains("lacks nft_hash, which") && error.lines().count() == 1, "{error}");
    assert!(!dir.path().join("data").exists());
}

#[test]
fn a_node_that_cannot_enforce_policies_starts_and_says_so() {
    let kernel = LimitedKernel::rejecting_rules("inet skiff-policy .*add @");
    let lab = kernel.start_lab();
    let messages = "get node node-1 -o jsonpath={.status.conditions[?(@.type=='Ready')].message}$";
    wait_for_kubectl_text(&lab, messages, "cannot enforce NetworkPolicies");
    wait_for_kubectl_text(&lab, "get events", "NetworkPoliciesNotEnforced");

    step("the node gets no new pods while a policy cannot be loaded");
    lab.apply(&[json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
        "metadata": {"name": "deny", "namespace": "kube-public"}, "spec": {"podSelector": {}}})]);
    let taints = "get node node-1 -o jsonpath=taints={.spec.taints[*].key}$";
    wait_for_kubectl_text(&lab, taints, "taints=node.kubernetes.io/network-unavailable$");
    let on_node = r#"--overrides={"spec":{"nodeName":"node-1"}}"#;
    let image = "--image=skiff-example/busybox:latest --image-pull-policy=Never";
    lab.kubectl_line(&format!("run new {image} {on_node} --restart=Never -- true")).ok();
    wait_for_kubectl_text(&lab, "describe pod new", "not in force yet");

    step("the warning ends when the policy loads, although nft now crashes on other tables");
    kernel.crash_on_other_tables();
    kernel.set_rejected_pattern("");
    wait_for_kubectl_text(&lab, messages, "ready status$");
    wait_for_kubectl_text(&lab, taints, "taints=$");
    wait_for_kubectl_text(&lab, "get pod new", "Completed");

    step("skiff check finds the crash");
    let program = skiff(&[]).get_program().to_str().unwrap().to_owned();
    let data_dir = lab.path().join("node-1");
    let check = lab.exec("node-1", &[&program, "check", "--data-dir", data_dir.to_str().unwrap()]);
    assert!(check.stdout.contains("nft crashes with SIGSEGV") && check.code == 1, "{check:?}");

    step("the agent restarts, and removes the rules of the last policy");
    lab.lab(&["stop", "node-1"]).ok();
    lab.lab(&["start", "node-1"]).ok();
    lab.kubectl_line("delete networkpolicy deny -n kube-public").ok();
    eventually("the removal", LIMIT, || {
        let listing = lab.exec("node-1", &words("nft list table inet skiff-policy"));
        if listing.stderr.contains("No such file") { Ok(()) } else { Err(listing.stdout) }
    });
}

#[test]
fn the_mesh_needs_no_socket_expression() {
    let kernel = LimitedKernel::rejecting_rules(r"\bsocket\b");
    let lab = kernel.start_lab();
    let pod = |name, mesh| {
        let container = json!({"name": "c", "image": "skiff-example/busybox:latest",
            "imagePullPolicy": "Never", "command": ["httpd", "-f", "-h", "/etc"]});
        json!({"apiVersion": "v1", "kind": "Pod",
            "metadata": {"name": name, "labels": {"skiff.dev/mesh": mesh}},
            "spec": {"terminationGracePeriodSeconds": 0, "containers": [container]}})
    };
    let strict = json!({"apiVersion": "gateway.skiff.dev/v1alpha1", "kind": "TrafficPolicy",
        "metadata": {"name": "strict"},
        "spec": {"targetRefs": [{"kind": "Namespace", "name": "default"}], "mutualTLS": "Strict"}});
    let pods = [("server", "enabled"), ("member", "enabled"), ("outsider", "disabled")];
    lab.kubectl_line("label namespace default skiff.dev/mesh=enabled").ok();
    lab.apply(&[strict]);
    lab.apply(&pods.map(|(name, mesh)| pod(name, mesh)));
    lab.kubectl_line("wait --for=condition=Ready --timeout=120s pods --all").ok();
    let address = lab.kubectl_line("get pod server -o jsonpath={.status.podIP}").ok();
    let get =
        |from| lab.kubectl_line(&format!("exec {from} -- wget -qO- {address}/hostname")).result();
    assert_eq!(eventually("the member's call", LIMIT, || get("member")), "server");
    assert!(get("outsider").is_err_and(|error| error.contains("reset")));
}
