//! Runs the mesh proxy: its watches of the API, its link to the agent, and the forwarding of
//! connections.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use kube::Client;
use skiff_api::mesh;
use skiff_gateway_control::mesh as control;
use skiff_gateway_dataplane::server::{Options, Proxy};
use skiff_gateway_dataplane::table::{ClientTls, Dial, Dialler};
use skiff_mesh_capture::{DIRECTORY, Link, Report};
use skiff_mesh_identity::directory::{Directory, Process};
use skiff_mesh_identity::{Certificates, Held};
use tokio::net::TcpSocket;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tracing::info;

use crate::cluster::Cluster;
use crate::members::Members;
use crate::ranges;
use crate::telemetry::Telemetry;

/// The maximum number of open connections, for all pods of the node together.
const MAX_CONNECTIONS: usize = 65_536;
/// The time that open connections get to finish when the proxy shuts down. It is a little shorter
/// than the grace period of the proxy's pod.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(59 * 60);
/// The proxy returns unused heap memory to the operating system after nothing has changed for this
/// long.
const HEAP_TRIM_DELAY: Duration = Duration::from_secs(1);

/// The configuration of a mesh proxy.
#[derive(Debug)]
pub struct Config {
    /// The node's name.
    pub node: String,
    /// The node's IP addresses, one for each IP family.
    pub addresses: Vec<IpAddr>,
    /// The name of the pod in which the proxy runs.
    pub pod: String,
}

/// Runs the mesh proxy until `stop` has completed and a new proxy has taken over its pods. Then
/// waits for the open connections to finish.
pub async fn run(client: Client, config: Config, stop: BoxFuture<'static, ()>) -> io::Result<()> {
    info!(node = config.node, "the mesh proxy is starting");
    let proxy = Proxy::start(Options { max_connections: MAX_CONNECTIONS, ..Options::default() })?;
    let proxy = Arc::new(proxy);
    let mut tasks = JoinSet::new();
    let cluster = start_watches(&client, &config, &mut tasks);
    let proxy_certificate = cluster.certificates.hold(mesh::NAMESPACE, mesh::NAME);
    let telemetry_server =
        serve_telemetry_ports(&cluster, &proxy, &config, proxy_certificate.clone());
    proxy.set_peer_dialler(Dialler::new(DiallerToOtherProxies(proxy_certificate)));
    let mut members = Members::new(cluster.clone(), proxy.clone());

    let retired = async {
        stop.await;
        info!("the mesh proxy will stop as soon as no pod depends on it");
        cluster.link.retire().await;
    };
    let serve_and_drain = async {
        tokio::select! {
            () = reconcile_until(&cluster, &mut members, &proxy, &config, retired.boxed()) => {}
            // This future never completes. It is dropped when this proxy shuts down. That frees the
            // metrics port and the admin port for the next proxy during a rollout.
            () = telemetry_server => {}
        }
        info!("waiting for open connections to finish before stopping");
        members.stop_accepting();
        // Keep reconciling while draining, so that new routes and access rules still apply to the
        // open connections.
        reconcile_until(
            &cluster,
            &mut members,
            &proxy,
            &config,
            proxy.drain(DRAIN_TIMEOUT).boxed(),
        )
        .await;
    };
    tokio::select! {
        () = serve_and_drain => Ok(()),
        // If a watch stops, exit instead of serving with stale access rules. The agent starts a new
        // proxy immediately.
        ended = tasks.join_next() => {
            let message = format!("a watch of the mesh proxy stopped unexpectedly: {ended:?}");
            Err(io::Error::other(message))
        }
    }
}

fn start_watches(client: &Client, config: &Config, tasks: &mut JoinSet<()>) -> Arc<Cluster> {
    let directory = Directory::default();
    let certificates = Certificates::new();
    let (link, link_task) = Link::open(Path::new(DIRECTORY));
    let (table_tx, table_rx) = watch::channel(None);
    let (ranges_tx, ranges_rx) = watch::channel(None);
    let control = control::Config { node: config.node.clone(), pod: Some(config.pod.clone()) };
    let telemetry = Telemetry::new(directory.clone());
    for task in [
        telemetry.clone().export(client.clone()).boxed(),
        link_task.boxed(),
        directory.clone().run(client.clone()).boxed(),
        certificates.clone().run(client.clone()).boxed(),
        ranges::watch_service_ranges(client.clone(), ranges_tx).boxed(),
        control::run(client.clone(), control, directory.clone(), table_tx).boxed(),
    ] {
        tasks.spawn(task);
    }
    Arc::new(Cluster { link, directory, certificates, telemetry, table_rx, ranges_rx })
}

/// Serves the metrics port and the admin port, and binds them again whenever the node's addresses
/// change. Never returns.
async fn serve_telemetry_ports(
    cluster: &Cluster,
    proxy: &Arc<Proxy>,
    config: &Config,
    proxy_certificate: Held,
) {
    let mut addresses = config.addresses.clone();
    let mut directory_rx = cluster.directory.changes();
    loop {
        let tls = proxy_certificate.identity().server();
        let serving = cluster.telemetry.clone().serve(addresses.clone(), tls, proxy.clone());
        let addresses_changed = async {
            while directory_rx.changed().await.is_ok() {
                let mut proxies = cluster.directory.processes().into_iter();
                let this_proxy_with_new_addresses = proxies
                    .find(|process| process.name == config.pod && process.addresses != addresses);
                if let Some(process) = this_proxy_with_new_addresses {
                    addresses = process.addresses;
                    break;
                }
            }
        };
        tokio::select! {
            () = serving => {}
            () = addresses_changed => {
                info!("the node's addresses have changed, moving the metrics and admin ports");
            }
        }
    }
}

/// Reconciles the served pods after every change, until the future `end` completes.
async fn reconcile_until(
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
        // Update the list of this node's mesh pods even before the watches have listed everything.
        // The pods' certificates are then requested early.
        let (pods, ended) = {
            // Check which pods have terminated while `pods_rx` is still borrowed, which keeps the
            // list of pods from changing. Otherwise a pod could be removed in between, and
            // `has_ended` might no longer report it.
            let pods = pods_rx.borrow_and_update();
            let ended = pods.values().filter(|pod| cluster.link.has_ended(pod));
            (pods.clone(), Vec::from_iter(ended.map(|pod| pod.sockets.id)))
        };
        members.update(pods, &ended);
        if let Some((scope, service_ports)) = cluster.destinations_to_redirect() {
            cluster.link.report(Report { scope, ..members.ensure_pods_served() }, service_ports);
        }
        set_rate_limit_peers(proxy, &cluster.directory.processes(), &config.node);
        // Every arm is cancel-safe.
        tokio::select! {
            () = &mut end => return,
            Ok(()) = table_rx.changed() => members.recheck_open_connections(),
            Ok(()) = pods_rx.changed() => {}
            Ok(()) = directory_rx.changed() => {}
            Ok(()) = ranges_rx.changed() => {}
            () = members.wait_for_retry() => {}
            () = trim_heap_when_idle() => {}
        }
    }
}

/// Returns unused heap memory to the operating system after a delay. Then waits forever, so that it
/// does not trigger another pass.
async fn trim_heap_when_idle() {
    sleep(HEAP_TRIM_DELAY).await;
    skiff_util::malloc::trim();
    std::future::pending().await
}

/// Tells this proxy the admin addresses of all mesh proxies. The proxies share the counters of rate
/// limits.
fn set_rate_limit_peers(proxy: &Proxy, mesh_proxies: &[Process], node: &str) {
    let admin_address = |process: &Process| SocketAddr::new(process.addresses[0], mesh::ADMIN_PORT);
    if let Some(local_proxy) = mesh_proxies.iter().find(|process| process.node == node) {
        proxy.set_peers(
            admin_address(local_proxy),
            mesh_proxies.iter().map(admin_address).collect(),
        );
    }
}

/// Opens mutual TLS connections to the other mesh proxies. The field is this proxy's own
/// certificate. All mesh proxies run as the same ServiceAccount, so the other side must present the
/// same identity.
struct DiallerToOtherProxies(Held);

impl Dial for DiallerToOtherProxies {
    fn socket(&self, to: SocketAddr) -> io::Result<TcpSocket> {
        Dialler::PROCESS.socket(to)
    }

    fn identity(&self, _to: SocketAddr) -> io::Result<Option<Arc<ClientTls>>> {
        let identity = self.0.identity();
        Ok(Some(identity.client(identity.id())))
    }
}
