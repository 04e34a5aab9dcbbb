//! Serves the health check node ports. External load balancers use them to find the nodes that have
//! endpoints of a Service.
//!
//! A LoadBalancer Service with `externalTrafficPolicy: Local` has such a port on every node. Any
//! HTTP request to the port gets the status 200 if the node has a ready endpoint, and 503
//! otherwise. The body and the weight header are the same as those of kube-proxy. Terminating
//! endpoints do not count. This way, the load balancer stops sending traffic to a node while its
//! endpoints can still serve.
//!
//! The response does not depend on the request, so this module needs no HTTP parser.

use std::collections::{HashMap, HashSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures::{FutureExt, StreamExt, stream};
use serde_json::json;
use skiff_util::ip::{Cidrs, Family};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{sleep, timeout};
use tracing::warn;

use crate::view::{Entry, ObjectName, View};

/// The maximum number of connections that one port serves at a time. Further connections wait in
/// the kernel's queue.
const MAX_CONCURRENT_CONNECTIONS: usize = 32;
/// The maximum number of bytes that are read from one request.
const MAX_REQUEST_BYTES: u64 = 8192;
/// The maximum time for reading one request and sending its response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause after a failed `bind` or `accept`. After each failed `bind`, the pause doubles until
/// it reaches `LONGEST_RETRY_DELAY`.
const RETRY_DELAY: Duration = Duration::from_millis(200);
const LONGEST_RETRY_DELAY: Duration = Duration::from_secs(60);

/// The servers for all open health check node ports. Dropping this value closes the ports.
pub(crate) struct HealthChecks {
    node_name: String,
    address: IpAddr,
    servers: HashMap<ObjectName, HealthCheckServer>,
    tasks: JoinSet<()>,
}

/// The running server for the health check node port of one Service.
struct HealthCheckServer {
    port: u16,
    /// Replaces the HTTP response that the server sends to its clients.
    response_tx: watch::Sender<String>,
    task: AbortHandle,
}

impl HealthChecks {
    pub(crate) fn new(node_name: &str, service_cidr: Cidrs) -> Self {
        // If the cluster has IPv6, listen on an IPv6 socket, which also accepts IPv4 connections.
        let family = service_cidr.get(Family::V6).map_or(Family::V4, Family::of);
        let address = family.unspecified();
        Self {
            node_name: node_name.to_owned(),
            address,
            servers: HashMap::new(),
            tasks: JoinSet::new(),
        }
    }

    /// Opens, updates or closes the health check node port of each Service in `changed`.
    pub(crate) fn update_health_check_servers<'a>(
        &mut self,
        view: &View,
        changed: impl Iterator<Item = &'a ObjectName>,
    ) {
        // Forget the tasks of the servers that were stopped.
        while self.tasks.try_join_next().is_some() {}

        for name in changed {
            let desired =
                view.entry(name).and_then(|entry| plan_health_check(name, entry, &self.node_name));

            // If the Service's health check server already listens on the right port, only replace
            // the HTTP response that the server sends.
            if let Some(server) = self.servers.get(name)
                && let Some((port, response)) = &desired
                && server.port == *port
            {
                server.response_tx.send_replace(response.clone());
                continue;
            }

            // The Service's health check port is new, changed or removed. Stop the old server if
            // there is one, and start a new server if one is needed.
            if let Some(server) = self.servers.remove(name) {
                server.task.abort();
            }
            if let Some((port, response)) = desired {
                let (response_tx, response_rx) = watch::channel(response);
                let address = SocketAddr::new(self.address, port);
                let serving = serve_health_check_port(name.clone(), address, response_rx);
                let task = self.tasks.spawn(serving.boxed());
                self.servers.insert(name.clone(), HealthCheckServer { port, response_tx, task });
            }
        }
    }
}

/// Returns a Service's health check node port, and the HTTP response that this node sends on the
/// port. Returns `None` if the Service has no such port, or if another proxy handles the Service.
fn plan_health_check(name: &ObjectName, entry: &Entry, node_name: &str) -> Option<(u16, String)> {
    let port = entry.service.as_ref().filter(|service| !service.foreign_proxy)?.health_check_port?;

    let endpoints = entry.slices.values().flat_map(|slice| &slice.endpoints);
    let local_ips: HashSet<_> = endpoints
        .filter(|endpoint| endpoint.ready && endpoint.node.as_deref() == Some(node_name))
        .filter_map(|endpoint| endpoint.addresses.first())
        .collect();

    // A dual-stack pod has an endpoint in each IP family. Count only the family with more
    // endpoints, so that no pod counts twice.
    let ipv4_count = local_ips.iter().filter(|ip| ip.is_ipv4()).count();
    let ipv6_count = local_ips.len() - ipv4_count;
    let count = ipv4_count.max(ipv6_count);
    let status = if count > 0 { "200 OK" } else { "503 Service Unavailable" };
    let service = json!({"namespace": name.namespace, "name": name.name});
    let body = json!({"service": service, "localEndpoints": count, "serviceProxyHealthy": true})
        .to_string();
    let response = format!(
        "HTTP/1.1 {status}\r\nContent-Type: application/json\r\nContent-Length: {}\r\n\
         X-Load-Balancing-Endpoint-Weight: {count}\r\nConnection: close\r\n\r\n{body}",
        body.len()
    );
    Some((port, response))
}

/// Listens on `address`, and sends the latest response from `response_rx` to every client. Retries
/// until the port can be opened.
async fn serve_health_check_port(
    service: ObjectName,
    address: SocketAddr,
    response_rx: watch::Receiver<String>,
) {
    let mut delay = RETRY_DELAY;
    let listener = loop {
        match TcpListener::bind(address).await {
            Ok(listener) => break listener,
            Err(error) => {
                warn!(
                    %error,
                    %service,
                    %address,
                    "cannot open the health check node port, will retry"
                )
            }
        }
        sleep(delay).await;
        delay = (delay * 2).min(LONGEST_RETRY_DELAY);
    };
    let clients = stream::poll_fn(|context| listener.poll_accept(context).map(Some));
    let serving = clients.for_each_concurrent(MAX_CONCURRENT_CONNECTIONS, |client| {
        let response = response_rx.borrow().clone();
        async move {
            match client {
                Ok((stream, _)) => {
                    // Errors and timeouts are ignored, because they affect only this client.
                    let _ =
                        timeout(REQUEST_TIMEOUT, read_request_and_respond(stream, response)).await;
                }
                Err(_) => sleep(RETRY_DELAY).await,
            }
        }
    });
    serving.await;
}

async fn read_request_and_respond(mut stream: TcpStream, response: String) -> io::Result<()> {
    // Read the request up to the empty line that ends its headers. The kernel would reset the
    // connection if it were closed with unread data.
    let mut lines = BufReader::new((&mut stream).take(MAX_REQUEST_BYTES)).lines();
    while lines.next_line().await?.is_some_and(|line| !line.is_empty()) {}
    stream.write_all(response.as_bytes()).await
}
