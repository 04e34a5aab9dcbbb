//! Client-side load balancer: forwards a loopback port to a healthy master.
//!
//! Clients use the port like a master (every master's certificate is valid for
//! 127.0.0.1). Each connection goes to the first healthy master, in the
//! order of the `ServerList`. When a master dies, its connections break and
//! the next ones go elsewhere. When a master fails otherwise or has left the
//! cluster, the load balancer closes its connections. So clients need not know
//! the masters.
//!
//! The data is encrypted, so a master's health is checked apart from it: when a connection
//! begins, and while a client sends requests. A node sees the responses and reports bad ones
//! ([`LoadBalancer::lost_quorum`]), so only its unanswered requests cause checks. Idle
//! connections cause none, and neither does a single master.

mod servers;

use std::collections::HashMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures::future::{BoxFuture, FutureExt as _, Shared};
use parking_lot::Mutex;
use skiff_panics::{Work, guard};
use socket2::{SockRef, TcpKeepalive};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::io::InspectReader;
use tokio_util::sync::CancellationToken;
use tracing::{debug, info};

use self::servers::ServerList;

/// Buffer for each direction of a connection. A node has one connection for
/// each object that it watches.
const BUFFER: usize = 8 << 10;

/// Time-out for a connection to a master, before the next one is tried.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Interval and number of keep-alive probes after which the connection to a
/// silent master is closed. Together they are much shorter than a node's lease.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);
const KEEPALIVE_PROBES: u32 = 3;

/// Minimum interval between health checks of a master for open connections.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Time from the start of a node's health check for which new connections rely on it.
const CHECK_VALID: Duration = Duration::from_secs(5);

/// Time after which a new connection checks all masters at once. One after the other, the checks
/// of slow masters would outlast the client's handshake.
const CHECK_ALL_AFTER: Duration = Duration::from_millis(500);

/// Time for which a node connects without checks after all masters have failed them. With a
/// slow store a check takes much of the time that a heartbeat has.
const UNCHECKED: Duration = Duration::from_secs(20);

/// Health check of a master. Returns within a time-out.
type Ready = Arc<dyn Fn(SocketAddr) -> BoxFuture<'static, bool> + Send + Sync>;

/// A health check that has begun.
type Check = Shared<BoxFuture<'static, bool>>;

/// Known masters and the connections to them. Clones share their state.
#[derive(Clone)]
pub struct LoadBalancer {
    state: Arc<Mutex<State>>,
    ready: Option<Ready>,
    /// Whether the clients report bad responses.
    gets_reports: bool,
}

struct State {
    servers: ServerList,
    /// Connections by the client's address.
    connections: HashMap<SocketAddr, Connection>,
    /// Start and result of each master's last health check.
    checked: HashMap<SocketAddr, (Instant, Check)>,
    /// Time at which a new connection last found only unhealthy masters.
    all_failed: Option<Instant>,
}

struct Connection {
    master: SocketAddr,
    /// Closes the connection.
    cut: CancellationToken,
}

impl State {
    /// Tries a failing master last, and closes its connections.
    fn leave(&mut self, master: SocketAddr) {
        if self.servers.failed(master, Instant::now()) {
            info!(%master, "this master fails, going to another one");
            self.close(|other| other == master);
        }
    }

    fn close(&self, which: impl Fn(SocketAddr) -> bool) {
        self.connections.values().filter(|one| which(one.master)).for_each(|one| one.cut.cancel());
    }
}

impl LoadBalancer {
    /// Creates a load balancer for the masters given on the command line.
    pub fn new(given: Vec<SocketAddr>) -> Self {
        let state = State {
            servers: ServerList::new(given),
            connections: HashMap::new(),
            checked: HashMap::new(),
            all_failed: None,
        };
        Self { state: Arc::new(Mutex::new(state)), ready: None, gets_reports: false }
    }

    /// Creates a load balancer that prefers masters with a successful health
    /// check, and leaves those that fail it.
    pub fn with_health_check(
        given: Vec<SocketAddr>,
        ready: impl Fn(SocketAddr) -> BoxFuture<'static, bool> + Send + Sync + 'static,
    ) -> Self {
        Self { ready: Some(Arc::new(ready)), ..Self::new(given) }
    }

    /// Relies on the clients to report bad responses by [`Self::lost_quorum`], as a node does.
    pub fn with_reports(self) -> Self {
        Self { gets_reports: true, ..self }
    }

    /// Updates the cluster's masters. Connections to all others are closed.
    pub fn follow(&self, published: &[SocketAddr]) {
        let mut state = self.state.lock();
        state.servers.follow(published);
        state.close(|master| !state.servers.order().contains(&master));
    }

    /// Reports that the master behind the connection of the client address
    /// `own` has no quorum, or fails in another way.
    pub fn lost_quorum(&self, own: SocketAddr) {
        let mut state = self.state.lock();
        if let Some(master) = state.connections.get(&own).map(|connection| connection.master) {
            state.leave(master);
        }
    }

    /// Opens a loopback port for the load balancer.
    pub async fn listen(&self) -> Result<Frontend, ListenError> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        Ok(self.listen_on(listener)?)
    }

    /// Uses a port that is already open.
    pub fn listen_on(&self, listener: TcpListener) -> std::io::Result<Frontend> {
        Ok(Frontend { address: listener.local_addr()?, listener, balancer: self.clone() })
    }

    async fn forward(self, client: TcpStream, own: SocketAddr) {
        // Without a master the connection is closed, and the client tries
        // again.
        let Some((master, stream)) = self.connect().await else { return };
        let cut = CancellationToken::new();
        self.state.lock().connections.insert(own, Connection { master, cut: cut.clone() });
        let _ = client.set_nodelay(true);
        let asked = Notify::new();
        let unanswered = AtomicBool::new(false);
        let client = InspectReader::new(client, |sent: &[u8]| {
            if !sent.is_empty() {
                unanswered.store(true, Ordering::Relaxed);
                asked.notify_one();
            }
        });
        let stream =
            InspectReader::new(stream, |_: &[u8]| unanswered.store(false, Ordering::Relaxed));
        tokio::select! {
            () = crate::tunnel(client, stream, BUFFER) => {}
            () = self.check_health(master, &asked, &unanswered) => {}
            () = cut.cancelled() => {}
        }
        self.state.lock().connections.remove(&own);
    }

    /// Checks the master's health while the client sends requests. Never
    /// returns.
    async fn check_health(&self, master: SocketAddr, asked: &Notify, unanswered: &AtomicBool) {
        loop {
            asked.notified().await;
            tokio::time::sleep(CHECK_INTERVAL).await;
            let is_unanswered = unanswered.load(Ordering::Relaxed);
            if (self.gets_reports && !is_unanswered) || self.is_ready(master, CHECK_INTERVAL).await
            {
                continue;
            }
            if self.is_another_ready(master).await {
                self.state.lock().leave(master);
            }
            if is_unanswered {
                // Another master may be healthy later.
                asked.notify_one();
            }
        }
    }

    /// The result of a check that began less than `max_age` ago, or begins with this call.
    /// Connections share checks, and a check goes on when nobody waits for it.
    fn is_ready(&self, master: SocketAddr, max_age: Duration) -> Check {
        let mut state = self.state.lock();
        let has_choice = state.servers.order().len() > 1;
        let Some(ready) = self.ready.as_ref().filter(|_| has_choice) else {
            return std::future::ready(true).boxed().shared();
        };
        state.checked.retain(|of, (began, _)| *of != master || began.elapsed() < max_age);
        let begin = || {
            let check = tokio::spawn(ready(master)).map(|passed| passed.unwrap_or(false));
            (Instant::now(), check.boxed().shared())
        };
        state.checked.entry(master).or_insert_with(begin).1.clone()
    }

    /// Like [`Self::is_ready`], for a connection that has waited since `began`. If the check is
    /// slow, it begins those of the other masters.
    async fn is_ready_for(&self, master: SocketAddr, began: Instant) -> bool {
        let valid = if self.gets_reports { CHECK_VALID } else { Duration::ZERO };
        let check = |master| self.is_ready(master, valid.saturating_add(began.elapsed()));
        let own = check(master);
        if timeout(CHECK_ALL_AFTER, own.clone()).await.is_err() {
            let all = self.state.lock().servers.order().to_vec();
            all.into_iter().map(check).for_each(drop);
        }
        own.await
    }

    /// Whether another master is healthy. If none is, a change would not help.
    async fn is_another_ready(&self, than: SocketAddr) -> bool {
        let others = self.state.lock().servers.order().to_vec();
        for other in others.into_iter().filter(|other| *other != than) {
            if self.is_ready(other, CHECK_INTERVAL).await {
                return true;
            }
        }
        false
    }

    /// Connects to the first healthy master. If there is none, to the first
    /// that accepts, whose response then shows the problem.
    async fn connect(&self) -> Option<(SocketAddr, TcpStream)> {
        let masters = self.state.lock().servers.order().to_vec();
        let began = Instant::now();
        let is_unchecked = self.gets_reports
            && self.state.lock().all_failed.is_some_and(|at| at.elapsed() < UNCHECKED);
        let mut unready = Vec::new();
        for (place, master) in masters.into_iter().enumerate() {
            let stream = match timeout(CONNECT_TIMEOUT, dial(master)).await {
                Ok(Ok(stream)) => stream,
                Ok(Err(error)) => {
                    debug!(%master, %error, "this master does not answer");
                    continue;
                }
                Err(_) => {
                    debug!(%master, "this master does not answer in time");
                    continue;
                }
            };
            if !is_unchecked && !self.is_ready_for(master, began).await {
                unready.push((master, stream));
                continue;
            }
            if place > 0 {
                info!(%master, "speaking to another master");
                let mut state = self.state.lock();
                state.servers.prefer(master);
                // Their watches would stay open and silent.
                state.close(|other| unready.iter().any(|(failing, _)| *failing == other));
            }
            return Some((master, stream));
        }
        unready.into_iter().next().inspect(|_| self.state.lock().all_failed = Some(Instant::now()))
    }
}

/// Connects with keep-alive, so that a dead master is detected.
async fn dial(master: SocketAddr) -> std::io::Result<TcpStream> {
    let stream = TcpStream::connect(master).await?;
    let keepalive = TcpKeepalive::new()
        .with_time(KEEPALIVE_INTERVAL)
        .with_interval(KEEPALIVE_INTERVAL)
        .with_retries(KEEPALIVE_PROBES);
    let socket = SockRef::from(&stream);
    socket.set_tcp_keepalive(&keepalive)?;
    socket.set_tcp_user_timeout(Some(KEEPALIVE_INTERVAL * KEEPALIVE_PROBES))?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// No port of the loopback could be opened.
#[derive(Debug, thiserror::Error)]
#[error("cannot open a port on the loopback")]
pub struct ListenError(#[from] std::io::Error);

/// Listening port of a load balancer.
pub struct Frontend {
    /// The address to which clients connect.
    pub address: SocketAddr,
    listener: TcpListener,
    balancer: LoadBalancer,
}

impl Frontend {
    /// Forwards connections until cancelled.
    pub async fn serve(self, cancel: CancellationToken) {
        let mut connections = JoinSet::new();
        loop {
            tokio::select! {
                () = cancel.cancelled() => return,
                Some(_) = connections.join_next() => {}
                accepted = self.listener.accept() => match accepted {
                    Ok((client, own)) => {
                        let forwarding = self.balancer.clone().forward(client, own);
                        let name = move || format!("{own} to a master");
                        connections.spawn(guard(Work::Connection, name, forwarding));
                    }
                    // Too many open files, or the client has already
                    // disconnected.
                    Err(error) => {
                        debug!(%error, "cannot accept");
                        tokio::time::sleep(Duration::from_millis(100)).await;
                    }
                },
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use skiff_test_needs::scaled;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    /// Starts a server that sends one byte on every connection.
    async fn master(name: u8) -> (SocketAddr, tokio::task::JoinHandle<()>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let task = tokio::spawn(async move {
            loop {
                let (mut stream, _) = listener.accept().await.unwrap();
                stream.write_all(&[name]).await.unwrap();
            }
        });
        (address, task)
    }

    /// Runs the load balancer until the token is cancelled.
    async fn serve(masters: &LoadBalancer) -> (SocketAddr, CancellationToken, impl Future) {
        let frontend = masters.listen().await.unwrap();
        let cancel = CancellationToken::new();
        (frontend.address, cancel.clone(), tokio::spawn(frontend.serve(cancel)))
    }

    #[tokio::test]
    async fn connections_go_to_a_running_master() {
        let (one, first) = master(1).await;
        let (two, second) = master(2).await;
        let masters = LoadBalancer::new(vec![one]);
        masters.follow(&[one, two]);
        let (port, cancel, serving) = serve(&masters).await;
        let ask = async || {
            let mut stream = TcpStream::connect(port).await.unwrap();
            stream.read_u8().await
        };
        assert_eq!(ask().await.unwrap(), 1);
        first.abort();
        let _ = first.await;
        assert_eq!(ask().await.unwrap(), 2);
        assert_eq!(masters.state.lock().servers.order(), [two, one], "tried first from now on");
        second.abort();
        let _ = second.await;
        assert!(ask().await.is_err(), "no master runs");
        cancel.cancel();
        serving.await;
        assert!(masters.state.lock().connections.is_empty());
    }

    /// Starts a server that keeps every connection open.
    async fn patient_master(name: u8) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(async move {
            let mut held = Vec::new();
            loop {
                let (mut stream, _) = listener.accept().await.unwrap();
                stream.write_all(&[name]).await.unwrap();
                held.push(stream);
            }
        });
        address
    }

    #[tokio::test]
    async fn unhealthy_masters_are_left() {
        let one = patient_master(1).await;
        let two = patient_master(2).await;
        let ready = Arc::new(Mutex::new(vec![one, two]));
        let said = Arc::clone(&ready);
        let masters = LoadBalancer::with_health_check(vec![one, two], move |master| {
            let is_ready = said.lock().contains(&master);
            Box::pin(std::future::ready(is_ready))
        });
        let (port, cancel, serving) = serve(&masters).await;
        let open = async |name: u8| {
            let mut stream = TcpStream::connect(port).await.unwrap();
            assert_eq!(stream.read_u8().await.unwrap(), name);
            stream
        };
        let mut asking = open(1).await;
        let mut silent = open(1).await;
        let all_asked = async |asking: &mut TcpStream| {
            // The server sends nothing more, so a read only detects the end.
            let asks = async {
                while asking.write_all(b"?").await.is_ok() {
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
            };
            timeout(scaled(3 * CHECK_INTERVAL), asks).await
        };
        // No master is healthy: connections stay, and new ones go to the first
        // master.
        ready.lock().clear();
        all_asked(&mut asking).await.unwrap_err();
        open(1).await;
        // Another master is healthy: a request closes all connections to the
        // first.
        ready.lock().push(two);
        all_asked(&mut asking).await.unwrap();
        silent.read_u8().await.unwrap_err();
        open(2).await;
        assert_eq!(masters.state.lock().servers.order(), [two, one]);
        // New connections go to the healthy master at once.
        *ready.lock() = vec![one];
        open(1).await;
        cancel.cancel();
        serving.await;
    }

    #[tokio::test]
    async fn connections_to_masters_without_quorum_and_to_removed_ones_are_closed() {
        let one = patient_master(1).await;
        let two = patient_master(2).await;
        let masters = LoadBalancer::new(vec![]);
        masters.follow(&[one, two]);
        let (port, cancel, serving) = serve(&masters).await;
        let open = async |name: u8| {
            let mut stream = TcpStream::connect(port).await.unwrap();
            assert_eq!(stream.read_u8().await.unwrap(), name);
            stream
        };
        let broken = async |mut stream: TcpStream| stream.read_u8().await.unwrap_err();
        let asked = open(1).await;
        let watching = open(1).await;
        masters.lost_quorum(port);
        masters.lost_quorum(asked.local_addr().unwrap());
        broken(asked).await;
        broken(watching).await;
        let stays = open(2).await;
        // A second report within the pause has no effect.
        masters.lost_quorum(stays.local_addr().unwrap());
        let stays_too = open(2).await;
        masters.follow(&[one]);
        broken(stays).await;
        broken(stays_too).await;
        open(1).await;
        cancel.cancel();
        serving.await;
    }

    #[tokio::test]
    async fn a_node_waits_for_no_checks_after_all_have_failed() {
        let one = patient_master(1).await;
        let two = patient_master(2).await;
        let masters = LoadBalancer::with_health_check(vec![one, two], |_| async { false }.boxed());
        let masters = LoadBalancer { gets_reports: true, ..masters };
        for checks in [2, 0] {
            assert_eq!(masters.connect().await.unwrap().0, one);
            assert_eq!(masters.state.lock().checked.drain().count(), checks);
        }
    }

    #[tokio::test]
    async fn the_checks_of_slow_masters_run_at_once() {
        let all = vec![patient_master(1).await, patient_master(2).await, patient_master(3).await];
        // No check ends before all have begun.
        let first = all[0];
        let begun = Arc::new(tokio::sync::Barrier::new(all.len()));
        let masters = LoadBalancer::with_health_check(all, move |_| {
            let begun = Arc::clone(&begun);
            async move { begun.wait().map(|_| false).await }.boxed()
        });
        let connected = timeout(scaled(CHECK_VALID), masters.connect()).await.unwrap();
        assert_eq!(connected.unwrap().0, first);
    }

    #[tokio::test]
    async fn one_unanswered_request_makes_a_node_leave_a_master_that_hangs() {
        let one = patient_master(1).await;
        let two = patient_master(2).await;
        let hangs = AtomicBool::new(false);
        let masters = LoadBalancer::with_health_check(vec![one, two], move |master| {
            Box::pin(std::future::ready(master == two || !hangs.swap(true, Ordering::Relaxed)))
        });
        let masters = LoadBalancer { gets_reports: true, ..masters };
        let (port, cancel, serving) = serve(&masters).await;
        let mut stream = TcpStream::connect(port).await.unwrap();
        assert_eq!(stream.read_u8().await.unwrap(), 1);
        stream.write_all(b"?").await.unwrap();
        stream.read_u8().await.unwrap_err();
        assert_eq!(TcpStream::connect(port).await.unwrap().read_u8().await.unwrap(), 2);
        cancel.cancel();
        serving.await;
    }
}
