//! The server: listens on the sockets of a route table, and answers requests.
//!
//! `listen` accepts connections, `exchange` takes a request to its route, and `forward`
//! takes it from there through the filters to a backend.
//!
//! Each worker thread has a runtime and a connection pool of its own, so a
//! request never crosses threads. Every request reads the newest table; a swap
//! closes only the sockets that the new table lacks.

mod admin;
mod admitted;
mod exchange;
mod forward;
mod forwarding;
mod listen;
mod tunnel;
mod upgrade;
mod worker;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

pub use forwarding::Edge;
pub use listen::{Hop, Serving, Side};
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) use listen::{fuzzing, hop_fuzzing};
use parking_lot::{Mutex, RwLock};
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

/// Settings of the process.
#[derive(Clone, Debug)]
pub struct Options {
    /// Worker threads; by default one for every two CPUs, up to 16.
    pub workers: usize,
    /// Writes a JSON line for each request to standard output; off by default.
    pub access_log: bool,
    /// Client connections and UDP flows; 16,384 by default, fewer if file descriptors are short.
    pub max_connections: usize,
    /// For the TLS handshake, and for the head of the first request; 10 s by default.
    pub first_request_timeout: Duration,
    /// For a client that neither sends nor reads; 75 s by default.
    pub client_timeout: Duration,
    /// Lets host names and URLs lead to the loopback interface; off by default.
    pub allow_loopback_names: bool,
    /// Proxies with the same secret share the sockets of fixed ports; none by default.
    pub handover_secret: Option<String>,
    /// Receives requests to scale Deployments.
    pub scale_tx: Option<mpsc::Sender<Scale>>,
}

/// A running proxy. Dropping it closes all connections at once.
pub struct Proxy {
    shared: Arc<SharedState>,
    sockets: Mutex<listen::ListeningSockets>,
    _workers: DropGuard,
}

/// The state that outlives a table.
pub(crate) struct SharedState {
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
    /// Sockets, client connections and tunnels, which a drain waits for.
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
    /// Starts the worker threads, with an empty table.
    pub fn start(options: Options) -> io::Result<Self> {
        let stop = CancellationToken::new();
        let guard = stop.clone().drop_guard();
        let shared = Arc::new(SharedState {
            workers: (0..options.workers.max(1))
                .map(|_| worker::start_worker_thread(&options, stop.clone()))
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

    /// Serves a table, and returns the address or error of each of its sockets.
    /// The next call tries failed sockets again.
    pub fn apply(&self, table: &Table) -> Vec<io::Result<SocketAddr>> {
        let mut sockets = self.sockets.lock();
        let SharedState { filters, workers, .. } = &*self.shared;
        filters.sleepers.ensure_timers(filters, &workers[0], table);
        let addresses = sockets.apply_table(&self.shared, table);
        self.shared.metrics.prune_if_grown(table);
        *self.shared.table.lock() = table.clone();
        addresses
    }

    /// Applies settings to all further connections and requests.
    pub fn configure(&self, edge: Edge) {
        *self.shared.edge.write() = edge;
    }

    /// Sets the origin of further connections to the backends of the table.
    pub fn set_dialler(&self, dialler: Dialler) {
        *self.shared.dialler.write() = dialler;
    }

    /// Serves a socket of redirected connections. They ask `hop` again after each of `changes`.
    pub fn serve(
        &self,
        socket: std::net::TcpListener,
        side: Side,
        hop: Arc<dyn Hop>,
        changes: watch::Receiver<()>,
    ) -> io::Result<Serving> {
        self.sockets.lock().serve_hop_socket(
            &self.shared,
            socket.into(),
            listen::HopListener { side, hop, changes },
        )
    }

    /// Closes the idle connections of a dialler.
    pub fn forget(&self, dialler: &Dialler) {
        for worker in &self.shared.workers {
            let dialler = dialler.clone();
            worker.spawn(async move { crate::upstream::pool::remove_connections_of(&dialler) });
        }
    }

    /// Serves metrics to everyone, and explanations and shared counters to holders of the token.
    pub fn serve_admin(&self, bind: SocketAddr, token: String) -> io::Result<SocketAddr> {
        self.shared.filters.peers.set_token(&token)?;
        listen::open_admin_port(&self.shared, bind)
    }

    /// Sets the admin addresses of this gateway and of all that are ready.
    pub fn set_peers(&self, own_address: SocketAddr, all: Vec<SocketAddr>) {
        self.shared.filters.peers.set_addresses(own_address, all);
    }

    /// Sets the origin of calls to peers. Its identity takes the place of the token.
    pub fn set_peer_dialler(&self, dialler: Dialler) {
        self.shared.filters.peers.set_dialler(dialler);
    }

    /// Answers a peer's call to a shared rate limit, for an admin port that has authenticated it.
    pub fn answer_peer(&self, path: &str, body: &[u8]) -> Option<Vec<u8>> {
        let take = serde_json::from_slice(body).ok().filter(|_| path == "/peer/take")?;
        let verdict =
            self.shared.filters.counters.count_and_decide(&take, std::time::Instant::now());
        serde_json::to_vec(&verdict).ok()
    }

    /// Stops listening, and gives open requests up to `grace` to finish.
    pub async fn drain(&self, grace: Duration) {
        *self.sockets.lock() = Default::default();
        self.shared.tasks.close();
        if tokio::time::timeout(grace, self.shared.tasks.wait()).await.is_err() {
            tracing::warn!(
                connections = self.shared.tasks.len(),
                "grace period over, closing connections"
            );
        }
        if let Some(log) = &self.shared.access_log {
            log.flush();
        }
    }
}
