//! Builds the API server's TLS configurations, for incoming and for outgoing connections.
//!
//! The server requests a certificate from every client. It accepts any certificate during the
//! handshake, because a failed handshake cannot carry an error message. The certificate is verified
//! after the handshake, and a client with an invalid certificate gets a 401 response. The handshake
//! still checks that the client has the certificate's private key.
//!
//! TLS sessions are never resumed. A resumed session would keep the client certificate of its first
//! handshake, even after the certificate is renewed.

use std::sync::Arc;

use parking_lot::RwLock;
use rustls::{
    ClientConfig, RootCertStore, ServerConfig, SignatureScheme,
    client::ResolvesClientCert,
    server::{ClientHello, ResolvesServerCert, danger::ClientCertVerifier},
    sign::CertifiedKey,
};
use rustls_pki_types::{CertificateDer, UnixTime};
use skiff_http::{AnyClient, KnownClient, PemError, Trust};

use super::{CertificateAuthority, Issued, PkiError};

/// A certificate that may be replaced while TLS uses it.
#[derive(Debug)]
pub struct CurrentCertificate(RwLock<Arc<CertifiedKey>>);

impl CurrentCertificate {
    /// Creates a replaceable certificate whose initial value is `issued`.
    pub fn new(issued: &Issued) -> Result<Self, PkiError> {
        Ok(Self(RwLock::new(Arc::new(parse_certified_key(issued)?))))
    }

    /// Replaces the certificate and its private key with those in `issued`. Later TLS handshakes
    /// use the new certificate.
    pub fn replace(&self, issued: &Issued) -> Result<(), PkiError> {
        let key = Arc::new(parse_certified_key(issued)?);
        *self.0.write() = key;
        Ok(())
    }

    fn get(&self) -> Arc<CertifiedKey> {
        Arc::clone(&self.0.read())
    }
}

impl ResolvesServerCert for CurrentCertificate {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.get())
    }
}

impl ResolvesClientCert for CurrentCertificate {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(self.get())
    }

    fn has_certs(&self) -> bool {
        true
    }
}

/// Verifies client certificates after the handshake.
#[derive(Debug)]
pub struct ClientVerifier(KnownClient);

impl ClientVerifier {
    /// Creates a verifier that trusts only the certificates that `ca` has issued.
    pub fn new(ca: &CertificateAuthority) -> Result<Self, PkiError> {
        KnownClient::new(Arc::new(root_cert_store(ca)?))
            .map(Self)
            .map_err(|error| PkiError::Certificate(error.to_string()))
    }

    /// Verifies the certificate chain of a client at time `now`.
    pub fn verify(
        &self,
        chain: &[CertificateDer<'_>],
        now: jiff::Timestamp,
    ) -> Result<(), PkiError> {
        let (leaf, intermediates) = chain.split_first().ok_or_else(|| {
            PkiError::Certificate("the client presented no certificate".to_owned())
        })?;
        let seconds = u64::try_from(now.as_second()).unwrap_or_default();
        let now = UnixTime::since_unix_epoch(std::time::Duration::from_secs(seconds));
        self.0.verify_client_cert(leaf, intermediates, now)?;
        Ok(())
    }
}

/// Builds the TLS configuration for the API server's incoming connections. See
/// [`super::Pki::server_config`].
pub fn server_config(
    certificate: Arc<CurrentCertificate>,
    verifier: Arc<ClientVerifier>,
) -> Result<Arc<ServerConfig>, PkiError> {
    let mut config = ServerConfig::builder_with_provider(Arc::new(skiff_http::crypto_provider()))
        .with_safe_default_protocol_versions()?
        .with_client_cert_verifier(Arc::new(AnyClient(verifier.0.root_hint_subjects().to_vec())))
        .with_cert_resolver(certificate);
    config.session_storage = Arc::new(rustls::server::NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    // Ordinary clients negotiate HTTP/2 or HTTP/1.1. Only other masters request `PEER_PROTOCOL`.
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec(), PEER_PROTOCOL.to_vec()];
    Ok(Arc::new(config))
}

/// ALPN name (RFC 7301) of the protocol between masters' stores.
pub(crate) const PEER_PROTOCOL: &[u8] = b"skiff-peer";

/// Builds a TLS client configuration that trusts `ca`, presents `certificate` and requests the ALPN
/// `protocol`. See [`super::Pki::agent_client_config`] and [`super::Pki::peer_client_config`].
pub(super) fn client_config(
    ca: &CertificateAuthority,
    certificate: Arc<CurrentCertificate>,
    protocol: &[u8],
) -> Result<Arc<ClientConfig>, PkiError> {
    let trust = Trust::Roots(Arc::new(root_cert_store(ca)?));
    let mut config = skiff_http::client_config(trust, Some(certificate), &[protocol]);
    config.resumption = rustls::client::Resumption::disabled();
    Ok(Arc::new(config))
}

fn parse_certified_key(issued: &Issued) -> Result<CertifiedKey, PkiError> {
    let identity =
        skiff_http::read_identity(issued.certificate_pem.as_bytes(), issued.key_pem.as_bytes());
    identity.map_err(|error| match error {
        PemError::Unusable(error) => error.into(),
        PemError::Certificate(_) | PemError::Key(_) => PkiError::Certificate(error.to_string()),
    })
}

fn root_cert_store(ca: &CertificateAuthority) -> Result<RootCertStore, PkiError> {
    let mut roots = RootCertStore::empty();
    roots.add(ca.certificate().clone())?;
    Ok(roots)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use jiff::Timestamp;
    use rustls_pki_types::pem::PemObject;

    use super::*;
    use crate::pki::{Leaf, ca::LEAF_VALIDITY};

    #[test]
    fn client_certificates_are_verified() {
        let now = Timestamp::now();
        let authority = || {
            let made = CertificateAuthority::generate(now).unwrap();
            CertificateAuthority::from_pem(&made.certificate_pem, &made.key_pem).unwrap()
        };
        let ours = authority();
        let foreign = authority();
        let client = Leaf::client("jane", &["dev"]);
        let server = Leaf::server("jane", vec!["localhost".into()], vec![]);
        let verifier = ClientVerifier::new(&ours).unwrap();
        let cases = [
            ("ours", &ours, &client, now, true),
            ("foreign authority", &foreign, &client, now, false),
            ("expired", &ours, &client, now + LEAF_VALIDITY + Duration::from_secs(1), false),
            ("a server's certificate", &ours, &server, now, false),
        ];
        for (name, ca, leaf, verify_time, is_valid) in cases {
            let issued = ca.issue(leaf, now).unwrap();
            let der = CertificateDer::from_pem_slice(issued.certificate_pem.as_bytes()).unwrap();
            assert_eq!(verifier.verify(&[der], verify_time).is_ok(), is_valid, "{name}");
        }
        assert!(verifier.verify(&[], now).is_err());
    }
}
