//! Starts the API server, and runs it until shutdown.
//!
//! - `assemble` connects the components that handle requests.
//! - `tasks` starts the background tasks.
//! - `first_objects` creates the objects that every cluster has.
//! - `handle` is the interface of the running server.

mod assemble;
mod first_objects;
mod handle;
mod tasks;

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;

use futures::FutureExt as _;
use skiff_http::Listeners;
use skiff_util::ip::Family;
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::config::{Config, ConfigError, ServerMode};
use crate::masters::Masters;
use crate::monitoring::audit::{AuditError, AuditLog};
use crate::pki::{Pki, PkiConfig, PkiError};
use crate::server;
use crate::server::handler::ApiService;
use crate::server::{ShutdownSignals, Timeouts};

/// An error that prevents the server from starting.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The configuration is invalid.
    #[error("the API server's configuration is invalid")]
    Config(#[from] ConfigError),
    /// The audit log cannot be set up.
    #[error(transparent)]
    Audit(#[from] AuditError),
    /// Certificates or keys cannot be read or created.
    #[error("the certificates and keys in {dir} cannot be used")]
    Pki {
        /// The data directory that contains the certificates and keys.
        dir: PathBuf,
        /// The error that occurred while reading or creating the certificates and keys.
        source: PkiError,
    },
    /// The server cannot listen on its address, for example because the address is in use or does
    /// not belong to this machine.
    #[error("cannot listen on {address}")]
    Listen {
        /// The address on which the server tried to listen.
        address: SocketAddr,
        /// The error that the operating system reported.
        source: std::io::Error,
    },
    /// The objects that every cluster starts with could not be written.
    #[error("cannot create the cluster's initial objects")]
    Bootstrap(#[source] Box<kube::Error>),
    /// Two metrics have the same name, which is a bug.
    #[error("cannot register the API server's metrics")]
    Metrics(#[from] prometheus::Error),
}

/// A running API server.
pub struct ApiServer {
    service: ApiService,
    pki: Arc<Pki>,
    local_addr: SocketAddr,
    masters: Masters,
    kubeconfig: PathBuf,
    tasks: TaskTracker,
    cancel: CancellationToken,
}

/// Opens the keys and certificates of a server, and creates missing ones. The server's certificate
/// is valid for the names and addresses in `config`, and for `machine_addresses`.
pub fn open_pki(config: &Config, machine_addresses: &[IpAddr]) -> Result<Arc<Pki>, StartError> {
    let pki_config = PkiConfig {
        data_dir: config.data_dir.clone(),
        advertise: config.advertise,
        service_ip: config.api_service_ip(),
        cluster_domain: config.cluster_domain.clone(),
        names: config.names.clone(),
    };
    let pki_error = |source| StartError::Pki { dir: config.data_dir.clone(), source };
    Pki::open(pki_config, machine_addresses).map(Arc::new).map_err(pki_error)
}

/// Starts an API server on an open store. Returns when the server is handling requests and the
/// cluster's initial objects exist.
pub async fn start(config: Config, store: skiff_store::Store) -> Result<ApiServer, StartError> {
    config.validate()?;
    let pki = open_pki(&config, &[])?;
    let server = serve(config, pki, store).await?;
    match server.bootstrap().await {
        Ok(()) => Ok(server),
        Err(error) => {
            server.shutdown().await;
            Err(StartError::Bootstrap(Box::new(error)))
        }
    }
}

/// Starts an API server on an open store, and returns as soon as the server is handling requests.
/// The server is not ready until [`ApiServer::bootstrap`] has finished.
///
/// This function does not wait for a quorum. The other members of the store must first connect to
/// this server to form a quorum.
pub async fn serve(
    config: Config,
    pki: Arc<Pki>,
    store: skiff_store::Store,
) -> Result<ApiServer, StartError> {
    config.validate()?;
    let audit = match (&config.audit_policy_file, &config.audit_log_path) {
        (Some(policy), Some(log)) => Some(Arc::new(AuditLog::open(policy, log)?)),
        _ => None,
    };
    let pki_error = |source| StartError::Pki { dir: config.data_dir.clone(), source };
    let tls = TlsAcceptor::from(pki.server_config().map_err(pki_error)?);
    let listen_error = |source| StartError::Listen { address: config.bind, source };
    let listener = TcpListener::bind(config.bind).await.map_err(listen_error)?;
    let local_addr = listener.local_addr().map_err(listen_error)?;
    let listener = if config.mode == ServerMode::Cluster {
        Listeners::with_private(listener, Family::of(config.advertise).private())
    } else {
        listener.into()
    };
    let kubeconfig = pki.ensure_admin_kubeconfig(local_addr).map_err(pki_error)?;
    let timeouts = Timeouts { headers: config.header_timeout, write: config.write_timeout };
    let advertise = SocketAddr::new(config.advertise, local_addr.port());
    let agent_tls = pki.agent_client_config().map_err(pki_error)?;

    let shutdown = ShutdownSignals::default();
    let cancel = shutdown.closing.clone();
    let registry = assemble::build_registry(&config, &pki, agent_tls, store.clone(), &cancel);
    let service = assemble::build_service(config, registry, &pki, audit, advertise)?;
    let successor_tx = tokio::sync::watch::Sender::default();
    let own_node = service.0.registry.admission.objects.own_node.clone();
    let masters =
        Masters { store, pki: Arc::clone(&pki), local_address: advertise, own_node, successor_tx };
    let tasks = TaskTracker::new();
    let api = ApiServer { service, pki, local_addr, masters, kubeconfig, tasks, cancel };

    // Keep the caches of RBAC roles and custom kinds current until all requests have finished. The
    // last requests during shutdown still need these caches.
    api.start_updating_rbac_and_crd_caches(&shutdown.drained);
    api.start_catching_up_with_store();
    api.start_following_revocations();
    api.start_following_recovery_key();
    api.start_leader_tasks();
    api.start_reporting_on_raft();
    let service = api.service.clone();
    let pki = Arc::clone(&api.pki);
    api.tasks.spawn(server::run(listener, tls, service, pki, timeouts, shutdown).boxed());
    api.start_key_rotation_and_renewal();
    Ok(api)
}
