//! Configures a TLS client and performs its handshake.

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

/// Builds the configuration of a TLS client.
/// - `trust` decides which server certificates the client accepts.
/// - `identity` provides the client's own certificate, for servers that request one.
/// - `protocols` are the application protocols, such as `h2`, that the client offers in the
///   handshake (ALPN).
#[expect(clippy::disallowed_methods, reason = "`Trust` checks the certificates")]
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

/// Returns a shared TLS client configuration that does not verify the server at all
/// ([`Trust::Unchecked`]). Never send Skiff's own credentials over such a connection.
pub fn unchecked() -> Arc<ClientConfig> {
    static CONFIG: LazyLock<Arc<ClientConfig>> =
        LazyLock::new(|| Arc::new(client_config(Trust::Unchecked, None, &[])));
    CONFIG.clone()
}

/// Parses a host name or an IP address into a TLS server name. An address may be in square
/// brackets, as in a URL.
pub fn server_name(host: &str) -> Result<ServerName<'static>, InvalidDnsNameError> {
    host.trim_matches(['[', ']']).to_owned().try_into()
}

/// Performs the TLS handshake with the server `name` over `stream`. Use [`HandshakeFailure::of`] to
/// classify an error.
pub async fn connect_tls<S: Stream>(
    config: Arc<ClientConfig>,
    name: ServerName<'static>,
    stream: S,
) -> io::Result<TlsStream<S>> {
    TlsConnector::from(config).connect(name, stream).await
}

/// The cause of a failed TLS handshake.
#[derive(Debug, PartialEq)]
pub enum HandshakeFailure<'a> {
    /// The server responds in another protocol than TLS, such as plain HTTP.
    NotTls,
    /// The server's certificate has expired, or is not valid yet.
    OutOfDate,
    /// The server's certificate was rejected for a reason other than its validity period.
    Certificate(&'a CertificateError),
    /// Any other failure. For example, the connection broke, or the server rejected the client.
    Other,
}

impl<'a> HandshakeFailure<'a> {
    /// Finds the cause of an error that [`connect_tls`] has returned.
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
