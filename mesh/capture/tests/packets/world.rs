//! A pod and a peer in namespaces, with an agent's part. Each test plays the process.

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

const PATIENCE: Duration = Duration::from_secs(60);
const UID: &str = "uid";

/// The addresses of one IP family.
pub(crate) struct Addresses {
    pub(crate) pod: &'static str,
    pub(crate) peer: &'static str,
    /// The peer's address outside the pod range.
    pub(crate) outside: &'static str,
}

pub(crate) const V4: Addresses =
    Addresses { pod: "10.9.0.2", peer: "10.9.0.3", outside: "10.9.1.3" };
pub(crate) const V6: Addresses =
    Addresses { pod: "fd09::2", peer: "fd09::3", outside: "fd09::103" };

pub(crate) struct World {
    pub(crate) pod: Host,
    pub(crate) peer: Host,
    dir: TempDir,
}

/// A namespace whose application listens on port 80 of both families.
pub(crate) struct Host {
    pub(crate) net: skiff_test_netns::Namespace,
    application: TcpListener,
}

/// Ends like a killed program when dropped. So does [`Process`].
pub(crate) struct Agent {
    pub(crate) desired_tx: watch::Sender<Desired>,
    phase_rx: watch::Receiver<Option<Phase>>,
    hub: Arc<Hub>,
    runtime: Runtime,
}

pub(crate) struct Process {
    pub(crate) link: Link,
    pub(crate) runtime: Runtime,
}

impl World {
    pub(crate) fn new() -> Option<Self> {
        if skiff_test_needs::skipped(skiff_test_needs::ROOT) {
            return None;
        }
        let pod = Host::new();
        let peer = Host::new();
        let dir = TempDir::new().unwrap();
        pod.net.join(("eth0", ""), &peer.net, ("eth0", ""));
        for (family, rest) in [(V4, "16"), (V6, "64 nodad")] {
            for (host, ip) in [(&pod, family.pod), (&peer, family.peer), (&peer, family.outside)] {
                host.net.ip(&format!("address add {ip}/{rest} dev eth0"));
            }
        }
        std::fs::create_dir(dir.path().join(UID)).unwrap();
        Some(Self { pod, peer, dir })
    }

    pub(crate) fn agent(&self) -> Agent {
        let runtime = runtime();
        let _entered = runtime.enter();
        let ranges = ["10.9.0.0/24", "fd09::/120"].map(|range| range.parse().unwrap()).into();
        let hub = Hub::new(self.dir.path().into(), Scope { ranges, ..Scope::default() });
        runtime.spawn(hub.clone().listen(self.dir.path()).unwrap());
        let addresses = [V4.pod, V6.pod].map(|ip| ip.parse().unwrap()).into();
        let info = PodInfo { uid: UID.into(), addresses, ..PodInfo::default() };
        let (desired_tx, desired_rx) =
            watch::channel(Desired { info, is_wanted: true, is_announced: true });
        let (phase_tx, phase_rx) = watch::channel(None);
        let member = Member::new(hub.clone(), self.pod.namespace());
        runtime.spawn(async move {
            member.run(desired_rx, &|phase| _ = phase_tx.send_replace(Some(printed(phase)))).await
        });
        Agent { desired_tx, phase_rx, hub, runtime }
    }

    pub(crate) fn process(&self) -> Process {
        let runtime = runtime();
        let (link, task) = Link::open(self.dir.path());
        runtime.spawn(task);
        Process { link, runtime }
    }

    /// Makes the pod a member.
    pub(crate) fn join(&self, scope: Scope) -> (Agent, Process) {
        self.join_with(scope, BTreeSet::new())
    }

    /// The same with the ports of Services.
    pub(crate) fn join_with(&self, scope: Scope, listed: BTreeSet<SocketAddr>) -> (Agent, Process) {
        let agent = self.agent();
        let process = self.process();
        let served = [(process.pod().sockets.id, Guarded::default())].into();
        process.link.report_with(Report { scope, served, ..Report::default() }, listed);
        agent.reaches(Phase::Member);
        (agent, process)
    }

    pub(crate) fn rules(&self) -> String {
        self.pod.net.exec("nft list ruleset")
    }
}

/// Keeps the phases in the output of a failed test.
fn printed(phase: Phase) -> Phase {
    println!("{phase:?}");
    phase
}

impl Host {
    fn new() -> Self {
        let net = skiff_test_netns::Namespace::new();
        let application = net.enter(|| TcpListener::bind("[::]:80").unwrap());
        application.set_nonblocking(true).unwrap();
        Self { net, application }
    }

    pub(crate) fn namespace(&self) -> Namespace {
        Namespace::open(format!("/run/netns/{}", self.net.name).as_ref()).unwrap()
    }

    pub(crate) fn dial(&self, to: SocketAddr) -> io::Result<TcpStream> {
        self.net.enter(move || TcpStream::connect_timeout(&to, scaled(PATIENCE)))
    }

    /// Limits the source ports of new connections.
    pub(crate) fn dial_from(&self, first: u16, last: u16) {
        let range = format!("{first} {last}");
        self.net.enter(|| std::fs::write("/proc/sys/net/ipv4/ip_local_port_range", range).unwrap());
    }

    pub(crate) fn accept(&self) -> TcpStream {
        wait(|| self.application.accept().ok()).0
    }
}

impl Agent {
    pub(crate) fn is_delivered(&self, has_time: bool) -> bool {
        self.finishes(self.hub.delivered(UID, || has_time))
    }

    pub(crate) fn is_flushed(&self) -> bool {
        self.finishes(self.hub.flushed(UID))
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.finishes(self.hub.end(UID))
    }

    fn finishes(&self, wait: impl Future) -> bool {
        let limit = scaled(Duration::from_millis(500));
        self.runtime.block_on(async { tokio::time::timeout(limit, wait).await.is_ok() })
    }

    #[track_caller]
    pub(crate) fn reaches(&self, phase: Phase) {
        until(|| self.phase_rx.borrow().as_ref() == Some(&phase));
    }
}

impl Process {
    pub(crate) fn pod(&self) -> Pod {
        wait(|| self.link.pods().borrow().get(UID).cloned())
    }

    pub(crate) fn serve(&self, scope: Scope, guarded: Guarded) {
        let served = [(self.pod().sockets.id, guarded)].into();
        self.link.report(Report { scope, served, ..Report::default() });
    }

    /// The next connection, which must arrive at a listener of this role.
    #[track_caller]
    pub(crate) fn accept(&self, role: Role) -> TcpStream {
        let sockets = self.pod().sockets;
        let next = || {
            sockets.listeners.iter().find_map(|one| Some((one.role, one.socket.accept().ok()?.0)))
        };
        let (found, stream) = wait(next);
        assert_eq!(found, role);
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

pub(crate) fn at(ip: &str, port: u16) -> SocketAddr {
    SocketAddr::new(ip.parse().unwrap(), port)
}

/// Checks that two sockets are the ends of one working connection.
#[track_caller]
pub(crate) fn talk(one: &TcpStream, other: &TcpStream) {
    for (mut from, mut to) in [(one, other), (other, one)] {
        from.write_all(b"x").unwrap();
        to.set_read_timeout(Some(scaled(PATIENCE))).unwrap();
        to.read_exact(&mut [0]).unwrap();
    }
}

#[track_caller]
pub(crate) fn until(holds: impl Fn() -> bool) {
    wait(|| holds().then_some(()));
}

#[track_caller]
fn wait<T>(look: impl Fn() -> Option<T>) -> T {
    let start = Instant::now();
    loop {
        match look() {
            Some(found) => return found,
            None => assert!(start.elapsed() < scaled(PATIENCE), "waited in vain"),
        }
        std::thread::sleep(Duration::from_millis(20));
    }
}

fn runtime() -> Runtime {
    Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap()
}
