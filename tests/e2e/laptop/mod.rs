//! Tests a cluster on a laptop whose network keeps changing: no network, two different networks, a
//! VPN, and a firewall whose rules are saved and loaded again.
//!
//! The script `stand-ins` simulates these changes in a network namespace. In a virtual machine,
//! `TEST_LAPTOP` specifies the machine's own network namespace, and the script `real-tools` uses
//! NetworkManager and WireGuard instead.

use std::net::SocketAddr;
use std::process::Command;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use skiff_test_needs::netns::Namespace;
use skiff_tests::{Cluster, Output, eventually, run, step, words};

/// The time within which the cluster must recover from a network change. It is shorter than the
/// time that TCP keep-alive needs to close a connection whose address is gone.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(25);
const START_TIMEOUT: Duration = Duration::from_secs(120);
const OFFLINE_ADDRESS: &str = "192.0.0.115";

struct Laptop {
    cluster: Cluster,
    name: String,
    tools: &'static str,
    router: Namespace,
    checks: u32,
    _namespace: Namespace,
}

impl Laptop {
    /// Runs the shell command `before`, and then starts a cluster.
    fn start(before: &str, variables: Vec<(&'static str, String)>) -> Self {
        let namespace = Namespace::new();
        let (name, tools) = match std::env::var("TEST_LAPTOP") {
            Ok(name) => (name, concat!(include_str!("stand-ins"), include_str!("real-tools"))),
            Err(_) => (namespace.name.clone(), include_str!("stand-ins")),
        };
        let router = Namespace::new();
        run(shell_command(&name, tools, &router, before), None).ok();
        let cluster = Cluster::up_where(Some(name.clone()), variables);
        cluster.kubectl_with(&words("apply -f -"), include_str!("shop.yaml")).ok();
        Self { cluster, name, tools, router, checks: 0, _namespace: namespace }
    }

    /// Runs a shell command on the laptop. The command may call the shell functions that `tools`
    /// defines.
    fn sh(&self, line: &str) -> Output {
        let mut command = shell_command(&self.name, self.tools, &self.router, line);
        command.env("KUBECONFIG", self.cluster.kubeconfig());
        run(command, None)
    }

    fn kubectl(&self, line: &str) -> Result<String, String> {
        self.cluster.kubectl(&words(line)).result()
    }

    fn change_network_and_check(&mut self, change: &str, address: &str) {
        step(change);
        self.sh(change).ok();
        self.wait_until_cluster_works(address, RECOVERY_TIMEOUT);
    }

    fn restart(&mut self, address: &str) {
        step("restart");
        self.cluster.end(Signal::SIGTERM);
        self.cluster.start();
        self.wait_until_cluster_works(address, RECOVERY_TIMEOUT);
    }

    /// Waits until the node has `address` and the shop is reachable in every way. Each call gives
    /// the Ingress a new host name, which the gateway learns only if its watch still works.
    fn wait_until_cluster_works(&mut self, address: &str, limit: Duration) {
        self.checks += 1;
        let host = format!("shop-{}.test", self.checks);
        let begun = Instant::now();
        let patch = format!(r#"[{{"op":"replace","path":"/spec/rules/0/host","value":"{host}"}}]"#);
        let [web, node_port] =
            [80, 30080].map(|port| SocketAddr::new(address.parse().unwrap(), port).to_string());
        let says = |text: &str, result: Result<String, String>| match result? {
            output if output.contains(text) => Ok(()),
            output => Err(format!("expected {text:?}, not {output:?}")),
        };
        eventually("the cluster", limit, || {
            says(address, self.kubectl("get node solo -o wide"))?;
            self.kubectl(&format!("patch ingress shop --type=json -p {patch}"))?;
            says("started", self.kubectl("logs shop"))?;
            says("10.96.0.80 ok", self.kubectl("exec shop -- python3 /shop/look-around.py"))?;
            for target in ["localhost", "localhost:30080", &web, &node_port, "10.96.0.80"] {
                let curl = format!("curl --noproxy '*' -fsS -m 2 -H Host:{host} {target}");
                says("open", self.sh(&curl).result())?;
            }
            self.sh("ask_outside").result()
        });
        println!("all works after {:.1?}", begun.elapsed());
    }

    /// Returns whether a neighbouring machine can connect to `address` if it routes that address
    /// through the laptop.
    fn is_exposed(&self, via: &str, address: &str, port: u16) -> bool {
        self.router.ip(&format!("route replace {address} via {via}"));
        let connect = format!("timeout 2 bash -c ': </dev/tcp/{address}/{port}'");
        self.sh(&format!("ip netns exec $ROUTER {connect}")).code == 0
    }
}

fn shell_command(namespace: &str, tools: &str, router: &Namespace, line: &str) -> Command {
    let mut command = Command::new("nsenter");
    command.arg(format!("--net=/run/netns/{namespace}")).env("ROUTER", &router.name);
    command.args(["bash", "-ec", &format!("{tools}\n{line}")]);
    command
}

#[test]
fn a_day() {
    let home = "172.30.1.7";
    let office = "172.30.2.7";
    let vpn = "10.8.0.2";
    step("start offline");
    let mut laptop = Laptop::start(":", Vec::new());
    laptop.wait_until_cluster_works(OFFLINE_ADDRESS, START_TIMEOUT);
    laptop.change_network_and_check("add_card; join 1", home);
    assert!(laptop.is_exposed(home, home, 30080));
    assert!(!laptop.is_exposed(home, "10.96.0.1", 443));
    assert!(!laptop.is_exposed(home, OFFLINE_ADDRESS, laptop.cluster.port()));
    let ca = laptop.cluster.data_dir().join("pki/ca.crt");
    laptop
        .sh(&format!("curl --noproxy '*' -fsS --cacert {ca:?} https://{home}:10250/healthz"))
        .ok();

    laptop.change_network_and_check("leave; join 2", office);
    laptop.change_network_and_check("vpn_up", office);
    laptop.restart(vpn);
    laptop.change_network_and_check("vpn_down", office);
    laptop.change_network_and_check("close_firewall", office);
    laptop.change_network_and_check("save_and_reload_firewall", office);
    laptop.change_network_and_check("leave", OFFLINE_ADDRESS);
    laptop.restart(OFFLINE_ADDRESS);

    let restarts = laptop.kubectl("get pods -A -o jsonpath={..restartCount}").unwrap();
    assert_eq!(restarts, "0 0");
    assert_eq!(laptop.kubectl("get csr -o name").unwrap(), "");

    step("a stopped cluster keeps its ports on localhost, and opens the loopback to no card");
    laptop.cluster.end(Signal::SIGTERM);
    assert_eq!(laptop.sh("curl --noproxy '*' -fsS -m 20 localhost:30080").ok(), "open");
    assert_eq!(laptop.sh("sysctl -n net.ipv4.conf.all.route_localnet").ok(), "0");
    laptop.cluster.down().ok();
    assert_eq!(
        laptop.sh("{ ip address; ip route; } | grep -E 'skiff(host|vx)|proto 11' || :").ok(),
        ""
    );
}

#[test]
fn with_a_bind_address() {
    let home = "172.30.1.7";
    step("pods reach an API that even trusted machines do not");
    let variables = vec![
        ("SKIFF_BIND_ADDRESS", "127.0.0.1".to_owned()),
        ("SKIFF_TRUSTED_NETWORKS", "172.30.1.0/24".to_owned()),
    ];
    let mut laptop = Laptop::start(":", variables);
    laptop.wait_until_cluster_works("127.0.0.1", START_TIMEOUT);
    laptop.change_network_and_check("add_card; join 1", "127.0.0.1");
    assert!(laptop.is_exposed(home, "10.96.0.80", 80));
    assert!(!laptop.is_exposed(home, "10.96.0.1", 443));

    laptop.cluster.variables = vec![("SKIFF_BIND_ADDRESS", home.to_owned())];
    laptop.restart(home);

    step("the private address outlasts the given one");
    laptop.sh("leave").ok();
    let server = format!("--server https://127.0.0.115:{}", laptop.cluster.port());
    eventually("exec, DNS and the API", RECOVERY_TIMEOUT, || {
        laptop.kubectl(&format!("{server} exec shop -- python3 /shop/look-around.py"))
    });
    laptop.change_network_and_check("join 1", home);

    step("the agent reports a kill switch, and keeps the lock of its directory");
    let chain = "chain forward { type filter hook forward priority 0; policy drop; }";
    laptop.sh(&format!("nft 'table inet acme-vpn {{ {chain}; }}'")).ok();
    eventually("the warning", RECOVERY_TIMEOUT, || {
        let log = laptop.cluster.log();
        if log.contains("kill switch") { Ok(()) } else { Err(log) }
    });
    eventually("the Event on the Node", RECOVERY_TIMEOUT, || {
        let node = laptop.kubectl("describe nodes")?;
        let is_event = |line: &str| line.contains("HostFirewall") && line.contains("kill switch");
        if node.lines().any(is_event) { Ok(()) } else { Err(node) }
    });
    let lock = laptop.cluster.data_dir().join("skiff.lock");
    let take = "import fcntl as f, sys; f.lockf(open(sys.argv[1], 'a'), f.LOCK_EX | f.LOCK_NB)";
    let taken = laptop.sh(&format!("python3 -c {take:?} {lock:?} 2>&1 || :")).ok();
    assert!(taken.contains("BlockingIOError"), "{taken}");
}

#[test]
fn with_ipv6_first() {
    let ranges = vec![
        ("SKIFF_CLUSTER_CIDR", "fd00:10:244::/56,10.244.0.0/16".to_owned()),
        ("SKIFF_SERVICE_CIDR", "fd00:10:96::/112,10.96.0.0/16".to_owned()),
    ];
    let mut laptop = Laptop::start("add_card; join 1; join_v6 1", ranges);
    laptop.wait_until_cluster_works("fd00:30:1::7", START_TIMEOUT);
    laptop.change_network_and_check("leave; join 2; join_v6 2", "fd00:30:2::7");
    laptop.change_network_and_check("leave", "fd73:6b69:6666::2");
}
