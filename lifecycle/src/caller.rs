//! Finds a group that a master has forgotten, as after the return of an old disk image.
//!
//! A group keeps dialing its missing member. So a stopped master only has to listen on its port.

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use skiff_apiserver::pki::tls::{self, ClientVerifier, CurrentCertificate};
use skiff_apiserver::pki::{CertificateAuthority, Leaf};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;

/// A leader dials several times a second, and a candidate within two election time-outs.
const LISTEN_TIME: Duration = Duration::from_millis(2500);

/// Connections that are examined at once. Nodes dial, too.
const MAX_CONNECTIONS: usize = 64;

/// The address of a master with this CA that dials `own_address` within a moment.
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
