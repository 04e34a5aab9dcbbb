//! The test setup: a pod and a peer in two network namespaces, and the agent's part of the mesh.
//!
//! Each test takes the role of the mesh proxy.

use std::collections::BTreeSet;
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::time::{Duration, Instant};

use skiff_mesh_capture::{
    Desired, Guarded, Hub, Link, Member, Namespace, Phase, Pod, PodInfo, Report, Role, Scope,
};
use skiff_test_needs::scaled;
use tempfile::TempDir;
use tokio::net::TcpSocket;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::watch;

const TIMEOUT: Duration = Duration::from_secs(60);
const POD_UID: &str = "uid";

/// The addresses that the tests use in one IP family.
pub(crate) struct Addresses {
    pub(crate) pod: &'static str,
    pub(crate) peer: &'static str,
    /// A second address of the peer, which lies outside the pod address range.
    pub(crate) outside: &'static str,
}

pub(crate) const V4: Addresses =
    Addresses { pod: "10.9.0.2", peer: "10.9.0.3", outside: "10.9.1.3" };
pub(crate) const V6: Addresses =
    Addresses { pod: "fd09::2", peer: "fd09::3", outside: "fd09::103" };

pub(crate) struct TestNetwork {
    pub(crate) pod: Host,
    pub(crate) peer: Host,
    dir: TempDir,
}

/// A network namespace with an application that listens on port 80 for both IPv4 and IPv6.
pub(crate) struct Host {
    pub(crate) net: skiff_test_needs::netns::Namespace,
    application: TcpListener,
}

/// A simulated agent. Dropping it has the same effect as killing the agent's process.
pub(crate) struct Agent {
    pub(crate) desired_tx: watch::Sender<Desired>,
    phase_rx: watch::Receiver<Option<Phase>>,
    hub: Arc<Hub>,
    runtime: Runtime,
}

/// A simulated mesh proxy. Dropping it has the same effect as killing the proxy's process.
pub(crate) struct MeshProxy {
    pub(crate) link: Link,
    pub(crate) runtime: Runtime,
}

impl TestNetwork {
    pub(crate) fn new() -> Option<Self> {
        if skiff_test_needs::skipped(skiff_test_needs::ROOT) {
            return None;
        }
        let pod = Host::new();
        let peer = Host::new();
        let dir = TempDir::new().unwrap();
        pod.net.join(("eth0", ""), &peer.net, ("eth0", ""));
        for (family, prefix_and_flags) in [(V4, "16"), (V6, "64 nodad")] {
            for (host, ip) in [(&pod, family.pod), (&peer, family.peer), (&peer, family.outside)] {
                host.net.ip(&format!("address add {ip}/{prefix_and_flags} dev eth0"));
            }
        }
        std::fs::create_dir(dir.path().join(POD_UID)).unwrap();
        Some(Self { pod, peer, dir })
    }

    pub(crate) fn start_agent(&self) -> Agent {
        let runtime = new_runtime();
        let _entered = runtime.enter();
        let ranges = ["10.9.0.0/24", "fd09::/120"].map(|range| range.parse().unwrap()).into();
        let hub = Hub::new(self.dir.path().into(), Scope { ranges, ..Scope::default() });
        runtime.spawn(hub.clone().listen(self.dir.path()).unwrap());
        let addresses = [V4.pod, V6.pod].map(|ip| ip.parse().unwrap()).into();
        let info = PodInfo { uid: POD_UID.into(), addresses, ..PodInfo::default() };
        let (desired_tx, desired_rx) =
            watch::channel(Desired { info, is_wanted: true, is_announced: true });
        let (phase_tx, phase_rx) = watch::channel(None);
        let member = Member::new(hub.clone(), self.pod.namespace());
        runtime.spawn(async move {
            member
                .run(desired_rx, &|phase| _ = phase_tx.send_replace(Some(print_phase(phase))))
                .await
        });
        Agent { desired_tx, phase_rx, hub, runtime }
    }

    pub(crate) fn start_proxy(&self) -> MeshProxy {
        let runtime = new_runtime();
        let (link, task) = Link::open(self.dir.path());
        runtime.spawn(task);
        MeshProxy { link, runtime }
    }

    /// Starts an agent and a mesh proxy, and waits until the pod is a mesh member.
    pub(crate) fn join_mesh(&self, scope: Scope) -> (Agent, MeshProxy) {
        self.join_mesh_with_service_ports(scope, BTreeSet::new())
    }

    /// Like `join_mesh`, but the proxy also reports the Service ports in `listed`.
    pub(crate) fn join_mesh_with_service_ports(
        &self,
        scope: Scope,
        listed: BTreeSet<SocketAddr>,
    ) -> (Agent, MeshProxy) {
        let agent = self.start_agent();
        let proxy = self.start_proxy();
        let served = [(proxy.pod().sockets.id, Guarded::default())].into();
        proxy.link.report(Report { scope, served, ..Report::default() }, listed);
        agent.wait_for_phase(Phase::Member);
        (agent, proxy)
    }

    pub(crate) fn pod_ruleset(&self) -> String {
        self.pod.net.exec("nft list ruleset")
    }
}

/// Prints the phase and returns it, so that the output of a failed test shows all phases.
fn print_phase(phase: Phase) -> Phase {
    println!("{phase:?}");
    phase
}

impl Host {
    fn new() -> Self {
        let net = skiff_test_needs::netns::Namespace::new();
        let application = net.enter(|| TcpListener::bind("[::]:80").unwrap());
        application.set_nonblocking(true).unwrap();
        Self { net, application }
    }

    pub(crate) fn namespace(&self) -> Namespace {
        Namespace::open(format!("/run/netns/{}", self.net.name).as_ref()).unwrap()
    }

    pub(crate) fn dial(&self, to: SocketAddr) -> io::Result<TcpStream> {
        self.net.enter(move || TcpStream::connect_timeout(&to, scaled(TIMEOUT)))
    }

    /// Restricts the source ports of new connections to the range from `first` to `last`.
    pub(crate) fn limit_source_ports(&self, first: u16, last: u16) {
        let range = format!("{first} {last}");
        self.net.enter(|| std::fs::write("/proc/sys/net/ipv4/ip_local_port_range", range).unwrap());
    }

    pub(crate) fn accept(&self) -> TcpStream {
        poll_until_some(|| self.application.accept().ok()).0
    }
}

impl Agent {
    pub(crate) fn is_delivered(&self, has_time: bool) -> bool {
        self.finishes_soon(self.hub.delivered(POD_UID, || has_time))
    }

    pub(crate) fn is_flushed(&self) -> bool {
        self.finishes_soon(self.hub.flushed(POD_UID))
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.finishes_soon(self.hub.end(POD_UID))
    }

    fn finishes_soon(&self, wait: impl Future) -> bool {
        let limit = scaled(Duration::from_millis(500));
        self.runtime.block_on(async { tokio::time::timeout(limit, wait).await.is_ok() })
    }

    #[track_caller]
    pub(crate) fn wait_for_phase(&self, phase: Phase) {
        wait_until(|| self.phase_rx.borrow().as_ref() == Some(&phase));
    }
}

impl MeshProxy {
    pub(crate) fn pod(&self) -> Pod {
        poll_until_some(|| self.link.pods().borrow().get(POD_UID).cloned())
    }

    pub(crate) fn report_pod_served(&self, scope: Scope, guarded: Guarded) {
        let served = [(self.pod().sockets.id, guarded)].into();
        self.link.report(Report { scope, served, ..Report::default() }, BTreeSet::new());
    }

    /// Accepts the next captured connection, and asserts that it arrived at a listener with this
    /// role.
    #[track_caller]
    pub(crate) fn accept(&self, role: Role) -> TcpStream {
        let sockets = self.pod().sockets;
        let try_accept = || {
            sockets
                .listeners
                .iter()
                .find_map(|listener| Some((listener.role, listener.socket.accept().ok()?.0)))
        };
        let (actual_role, stream) = poll_until_some(try_accept);
        assert_eq!(actual_role, role);
        stream
    }

    pub(crate) fn dial(
        &self,
        socket: io::Result<TcpSocket>,
        to: SocketAddr,
    ) -> io::Result<TcpStream> {
        let stream = self.runtime.block_on(socket?.connect(to))?.into_std()?;
        stream.set_nonblocking(false).map(|()| stream)
    }
}

pub(crate) fn socket_address(ip: &str, port: u16) -> SocketAddr {
    SocketAddr::new(ip.parse().unwrap(), port)
}

/// Asserts that the two sockets are the two ends of one working connection.
#[track_caller]
pub(crate) fn assert_connected(first: &TcpStream, second: &TcpStream) {
    for (mut from, mut to) in [(first, second), (second, first)] {
        from.write_all(b"x").unwrap();
        to.set_read_timeout(Some(scaled(TIMEOUT))).unwrap();
        to.read_exact(&mut [0]).unwrap();
    }
}

#[track_caller]
pub(crate) fn wait_until(condition: impl Fn() -> bool) {
    poll_until_some(|| condition().then_some(()));
}

#[track_caller]
fn poll_until_some<T>(poll: impl Fn() -> Option<T>) -> T {
    let start = Instant::now();
    loop {
        match poll() {
            Some(value) => return value,
            None => assert!(
                start.elapsed() < scaled(TIMEOUT),
                "timed out while waiting for the expected state"
            ),
        }
        std::thread::sleep(Duration::from_millis(20));
    }
}

fn new_runtime() -> Runtime {
    Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap()
}
