//! The authorities of webhooks and aggregated API servers, and the words for a failed handshake.

use std::io;
use std::sync::{Arc, LazyLock};

use rustls::{CertificateError, ClientConfig};
use rustls_pki_types::CertificateDer;
use skiff_http::HandshakeFailure;

use super::ServerConfigError;
use crate::pki::tls::CurrentCertificate;

/// The certificates by which a server is recognized.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum TrustedAuthorities {
    /// Those of a `caBundle`, as PEM.
    Bundle(Vec<u8>),
    /// The authorities of the master's system.
    System,
    /// Any certificate: `insecureSkipTLSVerify`.
    Anything,
}

impl TrustedAuthorities {
    /// Reads a `caBundle` in base64. Without one the system's authorities count.
    pub(crate) fn from_ca_bundle(bundle: &serde_json::Value) -> Self {
        match skiff_json::bytes(bundle) {
            Some(pem) if !pem.is_empty() => Self::Bundle(pem),
            _ => Self::System,
        }
    }
}

/// The TLS configuration for a server. `identity` is the client's certificate.
pub(super) fn tls_client_config(
    trust: &TrustedAuthorities,
    identity: Option<Arc<CurrentCertificate>>,
) -> Result<Arc<ClientConfig>, ServerConfigError> {
    let trust = match trust {
        TrustedAuthorities::Anything => skiff_http::Trust::Unchecked,
        TrustedAuthorities::Bundle(pem) => {
            let certificates = skiff_http::x509::read_certificates(pem);
            if certificates.is_empty() {
                return Err(ServerConfigError::Bundle);
            }
            skiff_http::Trust::bundle(certificates)
        }
        TrustedAuthorities::System => skiff_http::Trust::bundle(SYSTEM_AUTHORITIES.clone()),
    };
    Ok(Arc::new(skiff_http::client_config(trust, identity.map(|identity| identity as _), &[])))
}

/// The system's authorities, read when the first server needs them.
static SYSTEM_AUTHORITIES: LazyLock<Vec<CertificateDer<'static>>> =
    LazyLock::new(skiff_http::system_certificates);

/// The name in the TLS library's notation, such as `DnsName("a.example")`.
fn plain_certificate_name(name: &str) -> &str {
    let inner = name.split_once('(').and_then(|(_, inner)| inner.strip_suffix(')'));
    inner.unwrap_or(name).trim_matches('"')
}

/// The text of a failed handshake. Common reasons have the words of Go's clients, which
/// people search for.
pub(super) fn describe_handshake_failure(error: &io::Error) -> String {
    use CertificateError::{BadSignature, NotValidForNameContext, UnknownIssuer};
    let why = match HandshakeFailure::of(error) {
        HandshakeFailure::NotTls | HandshakeFailure::Other => return format!("tls: {error}"),
        HandshakeFailure::OutOfDate => "certificate has expired or is not yet valid".to_owned(),
        // A bad signature comes from an authority with the same name.
        HandshakeFailure::Certificate(UnknownIssuer | BadSignature) => {
            "certificate signed by unknown authority".to_owned()
        }
        HandshakeFailure::Certificate(NotValidForNameContext { expected, presented }) => format!(
            "certificate is valid for {}, not {}",
            presented
                .iter()
                .map(|name| plain_certificate_name(name))
                .collect::<Vec<_>>()
                .join(", "),
            expected.to_str()
        ),
        HandshakeFailure::Certificate(other) => other.to_string(),
    };
    format!("tls: failed to verify certificate: x509: {why}")
}
