//! Reads authorities and identities from PEM.

use rustls::RootCertStore;
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;

use crate::trust::PROVIDER;

/// Errors from reading certificates and keys.
#[derive(Debug, thiserror::Error)]
pub enum PemError {
    /// The text of a certificate is damaged.
    #[error(transparent)]
    Certificate(pem::Error),
    /// The text of the key is damaged or missing.
    #[error(transparent)]
    Key(pem::Error),
    /// TLS cannot use the content, or key and certificate do not belong together.
    #[error(transparent)]
    Unusable(#[from] rustls::Error),
}

/// Reads authorities, all of which must be valid. Without any, the result trusts nobody.
pub fn read_roots(pem: &[u8]) -> Result<RootCertStore, PemError> {
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(pem) {
        roots.add(certificate.map_err(PemError::Certificate)?)?;
    }
    Ok(roots)
}

/// Reads a certificate chain and its private key.
pub fn read_identity(chain_pem: &[u8], key_pem: &[u8]) -> Result<CertifiedKey, PemError> {
    let chain: Result<_, _> = CertificateDer::pem_slice_iter(chain_pem).collect();
    let chain = chain.map_err(PemError::Certificate)?;
    let key = PrivateKeyDer::from_pem_slice(key_pem).map_err(PemError::Key)?;
    let identity = CertifiedKey::new(chain, PROVIDER.key_provider.load_private_key(key)?);
    identity.keys_match()?;
    Ok(identity)
}
