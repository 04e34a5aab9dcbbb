//! Certificates, and the TLS settings of listeners and backends.

mod authorities;
mod client;
mod issuers;
mod mesh;
mod nistp521;
mod server;

mod issued;

use std::sync::{Arc, LazyLock};

pub use authorities::Authorities;
pub use client::{AltName, ClientTls, Trust};
pub(super) use issuers::ClientAuthoritiesByHost;
pub(crate) use mesh::{MESH_HTTP, MESH_TCP};
pub use mesh::{MeshIdentity, spiffe_id};
use rustls::RootCertStore;
use rustls::crypto::CryptoProvider;
use rustls::sign::CertifiedKey;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
pub use server::{ClientValidation, ServerTls};
use skiff_http::x509::{read_certificates, read_key};
use x509_parser::extensions::GeneralName;

use crate::table::ConfigResult;

pub use self::issued::Issued;

static CRYPTO_PROVIDER: LazyLock<Arc<CryptoProvider>> =
    LazyLock::new(|| Arc::new(nistp521::provider_with_p521()));

/// A certificate chain with its private key.
#[derive(Clone, Debug)]
pub struct Certificate {
    key: Arc<CertifiedKey>,
    names: Arc<[AltName]>,
    issued: Option<Arc<Issued>>,
    /// The time at which the certificate expires, in Unix seconds.
    pub not_after: i64,
}

impl Certificate {
    /// Parses a certificate chain and a private key in PEM format, and checks that the key belongs
    /// to the certificate.
    pub fn from_pem(chain: &[u8], key: &[u8]) -> ConfigResult<Self> {
        let chain = parse_pem_certificates(chain)?;
        let (_, leaf) = x509_parser::parse_x509_certificate(&chain[0])
            .map_err(|err| format!("invalid certificate: {err}"))?;
        let not_after = leaf.validity().not_after.timestamp();
        let mut names = subject_alt_names(&chain[0]);
        if names.is_empty() {
            let common_names =
                leaf.subject().iter_common_name().filter_map(|name| name.as_str().ok());
            names.extend(common_names.map(|name| AltName::Dns(name.to_ascii_lowercase())));
        }
        let key = read_key(key)
            .or_else(|| PrivateKeyDer::from_pem_slice(key).ok())
            .ok_or("the private key is not in PEM format")?;
        let key = CRYPTO_PROVIDER
            .key_provider
            .load_private_key(key.clone_key())
            .or_else(|err| nistp521::parse_signing_key(key.secret_der()).ok_or(err))
            .map_err(|err| format!("unusable private key: {err}"))?;
        // Compare the public keys here instead of in rustls, because rustls cannot parse the X.509
        // version 1 certificates that `openssl x509 -req` creates.
        if key.public_key().is_some_and(|public| public.as_ref() != leaf.public_key().raw) {
            return Err("the private key does not match the certificate".into());
        }
        Ok(Self {
            key: Arc::new(CertifiedKey::new(chain, key)),
            names: names.into(),
            issued: None,
            not_after,
        })
    }

    /// Generates a self-signed certificate, which is served for hosts that have no certificate.
    pub fn self_signed() -> ConfigResult<Self> {
        let describe = |error: rcgen::Error| format!("cannot generate a certificate: {error}");
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).map_err(describe)?;
        let certificate = rcgen::CertificateParams::new(["skiff-gateway.invalid".to_owned()])
            .and_then(|params| params.self_signed(&key))
            .map_err(describe)?;
        Self::from_pem(certificate.pem().as_bytes(), key.serialize_pem().as_bytes())
    }

    /// Returns whether one of the certificate's DNS names, which may be a wildcard, matches `host`.
    pub fn covers(&self, host: &str) -> bool {
        self.names
            .iter()
            .any(|name| matches!(name, AltName::Dns(name) if dns_name_matches(name, host)))
    }
}

/// Returns whether the first certificate in a PEM text can be used as a certificate authority.
pub fn has_authority(pem: &[u8]) -> bool {
    parse_pem_certificates(pem)
        .is_ok_and(|mut all| RootCertStore::empty().add(all.swap_remove(0)).is_ok())
}

/// Returns whether a DNS name in a certificate matches `host`. A wildcard in the name matches
/// exactly one label.
fn dns_name_matches(name: &str, host: &str) -> bool {
    name == host
        || host.split_once('.').is_some_and(|(_, domain)| name.strip_prefix("*.") == Some(domain))
}

/// Parses the certificates in a PEM text, and fails if there are none. If rustls' parser rejects
/// the text, the text is parsed again by Go's rules. A Secret may rely on either set of rules.
fn parse_pem_certificates(pem: &[u8]) -> ConfigResult<Vec<CertificateDer<'static>>> {
    let parsed: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();
    let certificates = parsed.unwrap_or_else(|_| read_certificates(pem));
    if certificates.is_empty() {
        return Err("no certificate in PEM format".into());
    }
    Ok(certificates)
}

fn parse_root_store(pem: &[u8]) -> ConfigResult<Arc<RootCertStore>> {
    let mut roots = RootCertStore::empty();
    for certificate in parse_pem_certificates(pem)? {
        roots.add(certificate).map_err(|err| format!("invalid CA certificate: {err}"))?;
    }
    Ok(Arc::new(roots))
}

fn subject_alt_names(der: &[u8]) -> Vec<AltName> {
    let Ok((_, certificate)) = x509_parser::parse_x509_certificate(der) else { return Vec::new() };
    let Ok(Some(extension)) = certificate.subject_alternative_name() else { return Vec::new() };
    let convert = |name: &GeneralName<'_>| match *name {
        GeneralName::DNSName(name) => Some(AltName::Dns(name.to_ascii_lowercase())),
        GeneralName::URI(uri) => Some(AltName::Uri(uri.to_owned())),
        _ => None,
    };
    extension.value.general_names.iter().filter_map(convert).collect()
}
