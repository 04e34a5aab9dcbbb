//! Finds out whether the network between two nodes drops packets that have the addresses of pods.
//!
//! Nodes in the same subnet normally send the packets of pods directly to each other. But WireGuard
//! and most clouds carry only packets with the machines' own addresses, even within one subnet.
//! Such nodes need the VXLAN tunnel. To find out, the agent sends two kinds of UDP datagrams to
//! each other node (*peer*) in its subnet:
//!
//! ```text
//! node test:  NODE → PEER:8473
//! pod test:   NODE → LAST ADDRESS OF THE PEER'S podCIDR:8473     # the peer translates it to PEER
//! ```
//!
//! The last address of a podCIDR is called the *probe address*. The pod test looks like a packet to
//! a pod, and its response looks like a packet from a pod. The peer's firewall sees no difference
//! between the two tests. So if only the node test gets a response, the network must be the cause.
//! The agent sends this result, its *verdict*, to the peer. Both nodes use the tunnel if either of
//! them needs it.
//!
//! A peer outside the subnet is not tested, and only receives the verdict that the tunnel is
//! needed. This is necessary because the peer may have a shorter prefix, and so believe that this
//! node is in its subnet. An example is a WireGuard server with a /24 whose clients have a /32.
//!
//! If a peer does not respond at all, nothing changes. The peer may be stopped or behind a
//! firewall, or it may run a version of Skiff that would not use the tunnel. A verdict is valid
//! until one of the two agents restarts.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use ipnet::IpNet;
use tokio::net::UdpSocket;
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};
use tokio_util::sync::{CancellationToken, DropGuard};
use tracing::info;

/// The UDP port on which each agent responds to the network probes of other nodes.
pub const PROBE_PORT: u16 = 8473;

/// The first byte of a test datagram, which only requests an acknowledgement.
const TEST: u8 = b'?';

/// The first byte of a datagram that tells a peer the result of a probe. The second byte says
/// whether the network drops the packets of pods. The third byte says whether the sender requests
/// the peer's result in return.
const VERDICT: u8 = b'=';

/// The only byte of the response to a `TEST` or `VERDICT` datagram.
const ACKNOWLEDGEMENT: u8 = b'.';

/// A probe concludes that the tunnel is needed after this many tests were lost in a row.
const REQUIRED_LOSSES: usize = 5;

/// How long to wait for the response to a datagram that was sent to the peer's node address.
const NODE_RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

/// How much longer to wait for the response from the probe address in the peer's podCIDR, after
/// the peer's node address has responded.
const POD_RESPONSE_TIMEOUT: Duration = Duration::from_millis(200);

/// The delay before a peer that did not respond is probed again. It doubles after each attempt.
const FIRST_RETRY_DELAY: Duration = Duration::from_millis(200);

/// The longest delay between two attempts to probe a peer that does not respond.
const LONGEST_RETRY_DELAY: Duration = Duration::from_secs(300);

/// The number of probe attempts that may run at the same time. Each attempt needs two sockets.
const MAX_CONCURRENT_ATTEMPTS: usize = 32;

/// Returns the last address of a podCIDR. Other nodes send datagrams to this address to test
/// whether the network carries the packets of pods. No pod gets this address.
pub(super) fn address_to_probe(pod_cidr: IpNet) -> IpAddr {
    pod_cidr.broadcast()
}

/// Describes how the network path to another node should be probed.
pub(super) struct PeerToProbe {
    /// The probe address in the peer's podCIDR. It is `None` if this node uses the tunnel to the
    /// peer in any case, so that no test is needed.
    pub(super) probe_address: Option<IpAddr>,
    /// Whether an earlier probe found that the network drops the packets of pods.
    pub(super) has_failed_before: bool,
}

/// The state of the network path to one other node.
struct NodeConnectivity {
    /// The probe address in the peer's podCIDR. It is `None` if this node uses the tunnel to the
    /// peer in any case.
    probe_address: Option<IpAddr>,
    /// Whether this node has concluded that the path needs the tunnel.
    we_need_tunnel: bool,
    /// Whether the peer has reported that the path needs the tunnel.
    peer_needs_tunnel: bool,
    /// Cancels the latest probe of the peer when it is dropped. `None` until a probe is started.
    probe_guard: Option<DropGuard>,
}

/// The result of probing the network path to one other node.
struct ProbeResult {
    peer_ip: IpAddr,
    needs_tunnel: bool,
}

/// Tests which other nodes can be reached only through the tunnel, and responds to their tests.
pub(super) struct Prober {
    /// This node's primary InternalIP, from which all probes are sent.
    node_ip: IpAddr,
    /// The socket that receives the probes of other nodes. It is opened when there is a first peer.
    socket: Option<UdpSocket>,
    /// The state of the path to each peer, by the peer's InternalIP.
    paths: BTreeMap<IpAddr, NodeConnectivity>,
    /// The probes that are running. A probe that was cancelled returns `None`.
    running_probes: FuturesUnordered<BoxFuture<'static, Option<ProbeResult>>>,
    /// Limits the number of probe attempts that run at the same time. Further attempts wait.
    attempt_permits: Arc<Semaphore>,
}

impl Prober {
    pub(super) fn new(node_ip: IpAddr) -> Self {
        Self {
            node_ip,
            socket: None,
            paths: BTreeMap::new(),
            running_probes: FuturesUnordered::new(),
            attempt_permits: Arc::new(Semaphore::new(MAX_CONCURRENT_ATTEMPTS)),
        }
    }

    /// Returns the peers that need the tunnel, according to this node or to the peer itself. The
    /// map leads from each peer's InternalIP to its probe address.
    pub(super) fn peers_needing_tunnel(&self) -> BTreeMap<IpAddr, Option<IpAddr>> {
        let mut peers = BTreeMap::new();
        for (&peer_ip, path) in &self.paths {
            if path.we_need_tunnel || path.peer_needs_tunnel {
                peers.insert(peer_ip, path.probe_address);
            }
        }
        peers
    }

    /// Replaces the list of nodes to probe, and starts a probe for each new node. The keys of
    /// `peers` are the nodes' InternalIPs. Fails if the probe port cannot be opened.
    pub(super) async fn set_nodes_to_probe(
        &mut self,
        peers: BTreeMap<IpAddr, PeerToProbe>,
    ) -> io::Result<()> {
        // Forget the peers that have left, and the peers whose probe address has changed.
        self.paths.retain(|peer_ip, path| {
            peers.get(peer_ip).is_some_and(|peer| peer.probe_address == path.probe_address)
        });

        // Add the new peers before opening the socket, so that the results of earlier probes
        // apply even if another process uses the port.
        for (&peer_ip, peer) in &peers {
            self.paths.entry(peer_ip).or_insert(NodeConnectivity {
                probe_address: peer.probe_address,
                we_need_tunnel: peer.has_failed_before,
                peer_needs_tunnel: false,
                probe_guard: None,
            });
        }

        if self.socket.is_none() && !peers.is_empty() {
            let socket = UdpSocket::bind((self.node_ip, PROBE_PORT)).await?;
            self.socket = Some(socket);
        }

        // Probe each peer that has not been probed yet. If this node uses the tunnel in any case,
        // the peer's verdict makes no difference.
        for (peer_ip, peer) in peers {
            let is_new = self.paths.get(&peer_ip).is_some_and(|path| path.probe_guard.is_none());
            if is_new {
                let requests_peer_result = peer.probe_address.is_some();
                self.start_connectivity_probe(peer_ip, requests_peer_result);
            }
        }
        Ok(())
    }

    /// Runs this node's probes and responds to the probes of other nodes, until the set of peers
    /// that need the tunnel changes. This method is cancel-safe.
    pub(super) async fn run_until_tunnel_peers_change(&mut self) {
        let before = self.peers_needing_tunnel();
        while self.peers_needing_tunnel() == before {
            // Without a socket, no probe has been started, so nothing can change.
            let Some(socket) = &self.socket else { return std::future::pending().await };

            let mut datagram = [0; 3];
            tokio::select! {
                received = socket.recv_from(&mut datagram) => {
                    if let Ok((_, sender)) = received {
                        self.handle_datagram(datagram, sender);
                    }
                }
                Some(finished_probe) = self.running_probes.next() => {
                    if let Some(result) = finished_probe
                        && let Some(path) = self.paths.get_mut(&result.peer_ip)
                    {
                        path.we_need_tunnel = result.needs_tunnel;
                    }
                }
            }
        }
        info!(
            nodes = self.peers_needing_tunnel().len(),
            "the set of nodes that need the tunnel has changed"
        );
    }

    /// Acknowledges a datagram from a peer, and records the peer's verdict if the datagram contains
    /// one. Datagrams from unknown senders are ignored.
    fn handle_datagram(&mut self, datagram: [u8; 3], sender: SocketAddr) {
        let [kind, needs_tunnel, requests_peer_result] = datagram;
        if kind != TEST && kind != VERDICT {
            return;
        }
        let Some(socket) = &self.socket else { return };
        let Some(path) = self.paths.get_mut(&sender.ip()) else { return };

        // A send error can be ignored, because the peer tries again if it gets no response.
        let _ = socket.try_send_to(&[ACKNOWLEDGEMENT], sender);

        if kind == VERDICT {
            path.peer_needs_tunnel = needs_tunnel != 0;
            if requests_peer_result != 0 {
                // The peer has just sent its verdict, so do not request that verdict again.
                self.start_connectivity_probe(sender.ip(), false);
            }
        }
    }

    /// Starts to probe a peer, and cancels any earlier probe of that peer. If `requests_peer_result` is
    /// true, the peer is asked to send its own verdict in return.
    fn start_connectivity_probe(&mut self, peer_ip: IpAddr, requests_peer_result: bool) {
        let Some(path) = self.paths.get_mut(&peer_ip) else { return };
        let probe = NodeConnectivityProbe {
            node_ip: self.node_ip,
            peer_ip,
            probe_address: path.probe_address,
            requests_peer_result,
        };
        let retries = probe.retry_until_acknowledged(Arc::clone(&self.attempt_permits));

        // Replacing the guard cancels the earlier probe of this peer.
        let cancel = CancellationToken::new();
        path.probe_guard = Some(cancel.clone().drop_guard());
        let cancellable = async move { cancel.run_until_cancelled(retries).await };
        self.running_probes.push(cancellable.boxed());
    }
}

/// One test of the network path from this node to a peer.
struct NodeConnectivityProbe {
    node_ip: IpAddr,
    peer_ip: IpAddr,
    /// The address to test in the peer's podCIDR. `None` if the tunnel is needed in any case.
    probe_address: Option<IpAddr>,
    /// Whether the peer is asked to send the result of its own test in return.
    requests_peer_result: bool,
}

impl NodeConnectivityProbe {
    /// Repeats the probe with a growing delay, until the peer has acknowledged this node's verdict.
    async fn retry_until_acknowledged(self, attempt_permits: Arc<Semaphore>) -> ProbeResult {
        let mut delay = FIRST_RETRY_DELAY;
        loop {
            let permit = attempt_permits.acquire().await;
            if let Ok(needs_tunnel) = self.test_connectivity_and_send_result().await {
                return ProbeResult { peer_ip: self.peer_ip, needs_tunnel };
            }

            // Let other probes run while this probe waits.
            drop(permit);
            sleep(delay).await;
            delay = delay.saturating_mul(2).min(LONGEST_RETRY_DELAY);
        }
    }

    /// Tests the path once, and sends the verdict to the peer. Returns whether the tunnel is
    /// needed. Fails if the peer does not respond on its node address.
    async fn test_connectivity_and_send_result(&self) -> io::Result<bool> {
        let node_socket = UdpSocket::bind((self.node_ip, 0)).await?;
        let pod_socket = UdpSocket::bind((self.node_ip, 0)).await?;
        node_socket.connect((self.peer_ip, PROBE_PORT)).await?;

        let needs_tunnel = match self.probe_address {
            Some(address) => network_drops_pod_packets(&node_socket, &pod_socket, address).await?,
            None => true,
        };

        let verdict = [VERDICT, u8::from(needs_tunnel), u8::from(self.requests_peer_result)];
        send_and_await_acknowledgement(&node_socket, &verdict).await?;
        Ok(needs_tunnel)
    }
}

/// Returns `true` if the peer responds on its node address, but never on `probe_address`.
/// `node_socket` must be connected to the peer's node address.
async fn network_drops_pod_packets(
    node_socket: &UdpSocket,
    pod_socket: &UdpSocket,
    probe_address: IpAddr,
) -> io::Result<bool> {
    for _ in 0..REQUIRED_LOSSES {
        // When WireGuard drops a packet, sending fails. Treat that like any other lost packet.
        let _ = pod_socket.send_to(&[TEST], (probe_address, PROBE_PORT)).await;

        // The peer responds to datagrams in order. Waiting for the response to this second
        // datagram ensures that a slow peer is not mistaken for a lost packet.
        send_and_await_acknowledgement(node_socket, &[TEST]).await?;

        let mut response = [0];
        if timeout(POD_RESPONSE_TIMEOUT, pod_socket.recv_from(&mut response)).await.is_ok() {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Sends a datagram on a connected socket. Fails unless the peer acknowledges the datagram in time.
async fn send_and_await_acknowledgement(socket: &UdpSocket, datagram: &[u8]) -> io::Result<()> {
    socket.send(datagram).await?;

    let mut response = [0];
    timeout(NODE_RESPONSE_TIMEOUT, socket.recv(&mut response)).await??;
    if response != [ACKNOWLEDGEMENT] {
        return Err(io::ErrorKind::InvalidData.into());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_earlier_verdict_applies_even_if_the_port_is_in_use() {
        let [node_ip, peer_ip, target] =
            [1, 2, 3].map(|last_byte| IpAddr::from([127, 84, 73, last_byte]));
        let _other_socket = UdpSocket::bind((node_ip, PROBE_PORT)).await;
        let mut prober = Prober::new(node_ip);
        let peer = PeerToProbe { probe_address: Some(target), has_failed_before: true };
        prober.set_nodes_to_probe([(peer_ip, peer)].into()).await.unwrap_err();
        assert_eq!(prober.peers_needing_tunnel(), BTreeMap::from([(peer_ip, Some(target))]));
    }
}
