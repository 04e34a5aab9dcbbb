//! The other end of a client's connection.

use std::net::{IpAddr, SocketAddr};

use rustls_pki_types::CertificateDer;

use crate::table::traffic::Caller;

/// The facts about a connection that all its requests share. No HTTP header changes them.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Peer {
    /// The source of the connection, or the one in its PROXY header.
    pub address: IpAddr,
    /// The address that the client dialled, before a PROXY hop or a redirection.
    pub destination: Option<SocketAddr>,
    /// The proxy terminates TLS on this connection.
    pub tls: bool,
    /// The name in the TLS handshake in lower case, or empty.
    pub server_name: String,
    /// The client's chain, leaf first. The client has the leaf's key, but a listener with
    /// optional validation has not checked the issuer.
    pub certificates: Vec<CertificateDer<'static>>,
    /// The SPIFFE id in the client's verified certificate of the mesh.
    pub identity: Option<std::sync::Arc<str>>,
}

impl Peer {
    pub(crate) fn caller(&self) -> Caller<'_> {
        let identity = self.identity.as_deref();
        Caller { identity, address: self.address, destination: self.destination }
    }

    /// Describes a connection without TLS.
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
