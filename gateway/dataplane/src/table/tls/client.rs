//! TLS settings for connections to a backend.

use std::hash::{BuildHasher, RandomState};
use std::sync::{Arc, LazyLock};

use rustls::client::danger::{ServerCertVerified, ServerCertVerifier};
use rustls::client::{Resumption, verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::server::ParsedCertificate;
use rustls::sign::SingleCertAndKey;
use rustls::{CertificateError, ClientConfig, RootCertStore};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};

use super::{Certificate, PROVIDER, alt_names, covers, roots, verify_signatures};

/// TLS to a backend.
pub struct ClientTls {
    /// The name to send and verify; without one, the endpoint's address.
    pub server_name: Option<ServerName<'static>>,
    /// The settings, without application protocols.
    pub config: ClientConfig,
    /// A keyed hash of the settings. Only equal settings share connections.
    pub fingerprint: u64,
}

/// The authorities that may sign a backend's certificate.
#[derive(Clone, Debug, Hash, PartialEq, Eq)]
pub enum Trust {
    /// No verification, the default of ingress-nginx.
    Any,
    /// The machine's authorities.
    System,
    /// A bundle in PEM format.
    Pem(Vec<u8>),
}

/// A subject alternative name.
#[derive(Clone, Debug, Hash, PartialEq, Eq)]
pub enum AltName {
    /// A host name.
    Dns(String),
    /// A URI, such as a SPIFFE ID.
    Uri(String),
}

static SYSTEM_ROOTS: LazyLock<Arc<RootCertStore>> = LazyLock::new(|| {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    Arc::new(roots)
});

impl ClientTls {
    /// The backend's certificate must have one of `names`, or `sni` if there are none.
    pub fn new(
        sni: &str,
        trust: Trust,
        names: Vec<AltName>,
        client: Option<Certificate>,
    ) -> Result<Arc<Self>, String> {
        static HASHER: LazyLock<RandomState> = LazyLock::new(RandomState::new);
        let fingerprint =
            HASHER.hash_one((sni, &trust, &names, client.as_ref().map(|client| &client.key.cert)));
        let server_name = (!sni.is_empty()).then(|| ServerName::try_from(sni.to_owned()));
        let server_name =
            server_name.transpose().map_err(|_| format!("{sni:?} is not a host name"))?;
        let roots = match trust {
            Trust::Any => None,
            Trust::System => Some(SYSTEM_ROOTS.clone()),
            Trust::Pem(pem) => Some(roots(&pem)?),
        };
        let builder = ClientConfig::builder_with_provider(PROVIDER.clone())
            .with_safe_default_protocol_versions()
            .map_err(|err| err.to_string())?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(Verifier { roots, names }));
        let mut config = match client {
            Some(client) => {
                builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(client.key)))
            }
            None => builder.with_no_client_auth(),
        };
        // Connections are pooled, and a session cache for each route costs memory.
        config.resumption = Resumption::disabled();
        Ok(Arc::new(Self { server_name, config, fingerprint }))
    }
}

#[derive(Debug)]
struct Verifier {
    roots: Option<Arc<RootCertStore>>,
    names: Vec<AltName>,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let Some(roots) = &self.roots else { return Ok(ServerCertVerified::assertion()) };
        let (parsed, algorithms) =
            (ParsedCertificate::try_from(leaf)?, PROVIDER.signature_verification_algorithms.all);
        verify_server_cert_signed_by_trust_anchor(&parsed, roots, intermediates, now, algorithms)?;
        let wanted = |presented: &AltName| {
            self.names.iter().any(|wanted| match (presented, wanted) {
                (AltName::Dns(presented), AltName::Dns(wanted)) => covers(presented, wanted),
                _ => presented == wanted,
            })
        };
        if self.names.is_empty() {
            verify_server_name(&parsed, server_name)?;
        } else if !alt_names(leaf).iter().any(wanted) {
            return Err(CertificateError::NotValidForName.into());
        }
        Ok(ServerCertVerified::assertion())
    }

    verify_signatures!();
}
