//! Lets a stopped master learn the address of another master, by waiting for that master to
//! connect.
//!
//! A master may no longer know the other members of its Raft group, for example because an old disk
//! image was restored. But the other members keep trying to connect to it. So it only has to listen
//! on its own port for a short time.

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use skiff_apiserver::pki::tls::{self, ClientVerifier, CurrentCertificate};
use skiff_apiserver::pki::{CertificateAuthority, Leaf};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;

/// A master that does not know the other masters listens on its own port for this long. It learns
/// their address when they connect. The time is enough: a Raft leader connects several times a
/// second, and a candidate connects within two election timeouts.
const LISTEN_TIME: Duration = Duration::from_millis(2500);

/// Each incoming connection is checked to see whether it comes from another master. This is the
/// maximum number of checks at the same time. Many connections may come from nodes, which connect
/// to the same port.
const MAX_CONNECTIONS: usize = 64;

/// Listens on `own_address` for a short time. If a master with a certificate from `ca` connects,
/// returns the address of that master.
pub(crate) async fn wait_for_peer(
    ca: &CertificateAuthority,
    own_address: SocketAddr,
) -> Option<String> {
    let mut addresses = skiff_agent::address::all();
    addresses.extend([own_address.ip(), [127, 0, 0, 1].into()]);
    let leaf =
        ca.issue(&Leaf::server("skiff", Vec::new(), addresses), skiff_util::clock::now()).ok()?;
    let verifier = Arc::new(ClientVerifier::new(ca).ok()?);
    let config =
        tls::server_config(Arc::new(CurrentCertificate::new(&leaf).ok()?), verifier.clone());
    let tls = TlsAcceptor::from(config.ok()?);
    let listener = TcpListener::bind(own_address).await.ok()?;
    let read_peer_address = async |stream: TcpStream| {
        let stream = tls.accept(stream).await.ok()?;
        verifier.verify(stream.get_ref().1.peer_certificates()?, skiff_util::clock::now()).ok()?;
        skiff_store::greeting_address(stream).await
    };
    let callers =
        futures::stream::unfold((), async |()| Some((listener.accept().await.ok()?.0, ())));
    let peers = callers
        .map(&read_peer_address)
        .buffer_unordered(MAX_CONNECTIONS)
        .filter_map(std::future::ready);
    tokio::time::timeout(LISTEN_TIME, pin!(peers).next()).await.ok()?
}
