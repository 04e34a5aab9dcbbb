//! A certificate that can be renewed in place, without building a new routing table and without
//! closing connections.

use std::sync::Arc;

use parking_lot::RwLock;
use rustls::SignatureScheme;
use rustls::client::ResolvesClientCert;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;

use super::Certificate;

/// The certificate that a client or a server presents in its next handshake.
#[derive(Debug)]
pub struct Identity {
    /// A random number that identifies this `Identity` in the keys of connection pools. It does not
    /// change when the certificate is renewed, so pooled connections remain usable.
    pub(super) id: u128,
    current: RwLock<Arc<CertifiedKey>>,
}

impl Identity {
    /// Creates the TLS identity of a client or a server. It presents `certificate` in handshakes
    /// until [`Self::renew`] replaces that certificate.
    pub fn new(certificate: Certificate) -> Arc<Self> {
        Arc::new(Self { id: rand::random(), current: RwLock::new(certificate.key) })
    }

    /// Replaces the certificate by a renewed certificate for the same subject.
    pub fn renew(&self, certificate: Certificate) {
        *self.current.write() = certificate.key;
    }
}

impl ResolvesClientCert for Identity {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(self.current.read().clone())
    }

    fn has_certs(&self) -> bool {
        true
    }
}

impl ResolvesServerCert for Identity {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.current.read().clone())
    }
}
