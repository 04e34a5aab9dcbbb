//! Defines `Peer`, which describes the client of a connection.

use std::net::{IpAddr, SocketAddr};

use rustls_pki_types::CertificateDer;

use crate::table::policy::Caller;

/// Describes the client of a connection. All requests on the connection share this information, and
/// no HTTP header can change it.
#[derive(Clone, Debug)]
pub struct Peer {
    /// The source address of the connection, or the client's address from the PROXY protocol
    /// header.
    pub address: IpAddr,
    /// The address that the client originally connected to, before a TCP proxy forwarded the
    /// connection or netfilter redirected it.
    pub destination: Option<SocketAddr>,
    /// Whether this proxy terminates TLS on the connection.
    pub tls: bool,
    /// The server name (SNI) from the TLS handshake, in lower case. It is empty if the client sent
    /// none.
    pub server_name: String,
    /// The client's certificate chain, with the leaf certificate first. The client has proved that
    /// it has the private key of the leaf. But if the listener's validation is optional, the issuer
    /// has not been checked.
    pub certificates: Vec<CertificateDer<'static>>,
    /// The client's SPIFFE ID, which is taken from its verified mesh certificate.
    pub identity: Option<std::sync::Arc<str>>,
}

impl Peer {
    pub(crate) fn caller(&self) -> Caller<'_> {
        let identity = self.identity.as_deref();
        Caller { identity, address: self.address, destination: self.destination }
    }

    /// Creates a `Peer` for a client that connects from `address` without TLS.
    pub fn new(address: IpAddr) -> Self {
        Self {
            address,
            destination: None,
            tls: false,
            server_name: String::new(),
            certificates: Vec::new(),
            identity: None,
        }
    }
}
