//! Sets up TLS between agents and the API server. This includes the authentication of clients, and
//! a serving certificate that can be renewed while the server runs.

use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::RwLock;
use rustls::{
    ClientConfig, ServerConfig,
    server::{ClientHello, ResolvesServerCert},
    sign::{CertifiedKey, SingleCertAndKey},
};
use rustls_pki_types::{CertificateDer, pem::PemObject};
use skiff_http::{KnownClient, PemError, Trust, read_identity, read_roots};
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate};

/// The user name and the group in the API server's client certificate for calls to agents.
const API_SERVER: (&str, &str) = ("kube-apiserver-kubelet-client", "system:masters");

/// The user name prefix and the group in a node's client certificate.
pub(crate) const NODE: (&str, &str) = ("system:node:", "system:nodes");

/// Reasons why TLS cannot be set up.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TlsError {
    /// A certificate or a key is not valid PEM.
    #[error("cannot parse a certificate or key as PEM: {0}")]
    Pem(#[source] rustls_pki_types::pem::Error),
    /// rustls rejected a certificate, a key or the configuration.
    #[error(transparent)]
    Tls(#[from] rustls::Error),
    /// The verifier for client certificates cannot be built from the CA certificate.
    #[error(transparent)]
    Verifier(#[from] rustls::server::VerifierBuilderError),
}

impl From<PemError> for TlsError {
    fn from(error: PemError) -> Self {
        match error {
            PemError::Certificate(error) | PemError::Key(error) => Self::Pem(error),
            PemError::Unusable(error) => Self::Tls(error),
        }
    }
}

/// The certificate of the agent's server. It is replaced when it is renewed.
#[derive(Debug)]
pub(crate) struct ServingCertificate(RwLock<Arc<CertifiedKey>>);

impl ServingCertificate {
    /// Parses the certificate and the key that the server uses at first.
    pub(crate) fn new(certificate_pem: &str, key_pem: &str) -> Result<Self, TlsError> {
        let key = read_identity(certificate_pem.as_bytes(), key_pem.as_bytes())?;
        Ok(Self(RwLock::new(Arc::new(key))))
    }

    /// Replaces the server's certificate and key. All later TLS handshakes use the new ones.
    pub(crate) fn replace(&self, certificate_pem: &str, key_pem: &str) -> Result<(), TlsError> {
        let key = Arc::new(read_identity(certificate_pem.as_bytes(), key_pem.as_bytes())?);
        *self.0.write() = key;
        Ok(())
    }
}

impl ResolvesServerCert for ServingCertificate {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(Arc::clone(&self.0.read()))
    }
}

/// Returns a server configuration that presents `certificate`, and accepts client certificates that
/// the CA `ca_pem` has signed. Clients without a certificate may connect too, so that they can call
/// `/healthz`.
pub(crate) fn server_config(
    ca_pem: &str,
    certificate: Arc<ServingCertificate>,
) -> Result<Arc<ServerConfig>, TlsError> {
    let provider = Arc::new(skiff_http::crypto_provider());
    let roots = Arc::new(read_roots(ca_pem.as_bytes())?);
    let verifier = Arc::new(KnownClient::new(roots)?.or_anonymous());
    let mut config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_client_cert_verifier(verifier)
        .with_cert_resolver(certificate);
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(Arc::new(config))
}

/// Returns the client configuration for calls to other agents. The client presents the node's
/// certificate, and trusts the CA `ca_pem`.
pub(crate) fn client_config(
    ca_pem: &str,
    certificate_pem: &str,
    key_pem: &str,
) -> Result<Arc<ClientConfig>, TlsError> {
    let identity =
        SingleCertAndKey::from(read_identity(certificate_pem.as_bytes(), key_pem.as_bytes())?);
    let trust = Trust::Roots(Arc::new(read_roots(ca_pem.as_bytes())?));
    Ok(Arc::new(skiff_http::client_config(trust, Some(Arc::new(identity)), &[])))
}

/// Returns the IP addresses among a certificate's subject alternative names, or `None` if the
/// certificate cannot be parsed.
pub(crate) fn ip_addresses_in_certificate(certificate_pem: &str) -> Option<Vec<IpAddr>> {
    let der = CertificateDer::from_pem_slice(certificate_pem.as_bytes()).ok()?;
    let (_, certificate) = X509Certificate::from_der(&der).ok()?;
    let Some(names) = certificate.subject_alternative_name().ok()? else { return Some(Vec::new()) };
    let addresses = names.value.general_names.iter().filter_map(|name| match name {
        GeneralName::IPAddress(bytes) => match bytes.len() {
            4 => <[u8; 4]>::try_from(*bytes).ok().map(IpAddr::from),
            _ => <[u8; 16]>::try_from(*bytes).ok().map(IpAddr::from),
        },
        _ => None,
    });
    Some(addresses.collect())
}

/// The name of the node that sent a request. The name is empty if the client is not a
/// [`Caller::Node`].
#[derive(Debug, Clone, Default)]
pub(crate) struct CallingNode(pub(crate) String);

impl CallingNode {
    pub(crate) fn new(chain: Option<&[CertificateDer<'_>]>) -> Option<Self> {
        let (_, certificate) = X509Certificate::from_der(chain?.first()?).ok()?;
        let name = certificate.subject().iter_common_name().next()?.as_str().ok()?;
        Some(Self(name.strip_prefix(NODE.0)?.to_owned()))
    }
}

/// The kind of client that sent a request. The TLS handshake has already verified the client's
/// certificate, if there is one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Caller {
    ApiServer,
    /// The agent of another node.
    Node,
    /// A client that is neither the API server nor a node. The cluster's CA has signed its
    /// certificate.
    Other,
    /// A client that presented no certificate.
    Anonymous,
}

impl Caller {
    pub(crate) fn new(chain: Option<&[CertificateDer<'_>]>) -> Self {
        let Some(leaf) = chain.and_then(|chain| chain.first()) else { return Self::Anonymous };
        let Ok((_, certificate)) = X509Certificate::from_der(leaf) else { return Self::Other };
        let subject = certificate.subject();
        let has_name = |is_match: fn(&str) -> bool| {
            subject.iter_common_name().any(|name| name.as_str().is_ok_and(is_match))
        };
        let in_group = |group| subject.iter_organization().any(|name| name.as_str() == Ok(group));
        if has_name(|name| name == API_SERVER.0) && in_group(API_SERVER.1) {
            Self::ApiServer
        } else if has_name(|name| name.starts_with(NODE.0)) && in_group(NODE.1) {
            Self::Node
        } else {
            Self::Other
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_read_from_certificates() {
        let names = ["n1", "10.0.0.1", "fd00::1"].map(str::to_owned);
        let made = rcgen::generate_simple_self_signed(names).unwrap();
        let expected = ["10.0.0.1", "fd00::1"].map(|text| text.parse().unwrap());
        assert_eq!(ip_addresses_in_certificate(&made.cert.pem()), Some(expected.to_vec()));
        let bare = rcgen::generate_simple_self_signed(["n1".to_owned()]).unwrap();
        assert_eq!(ip_addresses_in_certificate(&bare.cert.pem()), Some(vec![]));
        assert_eq!(ip_addresses_in_certificate("none"), None);
    }
}
