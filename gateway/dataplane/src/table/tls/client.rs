//! TLS settings for connections to a backend.

use std::hash::{BuildHasher, RandomState};
use std::sync::{Arc, LazyLock};

use rustls::client::{ResolvesClientCert, Resumption};
use rustls::sign::SingleCertAndKey;
use rustls::{ClientConfig, RootCertStore};
use rustls_pki_types::ServerName;

use super::nistp521::WithP521;
use super::{Certificate, dns_name_matches, parse_root_store, subject_alt_names};
use crate::table::ConfigResult;

/// The TLS settings for connections to a backend.
pub struct ClientTls {
    /// The server name that is sent as SNI and verified in the backend's certificate. If it is
    /// `None`, the endpoint's address is used.
    pub server_name: Option<ServerName<'static>>,
    /// The rustls configuration. Its list of application protocols (ALPN) is left empty.
    pub config: ClientConfig,
    /// A keyed hash of these settings. Pooled connections are shared only between settings with the
    /// same fingerprint.
    pub fingerprint: u64,
}

/// The certificate authorities that may sign a backend's certificate.
#[derive(Clone, Debug, Hash, PartialEq, Eq)]
pub enum Trust {
    /// Accepts any certificate without verifying it. This is the default in ingress-nginx.
    Any,
    /// Trusts the certificate authorities of the operating system.
    System,
    /// Trusts the CA certificates in this PEM bundle.
    Pem(Vec<u8>),
}

/// A subject alternative name (SAN) in a certificate.
#[derive(Clone, Debug, Hash, PartialEq, Eq)]
pub enum AltName {
    /// A host name.
    Dns(String),
    /// A URI, such as a SPIFFE ID.
    Uri(String),
}

static SYSTEM_ROOTS: LazyLock<Arc<RootCertStore>> = LazyLock::new(|| {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(skiff_http::system_certificates());
    Arc::new(roots)
});

impl ClientTls {
    /// Creates TLS settings for a backend. The backend's certificate must contain one of `names`.
    /// If `names` is empty, the certificate must contain `sni`.
    #[expect(clippy::disallowed_methods, reason = "it adds the curve P-521 to the usual checks")]
    pub fn new(
        sni: &str,
        trust: Trust,
        names: Vec<AltName>,
        client: Option<Certificate>,
    ) -> ConfigResult<Arc<Self>> {
        static HASHER: LazyLock<RandomState> = LazyLock::new(RandomState::new);
        let client_chain = client.as_ref().map(|certificate| &certificate.key.cert);
        let fingerprint = HASHER.hash_one((sni, &trust, &names, client_chain));
        let server_name = (!sni.is_empty()).then(|| ServerName::try_from(sni.to_owned()));
        let server_name =
            server_name.transpose().map_err(|_| format!("{sni:?} is not a host name"))?;
        let roots = match trust {
            Trust::Any => None,
            Trust::System => Some(SYSTEM_ROOTS.clone()),
            Trust::Pem(pem) => Some(parse_root_store(&pem)?),
        };
        let trust = match roots {
            // If the certificate is not verified, its handshake signature proves nothing. So the
            // signature is not checked either, and every key type is accepted.
            None => skiff_http::Trust::Unchecked,
            Some(roots) if names.is_empty() => skiff_http::Trust::Roots(roots),
            Some(roots) => skiff_http::Trust::RootsAndNames(
                roots,
                Box::new(move |leaf| is_issued_for_any(leaf, &names)),
            ),
        };
        let resolver = client.map(|certificate| -> Arc<dyn ResolvesClientCert> {
            Arc::new(SingleCertAndKey::from(certificate.key))
        });
        let no_roots = skiff_http::Trust::bundle(Vec::new());
        let mut config = skiff_http::client_config(no_roots, resolver, &[]);
        config.dangerous().set_certificate_verifier(Arc::new(WithP521(trust)));
        // Session resumption is turned off, because connections are pooled anyway, and a session
        // cache for each route would cost memory.
        config.resumption = Resumption::disabled();
        Ok(Arc::new(Self { server_name, config, fingerprint }))
    }
}

/// Returns whether one of the certificate's subject alternative names matches one of `names`.
fn is_issued_for_any(certificate: &[u8], names: &[AltName]) -> bool {
    subject_alt_names(certificate).iter().any(|presented| {
        names.iter().any(|wanted| match (presented, wanted) {
            (AltName::Dns(presented), AltName::Dns(wanted)) => dns_name_matches(presented, wanted),
            _ => presented == wanted,
        })
    })
}
