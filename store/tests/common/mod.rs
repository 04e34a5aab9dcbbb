//! Runs an etcd server for tests. The server is Debian's `etcd-server`. It listens on the loopback
//! interface, and keeps its data in a temporary directory.

#![allow(dead_code, unreachable_pub, clippy::unwrap_used)]

use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use skiff_store::{EtcdConfig, Store};
use skiff_test_needs::{Port, scaled};

/// The maximum time that etcd may take to start. The time is long enough for a busy machine.
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// A running etcd server. Dropping this value kills the server.
pub struct EtcdServer {
    process: Child,
    pub endpoint: String,
    dir: tempfile::TempDir,
    /// The two ports on which etcd listens: first the port for clients, then the port for peers.
    ports: [Port; 2],
}

impl EtcdServer {
    pub fn start() -> Self {
        Self::start_with("http", Port::reserve(), &[])
    }

    /// Starts an etcd server that uses TLS. `flags` are the command-line flags that configure TLS.
    pub fn start_tls(flags: &[&str]) -> Self {
        Self::start_with("https", Port::reserve(), flags)
    }

    /// Starts an etcd cluster of two members. The cluster has a quorum only while both members run.
    pub fn start_pair() -> [Self; 2] {
        let first_port = Port::reserve();
        let second_port = Port::reserve();
        let cluster =
            format!("test=http://{},other=http://{}", first_port.address(), second_port.address());
        [("test", first_port), ("other", second_port)].map(|(name, peer)| {
            // Use a longer election timeout than for a single member. Otherwise the cluster would
            // lose its leader whenever the machine stalls briefly.
            let flags = ["--name", name, "--initial-cluster", &cluster, "--election-timeout=1000"];
            Self::start_with("http", peer, &flags)
        })
    }

    fn start_with(scheme: &str, peer: Port, flags: &[&str]) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let ports = [Port::reserve(), peer];
        let process = spawn_etcd(dir.path(), &ports, scheme, flags);
        let mut server = Self { process, endpoint: ports[0].address().to_string(), dir, ports };
        server.wait_until_listening();
        server
    }

    /// Returns whether any file in etcd's data directory contains `bytes`.
    pub fn holds(&self, bytes: &[u8]) -> bool {
        fn any_file_contains(dir: &std::path::Path, bytes: &[u8]) -> bool {
            std::fs::read_dir(dir).unwrap().any(|file| {
                let path = file.unwrap().path();
                if path.is_dir() {
                    return any_file_contains(&path, bytes);
                }
                memchr::memmem::find(&std::fs::read(path).unwrap(), bytes).is_some()
            })
        }
        any_file_contains(&self.dir.path().join("data"), bytes)
    }

    /// Kills the etcd server with SIGKILL, and starts it again with the same data.
    pub fn restart(&mut self) {
        self.kill();
        self.process = spawn_etcd(self.dir.path(), &self.ports, "http", &[]);
        self.wait_until_listening();
    }

    pub fn kill(&mut self) {
        self.process.kill().unwrap();
        self.process.wait().unwrap();
    }

    fn wait_until_listening(&mut self) {
        let deadline = Instant::now() + scaled(START_TIMEOUT);
        while std::net::TcpStream::connect(&self.endpoint).is_err() {
            if let Some(status) = self.process.try_wait().unwrap() {
                let log = std::fs::read_to_string(self.dir.path().join("log")).unwrap();
                panic!("etcd exited during its start with {status}:\n{log}");
            }
            assert!(Instant::now() < deadline, "etcd did not start listening within the timeout");
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    pub fn config(&self) -> EtcdConfig {
        EtcdConfig::new(vec![self.endpoint.clone()], [1; 32])
    }

    /// Opens a store that uses this etcd server, and waits until the store is the leader.
    pub async fn store(&self) -> Store {
        let store = Store::etcd(self.config()).await.unwrap();
        let mut leadership = store.leadership();
        let became_leader = leadership.wait_for(|leadership| leadership.is_leader);
        tokio::time::timeout(scaled(START_TIMEOUT), became_leader).await.unwrap().unwrap();
        store
    }
}

fn spawn_etcd(dir: &std::path::Path, ports: &[Port; 2], scheme: &str, flags: &[&str]) -> Child {
    let client = format!("{scheme}://{}", ports[0].address());
    let peer = format!("http://{}", ports[1].address());
    Command::new("etcd")
        .args(["--name", "test", "--log-level", "error"])
        // Shorten the election timeout, because a single member has no reason to wait a second
        // before it elects itself.
        .args(["--heartbeat-interval", "10", "--election-timeout", "50"])
        .arg("--data-dir")
        .arg(dir.join("data"))
        .args(["--listen-client-urls", &client, "--advertise-client-urls", &client])
        .args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer])
        .args(["--initial-cluster", &format!("test={peer}")])
        .args(flags)
        .stdout(Stdio::null())
        .stderr(std::fs::File::create(dir.join("log")).unwrap())
        .spawn()
        .unwrap()
}

impl Drop for EtcdServer {
    fn drop(&mut self) {
        // Ignore errors, because the process may already have exited.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
