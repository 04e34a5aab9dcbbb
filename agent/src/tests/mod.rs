//! Tests that run parts of the agent together with a real API server.

mod images;
mod joining;

use std::net::Ipv4Addr;
use std::sync::Arc;

use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::Joined;
use crate::config::Config;
use crate::images::Images;
use crate::metrics::Metrics;
use crate::pause::{PauseGates, PodPauses};
use crate::runtime::Runtime;
use crate::server::backend::NodeBackend;
use crate::server::{self, Settings, VolumeAccess};
use crate::volume::transfer::DiskSpace;

/// Starts the server of a node without pod workers. Returns the server's port and its task.
async fn start_agent_server(
    joined: &Joined,
    config: &Config,
    runtime: Arc<dyn Runtime>,
    images: Images,
    cancel: &CancellationToken,
) -> (u16, JoinHandle<anyhow::Result<()>>) {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let settings = Settings {
        ca_pem: joined.server_ca_pem.clone(),
        node_name: config.node_name.clone(),
        data_dir: config.data_dir.clone(),
        addresses: Vec::new(),
    };
    let volumes = VolumeAccess {
        space: DiskSpace::new(&config.data_dir, config.thresholds.clone(), None),
        pauses: PodPauses::new(runtime.clone(), PauseGates::default(), config, cancel.clone()),
    };
    let metrics = Metrics::new().unwrap();
    let backend =
        Arc::new(NodeBackend::new(config, runtime, Arc::default(), metrics, images, None));
    let client = joined.client.clone();
    let serving =
        server::run(listener.into(), settings, client, None, backend, volumes, cancel.clone());
    (port, tokio::spawn(serving))
}
