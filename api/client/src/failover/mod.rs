//! Client-side load balancer: forwards a loopback port to a healthy master.
//!
//! Clients use the port as if it were a master. This works because every master's certificate is
//! valid for 127.0.0.1. Each connection is forwarded to the first healthy master in the order of
//! the `ServerList`. When a master dies, its connections break, and new connections go to another
//! master. When a master fails in another way or has left the cluster, the load balancer closes its
//! connections. So clients do not need to know the masters.
//!
//! The forwarded data is encrypted, so the load balancer cannot see whether requests succeed. It
//! runs separate health checks instead: when a connection begins, and while a client sends
//! requests. A node sees the responses itself, and reports bad responses with
//! [`LoadBalancer::lost_quorum`]. So a node's request causes a check only if it gets no response.
//! Idle connections cause no checks, and there are no checks if only one master is known.

mod servers;

use std::collections::HashMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures::future::{BoxFuture, FutureExt as _, Shared};
use parking_lot::Mutex;
use skiff_util::panics::{Work, guard};
use socket2::{SockRef, TcpKeepalive};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::io::InspectReader;
use tokio_util::sync::CancellationToken;
use tracing::{debug, info};

use self::servers::ServerList;

/// The buffer size for each direction of a connection, in bytes. It is small, because a node has
/// one connection for each object that it watches.
const BUFFER_SIZE: usize = 8 << 10;

/// The timeout for connecting to one master. After this time, the next master is tried.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// The interval between TCP keep-alive probes to a master. A node must notice a dead master in
/// time. So the interval times the number of probes is much shorter than a node's Lease.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);
/// The connection to a master is closed after this many unanswered keep-alive probes.
const KEEPALIVE_PROBES: u32 = 3;

/// While clients send requests to a master, the load balancer checks that master's health. This is
/// the minimum time between two such checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// On a node, new connections reuse the result of a master's health check for this long. The time
/// counts from the start of the check.
const CHECK_REUSE_PERIOD: Duration = Duration::from_secs(5);

/// A new connection waits this long for one master's health check. Then it starts the checks of all
/// masters in parallel. Checking several slow masters one after another would take longer than the
/// client waits for its TLS handshake.
const CHECK_ALL_AFTER: Duration = Duration::from_millis(500);

/// After all masters have failed their health checks, new connections skip the checks for this
/// long. This applies to a node's load balancer. The checks may have failed because the store is
/// slow. Waiting for more slow checks would then leave the node too little time to send its
/// heartbeat.
const SKIP_CHECKS_PERIOD: Duration = Duration::from_secs(20);

/// A function that checks a master's health, and yields true if the master is healthy. The function
/// must have its own timeout.
type HealthCheckFn = Arc<dyn Fn(SocketAddr) -> BoxFuture<'static, bool> + Send + Sync>;

/// A health check that has been started. Several connections can wait for its result, which is true
/// if the master is healthy.
type SharedHealthCheck = Shared<BoxFuture<'static, bool>>;

/// Forwards each client connection to a healthy master. All clones share the list of masters and
/// the open connections.
#[derive(Clone)]
pub struct LoadBalancer {
    state: Arc<Mutex<BalancerState>>,
    health_check: Option<HealthCheckFn>,
    /// Whether the load balancer's clients report a master's error responses themselves, by calling
    /// `lost_quorum`. If so, a request triggers a health check only when the master does not
    /// respond at all.
    gets_reports: bool,
}

struct BalancerState {
    servers: ServerList,
    /// The open connections, by the address of each connection's client.
    connections: HashMap<SocketAddr, ForwardedConnection>,
    /// For each master, its latest health check and the time at which that check started.
    latest_checks: HashMap<SocketAddr, (Instant, SharedHealthCheck)>,
    /// The last time when a new connection found only unhealthy masters.
    all_failed_at: Option<Instant>,
}

struct ForwardedConnection {
    master: SocketAddr,
    /// Cancelling this token closes the connection.
    close: CancellationToken,
}

impl BalancerState {
    /// Moves a failing master to the end of the list, and closes its connections. Nothing happens
    /// if there is no other master, or if the last failover was too recent.
    fn fail_over_from(&mut self, master: SocketAddr) {
        if self.servers.try_move_master_to_end_of_list(master, Instant::now()) {
            info!(%master, "the master is failing, so clients are moved to another master");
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

    /// Creates a load balancer that checks the masters with the function `ready`. It prefers
    /// masters that pass this health check, and moves connections away from masters that fail it.
    pub fn with_health_check(
        given: Vec<SocketAddr>,
        ready: impl Fn(SocketAddr) -> BoxFuture<'static, bool> + Send + Sync + 'static,
    ) -> Self {
        Self { health_check: Some(Arc::new(ready)), ..Self::new(given) }
    }

    /// Tells the load balancer that its clients will call [`Self::lost_quorum`] when a master
    /// returns an error response. A node's agent does this. The load balancer then learns of
    /// failing masters from these reports, and runs fewer health checks of its own.
    pub fn with_reports(self) -> Self {
        Self { gets_reports: true, ..self }
    }

    /// Makes the load balancer follow changes in the cluster's set of masters. `published` contains
    /// their current addresses. Connections to other addresses are closed, except to the addresses
    /// from the command line.
    pub fn follow(&self, published: &[SocketAddr]) {
        let mut state = self.state.lock();
        state.servers.update_published_masters(published);
        state.close_connections_to(|master| !state.servers.in_preferred_order().contains(&master));
    }

    /// Reports that a master has no quorum, or fails in another way. `client_address` is the local
    /// address of the client's connection that received the bad response.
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

    /// Uses a listening socket that is already open as the port of the load balancer.
    pub fn listen_on(&self, listener: TcpListener) -> std::io::Result<Frontend> {
        skiff_http::enlarge_backlog(&listener);
        Ok(Frontend { address: listener.local_addr()?, listener, balancer: self.clone() })
    }

    async fn forward_to_master(self, client: TcpStream, client_address: SocketAddr) {
        // If no master is reachable, close the client's connection. The client will try again.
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

    /// Checks the master's health whenever the client has sent a request. If the master is
    /// unhealthy and another master is healthy, this starts a failover. This function never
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
            // Skip the health check if the master has responded and the client reports errors
            // itself. If the response was an error, the client calls `lost_quorum`.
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
                // The master has still not responded to the client, so run the health checks again
                // in the next iteration. Another master may be healthy by then, and can take over.
                client_sent_data.notify_one();
            }
        }
    }

    /// Returns the master's health check. Reuses a check that started less than `max_age` ago, and
    /// otherwise starts a new one. Connections share checks, and a check continues even if nobody
    /// waits for it.
    ///
    /// A master counts as healthy without a check if it is the only master, or if there is no check
    /// function.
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

    /// Whether `master` passes its health check, and can therefore get a new client connection.
    /// That connection arrived at the time `began`. A check that has started since then is reused.
    /// If this master's check is slow, the checks of the other masters are started too.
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
                // Start the other master's health check, but do not wait for the result. The health
                // check runs in its own task, so dropping this future does not stop it.
                drop(check_master(other));
            }
        }
        check.await
    }

    /// Whether any master other than `current` is healthy. If no other master is healthy, a
    /// failover would not help.
    async fn is_another_master_healthy(&self, current: SocketAddr) -> bool {
        let others = self.state.lock().servers.in_preferred_order().to_vec();
        for other in others.into_iter().filter(|other| *other != current) {
            if self.start_or_reuse_check(other, CHECK_INTERVAL).await {
                return true;
            }
        }
        false
    }

    /// Connects to the first healthy master. If no master is healthy, uses the first master that
    /// accepted the connection. Its response then shows the problem to the client. Returns `None`
    /// if no master is reachable.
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
                    debug!(%master, %error, "cannot connect to the master");
                    continue;
                }
                Err(_) => {
                    debug!(%master, "cannot connect to the master before the timeout");
                    continue;
                }
            };
            if !skips_checks && !self.is_healthy_for_new_connection(master, began).await {
                unhealthy.push((master, stream));
                continue;
            }
            if position > 0 {
                info!(%master, "switching to this master because the preferred master failed");
                let mut state = self.state.lock();
                state.servers.move_to_front(master);
                // Close the connections to the unhealthy masters. Otherwise, watches on those
                // masters would stay open but deliver no events.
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

/// Opens a TCP connection to a master, and turns on keep-alive probes so that a dead master is
/// detected.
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

/// The error if the load balancer cannot listen on a port of the loopback interface.
#[derive(Debug, thiserror::Error)]
#[error("cannot open a port on the loopback interface for the load balancer")]
pub struct ListenError(#[from] std::io::Error);

/// The listening port of a load balancer. Its clients connect to this port.
pub struct Frontend {
    /// The address to which clients connect.
    pub address: SocketAddr,
    listener: TcpListener,
    balancer: LoadBalancer,
}

impl Frontend {
    /// Accepts connections and forwards each connection to a master, until `cancel` is cancelled.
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
                    // Accepting fails if the process has too many open files, or if the client has
                    // already disconnected.
                    Err(error) => {
                        debug!(%error, "the load balancer cannot accept a connection");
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

    /// Starts a fake master that sends the byte `name` on every connection, and then closes the
    /// connection.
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

    /// Starts the load balancer. Returns its address, a token that stops it, and its task.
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

    /// Starts a fake master that sends the byte `name` on every connection, and keeps the
    /// connection open.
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
            // The fake master never responds, so keep writing until a failed write shows that the
            // connection was closed.
            let sending = async {
                while stream.write_all(b"?").await.is_ok() {
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
            };
            timeout(scaled(3 * CHECK_INTERVAL), sending).await
        };
        // If no master is healthy, existing connections stay open, and new connections go to the
        // first master.
        healthy_masters.lock().clear();
        send_until_closed(&mut active).await.unwrap_err();
        open(1).await;
        // As soon as another master is healthy, a request causes all connections to the first
        // master to be closed.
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
        // A second report has no effect, because it comes too soon after the last failover.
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
        // The barrier keeps each health check from finishing until all checks have started.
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
