//! Measures the cost of NetworkPolicies. The benchmark reports how policies affect the rate of new
//! connections, and how soon a changed policy takes effect. It also reports the time and memory
//! that the agent needs to load many policies.
//!
//! A lab with one node runs a client pod and a server pod. All policies are in the namespace of
//! these pods. The flag `--selecting` sets how many policies select the server. The policy that
//! allows the client's traffic comes last.

use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::ops::Range;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use clap::Parser;
use futures::{StreamExt, TryStreamExt};
use nix::sys::socket::{setsockopt, sockopt};
use serde_json::{Value, json};
use skiff_bench::report::{head, megabytes, row, spread};
use skiff_bench::{IMAGE, process};
use skiff_tests::{Lab, Sandbox, client_of};

const POLICIES_PATH: &str = "/apis/networking.k8s.io/v1/namespaces/default/networkpolicies";
const PORT: u16 = 9000;

#[derive(Parser)]
struct Args {
    /// Directory that contains Skiff's binaries
    #[arg(long, default_value = "target/release")]
    binaries: PathBuf,
    /// Number of NetworkPolicies while connections and policy changes are timed
    #[arg(long, default_value_t = 1000)]
    policies: usize,
    /// Number of NetworkPolicies that the agent must load when it restarts
    #[arg(long, default_value_t = 10_000)]
    loaded: usize,
    /// Number of NetworkPolicies that select the server pod
    #[arg(long, default_value_t = 10)]
    selecting: usize,
}

fn main() -> Result<()> {
    let args = Args::parse();
    let binaries = args
        .binaries
        .canonicalize()
        .context("cannot find the directory of the binaries; build the binaries first")?;
    // SAFETY: No other thread is running yet, so nothing reads the environment concurrently.
    unsafe { std::env::set_var("TEST_BINARIES", binaries) };
    let bench = PolicyBenchmark::start()?;
    let idle_memory = bench.agent_resident_bytes()?;
    bench.create_policies(0..args.policies, args.selecting)?;
    bench.time_policy_change(false)?;
    bench.time_policy_change(true)?;
    head();
    let among =
        format!("{} policies, {} on the pod", args.policies, args.selecting.min(args.policies));

    let times = (0..40).map(|round| bench.time_policy_change(round % 2 == 1));
    let (_, median, most) = spread(&mut times.collect::<Result<Vec<_>>>()?);
    let measured = format!("{median:.1} ms, at most {most:.1} ms");
    row(&format!("write → in force on an open connection, {among}"), &measured, "10 ms");

    // Stop the agent, so that it cannot undo the benchmark's changes to the nftables table. The
    // rules remain in the kernel.
    bench.lab.lab(&["stop", "node-1"]).ok();
    let ratios = (0..101).map(|_| {
        let without_policies = bench.median_connection_seconds(false)?;
        let with_policies = bench.median_connection_seconds(true)?;
        Ok(without_policies / with_policies)
    });
    let (_, ratio, _) = spread(&mut ratios.collect::<Result<Vec<_>>>()?);
    row(&format!("new connections ÷ no policies, {among}"), &format!("{ratio:.3}"), "0.95");

    bench.create_policies(args.policies..args.loaded, args.selecting)?;
    bench.set_udp_allowed(false)?;
    let took = std::thread::scope(|scope| {
        scope.spawn(|| bench.lab.lab(&["start", "node-1"]).ok());
        bench.wait_for_policy_effect(false)
    })?;
    row(
        &format!("agent's start → {} policies in force", args.loaded),
        &format!("{took:.2?}"),
        "2 s",
    );
    std::thread::sleep(Duration::from_secs(2));
    let added_memory = megabytes(bench.agent_resident_bytes()?.saturating_sub(idle_memory));
    row("their memory in the agent", &format!("{added_memory:.1} MB"), "20 MB");
    Ok(())
}

/// A lab with a client pod and a server pod, and the sockets that the benchmark has opened in these
/// pods.
struct PolicyBenchmark {
    api: kube::Client,
    runtime: tokio::runtime::Runtime,
    client: Sandbox,
    listener: TcpListener,
    /// The two ends of a UDP connection: first the client's socket, then the server's socket.
    udp_sockets: (UdpSocket, UdpSocket),
    lab: Lab,
}

impl PolicyBenchmark {
    fn start() -> Result<Self> {
        let lab = Lab::up(1);
        let [client, server] = ["client", "server"].map(|name| {
            let line =
                format!("run {name} --image={IMAGE} --image-pull-policy=Never -- sleep 3600");
            lab.kubectl(&line.split(' ').collect::<Vec<_>>()).ok();
            Sandbox::of(&lab, name)
        });
        let address = SocketAddr::new(server.addresses[0], PORT);
        let listener = server.run(|| TcpListener::bind(address))?;
        let udp_sockets = (
            client.run(|| UdpSocket::bind("0.0.0.0:0"))?,
            server.run(|| UdpSocket::bind(address))?,
        );
        udp_sockets.0.connect(address)?;
        udp_sockets.1.set_nonblocking(true)?;
        let url = lab.kubectl(&["config", "view", "-o", "jsonpath={.clusters[0].cluster.server}"]);
        let runtime = tokio::runtime::Runtime::new()?;
        let api = runtime.block_on(client_of(&lab.kubeconfig(), &url.ok()));
        Ok(Self { api, runtime, client, listener, udp_sockets, lab })
    }

    /// Creates one NetworkPolicy for each number. The policies whose number is less than
    /// `selecting` select the server pod.
    fn create_policies(&self, numbers: Range<usize>, selecting: usize) -> Result<()> {
        let writes = futures::stream::iter(numbers).map(|number| {
            let name = format!("app-{number}");
            let pod = if number < selecting { "server" } else { &name }.to_owned();
            self.apply_policy(name, pod, json!([{"port": 10_000 + number % 50_000}]))
        });
        self.runtime.block_on(writes.buffer_unordered(32).try_collect())
    }

    /// Applies a NetworkPolicy that allows the client pod to reach the given `ports` of the pod
    /// named `pod`.
    async fn apply_policy(&self, name: String, pod: String, ports: Value) -> Result<()> {
        let from = json!([{"podSelector": {"matchLabels": {"run": "client"}}}]);
        let policy = json!({
            "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": name},
            "spec": {
                "podSelector": {"matchLabels": {"run": pod}},
                "ingress": [{"from": from, "ports": ports}],
            },
        });
        let request = http::Request::patch(format!("{POLICIES_PATH}/{name}?fieldManager=bench"))
            .header("content-type", "application/apply-patch+yaml")
            .body(policy.to_string().into_bytes())?;
        self.api.request_text(request).await?;
        Ok(())
    }

    /// Writes the NetworkPolicy that allows or blocks the client's UDP traffic to the server.
    fn set_udp_allowed(&self, allowed: bool) -> Result<()> {
        let ports =
            json!([{"port": PORT}, {"protocol": "UDP", "port": if allowed { PORT } else { 1 }}]);
        self.runtime.block_on(self.apply_policy("last".into(), "server".into(), ports))
    }

    /// Allows or blocks the UDP traffic. Returns the milliseconds from the moment when the API
    /// server acknowledges the write until the change takes effect.
    fn time_policy_change(&self, allowed: bool) -> Result<f64> {
        std::thread::sleep(Duration::from_millis(100));
        self.set_udp_allowed(allowed)?;
        Ok(self.wait_for_policy_effect(allowed)?.as_secs_f64() * 1e3)
    }

    /// Sends UDP packets until they arrive (if `allowed` is true) or are dropped (if it is false).
    /// Returns how long this took.
    fn wait_for_policy_effect(&self, allowed: bool) -> Result<Duration> {
        let began = Instant::now();
        loop {
            self.udp_sockets.0.send(b"x")?;
            std::thread::sleep(Duration::from_micros(200));
            let has_arrived = self.udp_sockets.1.recv(&mut [0]).is_ok();
            if has_arrived == allowed {
                return Ok(began.elapsed());
            }
            ensure!(
                began.elapsed() < Duration::from_secs(120),
                "the NetworkPolicy did not take effect within 120 seconds"
            );
        }
    }

    /// Returns the median time to open and close a TCP connection, in seconds.
    ///
    /// If `enforced` is false, the nftables table of the policies is made dormant. A dormant table
    /// has no hooks, so the node behaves like a node without policies, which has no such table. A
    /// second lab without policies would be a bad baseline, because two labs differ by more than
    /// the cost of the policies.
    fn median_connection_seconds(&self, enforced: bool) -> Result<f64> {
        let flags = if enforced { "" } else { "{ flags dormant; }" };
        self.lab.exec("node-1", &["nft", &format!("add table inet skiff-policy {flags}")]).ok();
        let address = self.listener.local_addr()?;
        let time_connection = |_| {
            let began = Instant::now();
            let stream = TcpStream::connect(address)?;
            let _accepted = self.listener.accept()?;
            // Close the connection with a TCP reset, so that no socket remains in the state
            // `TIME_WAIT`.
            setsockopt(&stream, sockopt::Linger, &nix::libc::linger { l_onoff: 1, l_linger: 0 })?;
            drop(stream);
            Ok(began.elapsed().as_secs_f64())
        };
        let mut seconds =
            self.client.run(|| (0..300).map(time_connection).collect::<Result<Vec<_>>>())?;
        let (_, median, _) = spread(&mut seconds);
        Ok(median)
    }

    fn agent_resident_bytes(&self) -> Result<u64> {
        let node = self.lab.machines().into_iter().find(|machine| machine["role"] == "node");
        let pid = node
            .and_then(|node| node["pid"].as_u64())
            .context("the lab has no running worker node")?;
        process::resident(pid.try_into()?)
    }
}
