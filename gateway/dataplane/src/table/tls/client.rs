//! TLS settings for connections to a backend.

use std::hash::{BuildHasher, RandomState};
use std::sync::{Arc, LazyLock};

use rustls::client::Resumption;
use rustls::sign::SingleCertAndKey;
use rustls::{ClientConfig, RootCertStore};
use rustls_pki_types::ServerName;

use super::{Certificate, alt_names, covers, roots};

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
    roots.add_parsable_certificates(skiff_http::system_certificates());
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
        let trust = match roots {
            None => skiff_http::Trust::AnyCertificate,
            Some(roots) if names.is_empty() => skiff_http::Trust::Roots(roots),
            Some(roots) => {
                skiff_http::Trust::RootsAndNames(roots, Box::new(move |leaf| has_any(leaf, &names)))
            }
        };
        let identity = client.map(|client| Arc::new(SingleCertAndKey::from(client.key)) as _);
        let mut config = skiff_http::client_config(trust, identity, &[]);
        // Connections are pooled, and a session cache for each route costs memory.
        config.resumption = Resumption::disabled();
        Ok(Arc::new(Self { server_name, config, fingerprint }))
    }
}

/// Tests whether a certificate is issued for one of the names.
fn has_any(certificate: &[u8], names: &[AltName]) -> bool {
    alt_names(certificate).iter().any(|presented| {
        names.iter().any(|wanted| match (presented, wanted) {
            (AltName::Dns(presented), AltName::Dns(wanted)) => covers(presented, wanted),
            _ => presented == wanted,
        })
    })
}
