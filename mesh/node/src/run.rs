//! Runs one process: its watches, its link to the agent and its proxy.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use kube::Client;
use skiff_api::mesh;
use skiff_gateway::server::{Options, Proxy};
use skiff_gateway::table::{ClientTls, Dial, Dialler};
use skiff_gateway_control::mesh as control;
use skiff_mesh_capture::{DIRECTORY, Link, Report};
use skiff_mesh_identity::directory::{Directory, Process};
use skiff_mesh_identity::{Certificates, Held};
use skiff_mesh_telemetry::Telemetry;
use tokio::net::TcpSocket;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tracing::info;

use crate::cluster::Cluster;
use crate::members::Members;
use crate::ranges;

/// Connections of all pods together.
const MAX_CONNECTIONS: usize = 65_536;
/// Time for open connections at a stop: a little less than the pod's grace period.
const DRAIN: Duration = Duration::from_secs(59 * 60);
/// The heap is trimmed once nothing has changed for this long.
const TRIM_PAUSE: Duration = Duration::from_secs(1);

/// Configuration of one process.
#[derive(Debug)]
pub struct Config {
    /// The node's name.
    pub node: String,
    /// The node's addresses, one for each family.
    pub addresses: Vec<IpAddr>,
    /// The name of its own pod.
    pub pod: String,
}

/// Serves until `stop` and until a successor has taken over, then lets open connections finish.
pub async fn run(client: Client, config: Config, stop: BoxFuture<'static, ()>) -> io::Result<()> {
    info!(node = config.node, "the mesh starts");
    let proxy = Proxy::start(Options { max_connections: MAX_CONNECTIONS, ..Options::default() })?;
    let proxy = Arc::new(proxy);
    let mut tasks = JoinSet::new();
    let cluster = start_watches(&client, &config, &mut tasks);
    let own = cluster.certificates.hold(mesh::NAMESPACE, mesh::NAME);
    let ports = serve_ports(&cluster, &proxy, &config, own.clone());
    proxy.set_peer_dialler(Dialler::new(ToProcesses(own)));
    let mut members = Members::new(cluster.clone(), proxy.clone());

    let retired = async {
        stop.await;
        info!("stopping as soon as no pod depends on this process");
        cluster.link.retire().await;
    };
    let life = async {
        tokio::select! {
            () = follow(&cluster, &mut members, &proxy, &config, retired.boxed()) => {}
            // Never ends. The successor gets the ports when this is dropped.
            () = ports => {}
        }
        info!("waiting for open connections");
        members.stop_accepting();
        // Open connections still obey new routes and guards.
        follow(&cluster, &mut members, &proxy, &config, proxy.drain(DRAIN).boxed()).await;
    };
    tokio::select! {
        () = life => Ok(()),
        // Stale guards must not serve on. The agent starts another process at once.
        ended = tasks.join_next() => Err(io::Error::other(format!("a watch ended: {ended:?}"))),
    }
}

fn start_watches(client: &Client, config: &Config, tasks: &mut JoinSet<()>) -> Arc<Cluster> {
    let directory = Directory::default();
    let certificates = Certificates::new();
    let (link, linking) = Link::open(Path::new(DIRECTORY));
    let (table_tx, table_rx) = watch::channel(None);
    let (ranges_tx, ranges_rx) = watch::channel(None);
    let control = control::Config { node: config.node.clone(), pod: Some(config.pod.clone()) };
    let telemetry = Telemetry::new(directory.clone());
    for task in [
        telemetry.clone().export(client.clone()).boxed(),
        linking.boxed(),
        directory.clone().run(client.clone()).boxed(),
        certificates.clone().run(client.clone()).boxed(),
        ranges::run(client.clone(), ranges_tx).boxed(),
        control::run(client.clone(), control, directory.clone(), table_tx).boxed(),
    ] {
        tasks.spawn(task);
    }
    Arc::new(Cluster { link, directory, certificates, telemetry, table_rx, ranges_rx })
}

/// Serves the metrics and admin ports forever, and moves them with the node's addresses.
async fn serve_ports(cluster: &Cluster, proxy: &Arc<Proxy>, config: &Config, own: Held) {
    let mut addresses = config.addresses.clone();
    let mut directory_rx = cluster.directory.changes();
    loop {
        let tls = own.identity().server();
        let serving = cluster.telemetry.clone().serve(addresses.clone(), tls, proxy.clone());
        let moved = async {
            while directory_rx.changed().await.is_ok() {
                let mut all = cluster.directory.processes().into_iter();
                if let Some(it) = all.find(|it| it.name == config.pod && it.addresses != addresses)
                {
                    addresses = it.addresses;
                    break;
                }
            }
        };
        tokio::select! {
            () = serving => {}
            () = moved => info!("the node has other addresses"),
        }
    }
}

/// Makes a pass after every change, until `end`.
async fn follow(
    cluster: &Cluster,
    members: &mut Members,
    proxy: &Proxy,
    config: &Config,
    mut end: BoxFuture<'_, ()>,
) {
    let mut pods_rx = cluster.link.pods();
    let mut directory_rx = cluster.directory.changes();
    let mut table_rx = cluster.table_rx.clone();
    let mut ranges_rx = cluster.ranges_rx.clone();
    loop {
        // Certificates are requested while the first lists still run.
        let (pods, ended) = {
            // The link forgets the end of a pod that it has removed, so both are read at once.
            let pods = pods_rx.borrow_and_update();
            let ended = pods.values().filter(|pod| cluster.link.has_ended(pod));
            (pods.clone(), Vec::from_iter(ended.map(|pod| pod.sockets.id)))
        };
        members.update(pods, &ended);
        if let Some((scope, listed)) = cluster.scope() {
            cluster.link.report_with(Report { scope, ..members.ensure_served() }, listed);
        }
        set_peers(proxy, &cluster.directory.processes(), &config.node);
        // Every arm is cancel-safe.
        tokio::select! {
            () = &mut end => return,
            Ok(()) = table_rx.changed() => members.review_connections(),
            Ok(()) = pods_rx.changed() => {}
            Ok(()) = directory_rx.changed() => {}
            Ok(()) = ranges_rx.changed() => {}
            () = members.retry() => {}
            () = trim_heap() => {}
        }
    }
}

/// Never returns.
async fn trim_heap() {
    sleep(TRIM_PAUSE).await;
    skiff_malloc::trim();
    std::future::pending().await
}

/// Names the processes that share the counters of rate limits.
fn set_peers(proxy: &Proxy, all: &[Process], node: &str) {
    let admin = |process: &Process| SocketAddr::new(process.addresses[0], mesh::ADMIN_PORT);
    if let Some(own) = all.iter().find(|process| process.node == node) {
        proxy.set_peers(admin(own), all.iter().map(admin).collect());
    }
}

/// Dials other processes, which have the same identity as this one.
struct ToProcesses(Held);

impl Dial for ToProcesses {
    fn socket(&self, to: SocketAddr) -> io::Result<TcpSocket> {
        Dialler::PROCESS.socket(to)
    }

    fn identity(&self, _to: SocketAddr) -> io::Result<Option<Arc<ClientTls>>> {
        let own = self.0.identity();
        Ok(Some(own.client(own.id())))
    }
}
