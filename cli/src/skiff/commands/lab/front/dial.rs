//! Connects to a Service of a lab on a real client's path: from the switch to a node port, or
//! else from a node to the cluster IP. So the nodes' rules balance, refuse and drop as they would.
//!
//! Each connection reads the Service anew. While the API is down the last answer holds, because
//! Services work without it.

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

/// Time-out for a connection, and for the first reading of a Service.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Time after which a silent node or API is no longer waited for alone.
const SILENCE: Duration = Duration::from_millis(250);
/// Time for which the API is not asked after it has failed.
const API_PAUSE: Duration = Duration::from_secs(2);

pub(super) struct Dialler {
    lab: Lab,
    api: SocketAddr,
    /// Made on demand: the front proxy starts before the kubeconfig exists.
    client: OnceCell<Client>,
    known: Mutex<HashMap<Target, Found>>,
}

/// A port of a Service.
#[derive(Clone)]
pub(super) struct Found {
    cluster_ip: IpAddr,
    node_port: Option<u16>,
    /// Whether a node serves only from its own pods, so that its refusal says nothing of others.
    is_local: bool,
    ready_nodes: Vec<String>,
    /// Time at which the API last failed to confirm this.
    failed: Option<Instant>,
}

impl Dialler {
    pub(super) fn new(lab: Lab, api: SocketAddr) -> Self {
        Self { lab, api, client: OnceCell::new(), known: Mutex::default() }
    }

    /// The lab with its present machines.
    pub(super) fn lab(&self) -> anyhow::Result<Lab> {
        Ok(Lab::open(&self.lab.plan.dir, Path::new("/proc/self/exe"))?)
    }

    /// Tries the nodes one after another. A refusal is the Service's answer, and ends the search.
    pub(super) async fn connect(&self, target: &Target) -> anyhow::Result<TcpStream> {
        let found = &self.find(target).await?;
        let lab = self.lab()?;
        let mut nodes = Vec::from_iter(lab.nodes());
        nodes.sort_by_cached_key(|it| {
            (lab.pid(it).is_none(), !found.ready_nodes.contains(&it.name), it.role == Role::Master)
        });
        let mut attempts = FuturesUnordered::new();
        for (node, place) in nodes.into_iter().zip(0..) {
            attempts.push(async move {
                sleep(SILENCE.saturating_mul(place)).await;
                timeout(TIMEOUT, through(node, found, target.port)).await?
            });
        }
        let mut failure = io::Error::other("the lab has no node");
        while found.is_local || failure.kind() != ErrorKind::ConnectionRefused {
            match attempts.next().await {
                Some(Ok(stream)) => return Ok(stream),
                Some(Err(error)) => failure = error,
                None => break,
            }
        }
        Err(anyhow!("cannot connect to service {}/{}: {failure}", target.namespace, target.service))
    }

    pub(super) async fn find(&self, target: &Target) -> anyhow::Result<Found> {
        let known = self.known.lock().get(target).cloned();
        let found = match known {
            Some(known) if known.failed.is_some_and(|at| at.elapsed() < API_PAUSE) => Some(known),
            Some(known) => match timeout(SILENCE, self.read(target)).await {
                Ok(Ok(found)) => found,
                _ => Some(Found { failed: Some(Instant::now()), ..known }),
            },
            None => timeout(TIMEOUT, self.read(target)).await.context("no master answers")??,
        };
        match &found {
            Some(found) => self.known.lock().insert(target.clone(), found.clone()),
            None => self.known.lock().remove(target),
        };
        let Target { namespace, service, port, .. } = target;
        found.with_context(|| {
            format!("there is no service {namespace}/{service} with TCP port {port}")
        })
    }

    /// The ports of all Services.
    pub(super) async fn targets(&self) -> anyhow::Result<Vec<Target>> {
        let client = self.client().await?.clone();
        let api = Api::<Value>::of_resource(client, "", "v1", "services", "");
        let all = ListParams::default();
        let services = timeout(TIMEOUT, api.list(&all)).await.context("no master answers")??;
        let mut targets = Vec::new();
        for service in &services {
            let ports = items(&service["spec"]["ports"]);
            targets.extend(ports.iter().filter_map(|port| Target::of(service, port)));
        }
        Ok(targets)
    }

    async fn client(&self) -> anyhow::Result<&Client> {
        let connect =
            || async { access::client_at(&self.lab.plan.dir, &format!("https://{}", self.api)) };
        self.client.get_or_try_init(connect).await
    }

    async fn read(&self, target: &Target) -> anyhow::Result<Option<Found>> {
        // Any user's words become part of a path that the administrator requests.
        for name in [&target.namespace, &target.service] {
            let is_plain = name.bytes().all(|it| it.is_ascii_alphanumeric() || it == b'-');
            ensure!(is_plain && !name.is_empty(), "{name:?} names no namespace or service");
        }
        let client = self.client().await?;
        let services = Api::<Service>::namespaced(client.clone(), &target.namespace);
        let service = services.get_opt(&target.service).await?;
        let real = ListParams::default().labels(&format!("!{HOLLOW}"));
        let nodes = Api::<Node>::all(client.clone()).list(&real).await?;
        Ok(service.and_then(|service| {
            let spec = service.spec?;
            let mut ports = spec.ports?.into_iter().filter(|it| it.port == i32::from(target.port));
            let port = ports.find(|port| port.protocol.as_deref() == Some("TCP"))?;
            Some(Found {
                cluster_ip: spec.cluster_ip?.parse().ok()?,
                node_port: port.node_port.and_then(|port| port.try_into().ok()),
                is_local: spec.internal_traffic_policy.as_deref() == Some("Local"),
                ready_nodes: nodes
                    .into_iter()
                    .filter(is_ready)
                    .filter_map(|it| it.metadata.name)
                    .collect(),
                failed: None,
            })
        }))
    }
}

async fn through(node: &Machine, found: &Found, port: u16) -> io::Result<TcpStream> {
    let is_ipv4 = found.cluster_ip.is_ipv4();
    let own = node.ips().iter().find(|ip| ip.is_ipv4() == is_ipv4);
    let stream = match own.zip(found.node_port) {
        Some(node_port) => TcpStream::connect(node_port).await?,
        None => {
            let create = if is_ipv4 { TcpSocket::new_v4 } else { TcpSocket::new_v6 };
            let socket = netns::socket_in(File::open(netns::path(&node.namespace))?, create)?;
            socket.connect((found.cluster_ip, port).into()).await?
        }
    };
    stream.set_nodelay(true)?;
    // A machine that loses its power closes no connection.
    let probes = socket2::TcpKeepalive::new().with_time(TIMEOUT).with_interval(TIMEOUT);
    socket2::SockRef::from(&stream).set_tcp_keepalive(&probes)?;
    Ok(stream)
}
