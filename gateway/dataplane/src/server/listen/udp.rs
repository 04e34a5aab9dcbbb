//! Forwards the datagrams of UDP routes. The datagrams from one client address form a *flow*, which
//! has its own socket to one endpoint.
//!
//! If the gateway listens on a port of the node, the kernel chooses the source address of the
//! replies. So clients should use the node's primary address.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use skiff_util::panics::{Work, guard};
use tokio::io::Interest;
use tokio::net::UdpSocket;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::server::StateSharedByWorkers;
use crate::table::{Address, Dialler, Fence, Port, Protocol, StreamRoute};
use crate::upstream::{balance, resolve};

const FLOW_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_DATAGRAM: usize = 65_535;
/// The maximum number of flows on one UDP socket. Flows count against the connection limit, and
/// their source addresses can be forged, so they must leave room for TCP connections.
const MAX_FLOWS: usize = 4096;

/// The address that receives one client's UDP datagrams. If a check allowed the route to reach this
/// address, the second value identifies that check.
type FlowTarget = (Address, Option<u128>);

pub(super) async fn serve_udp_socket(
    shared: Arc<StateSharedByWorkers>,
    socket: UdpSocket,
    mut port_rx: watch::Receiver<Arc<Port>>,
    stop: CancellationToken,
) {
    let socket = Arc::new(socket);
    let mut flows: HashMap<SocketAddr, (FlowTarget, mpsc::Sender<Vec<u8>>)> = HashMap::new();
    let mut tasks = JoinSet::new();
    let mut buffer = vec![0; MAX_DATAGRAM];
    loop {
        let received = tokio::select! {
            () = stop.cancelled() => return tasks.shutdown().await,
            Some(Ok(client)) = tasks.join_next() => {
                if flows.get(&client).is_some_and(|(_, datagram_tx)| datagram_tx.is_closed()) {
                    flows.remove(&client);
                }
                continue;
            }
            Ok(()) = port_rx.changed() => {
                // Close the flows of clients that the new route rejects. Otherwise a flow would
                // last as long as its backend keeps sending, even if the client sends nothing.
                let port = port_rx.borrow();
                if let Protocol::Udp(route) = &port.protocol {
                    flows.retain(|client, _| {
                        route.admits(client.ip()) && port.clients.contains(client.ip())
                    });
                }
                continue;
            }
            received = socket.recv_from(&mut buffer) => received,
        };
        let port = port_rx.borrow().clone();
        let Ok((length, client)) = received else { continue };
        let Protocol::Udp(route) = &port.protocol else { continue };
        if !route.admits(client.ip()) {
            continue;
        }
        let needs_new_flow = flows.get(&client).is_none_or(|(target, datagram_tx)| {
            datagram_tx.is_closed() || !route_still_has_endpoint(route, target)
        });
        if needs_new_flow {
            flows.remove(&client);
            if !port.clients.contains(client.ip()) {
                continue;
            }
            let Some((address, fence)) = choose_endpoint(route).filter(|_| flows.len() < MAX_FLOWS)
            else {
                continue;
            };
            let Some(permit) = shared.connection_limiter.try_admit(client.ip(), false) else {
                continue;
            };
            shared.metrics.count_request_for_route_object(
                &route.source,
                http::StatusCode::OK,
                Duration::ZERO,
            );
            // The queue has room for the datagrams that this task reads before it yields to other
            // tasks. If the queue is full, datagrams are dropped.
            let (datagram_tx, datagram_rx) = mpsc::channel(128);
            flows.insert(client, ((address.clone(), fence.as_ref().map(Fence::id)), datagram_tx));
            let socket = socket.clone();
            tasks.spawn(async move {
                let flow = relay_flow(&socket, client, address, fence, datagram_rx);
                let _ = guard(Work::Connection, || format!("UDP flow of {client}"), flow).await;
                drop(permit);
                client
            });
        }
        let _ = flows[&client].1.try_send(buffer[..length].to_vec());
    }
}

fn choose_endpoint(route: &StreamRoute) -> Option<(Address, Option<Fence>)> {
    let upstream = balance::pick_backend_by_weight(&route.backends)?.upstream.as_ref().ok()?;
    Some((
        balance::pick_round_robin(&upstream.endpoints)?.address.clone(),
        upstream.endpoints.fence().cloned(),
    ))
}

fn route_still_has_endpoint(route: &StreamRoute, (address, fence_id): &FlowTarget) -> bool {
    let mut upstreams = route.backends.iter().flat_map(|backend| &backend.upstream);
    upstreams.any(|upstream| {
        upstream.endpoints.fence().map(Fence::id) == *fence_id
            && upstream.endpoints.get().iter().any(|endpoint| endpoint.address == *address)
    })
}

async fn relay_flow(
    listener: &UdpSocket,
    client: SocketAddr,
    address: Address,
    fence: Option<Fence>,
    mut datagram_rx: mpsc::Receiver<Vec<u8>>,
) -> io::Result<()> {
    let address = resolve::resolve_and_check_backend_address(&address, fence.as_ref()).await?[0];
    let unspecified: IpAddr =
        if address.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let backend_socket = UdpSocket::bind(SocketAddr::new(unspecified, 0)).await?;
    Dialler::mark_with_max_ttl(&socket2::SockRef::from(&backend_socket), address)?;
    backend_socket.connect(address).await?;
    // Allocate a new buffer for each reply, so that an idle flow keeps no buffer in memory.
    let receive = || {
        let mut reply = Vec::with_capacity(MAX_DATAGRAM);
        backend_socket.try_recv_buf(&mut reply).map(|_| reply)
    };
    loop {
        tokio::select! {
            datagram = datagram_rx.recv() => backend_socket.send(&datagram.ok_or(io::ErrorKind::BrokenPipe)?).await?,
            reply = backend_socket.async_io(Interest::READABLE, receive) => listener.send_to(&reply?, client).await?,
            () = tokio::time::sleep(FLOW_TIMEOUT) => return Ok(()),
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::table::{Backend, Endpoint, Endpoints, Upstream};

    #[test]
    fn a_flow_lasts_only_as_long_as_its_grants() {
        let fence = |rights| Fence::new(rights, |_| Ok(()));
        let address = Address::Name("a".into(), 53);
        let endpoints = Endpoints::new(vec![Endpoint { address: address.clone(), pod: "".into() }]);
        endpoints.restrict(fence("new"));
        let upstream = Ok(Upstream { endpoints, ..Upstream::default() });
        let backends = vec![Backend { weight: 1, upstream, filters: Vec::new() }];
        let route = StreamRoute { backends, ..StreamRoute::default() };
        let lasts =
            |rights| route_still_has_endpoint(&route, &(address.clone(), Some(fence(rights).id())));
        assert_eq!(["new", "old"].map(lasts), [true, false]);
    }
}
