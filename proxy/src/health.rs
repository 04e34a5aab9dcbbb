//! Health check node ports: tell external load balancers which nodes have endpoints.
//!
//! A LoadBalancer Service with `externalTrafficPolicy: Local` has such a port on every
//! node. Any HTTP request gets 200 if the node has a ready endpoint, else 503, with the
//! body and the weight header of kube-proxy. Terminating endpoints do not count, so the
//! load balancer drains a node while they still serve.
//!
//! The answer does not depend on the request, so there is no HTTP parser.

use std::collections::{HashMap, HashSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures::{FutureExt, StreamExt, stream};
use serde_json::json;
use skiff_ip::{Cidrs, Family};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{sleep, timeout};
use tracing::warn;

use crate::view::{Entry, ObjectName, View};

/// Connections that one port serves at a time; more wait in the kernel's queue.
const CONNECTIONS: usize = 32;
/// Limits of one request.
const REQUEST_BYTES: u64 = 8192;
const REQUEST_TIME: Duration = Duration::from_secs(2);
/// Pause after a failed `bind` or `accept`. For `bind` it doubles up to the maximum.
const RETRY_DELAY: Duration = Duration::from_millis(200);
const LONGEST_RETRY_DELAY: Duration = Duration::from_secs(60);

/// The open health check ports. Dropping it closes them.
pub(crate) struct HealthChecks {
    node_name: String,
    address: IpAddr,
    open: HashMap<ObjectName, Check>,
    tasks: JoinSet<()>,
}

struct Check {
    port: u16,
    response_tx: watch::Sender<String>,
    task: AbortHandle,
}

impl HealthChecks {
    pub(crate) fn new(node_name: &str, service_cidr: Cidrs) -> Self {
        // An IPv6 socket accepts both families.
        let address = service_cidr.get(Family::V6).map_or(Family::V4, Family::of).unspecified();
        Self {
            node_name: node_name.to_owned(),
            address,
            open: HashMap::new(),
            tasks: JoinSet::new(),
        }
    }

    /// Opens, updates and closes the ports of the changed Services.
    pub(crate) fn update<'a>(
        &mut self,
        view: &View,
        changed: impl Iterator<Item = &'a ObjectName>,
    ) {
        while self.tasks.try_join_next().is_some() {}
        for name in changed {
            let desired =
                view.entry(name).and_then(|entry| plan_check(name, entry, &self.node_name));
            if let (Some(check), Some((port, response))) = (self.open.get(name), &desired)
                && check.port == *port
            {
                check.response_tx.send_replace(response.clone());
                continue;
            }
            if let Some(check) = self.open.remove(name) {
                check.task.abort();
            }
            if let Some((port, response)) = desired {
                let (response_tx, response_rx) = watch::channel(response);
                let server = serve(name.clone(), (self.address, port).into(), response_rx);
                let task = self.tasks.spawn(server.boxed());
                self.open.insert(name.clone(), Check { port, response_tx, task });
            }
        }
    }
}

/// The port and the HTTP response of a Service that has a health check.
fn plan_check(name: &ObjectName, entry: &Entry, node_name: &str) -> Option<(u16, String)> {
    let port = entry.service.as_ref().filter(|service| !service.foreign_proxy)?.health_check_port?;
    let local: HashSet<_> = (entry.slices.values().flat_map(|slice| &slice.endpoints))
        .filter(|endpoint| endpoint.ready && endpoint.node.as_deref() == Some(node_name))
        .filter_map(|endpoint| endpoint.addresses.first())
        .collect();
    // A pod has an endpoint in each family.
    let ipv4 = local.iter().filter(|ip| ip.is_ipv4()).count();
    let count = ipv4.max(local.len() - ipv4);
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

async fn serve(service: ObjectName, address: SocketAddr, response_rx: watch::Receiver<String>) {
    let mut delay = RETRY_DELAY;
    let listener = loop {
        match TcpListener::bind(address).await {
            Ok(listener) => break listener,
            Err(error) => {
                warn!(%error, %service, %address, "cannot open the health check node port, will retry")
            }
        }
        sleep(delay).await;
        delay = (delay * 2).min(LONGEST_RETRY_DELAY);
    };
    let clients = stream::poll_fn(|context| listener.poll_accept(context).map(Some));
    let answered = clients.for_each_concurrent(CONNECTIONS, |client| {
        let response = response_rx.borrow().clone();
        async move {
            match client {
                // A failure concerns only this client.
                Ok((stream, _)) => drop(timeout(REQUEST_TIME, answer(stream, response)).await),
                Err(_) => sleep(RETRY_DELAY).await,
            }
        }
    });
    answered.await;
}

async fn answer(mut stream: TcpStream, response: String) -> io::Result<()> {
    // Closing with an unread request would reset the connection.
    let mut lines = BufReader::new((&mut stream).take(REQUEST_BYTES)).lines();
    while lines.next_line().await?.is_some_and(|line| !line.is_empty()) {}
    stream.write_all(response.as_bytes()).await
}
