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
//! firewall. A verdict is valid until one of the two agents restarts.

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

/// Each agent responds to the network probes of other nodes on this UDP port.
pub const PROBE_PORT: u16 = 8473;

/// The first byte of a test datagram, which only requests an acknowledgement.
const TEST: u8 = b'?';

/// The first byte of a datagram that tells a peer the result of a probe. The second byte says
/// whether the network drops the packets of pods. The third byte says whether the sender requests
/// the peer's result in return.
const VERDICT: u8 = b'=';

/// The acknowledgement byte. A node sends it back when it has received a datagram of another node's
/// network test.
const ACKNOWLEDGEMENT: u8 = b'.';

/// A node sends test datagrams to an address in another node's podCIDR. If this many datagrams in a
/// row get no response, the node concludes that pod traffic must use the VXLAN tunnel.
const REQUIRED_LOSSES: usize = 5;

/// How long to wait for the response to a datagram that was sent to the peer's node address.
const NODE_RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

/// A network test sends one datagram to another node's own address, and one to an address in that
/// node's podCIDR. After the response from the node's own address, the test waits this long for the
/// response from the podCIDR address.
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
    /// The target of the test datagrams, an address in the other node's podCIDR. It is `None` if
    /// pod traffic to that node is already certain to use the VXLAN tunnel. No test is needed then.
    pub(super) probe_address: Option<IpAddr>,
    /// Whether an earlier test found that the network drops packets with pod addresses on the way
    /// to the other node.
    pub(super) has_failed_before: bool,
}

/// The state of the network path to one other node.
struct NodeConnectivity {
    /// The target of the test datagrams, an address in the other node's podCIDR. It is `None` if
    /// pod traffic to that node is already certain to use the VXLAN tunnel.
    probe_address: Option<IpAddr>,
    /// Whether this node has concluded that pod traffic to and from the other node must use the
    /// VXLAN tunnel.
    we_need_tunnel: bool,
    /// Whether the other node has reported that pod traffic between it and this node must use the
    /// VXLAN tunnel.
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
    /// This node's primary InternalIP. It is the source address of the test datagrams that are sent
    /// to other nodes.
    node_ip: IpAddr,
    /// The socket that receives test datagrams from other nodes. It is not opened until the cluster
    /// has another node.
    socket: Option<UdpSocket>,
    /// The known state of the path to each other node: whether its pods can be reached without the
    /// VXLAN tunnel. The key is that node's InternalIP.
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

    /// Returns the other nodes whose pods must be reached through the VXLAN tunnel. Either this
    /// node's test or the other node's test has shown this. Each key is a node's InternalIP. The
    /// value is the target of the test datagrams in that node's podCIDR, if any.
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
        // Forget the nodes that have left the cluster. Also forget a node if test datagrams for it
        // must now go to a different address.
        self.paths.retain(|peer_ip, path| {
            peers.get(peer_ip).is_some_and(|peer| peer.probe_address == path.probe_address)
        });

        // Record the new nodes before opening the socket, which fails if another process uses the
        // port. In this way, a node that failed an earlier test is still reached through the VXLAN
        // tunnel.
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

        // Start a network test for each untested node. Ask the other node for its own test result
        // too, unless the VXLAN tunnel is already certain to be used.
        for (peer_ip, peer) in peers {
            let is_new = self.paths.get(&peer_ip).is_some_and(|path| path.probe_guard.is_none());
            if is_new {
                let requests_peer_result = peer.probe_address.is_some();
                self.start_connectivity_probe(peer_ip, requests_peer_result);
            }
        }
        Ok(())
    }

    /// Nodes test each other to find out whether their pod traffic must use the VXLAN tunnel. This
    /// method runs this node's tests and responds to the tests of other nodes. It returns when the
    /// set of nodes that need the tunnel changes, and it is cancel-safe.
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

    /// Acknowledges a datagram from another node. If the datagram says whether that node needs the
    /// VXLAN tunnel, records the answer. Datagrams from unknown senders are ignored.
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
                // The other node wants this node's test result, so run a test. Do not ask for the
                // other node's result, which has just arrived.
                let requests_peer_result = false;
                self.start_connectivity_probe(sender.ip(), requests_peer_result);
            }
        }
    }

    /// Starts testing whether pod traffic to the node at `peer_ip` needs the VXLAN tunnel, and
    /// cancels any earlier test of that node. If `requests_peer_result` is true, the other node is
    /// asked to send its own test result in return.
    fn start_connectivity_probe(&mut self, peer_ip: IpAddr, requests_peer_result: bool) {
        let Some(path) = self.paths.get_mut(&peer_ip) else { return };
        let probe = NodeConnectivityProbe {
            node_ip: self.node_ip,
            peer_ip,
            probe_address: path.probe_address,
            requests_peer_result,
        };
        let retries = probe.retry_until_acknowledged(Arc::clone(&self.attempt_permits));

        // Make the new test cancellable. Storing its `DropGuard` in `path` drops the previous
        // guard, which cancels the earlier test of the same node.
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
    /// An address in the other node's podCIDR. Datagrams are sent to it to find out whether the
    /// network carries pod traffic. `None` if it is already certain that the VXLAN tunnel is
    /// needed.
    probe_address: Option<IpAddr>,
    /// Whether to ask the other node for its result. That node then runs its own test, and reports
    /// whether or not pod traffic needs the VXLAN tunnel.
    requests_peer_result: bool,
}

impl NodeConnectivityProbe {
    /// Tests whether pod traffic to the other node needs the VXLAN tunnel, and sends the result to
    /// that node. Retries with a growing delay until the node has acknowledged the result.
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

    /// Tests once whether pod traffic to the other node needs the VXLAN tunnel, and sends the
    /// result to that node. Returns whether the tunnel is needed. Fails if the other node does not
    /// respond on its InternalIP.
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
        // Ignore a send error, and treat the datagram as lost. If the nodes are connected by a
        // WireGuard VPN that does not carry pod addresses, the send call itself fails.
        let _ = pod_socket.send_to(&[TEST], (probe_address, PROBE_PORT)).await;

        // A test datagram was just sent to a pod address of the other node. Now send one to the
        // node's own address, and wait for its response. The node responds in order, so a slow node
        // is not mistaken for a lost datagram.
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
