//! Helpers for the tests of the pod network: pod sandboxes, a TCP server and its client, and a pod
//! network that runs in the background.

use std::fs;
use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use futures::{StreamExt, stream};
use k8s_openapi::api::core::v1::Node;
use kube::runtime::watcher::Event;
use skiff_client::Reflector;
use skiff_test_needs::netns::Namespace;
use skiff_test_needs::scaled;
use tokio_util::sync::CancellationToken;

use crate::nodes::NodeCache;
use crate::reconcile::RoutingState;
use crate::*;

/// How long a test waits for the pod network to repair something. A repair usually takes 60 ms.
pub(super) const REPAIR_TIMEOUT: Duration = Duration::from_secs(25);

static NEXT_DATA_DIR_NUMBER: AtomicU32 = AtomicU32::new(0);

/// Starts a TCP server on port 8080 that responds to every connection with the client's IP address.
pub(super) fn start_test_server(namespace: &Namespace, ip: IpAddr) {
    let listener = namespace.enter(move || TcpListener::bind((ip, 8080)).unwrap());
    thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = stream.unwrap();
            let caller = stream.peer_addr().unwrap().ip();
            write!(stream, "{caller}").unwrap();
        }
    });
}

/// Connects from `namespace` to port 8080 of `ip`, and returns the server's response or the error.
pub(super) fn call_test_server(
    namespace: &Namespace,
    ip: IpAddr,
) -> Result<String, std::io::ErrorKind> {
    namespace.enter(move || {
        let address = SocketAddr::new(ip, 8080);
        let mut stream = TcpStream::connect_timeout(&address, scaled(Duration::from_secs(3)))
            .map_err(|err| err.kind())?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer).map_err(|err| err.kind())?;
        Ok(answer)
    })
}

/// Returns, as text, all of the host's network state that `teardown` must restore.
pub(super) fn dump_network_state(namespace: &Namespace) -> String {
    let lines = ["ip address", "ip route", "ip neighbour show nud permanent", "nft list ruleset"];
    let mut dump: String = lines.iter().map(|line| namespace.exec(line)).collect();
    dump += &namespace.exec("sysctl net.ipv4.ip_forward net.ipv4.conf.all.rp_filter");
    // Leave out address lifetimes and IPv6 addresses. Lifetimes count down, and the flags of an
    // IPv6 address change during duplicate address detection.
    let is_stable = |line: &&str| !line.contains("valid_lft") && !line.contains("inet6");
    dump.lines().filter(is_stable).collect::<Vec<_>>().join("\n")
}

/// A pod's sandbox: a process in its own network namespace.
pub(super) struct Sandbox {
    process: Child,
    pub(super) namespace: Namespace,
}

impl Sandbox {
    pub(super) fn start() -> Self {
        let namespace = Namespace::new();
        let process = Command::new("ip")
            .args(["netns", "exec", &namespace.name, "sleep", "300"])
            .spawn()
            .unwrap();
        let test_namespace = fs::read_link("/proc/self/ns/net").unwrap();
        let sandbox_namespace_path = format!("/proc/{}/ns/net", process.id());
        let deadline = Instant::now() + scaled(Duration::from_secs(5));
        while fs::read_link(&sandbox_namespace_path).is_ok_and(|link| link == test_namespace) {
            assert!(Instant::now() < deadline, "sandbox did not start");
            thread::yield_now();
        }
        Self { process, namespace }
    }

    pub(super) fn pid(&self) -> u32 {
        self.process.id()
    }
}

impl Drop for Sandbox {
    fn drop(&mut self) {
        self.process.kill().unwrap();
        self.process.wait().unwrap();
    }
}

pub(super) fn config(node_ip: [u8; 4], pod_cidr: &str) -> Config {
    Config {
        node_ips: IpAddr::from(node_ip).into(),
        pod_cidr: pod_cidr.parse().unwrap(),
        cluster_cidr: "10.244.0.0/16".parse().unwrap(),
        trusted_networks: Vec::new(),
        data_dir: data_dir(),
    }
}

/// Returns a new, unique path for a data directory.
pub(super) fn data_dir() -> PathBuf {
    let number = NEXT_DATA_DIR_NUMBER.fetch_add(1, Ordering::Relaxed);
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../target/tmp/network");
    dir.join(format!("{}-{number}", std::process::id()))
}

pub(super) fn node_object(name: &str, config: &Config) -> Node {
    serde_json::from_value(serde_json::json!({
        "metadata": {"name": name},
        "spec": {"podCIDR": config.pod_cidr.to_string()},
        "status": {"addresses": [{"type": "InternalIP", "address": config.node_ips.to_string()}]},
    }))
    .unwrap()
}

/// Returns a fake watch that lists one Node for each of `configs`.
pub(super) fn fake_node_watch(configs: &[Config]) -> Reflector<Node> {
    let nodes = configs.iter().enumerate();
    let nodes = nodes.map(|(number, config)| node_object(&format!("node-{number}"), config));
    let events =
        [Event::Init].into_iter().chain(nodes.map(Event::InitApply)).chain([Event::InitDone]);
    Reflector::over("nodes", stream::iter(Vec::from_iter(events.map(Ok))).boxed())
}

/// A pod network with one pod. A background thread reconciles it until this value is dropped.
pub(super) struct RunningNetwork {
    cancel: CancellationToken,
    thread: Option<thread::JoinHandle<()>>,
    /// The IP address of the only pod in this network.
    pub(super) pod: IpAddr,
}

impl RunningNetwork {
    pub(super) fn start(
        node: &Arc<Namespace>,
        node_config: &Config,
        configs: &[Config],
        sandbox: &Sandbox,
    ) -> Self {
        let node_config = node_config.clone();
        let nodes = fake_node_watch(configs);
        let pid = sandbox.pid();
        let cancel = CancellationToken::new();
        let (pod_tx, pod_rx) = std::sync::mpsc::channel();
        let namespace = Arc::clone(node);
        let child = cancel.clone();
        let work = move || async move {
            let network = PodNetwork::open(node_config).await.unwrap();
            pod_tx.send(network.attach("pod", pid, &[]).await.unwrap().primary()).unwrap();
            network.reconcile_until_cancelled(nodes, child).await.unwrap();
        };
        let thread = Some(thread::spawn(move || namespace.block_on(work)));
        Self { cancel, thread, pod: pod_rx.recv().unwrap() }
    }
}

impl Drop for RunningNetwork {
    fn drop(&mut self) {
        self.cancel.cancel();
        if let Some(thread) = self.thread.take() {
            // If the thread panicked, it has already printed the panic, so ignore the result.
            let _ = thread.join();
        }
    }
}

/// Waits until the network state of `node` equals `before` again, and prints how long that took.
#[track_caller]
pub(super) fn wait_until_state_restored(node: &Namespace, before: &str, what: &str) {
    let removed = Instant::now();
    loop {
        let now = dump_network_state(node);
        if now == before {
            break println!("{what}: back after {:?}", removed.elapsed());
        }
        assert!(removed.elapsed() < scaled(REPAIR_TIMEOUT), "{what}:\n{now}\ninstead of\n{before}");
    }
}

/// Sets up the pod network on `node`, adds routes to all nodes in `configs`, and attaches one pod.
/// Returns the pod's address.
pub(super) fn set_up_node_with_pod(
    node: &Namespace,
    node_config: &Config,
    configs: &[Config],
    sandbox: &Sandbox,
) -> IpAddr {
    let node_config = node_config.clone();
    let configs = configs.to_vec();
    let pid = sandbox.pid();
    node.block_on(move || async move {
        let network = PodNetwork::open(node_config).await.unwrap();
        let mut view = NodeCache::default();
        let mut nodes = fake_node_watch(&configs);
        while !view.apply_change(nodes.next().await) {}
        network.sync_routes(&view, &mut RoutingState::new(network.config.node_ips)).await.unwrap();
        network.attach("pod", pid, &[]).await.unwrap().primary()
    })
}
