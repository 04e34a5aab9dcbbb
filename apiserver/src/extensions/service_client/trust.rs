//! Builds the TLS configuration that verifies the certificates of webhooks and aggregated API
//! servers. Also describes failed TLS handshakes.

use std::io;
use std::sync::{Arc, LazyLock};

use rustls::{CertificateError, ClientConfig};
use rustls_pki_types::CertificateDer;
use skiff_http::HandshakeFailure;

use super::ServerConfigError;
use crate::pki::tls::CurrentCertificate;

/// The certificate authorities that are trusted to verify a server's certificate.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum TrustedAuthorities {
    /// The certificates from a `caBundle`, in PEM format.
    Bundle(Vec<u8>),
    /// The certificate authorities of the master's operating system.
    System,
    /// Any certificate is accepted, because `insecureSkipTLSVerify` is set.
    Anything,
}

impl TrustedAuthorities {
    /// Parses a base64-encoded `caBundle`. If the bundle is missing or empty, the system's
    /// certificate authorities are trusted.
    pub(crate) fn from_ca_bundle(bundle: &serde_json::Value) -> Self {
        match skiff_text::json::bytes(bundle) {
            Some(pem) if !pem.is_empty() => Self::Bundle(pem),
            _ => Self::System,
        }
    }
}

/// Builds the TLS configuration for connecting to a server. `identity` is the client certificate to
/// present, if any.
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

/// The certificate authorities of the operating system. They are read when they are first needed.
static SYSTEM_AUTHORITIES: LazyLock<Vec<CertificateDer<'static>>> =
    LazyLock::new(skiff_http::system_certificates);

/// Extracts the plain name from the TLS library's notation. For example, `DnsName("a.example")`
/// becomes `a.example`.
fn strip_type_from_certificate_name(name: &str) -> &str {
    let inner = name.split_once('(').and_then(|(_, inner)| inner.strip_suffix(')'));
    inner.unwrap_or(name).trim_matches('"')
}

/// Describes a failed TLS handshake. For common causes, the text is the same as in Go's clients,
/// because people search the web for these texts.
pub(super) fn describe_handshake_failure(error: &io::Error) -> String {
    use CertificateError::{BadSignature, NotValidForNameContext, UnknownIssuer};
    let why = match HandshakeFailure::of(error) {
        HandshakeFailure::NotTls | HandshakeFailure::Other => return format!("tls: {error}"),
        HandshakeFailure::OutOfDate => "certificate has expired or is not yet valid".to_owned(),
        // A bad signature means that the issuer is a different authority with the same name as a
        // trusted authority.
        HandshakeFailure::Certificate(UnknownIssuer | BadSignature) => {
            "certificate signed by unknown authority".to_owned()
        }
        HandshakeFailure::Certificate(NotValidForNameContext { expected, presented }) => format!(
            "certificate is valid for {}, not {}",
            presented
                .iter()
                .map(|name| strip_type_from_certificate_name(name))
                .collect::<Vec<_>>()
                .join(", "),
            expected.to_str()
        ),
        HandshakeFailure::Certificate(other) => other.to_string(),
    };
    format!("tls: failed to verify certificate: x509: {why}")
}
