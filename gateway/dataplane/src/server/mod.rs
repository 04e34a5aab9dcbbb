//! The proxy's server, which listens on the sockets of a routing table and responds to requests.
//!
//! `listen` accepts connections, and `exchange` finds the route of each request. Then `forward`
//! passes the request through the filters to a backend.
//!
//! Each worker thread has its own Tokio runtime and connection pool, so a request never moves
//! between threads. Every request reads the newest table. When the table is replaced, only the
//! sockets that are missing from the new table are closed.

mod admin;
mod admitted;
mod exchange;
mod forward;
mod forwarding;
mod listen;
mod reports;
mod tunnel;
mod upgrade;
mod worker;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

pub use forwarding::Edge;
pub use listen::{Hop, NotServed, Serving, Side};
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) use listen::{fuzzing, hop_fuzzing};
use parking_lot::{Mutex, RwLock};
pub use reports::offer_report;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;

use crate::filters;
pub use crate::filters::Scale;
pub use crate::peers::TOKEN_HEADER;
pub use crate::request::Peer;
use crate::table::{Dialler, Table};
use crate::telemetry::access_log::AccessLog;
use crate::telemetry::metrics::Metrics;
use crate::telemetry::tunnels::TunnelMetrics;

/// The settings of a proxy that are fixed when it starts.
#[derive(Clone, Debug)]
pub struct Options {
    /// The number of worker threads. The default is one for every two CPUs, up to 16.
    pub workers: usize,
    /// Whether to write a line of JSON to standard output for each request. The default is `false`.
    pub access_log: bool,
    /// The maximum number of client connections and UDP flows. The default is 16,384. The limit is
    /// lowered if the process may not open enough file descriptors.
    pub max_connections: usize,
    /// The time that a client has for the TLS handshake, and for sending the head of its first
    /// request. The default is 10 s.
    pub first_request_timeout: Duration,
    /// A client is disconnected if it neither sends nor reads for this long. The default is 75 s.
    pub client_timeout: Duration,
    /// Whether the host names and URLs of backends may resolve to a loopback address. The default
    /// is `false`.
    pub allow_loopback_names: bool,
    /// Proxies with the same secret share their listening sockets on fixed ports, so that a new
    /// proxy can take over from an old one. By default there is no secret.
    pub handover_secret: Option<String>,
    /// The proxy sends requests to scale Deployments through this channel.
    pub scale_tx: Option<mpsc::Sender<Scale>>,
}

/// A running proxy. Dropping it closes all connections at once.
pub struct Proxy {
    shared: Arc<StateSharedByWorkers>,
    sockets: Mutex<listen::ListeningSockets>,
    _workers: DropGuard,
}

/// The state that all worker threads share. It is kept when the routing table is replaced.
pub(crate) struct StateSharedByWorkers {
    options: Options,
    workers: Vec<Handle>,
    filters: Arc<filters::FilterState>,
    table: Mutex<Table>,
    connection_limiter: Arc<listen::ConnectionLimiter>,
    edge: RwLock<Edge>,
    dialler: RwLock<Dialler>,
    tunnels: TunnelMetrics,
    metrics: Metrics,
    access_log: Option<AccessLog>,
    /// The tasks of listening sockets, client connections and tunnels. A graceful shutdown waits
    /// for these tasks.
    tasks: TaskTracker,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            workers: std::thread::available_parallelism()
                .map_or(1, |cpus| (cpus.get() / 2).clamp(1, 16)),
            access_log: false,
            max_connections: 16_384,
            first_request_timeout: Duration::from_secs(10),
            client_timeout: Duration::from_secs(75),
            allow_loopback_names: false,
            handover_secret: None,
            scale_tx: None,
        }
    }
}

impl Proxy {
    /// Starts the proxy's worker threads. The routing table is empty at first.
    pub fn start(options: Options) -> io::Result<Self> {
        let stop = CancellationToken::new();
        let guard = stop.clone().drop_guard();
        let shared = Arc::new(StateSharedByWorkers {
            workers: (0..options.workers.max(1))
                .map(|_| worker::start_proxy_worker_thread(&options, stop.clone()))
                .collect::<io::Result<_>>()?,
            filters: filters::FilterState::new(options.scale_tx.clone()),
            table: Default::default(),
            connection_limiter: listen::ConnectionLimiter::new(options.max_connections),
            edge: Default::default(),
            dialler: Default::default(),
            tunnels: Default::default(),
            metrics: Default::default(),
            access_log: options.access_log.then(AccessLog::start).transpose()?,
            tasks: TaskTracker::new(),
            options,
        });
        Ok(Self { shared, sockets: Default::default(), _workers: guard })
    }

    /// Replaces the routing table. For each socket in the table, returns the bound address or the
    /// error that occurred. The next call tries again to open the sockets that failed.
    pub fn apply(&self, table: &Table) -> Vec<io::Result<SocketAddr>> {
        let mut sockets = self.sockets.lock();
        let StateSharedByWorkers { filters, workers, .. } = &*self.shared;
        filters.sleepers.ensure_timers(filters, &workers[0], table);
        let addresses = sockets.apply_table(&self.shared, table);
        self.shared.metrics.prune_route_counters_if_grown(table);
        *self.shared.table.lock() = table.clone();
        addresses
    }

    /// Replaces the settings for traffic from outside the cluster. They apply to all later
    /// connections and requests.
    pub fn configure(&self, edge: Edge) {
        *self.shared.edge.write() = edge;
    }

    /// Sets the dialler that opens all later connections to the backends in the routing table.
    pub fn set_dialler(&self, dialler: Dialler) {
        *self.shared.dialler.write() = dialler;
    }

    /// Accepts the connections that netfilter redirects to `socket`, and serves them as the mesh
    /// proxy. `hop` supplies their routes and access rules. After each signal on `changes`, the
    /// open connections request these from `hop` again.
    pub fn serve(
        &self,
        socket: std::net::TcpListener,
        side: Side,
        hop: Arc<dyn Hop>,
        changes: watch::Receiver<()>,
    ) -> io::Result<Serving> {
        self.sockets.lock().serve_mesh_proxy_socket(
            &self.shared,
            socket.into(),
            listen::MeshProxyListener { side, hop, changes },
        )
    }

    /// Closes the idle pooled connections that `dialler` has opened.
    pub fn forget(&self, dialler: &Dialler) {
        for worker in &self.shared.workers {
            let dialler = dialler.clone();
            worker.spawn(async move { crate::upstream::pool::remove_connections_of(&dialler) });
        }
    }

    /// Opens the admin port, and returns its address. A caller needs `token` for
    /// everything but the health check.
    pub fn serve_admin(&self, bind: SocketAddr, token: String) -> io::Result<SocketAddr> {
        self.shared.filters.peers.set_token(&token)?;
        listen::open_admin_port(&self.shared, bind)
    }

    /// Sets the admin address of this gateway, and the admin addresses of all gateways that are
    /// ready.
    pub fn set_peers(&self, own_address: SocketAddr, all: Vec<SocketAddr>) {
        self.shared.filters.peers.set_addresses(own_address, all);
    }

    /// Sets the object that opens connections to the other proxies of the cluster. These calls are
    /// then authenticated by its TLS certificate, so they need no admin token.
    pub fn set_peer_dialler(&self, dialler: Dialler) {
        self.shared.filters.peers.set_dialler(dialler);
    }

    /// Handles a peer's request to count against a shared rate limit, and returns the JSON
    /// response. The caller must have authenticated the peer. Returns `None` if `path` is unknown
    /// or `body` is invalid.
    pub fn answer_peer(&self, path: &str, body: &[u8]) -> Option<Vec<u8>> {
        let take = serde_json::from_slice(body).ok().filter(|_| path == "/peer/take")?;
        let verdict = self
            .shared
            .filters
            .counters
            .count_request_against_limit(&take, std::time::Instant::now());
        serde_json::to_vec(&verdict).ok()
    }

    /// Stops listening, and gives open requests up to `grace` to finish.
    pub async fn drain(&self, grace: Duration) {
        *self.sockets.lock() = Default::default();
        self.shared.tasks.close();
        if tokio::time::timeout(grace, self.shared.tasks.wait()).await.is_err() {
            tracing::warn!(
                connections = self.shared.tasks.len(),
                "the shutdown grace period is over, so the remaining connections are closed"
            );
        }
        if let Some(log) = &self.shared.access_log {
            log.flush();
        }
    }
}
