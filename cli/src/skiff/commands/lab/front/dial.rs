//! Connects to a Service in a lab along the same path as a real client. A lab is a test cluster on
//! this computer.
//!
//! A connection goes from the bridge between the lab's machines to a node port. If the Service has
//! no node port, it goes from a node to the cluster IP. So the nodes' rules balance, refuse and
//! drop the connection as they would for any client.
//!
//! Each connection reads the Service from the API again. While the API is down, the last result is
//! used, because Services keep working without the API.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, ensure};
use futures::stream::{FuturesUnordered, StreamExt};
use k8s_openapi::api::core::v1::{Node, Service};
use kube::Client;
use kube::api::ListParams;
use parking_lot::Mutex;
use serde_json::Value;
use skiff_api::node::{HOLLOW, is_ready};
use skiff_api::untyped::items;
use skiff_client::Api;
use skiff_lab::{Lab, Machine, Role, netns};
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::OnceCell;
use tokio::time::{sleep, timeout};

use crate::ports::Target;
use crate::skiff::access;

/// Time-out for opening a connection, and for reading a Service for the first time.
const TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait for a node or the API before trying an alternative. The alternative is the next
/// node, or the cached Service.
const FALLBACK_DELAY: Duration = Duration::from_millis(250);
/// After a request to the API has failed, the cached Service is used for this long without another
/// request.
const API_RETRY_DELAY: Duration = Duration::from_secs(2);

pub(super) struct ServiceDialler {
    lab: Lab,
    api: SocketAddr,
    /// The client for the lab's API server. It is created on first use, because this process starts
    /// before the lab's kubeconfig exists.
    client: OnceCell<Client>,
    cache: Mutex<HashMap<Target, ResolvedServicePort>>,
}

/// The addresses and nodes that lead to one port of a Service.
#[derive(Clone)]
pub(super) struct ResolvedServicePort {
    pub(super) uid: Option<String>,
    cluster_ip: IpAddr,
    node_port: Option<u16>,
    /// Whether `internalTrafficPolicy` is `Local`. Each node then uses only its own pods, so
    /// another node may accept a connection that one node refuses.
    is_local: bool,
    ready_nodes: Vec<String>,
    /// The time of the last failed attempt to refresh this entry from the API.
    refresh_failed_at: Option<Instant>,
}

impl ServiceDialler {
    pub(super) fn new(lab: Lab, api: SocketAddr) -> Self {
        Self { lab, api, client: OnceCell::new(), cache: Mutex::default() }
    }

    /// Reads the lab from disk again, so that the result has its current machines.
    pub(super) fn reload_lab(&self) -> anyhow::Result<Lab> {
        Ok(Lab::open(&self.lab.plan.dir, Path::new("/proc/self/exe"))?)
    }

    /// Connects to `target`, and tries the nodes one after another. If a node refuses the
    /// connection, no other node is tried, unless the Service uses only node-local pods.
    pub(super) async fn connect(&self, target: &Target) -> anyhow::Result<TcpStream> {
        let resolved = &self.resolve_target(target).await?;
        let lab = self.reload_lab()?;
        let mut nodes = Vec::from_iter(lab.nodes());
        nodes.sort_by_cached_key(|node| {
            (
                lab.pid(node).is_none(),
                !resolved.ready_nodes.contains(&node.name),
                node.role == Role::Master,
            )
        });
        let mut attempts = FuturesUnordered::new();
        for (node, position) in nodes.into_iter().zip(0..) {
            attempts.push(async move {
                sleep(FALLBACK_DELAY.saturating_mul(position)).await;
                timeout(TIMEOUT, connect_through_node(node, resolved, target.port)).await?
            });
        }
        let mut failure = io::Error::other("the lab has no node");
        while resolved.is_local || failure.kind() != ErrorKind::ConnectionRefused {
            match attempts.next().await {
                Some(Ok(stream)) => return Ok(stream),
                Some(Err(error)) => failure = error,
                None => break,
            }
        }
        Err(anyhow!("cannot connect to service {}/{}: {failure}", target.namespace, target.service))
    }

    pub(super) async fn resolve_target(
        &self,
        target: &Target,
    ) -> anyhow::Result<ResolvedServicePort> {
        let known = self.cache.lock().get(target).cloned();
        let found = match known {
            Some(known)
                if known.refresh_failed_at.is_some_and(|time| time.elapsed() < API_RETRY_DELAY) =>
            {
                Some(known)
            }
            Some(known) => match timeout(FALLBACK_DELAY, self.read_service_port(target)).await {
                Ok(Ok(found)) => found,
                _ => Some(ResolvedServicePort { refresh_failed_at: Some(Instant::now()), ..known }),
            },
            None => timeout(TIMEOUT, self.read_service_port(target))
                .await
                .context("no master answers")??,
        };
        match &found {
            Some(found) => self.cache.lock().insert(target.clone(), found.clone()),
            None => self.cache.lock().remove(target),
        };
        let Target { namespace, service, port, .. } = target;
        found.with_context(|| {
            format!("there is no service {namespace}/{service} with TCP port {port}")
        })
    }

    /// Lists the ports of all Services in the lab.
    pub(super) async fn list_all_targets(&self) -> anyhow::Result<Vec<Target>> {
        let client = self.client().await?.clone();
        let api = Api::<Value>::of_resource(client, "", "v1", "services", "");
        let all = ListParams::default();
        let services = timeout(TIMEOUT, api.list(&all)).await.context("no master answers")??;
        let mut targets = Vec::new();
        for service in &services {
            let ports = items(&service["spec"]["ports"]);
            let of_service =
                ports.iter().filter_map(|port| Target::for_service_port(service, port));
            targets.extend(of_service.map(|target| Target { uid: None, ..target }));
        }
        Ok(targets)
    }

    async fn client(&self) -> anyhow::Result<&Client> {
        let connect = || async {
            access::admin_client_at(&self.lab.plan.dir, &format!("https://{}", self.api))
        };
        self.client.get_or_try_init(connect).await
    }

    async fn read_service_port(
        &self,
        target: &Target,
    ) -> anyhow::Result<Option<ResolvedServicePort>> {
        // Validate the names, because they may come from any user of the host. They become part of
        // a URL that is requested with the administrator's rights.
        for name in [&target.namespace, &target.service] {
            let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
            ensure!(
                is_plain && !name.is_empty(),
                "{name:?} is not a valid name for a namespace or service"
            );
        }
        let client = self.client().await?;
        let services = Api::<Service>::namespaced(client.clone(), &target.namespace);
        let service = services.get_opt(&target.service).await?;
        let real = ListParams::default().labels(&format!("!{HOLLOW}"));
        let nodes = Api::<Node>::all(client.clone()).list(&real).await?;
        Ok(service.and_then(|service| {
            let spec = service.spec?;
            let mut ports =
                spec.ports?.into_iter().filter(|port| port.port == i32::from(target.port));
            let port = ports.find(|port| port.protocol.as_deref() == Some("TCP"))?;
            Some(ResolvedServicePort {
                uid: service.metadata.uid,
                cluster_ip: spec.cluster_ip?.parse().ok()?,
                node_port: port.node_port.and_then(|port| port.try_into().ok()),
                is_local: spec.internal_traffic_policy.as_deref() == Some("Local"),
                ready_nodes: nodes
                    .into_iter()
                    .filter(is_ready)
                    .filter_map(|node| node.metadata.name)
                    .collect(),
                refresh_failed_at: None,
            })
        }))
    }
}

async fn connect_through_node(
    node: &Machine,
    resolved: &ResolvedServicePort,
    port: u16,
) -> io::Result<TcpStream> {
    let is_ipv4 = resolved.cluster_ip.is_ipv4();
    let node_ip = node.ips().iter().find(|ip| ip.is_ipv4() == is_ipv4);
    let stream = match node_ip.zip(resolved.node_port) {
        Some(node_port) => TcpStream::connect(node_port).await?,
        None => {
            let create = if is_ipv4 { TcpSocket::new_v4 } else { TcpSocket::new_v6 };
            let socket = netns::socket_in(File::open(netns::path(&node.namespace))?, create)?;
            socket.connect((resolved.cluster_ip, port).into()).await?
        }
    };
    stream.set_nodelay(true)?;
    // Enable TCP keep-alive, because a machine that loses power does not close its connections.
    let probes = socket2::TcpKeepalive::new().with_time(TIMEOUT).with_interval(TIMEOUT);
    socket2::SockRef::from(&stream).set_tcp_keepalive(&probes)?;
    Ok(stream)
}
