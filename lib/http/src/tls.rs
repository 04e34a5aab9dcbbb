//! The settings and the handshake of a TLS client.

use std::io;
use std::sync::{Arc, LazyLock};

use rustls::client::ResolvesClientCert;
use rustls::pki_types::{InvalidDnsNameError, ServerName};
use rustls::{CertificateError, ClientConfig, Error, InvalidMessage};
use tokio_rustls::TlsConnector;
pub use tokio_rustls::client::TlsStream;

use crate::connection::Stream;
use crate::trust::Trust;
use crate::x509::PROVIDER;

/// Makes the settings of a client. It presents `identity` to servers that ask for a
/// certificate, and offers `protocols` by ALPN.
pub fn client_config(
    trust: Trust,
    identity: Option<Arc<dyn ResolvesClientCert>>,
    protocols: &[&[u8]],
) -> ClientConfig {
    let builder = ClientConfig::builder_with_provider(PROVIDER.clone())
        .with_safe_default_protocol_versions()
        .expect("ring supports the default versions")
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(trust));
    let mut config = match identity {
        Some(identity) => builder.with_client_cert_resolver(identity),
        None => builder.with_no_client_auth(),
    };
    config.alpn_protocols = protocols.iter().map(|protocol| protocol.to_vec()).collect();
    config
}

/// Returns shared settings with [`Trust::Unchecked`]. Never send our own credentials with them.
pub fn unchecked() -> Arc<ClientConfig> {
    static CONFIG: LazyLock<Arc<ClientConfig>> =
        LazyLock::new(|| Arc::new(client_config(Trust::Unchecked, None, &[])));
    CONFIG.clone()
}

/// Parses a host name or an IP address, which may be in the brackets of a URL.
pub fn server_name(host: &str) -> Result<ServerName<'static>, InvalidDnsNameError> {
    host.trim_matches(['[', ']']).to_owned().try_into()
}

/// Encrypts a stream to the server `name`. [`HandshakeFailure::of`] classifies the error.
pub async fn connect_tls<S: Stream>(
    config: Arc<ClientConfig>,
    name: ServerName<'static>,
    stream: S,
) -> io::Result<TlsStream<S>> {
    TlsConnector::from(config).connect(name, stream).await
}

/// The cause of a failed handshake.
#[derive(Debug, PartialEq)]
pub enum HandshakeFailure<'a> {
    /// The server answers in another protocol, such as plain HTTP.
    NotTls,
    /// Its certificate has expired, or is not valid yet.
    OutOfDate,
    /// Its certificate is refused for another reason.
    Certificate(&'a CertificateError),
    /// The stream broke, or the server refused us.
    Other,
}

impl<'a> HandshakeFailure<'a> {
    /// Classifies an error of [`connect_tls`].
    pub fn of(error: &'a io::Error) -> Self {
        use CertificateError::{Expired, ExpiredContext, NotValidYet, NotValidYetContext};
        match error.get_ref().and_then(|cause| cause.downcast_ref()) {
            Some(Error::InvalidMessage(InvalidMessage::InvalidContentType)) => Self::NotTls,
            Some(Error::InvalidCertificate(
                Expired | ExpiredContext { .. } | NotValidYet | NotValidYetContext { .. },
            )) => Self::OutOfDate,
            Some(Error::InvalidCertificate(cause)) => Self::Certificate(cause),
            _ => Self::Other,
        }
    }
}
