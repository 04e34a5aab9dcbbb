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
const BUFFER_SIZE: usize = 8 << 10;

/// Time-out for a connection to a master, before the next one is tried.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Interval and number of keep-alive probes after which the connection to a
/// silent master is closed. Together they are much shorter than a node's lease.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);
const KEEPALIVE_PROBES: u32 = 3;

/// Minimum interval between health checks of a master for open connections.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Time from the start of a node's health check for which new connections rely on it.
const CHECK_REUSE_PERIOD: Duration = Duration::from_secs(5);

/// Time after which a new connection checks all masters at once. One after the other, the checks
/// of slow masters would outlast the client's handshake.
const CHECK_ALL_AFTER: Duration = Duration::from_millis(500);

/// Time for which a node connects without checks after all masters have failed them. With a
/// slow store a check takes much of the time that a heartbeat has.
const SKIP_CHECKS_PERIOD: Duration = Duration::from_secs(20);

/// Health check of a master. Returns within a time-out.
type HealthCheckFn = Arc<dyn Fn(SocketAddr) -> BoxFuture<'static, bool> + Send + Sync>;

/// A health check that has begun.
type SharedHealthCheck = Shared<BoxFuture<'static, bool>>;

/// Known masters and the connections to them. Clones share their state.
#[derive(Clone)]
pub struct LoadBalancer {
    state: Arc<Mutex<BalancerState>>,
    health_check: Option<HealthCheckFn>,
    /// Whether the clients report bad responses.
    gets_reports: bool,
}

struct BalancerState {
    servers: ServerList,
    /// Connections by the client's address.
    connections: HashMap<SocketAddr, ForwardedConnection>,
    /// Start and result of each master's last health check.
    latest_checks: HashMap<SocketAddr, (Instant, SharedHealthCheck)>,
    /// Time at which a new connection last found only unhealthy masters.
    all_failed_at: Option<Instant>,
}

struct ForwardedConnection {
    master: SocketAddr,
    /// Closes the connection.
    close: CancellationToken,
}

impl BalancerState {
    /// Tries a failing master last, and closes its connections.
    fn fail_over_from(&mut self, master: SocketAddr) {
        if self.servers.try_move_to_end(master, Instant::now()) {
            info!(%master, "this master fails, going to another one");
            self.close_connections_to(|other| other == master);
        }
    }

    fn close_connections_to(&self, is_affected_master: impl Fn(SocketAddr) -> bool) {
        for connection in self.connections.values() {
            if is_affected_master(connection.master) {
                connection.close.cancel();
            }
        }
    }
}

impl LoadBalancer {
    /// Creates a load balancer for the masters given on the command line.
    pub fn new(given: Vec<SocketAddr>) -> Self {
        let state = BalancerState {
            servers: ServerList::new(given),
            connections: HashMap::new(),
            latest_checks: HashMap::new(),
            all_failed_at: None,
        };
        Self { state: Arc::new(Mutex::new(state)), health_check: None, gets_reports: false }
    }

    /// Creates a load balancer that prefers masters with a successful health
    /// check, and leaves those that fail it.
    pub fn with_health_check(
        given: Vec<SocketAddr>,
        ready: impl Fn(SocketAddr) -> BoxFuture<'static, bool> + Send + Sync + 'static,
    ) -> Self {
        Self { health_check: Some(Arc::new(ready)), ..Self::new(given) }
    }

    /// Relies on the clients to report bad responses by [`Self::lost_quorum`], as a node does.
    pub fn with_reports(self) -> Self {
        Self { gets_reports: true, ..self }
    }

    /// Updates the cluster's masters. Connections to all others are closed.
    pub fn follow(&self, published: &[SocketAddr]) {
        let mut state = self.state.lock();
        state.servers.update_published_masters(published);
        state.close_connections_to(|master| !state.servers.in_preferred_order().contains(&master));
    }

    /// Reports that the master behind the connection of the client address
    /// `client_address` has no quorum, or fails in another way.
    pub fn lost_quorum(&self, client_address: SocketAddr) {
        let mut state = self.state.lock();
        if let Some(master) =
            state.connections.get(&client_address).map(|connection| connection.master)
        {
            state.fail_over_from(master);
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

    async fn forward_to_master(self, client: TcpStream, client_address: SocketAddr) {
        // Without a master the connection is closed, and the client tries
        // again.
        let Some((master, stream)) = self.connect_to_best_master().await else { return };
        let close = CancellationToken::new();
        self.state
            .lock()
            .connections
            .insert(client_address, ForwardedConnection { master, close: close.clone() });
        let _ = client.set_nodelay(true);
        let client_sent_data = Notify::new();
        let awaits_response = AtomicBool::new(false);
        let client = InspectReader::new(client, |sent: &[u8]| {
            if !sent.is_empty() {
                awaits_response.store(true, Ordering::Relaxed);
                client_sent_data.notify_one();
            }
        });
        let stream =
            InspectReader::new(stream, |_: &[u8]| awaits_response.store(false, Ordering::Relaxed));
        tokio::select! {
            () = crate::tunnel(client, stream, BUFFER_SIZE) => {}
            () = self.monitor_master_health(master, &client_sent_data, &awaits_response) => {}
            () = close.cancelled() => {}
        }
        self.state.lock().connections.remove(&client_address);
    }

    /// Checks the master's health while the client sends requests. Never
    /// returns.
    async fn monitor_master_health(
        &self,
        master: SocketAddr,
        client_sent_data: &Notify,
        awaits_response: &AtomicBool,
    ) {
        loop {
            client_sent_data.notified().await;
            tokio::time::sleep(CHECK_INTERVAL).await;
            let is_unanswered = awaits_response.load(Ordering::Relaxed);
            // A client that reports bad responses has judged the response itself.
            if self.gets_reports && !is_unanswered {
                continue;
            }
            if self.start_or_reuse_check(master, CHECK_INTERVAL).await {
                continue;
            }
            if self.is_another_master_healthy(master).await {
                self.state.lock().fail_over_from(master);
            }
            if is_unanswered {
                // Another master may be healthy later.
                client_sent_data.notify_one();
            }
        }
    }

    /// The result of a check that began less than `max_age` ago, or begins with this call.
    /// Connections share checks, and a check goes on when nobody waits for it.
    fn start_or_reuse_check(&self, master: SocketAddr, max_age: Duration) -> SharedHealthCheck {
        let mut state = self.state.lock();
        let has_choice = state.servers.in_preferred_order().len() > 1;
        let Some(health_check) = self.health_check.as_ref().filter(|_| has_choice) else {
            return std::future::ready(true).boxed().shared();
        };
        state.latest_checks.retain(|checked_master, (began, _)| {
            *checked_master != master || began.elapsed() < max_age
        });
        let start_check = || {
            let check = tokio::spawn(health_check(master)).map(|passed| passed.unwrap_or(false));
            (Instant::now(), check.boxed().shared())
        };
        let (_, check) = state.latest_checks.entry(master).or_insert_with(start_check);
        check.clone()
    }

    /// Like [`Self::is_ready`], for a connection that has waited since `began`. If the check is
    /// slow, it begins those of the other masters.
    async fn is_healthy_for_new_connection(&self, master: SocketAddr, began: Instant) -> bool {
        let reuse_period = if self.gets_reports { CHECK_REUSE_PERIOD } else { Duration::ZERO };
        let check_master = |master| {
            let max_age = reuse_period.saturating_add(began.elapsed());
            self.start_or_reuse_check(master, max_age)
        };
        let check = check_master(master);
        if timeout(CHECK_ALL_AFTER, check.clone()).await.is_err() {
            let all_masters = self.state.lock().servers.in_preferred_order().to_vec();
            for other in all_masters {
                // The check runs in its own task, so it continues although nobody waits for it.
                drop(check_master(other));
            }
        }
        check.await
    }

    /// Whether another master is healthy. If none is, a change would not help.
    async fn is_another_master_healthy(&self, current: SocketAddr) -> bool {
        let others = self.state.lock().servers.in_preferred_order().to_vec();
        for other in others.into_iter().filter(|other| *other != current) {
            if self.start_or_reuse_check(other, CHECK_INTERVAL).await {
                return true;
            }
        }
        false
    }

    /// Connects to the first healthy master. If there is none, to the first
    /// that accepts, whose response then shows the problem.
    async fn connect_to_best_master(&self) -> Option<(SocketAddr, TcpStream)> {
        let masters = self.state.lock().servers.in_preferred_order().to_vec();
        let began = Instant::now();
        let skips_checks = self.gets_reports
            && self
                .state
                .lock()
                .all_failed_at
                .is_some_and(|failed_at| failed_at.elapsed() < SKIP_CHECKS_PERIOD);
        let mut unhealthy = Vec::new();
        for (position, master) in masters.into_iter().enumerate() {
            let stream = match timeout(CONNECT_TIMEOUT, connect_with_keepalive(master)).await {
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
            if !skips_checks && !self.is_healthy_for_new_connection(master, began).await {
                unhealthy.push((master, stream));
                continue;
            }
            if position > 0 {
                info!(%master, "speaking to another master");
                let mut state = self.state.lock();
                state.servers.move_to_front(master);
                // Their watches would stay open and silent.
                state.close_connections_to(|other| {
                    unhealthy.iter().any(|(failing, _)| *failing == other)
                });
            }
            return Some((master, stream));
        }
        // No master is healthy, so use the first master that accepted the connection.
        let fallback = unhealthy.into_iter().next()?;
        self.state.lock().all_failed_at = Some(Instant::now());
        Some(fallback)
    }
}

/// Connects with keep-alive, so that a dead master is detected.
async fn connect_with_keepalive(master: SocketAddr) -> std::io::Result<TcpStream> {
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
                    Ok((client, client_address)) => {
                        let balancer = self.balancer.clone();
                        let forwarding = balancer.forward_to_master(client, client_address);
                        let name = move || format!("{client_address} to a master");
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
    async fn start_fake_master(name: u8) -> (SocketAddr, tokio::task::JoinHandle<()>) {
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
    async fn start_load_balancer(
        masters: &LoadBalancer,
    ) -> (SocketAddr, CancellationToken, impl Future) {
        let frontend = masters.listen().await.unwrap();
        let cancel = CancellationToken::new();
        (frontend.address, cancel.clone(), tokio::spawn(frontend.serve(cancel)))
    }

    #[tokio::test]
    async fn connections_go_to_a_running_master() {
        let (master_1, task_1) = start_fake_master(1).await;
        let (master_2, task_2) = start_fake_master(2).await;
        let masters = LoadBalancer::new(vec![master_1]);
        masters.follow(&[master_1, master_2]);
        let (port, cancel, serving) = start_load_balancer(&masters).await;
        let read_master_name = async || {
            let mut stream = TcpStream::connect(port).await.unwrap();
            stream.read_u8().await
        };
        assert_eq!(read_master_name().await.unwrap(), 1);
        task_1.abort();
        let _ = task_1.await;
        assert_eq!(read_master_name().await.unwrap(), 2);
        assert_eq!(
            masters.state.lock().servers.in_preferred_order(),
            [master_2, master_1],
            "tried first from now on"
        );
        task_2.abort();
        let _ = task_2.await;
        assert!(read_master_name().await.is_err(), "no master runs");
        cancel.cancel();
        serving.await;
        assert!(masters.state.lock().connections.is_empty());
    }

    /// Starts a server that keeps every connection open.
    async fn start_master_keeping_connections(name: u8) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(async move {
            let mut open_streams = Vec::new();
            loop {
                let (mut stream, _) = listener.accept().await.unwrap();
                stream.write_all(&[name]).await.unwrap();
                open_streams.push(stream);
            }
        });
        address
    }

    #[tokio::test]
    async fn unhealthy_masters_are_left() {
        let master_1 = start_master_keeping_connections(1).await;
        let master_2 = start_master_keeping_connections(2).await;
        let healthy_masters = Arc::new(Mutex::new(vec![master_1, master_2]));
        let healthy_for_check = Arc::clone(&healthy_masters);
        let masters = LoadBalancer::with_health_check(vec![master_1, master_2], move |master| {
            let is_ready = healthy_for_check.lock().contains(&master);
            Box::pin(std::future::ready(is_ready))
        });
        let (port, cancel, serving) = start_load_balancer(&masters).await;
        let open = async |name: u8| {
            let mut stream = TcpStream::connect(port).await.unwrap();
            assert_eq!(stream.read_u8().await.unwrap(), name);
            stream
        };
        let mut active = open(1).await;
        let mut silent = open(1).await;
        let send_until_closed = async |stream: &mut TcpStream| {
            // The server sends nothing more, so a read only detects the end.
            let sending = async {
                while stream.write_all(b"?").await.is_ok() {
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
            };
            timeout(scaled(3 * CHECK_INTERVAL), sending).await
        };
        // No master is healthy: connections stay, and new ones go to the first
        // master.
        healthy_masters.lock().clear();
        send_until_closed(&mut active).await.unwrap_err();
        open(1).await;
        // Another master is healthy: a request closes all connections to the
        // first.
        healthy_masters.lock().push(master_2);
        send_until_closed(&mut active).await.unwrap();
        silent.read_u8().await.unwrap_err();
        open(2).await;
        assert_eq!(masters.state.lock().servers.in_preferred_order(), [master_2, master_1]);
        // New connections go to the healthy master at once.
        *healthy_masters.lock() = vec![master_1];
        open(1).await;
        cancel.cancel();
        serving.await;
    }

    #[tokio::test]
    async fn connections_to_masters_without_quorum_and_to_removed_ones_are_closed() {
        let master_1 = start_master_keeping_connections(1).await;
        let master_2 = start_master_keeping_connections(2).await;
        let masters = LoadBalancer::new(vec![]);
        masters.follow(&[master_1, master_2]);
        let (port, cancel, serving) = start_load_balancer(&masters).await;
        let open = async |name: u8| {
            let mut stream = TcpStream::connect(port).await.unwrap();
            assert_eq!(stream.read_u8().await.unwrap(), name);
            stream
        };
        let expect_closed = async |mut stream: TcpStream| stream.read_u8().await.unwrap_err();
        let reporting = open(1).await;
        let watching = open(1).await;
        masters.lost_quorum(port);
        masters.lost_quorum(reporting.local_addr().unwrap());
        expect_closed(reporting).await;
        expect_closed(watching).await;
        let stays = open(2).await;
        // A second report within the pause has no effect.
        masters.lost_quorum(stays.local_addr().unwrap());
        let stays_too = open(2).await;
        masters.follow(&[master_1]);
        expect_closed(stays).await;
        expect_closed(stays_too).await;
        open(1).await;
        cancel.cancel();
        serving.await;
    }

    #[tokio::test]
    async fn a_node_waits_for_no_checks_after_all_have_failed() {
        let master_1 = start_master_keeping_connections(1).await;
        let master_2 = start_master_keeping_connections(2).await;
        let masters =
            LoadBalancer::with_health_check(vec![master_1, master_2], |_| async { false }.boxed());
        let masters = LoadBalancer { gets_reports: true, ..masters };
        for checks in [2, 0] {
            assert_eq!(masters.connect_to_best_master().await.unwrap().0, master_1);
            assert_eq!(masters.state.lock().latest_checks.drain().count(), checks);
        }
    }

    #[tokio::test]
    async fn the_checks_of_slow_masters_run_at_once() {
        let all = vec![
            start_master_keeping_connections(1).await,
            start_master_keeping_connections(2).await,
            start_master_keeping_connections(3).await,
        ];
        // No check ends before all have begun.
        let first = all[0];
        let begun = Arc::new(tokio::sync::Barrier::new(all.len()));
        let masters = LoadBalancer::with_health_check(all, move |_| {
            let begun = Arc::clone(&begun);
            async move { begun.wait().map(|_| false).await }.boxed()
        });
        let connected =
            timeout(scaled(CHECK_REUSE_PERIOD), masters.connect_to_best_master()).await.unwrap();
        assert_eq!(connected.unwrap().0, first);
    }

    #[tokio::test]
    async fn one_unanswered_request_makes_a_node_leave_a_master_that_hangs() {
        let master_1 = start_master_keeping_connections(1).await;
        let master_2 = start_master_keeping_connections(2).await;
        let hangs = AtomicBool::new(false);
        let masters = LoadBalancer::with_health_check(vec![master_1, master_2], move |master| {
            Box::pin(std::future::ready(master == master_2 || !hangs.swap(true, Ordering::Relaxed)))
        });
        let masters = LoadBalancer { gets_reports: true, ..masters };
        let (port, cancel, serving) = start_load_balancer(&masters).await;
        let mut stream = TcpStream::connect(port).await.unwrap();
        assert_eq!(stream.read_u8().await.unwrap(), 1);
        stream.write_all(b"?").await.unwrap();
        stream.read_u8().await.unwrap_err();
        assert_eq!(TcpStream::connect(port).await.unwrap().read_u8().await.unwrap(), 2);
        cancel.cancel();
        serving.await;
    }
}
