//! Measures the cost of Services. The benchmark compares traffic to a cluster IP with traffic to
//! the pod's own address. It also measures how the times for a connection's first packet and for a
//! change of an endpoint grow with the number of Services.
//!
//! The clients and servers are sockets in the network namespaces of pods in a dual-stack lab. One
//! thread operates both ends of a connection, so the times contain the kernel's work but no thread
//! wake-ups. The two addresses are measured alternately, and the result is the median of the
//! ratios. The result table calls the cluster IP "VIP" (virtual IP).

use std::io::{Read, Write};
use std::net::{IpAddr, TcpListener, TcpStream, UdpSocket};
use std::ops::Range;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use clap::Parser;
use futures::{StreamExt as _, TryStreamExt as _};
use nix::sys::socket::{setsockopt, sockopt};
use serde_json::{Value, json};
use skiff_bench::report::{head, row, spread};
use skiff_bench::{IMAGE, WAIT};
use skiff_tests::{Lab, Sandbox, client_of, eventually};

const PORT: u16 = 8080;
/// The number of rounds in each comparison of the cluster IP with the pod's address.
const ROUNDS: usize = 101;
/// The number of bytes in each write of the throughput measurement. This amount fits into the
/// buffers of a socket.
const BLOCK_BYTES: usize = 60_000;
const TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Parser)]
struct Args {
    /// Directory that contains Skiff's binaries
    #[arg(long, default_value = "target/release")]
    binaries: PathBuf,
    /// Number of Services in the largest measurement
    #[arg(long, default_value_t = 10_000)]
    services: usize,
}

/// A client pod and a server, which the client can reach both at the server pod's address and at a
/// cluster IP.
struct NetworkPath<'a> {
    client: &'a Sandbox,
    listener: TcpListener,
    pod_ip: IpAddr,
    cluster_ip: IpAddr,
}

struct ApiClient {
    client: kube::Client,
    runtime: tokio::runtime::Runtime,
}

fn main() -> Result<()> {
    let args = Args::parse();
    let binaries = args
        .binaries
        .canonicalize()
        .context("cannot find the directory of the binaries; build the binaries first")?;
    // SAFETY: No other thread is running yet, so nothing reads the environment concurrently.
    unsafe { std::env::set_var("TEST_BINARIES", binaries) };
    let mut lab = Lab::planned();
    lab.set("SKIFF_CLUSTER_CIDR", "10.244.0.0/16,fd00:10:244::/56");
    lab.begin(1, 2);
    let [client, near, far] = [("client", "node-1"), ("near", "node-1"), ("far", "node-2")]
        .map(|(name, node)| start_pod_on_node(&lab, name, node));
    let url = lab.kubectl(&["config", "view", "-o", "jsonpath={.clusters[0].cluster.server}"]).ok();
    let runtime = tokio::runtime::Runtime::new()?;
    let api = ApiClient { client: runtime.block_on(client_of(&lab.kubeconfig(), &url)), runtime };

    head();
    let mut paths = Vec::new();
    for (place, server) in [("same node", &near), ("across nodes", &far)] {
        for &pod_ip in &server.addresses {
            let cluster_ip = api.runtime.block_on(api.apply_service(
                format!("path-{}", paths.len()),
                "TCP",
                pod_ip,
            ))?;
            let listener = server.run(|| TcpListener::bind((pod_ip, PORT)))?;
            let path = NetworkPath { client: &client, listener, pod_ip, cluster_ip };
            eventually("the Service accepts connections", TIMEOUT, || {
                client.run(|| path.open_connection(cluster_ip)).map_err(|error| error.to_string())
            });
            let what = format!("VIP ÷ direct, {place}, {}", ip_family_name(pod_ip));
            let (ratio, seconds) =
                path.compare_cluster_ip_with_pod_ip(|ip| path.round_trip_seconds(ip, BLOCK_BYTES))?;
            let gigabits = (2 * 8 * BLOCK_BYTES) as f64 / seconds / 1e9;
            row(
                &format!("throughput, {what}"),
                &format!("{:.3} ({gigabits:.1} Gbit/s)", 1.0 / ratio),
                "≥ 0.95",
            );
            row(
                &format!("round trip, {what}"),
                &format_ratio_and_time(
                    path.compare_cluster_ip_with_pod_ip(|ip| path.round_trip_seconds(ip, 1))?,
                ),
                "≤ 1.05",
            );
            paths.push(path);
        }
    }

    let path = &paths[0];
    let mut count = paths.len();
    for total in [10, args.services] {
        api.create_filler_services(count..total, path.pod_ip)?;
        count = total;
        let (_, median, most) = spread(&mut time_endpoint_changes(&api, &client, &near)?);
        row(
            &format!("change in force, {total} services"),
            &format!("{median:.1} ms (at most {most:.1})"),
            "≤ 10 ms",
        );
        let new_connection = path.compare_cluster_ip_with_pod_ip(|ip| {
            median_seconds(|| path.open_connection(ip).map(drop))
        })?;
        row(
            &format!("new connection, VIP ÷ direct, {total} services"),
            &format_ratio_and_time(new_connection),
            "flat",
        );
    }
    Ok(())
}

fn start_pod_on_node(lab: &Lab, name: &str, node: &str) -> Sandbox {
    let on_node = json!({"apiVersion": "v1", "spec": {"nodeName": node}}).to_string();
    let run =
        ["run", name, "--image", IMAGE, "--image-pull-policy=Never", "--overrides", &on_node, "--"];
    lab.kubectl(&[&run[..], &WAIT].concat()).ok();
    Sandbox::of(lab, name)
}

impl NetworkPath<'_> {
    /// Calls `measure_seconds` alternately with the pod's address and with the cluster IP. Returns
    /// the median ratio of the two times (cluster IP ÷ pod address), and the median time for the
    /// cluster IP in seconds.
    fn compare_cluster_ip_with_pod_ip(
        &self,
        measure_seconds: impl Fn(IpAddr) -> Result<f64> + Sync,
    ) -> Result<(f64, f64)> {
        let measure_round = |_| {
            let pod_ip_seconds = measure_seconds(self.pod_ip)?;
            let cluster_ip_seconds = measure_seconds(self.cluster_ip)?;
            Ok((cluster_ip_seconds / pod_ip_seconds, cluster_ip_seconds))
        };
        let rounds: Result<(Vec<_>, Vec<_>)> =
            self.client.run(|| (0..ROUNDS).map(measure_round).collect());
        let (mut ratios, mut times) = rounds?;
        Ok((spread(&mut ratios).1, spread(&mut times).1))
    }

    /// Opens a TCP connection to the server at `ip`. Returns the client's end and the server's end.
    fn open_connection(&self, ip: IpAddr) -> Result<[TcpStream; 2]> {
        let stream = TcpStream::connect((ip, PORT))?;
        // Make closing send a TCP reset, so that no socket remains in the state `TIME_WAIT`.
        setsockopt(&stream, sockopt::Linger, &nix::libc::linger { l_onoff: 1, l_linger: 0 })?;
        Ok([stream, self.listener.accept()?.0])
    }

    /// Returns the median time to send `bytes` bytes to the server and back, in seconds.
    fn round_trip_seconds(&self, ip: IpAddr, bytes: usize) -> Result<f64> {
        let ends = self.open_connection(ip)?;
        ends.iter().try_for_each(|end| end.set_nodelay(true))?;
        let mut block = vec![0; bytes];
        median_seconds(|| {
            for (mut from, mut to) in [(&ends[0], &ends[1]), (&ends[1], &ends[0])] {
                from.write_all(&block)?;
                to.read_exact(&mut block)?;
            }
            Ok(())
        })
    }
}

/// Runs `work` 100 times, and returns the median duration in seconds.
fn median_seconds(mut work: impl FnMut() -> Result<()>) -> Result<f64> {
    let time_once = |_| {
        let began = Instant::now();
        work().map(|()| began.elapsed().as_secs_f64())
    };
    let mut seconds = (0..100).map(time_once).collect::<Result<Vec<_>>>()?;
    let (_, median, _) = spread(&mut seconds);
    Ok(median)
}

/// Changes the port of a Service's endpoint many times. For each change, returns the milliseconds
/// from the API server's acknowledgement until the first packet arrives at the new port.
fn time_endpoint_changes(api: &ApiClient, client: &Sandbox, server: &Sandbox) -> Result<Vec<f64>> {
    let pod_ip = server.addresses[0];
    let cluster_ip = api.runtime.block_on(api.apply_service("changing".into(), "UDP", pod_ip))?;
    let change = |port| {
        let socket = server.run(|| UdpSocket::bind((pod_ip, port)))?;
        socket.set_nonblocking(true)?;
        std::thread::sleep(Duration::from_millis(100));
        api.runtime.block_on(api.apply_endpoint_slice("changing", "UDP", pod_ip, port))?;
        let began = Instant::now();
        while socket.recv(&mut [0]).is_err() {
            ensure!(
                began.elapsed() < TIMEOUT,
                "the changed endpoint received no packet before the timeout"
            );
            // Send from a new socket each time, because only the first packet of a new flow passes
            // through the Service's nftables rules.
            UdpSocket::bind("0.0.0.0:0")?.send_to(b"x", (cluster_ip, PORT))?;
            std::thread::sleep(Duration::from_micros(200));
        }
        Ok(began.elapsed().as_secs_f64() * 1e3)
    };
    let mut times = client.run(|| (9000..9032).map(change).collect::<Result<Vec<_>>>())?;
    // Discard the first time, because the first change must wait for the Services that were created
    // before it.
    times.remove(0);
    Ok(times)
}

impl ApiClient {
    fn create_filler_services(&self, numbers: Range<usize>, endpoint: IpAddr) -> Result<()> {
        let writes = futures::stream::iter(numbers)
            .map(|number| self.apply_service(format!("other-{number}"), "TCP", endpoint));
        self.runtime.block_on(writes.buffer_unordered(32).map_ok(drop).try_collect())
    }

    /// Applies a Service with one endpoint, and returns the Service's cluster IP.
    async fn apply_service(
        &self,
        name: String,
        protocol: &str,
        endpoint: IpAddr,
    ) -> Result<IpAddr> {
        let service = json!({
            "apiVersion": "v1", "kind": "Service", "metadata": {"name": name},
            "spec": {"ipFamilies": [ip_family_name(endpoint)], "ports": [{"protocol": protocol, "port": PORT}]},
        });
        let service = self
            .server_side_apply(format!("/api/v1/namespaces/default/services/{name}"), service)
            .await?;
        self.apply_endpoint_slice(&name, protocol, endpoint, PORT).await?;
        Ok(service["spec"]["clusterIP"]
            .as_str()
            .context("the API server assigned no cluster IP to the Service")?
            .parse()?)
    }

    async fn apply_endpoint_slice(
        &self,
        name: &str,
        protocol: &str,
        endpoint: IpAddr,
        port: u16,
    ) -> Result<Value> {
        let slice = json!({
            "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice",
            "metadata": {"name": name, "labels": {"kubernetes.io/service-name": name}},
            "addressType": ip_family_name(endpoint), "endpoints": [{"addresses": [endpoint]}],
            "ports": [{"protocol": protocol, "port": port}],
        });
        self.server_side_apply(
            format!("/apis/discovery.k8s.io/v1/namespaces/default/endpointslices/{name}"),
            slice,
        )
        .await
    }

    async fn server_side_apply(&self, path: String, object: Value) -> Result<Value> {
        let request = http::Request::patch(format!("{path}?fieldManager=bench"))
            .header("content-type", "application/apply-patch+yaml")
            .body(object.to_string().into_bytes())?;
        // Send the request from the Tokio runtime's threads, because the calling thread may be in a
        // pod's network namespace.
        let client = self.client.clone();
        Ok(self.runtime.spawn(async move { client.request(request).await }).await??)
    }
}

fn ip_family_name(ip: IpAddr) -> &'static str {
    if ip.is_ipv4() { "IPv4" } else { "IPv6" }
}

fn format_ratio_and_time((ratio, seconds): (f64, f64)) -> String {
    format!("{ratio:.3} ({:.1} µs)", seconds * 1e6)
}
