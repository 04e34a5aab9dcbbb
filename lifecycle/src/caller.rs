//! Finds the Raft group of a master that no longer knows the other members, for example because an
//! old disk image was restored.
//!
//! A Raft group keeps connecting to a member that is missing. So a stopped master only has to
//! listen on its own port and wait for such a connection.

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use skiff_apiserver::pki::tls::{self, ClientVerifier, CurrentCertificate};
use skiff_apiserver::pki::{CertificateAuthority, Leaf};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;

/// The time to wait for another master to connect. A leader connects several times a second, and a
/// candidate connects within two election timeouts.
const LISTEN_TIME: Duration = Duration::from_millis(2500);

/// The number of incoming connections that are examined at the same time. Nodes connect to the same
/// port, so many connections may not come from a master.
const MAX_CONNECTIONS: usize = 64;

/// Listens on `own_address` for a short time. If a master with a certificate from `ca` connects,
/// returns the address of that master.
pub(crate) async fn wait_for_peer(
    ca: &CertificateAuthority,
    own_address: SocketAddr,
) -> Option<String> {
    let mut addresses = skiff_agent::address::all();
    addresses.extend([own_address.ip(), [127, 0, 0, 1].into()]);
    let leaf = ca.issue(&Leaf::server("skiff", Vec::new(), addresses), skiff_clock::now()).ok()?;
    let verifier = Arc::new(ClientVerifier::new(ca).ok()?);
    let config =
        tls::server_config(Arc::new(CurrentCertificate::new(&leaf).ok()?), verifier.clone());
    let tls = TlsAcceptor::from(config.ok()?);
    let listener = TcpListener::bind(own_address).await.ok()?;
    let read_peer_address = async |stream: TcpStream| {
        let stream = tls.accept(stream).await.ok()?;
        verifier.verify(stream.get_ref().1.peer_certificates()?, skiff_clock::now()).ok()?;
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
