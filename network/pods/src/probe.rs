//! Detects networks that drop packets with the addresses of pods.
//!
//! WireGuard and most clouds carry only the machines' own addresses, even within one subnet.
//! So an agent sends two datagrams to each node of its subnet:
//!
//! ```text
//! plain:  NODE → PEER:8473
//! bare:   NODE → LAST ADDRESS OF THE PEER'S podCIDR:8473     # the peer translates it to PEER
//! ```
//!
//! The bare one has a pod's destination, and its answer a pod's source. The peer's firewall
//! sees no difference between them. If only plain ones are answered, the network is the cause.
//! The agent tells the peer its verdict, and both use the tunnel if either needs it.
//!
//! A node outside the subnet gets the verdict without a probe. It may have a shorter prefix and
//! take this node for a neighbour, as a WireGuard server with /24 does its clients with /32.
//!
//! Silence changes nothing: the peer may be stopped, behind a firewall, or of a version that
//! would not use the tunnel. A verdict lasts until one of the two agents starts again.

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

/// The UDP port at which agents answer.
pub const PROBE_PORT: u16 = 8473;

/// The first byte of a datagram. A verdict has two more: whether bare packets are dropped, and
/// whether the sender lacks the receiver's verdict.
const QUESTION: u8 = b'?';
const VERDICT: u8 = b'=';
const ANSWER: u8 = b'.';

/// Number of bare datagrams that must be lost in a row.
const LOSSES: usize = 5;
/// Time-out for a plain answer, and further time for a bare one.
const PATIENCE: Duration = Duration::from_secs(1);
const LAG: Duration = Duration::from_millis(200);
/// Limit of the doubling delay between attempts with a silent peer.
const LONGEST_RETRY_DELAY: Duration = Duration::from_secs(300);
/// Limit of simultaneous attempts, which take two sockets each. Others wait.
const ATTEMPTS: usize = 32;

/// The destination of bare datagrams. No pod gets this address.
pub(super) fn probe_address(pod_cidr: IpNet) -> IpAddr {
    pod_cidr.broadcast()
}

/// The path to one node.
struct Path {
    /// The probe address; `None` if this node uses the tunnel in any case.
    target: Option<IpAddr>,
    /// Our verdict and the peer's: whether bare packets are dropped.
    found: bool,
    reported: bool,
    /// Ends the probe when it is replaced.
    probing: Option<DropGuard>,
}

/// Probes the nodes of the subnet, and answers their probes.
pub(super) struct Prober {
    own: IpAddr,
    /// Opened for the first peer.
    socket: Option<UdpSocket>,
    paths: BTreeMap<IpAddr, Path>,
    probes: FuturesUnordered<BoxFuture<'static, Option<(IpAddr, bool)>>>,
    attempts: Arc<Semaphore>,
}

impl Prober {
    pub(super) fn new(own: IpAddr) -> Self {
        let attempts = Arc::new(Semaphore::new(ATTEMPTS));
        Self {
            own,
            socket: None,
            paths: BTreeMap::new(),
            probes: FuturesUnordered::new(),
            attempts,
        }
    }

    /// The peers that need the tunnel, each with its probe address.
    pub(super) fn tunnelled(&self) -> BTreeMap<IpAddr, Option<IpAddr>> {
        let dropping = self.paths.iter().filter(|(_, path)| path.found || path.reported);
        dropping.map(|(peer, path)| (*peer, path.target)).collect()
    }

    /// Sets the peers, each with its probe address and the verdict of an earlier run.
    pub(super) async fn follow(
        &mut self,
        peers: BTreeMap<IpAddr, (Option<IpAddr>, bool)>,
    ) -> io::Result<()> {
        self.paths.retain(|peer, path| peers.get(peer).is_some_and(|now| now.0 == path.target));
        // Earlier verdicts hold even if the port is taken.
        for (&peer, &(target, found)) in &peers {
            self.paths.entry(peer).or_insert(Path {
                target,
                found,
                reported: false,
                probing: None,
            });
        }
        if self.socket.is_none() && !peers.is_empty() {
            self.socket = Some(UdpSocket::bind((self.own, PROBE_PORT)).await?);
        }
        for (peer, (target, _)) in peers {
            if self.paths.get(&peer).is_some_and(|path| path.probing.is_none()) {
                self.start(peer, target.is_some());
            }
        }
        Ok(())
    }

    /// Probes and answers until a peer starts or ceases to need the tunnel. Cancel-safe.
    pub(super) async fn changed(&mut self) {
        let before = self.tunnelled();
        while self.tunnelled() == before {
            let Some(socket) = &self.socket else { return std::future::pending().await };
            let mut datagram = [0; 3];
            tokio::select! {
                received = socket.recv_from(&mut datagram) => if let Ok((_, from)) = received {
                    self.answer(datagram, from);
                },
                Some(ended) = self.probes.next() => {
                    if let Some((peer, found)) = ended && let Some(path) = self.paths.get_mut(&peer) {
                        path.found = found;
                    }
                }
            }
        }
        info!(nodes = self.tunnelled().len(), "nodes that need the tunnel");
    }

    fn answer(&mut self, datagram: [u8; 3], from: SocketAddr) {
        let [kind @ (QUESTION | VERDICT), dropped, asks] = datagram else { return };
        let (Some(socket), Some(path)) = (&self.socket, self.paths.get_mut(&from.ip())) else {
            return;
        };
        // The peer repeats what stays unanswered.
        let _ = socket.try_send_to(&[ANSWER], from);
        if kind == VERDICT {
            path.reported = dropped != 0;
            if asks != 0 {
                self.start(from.ip(), false);
            }
        }
    }

    /// Probes a peer until it has our verdict. `asks` requests its own in return.
    fn start(&mut self, peer: IpAddr, asks: bool) {
        let Some(path) = self.paths.get_mut(&peer) else { return };
        let own = self.own;
        let target = path.target;
        let attempts = Arc::clone(&self.attempts);
        let probe = async move {
            let mut delay = LAG;
            loop {
                let permit = attempts.acquire().await;
                if let Ok(dropped) = attempt(own, peer, target, asks).await {
                    return (peer, dropped);
                }
                drop(permit);
                sleep(delay).await;
                delay = delay.saturating_mul(2).min(LONGEST_RETRY_DELAY);
            }
        };
        let cancel = CancellationToken::new();
        path.probing = Some(cancel.clone().drop_guard());
        self.probes.push(async move { cancel.run_until_cancelled(probe).await }.boxed());
    }
}

/// Finds out whether bare packets are dropped, and tells the peer. Fails if it is silent.
async fn attempt(
    own: IpAddr,
    peer: IpAddr,
    target: Option<IpAddr>,
    asks: bool,
) -> io::Result<bool> {
    let plain = UdpSocket::bind((own, 0)).await?;
    let bare = UdpSocket::bind((own, 0)).await?;
    plain.connect((peer, PROBE_PORT)).await?;
    let mut dropped = true;
    for target in [target; LOSSES].into_iter().flatten() {
        // WireGuard reports its drop as an error.
        let _ = bare.send_to(&[QUESTION], (target, PROBE_PORT)).await;
        // The peer answers in order, so a slow peer does not look like a loss.
        exchange(&plain, &[QUESTION]).await?;
        if timeout(LAG, bare.recv_from(&mut [0])).await.is_ok() {
            dropped = false;
            break;
        }
    }
    exchange(&plain, &[VERDICT, dropped.into(), asks.into()]).await?;
    Ok(dropped)
}

async fn exchange(socket: &UdpSocket, datagram: &[u8]) -> io::Result<()> {
    socket.send(datagram).await?;
    let mut answer = [0];
    timeout(PATIENCE, socket.recv(&mut answer)).await??;
    if answer == [ANSWER] { Ok(()) } else { Err(io::ErrorKind::InvalidData.into()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_earlier_verdict_holds_while_the_port_is_taken() {
        let [own, peer, target] = [1, 2, 3].map(|last| IpAddr::from([127, 84, 73, last]));
        let _taken = UdpSocket::bind((own, PROBE_PORT)).await;
        let mut prober = Prober::new(own);
        prober.follow([(peer, (Some(target), true))].into()).await.unwrap_err();
        assert_eq!(prober.tunnelled(), BTreeMap::from([(peer, Some(target))]));
    }
}
