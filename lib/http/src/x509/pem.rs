//! Reads authorities and identities from PEM. Like Go, it skips text and damaged blocks.

use rustls::pki_types::pem;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use rustls::{Error, InconsistentKeys, RootCertStore};

use super::{PROVIDER, parse};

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

/// One intact block of a PEM text.
#[derive(Debug)]
pub struct PemBlock {
    /// The words after `BEGIN`.
    pub label: String,
    /// Whether lines such as `Proc-Type: …` precede the content.
    pub has_headers: bool,
    /// The decoded content.
    pub der: Vec<u8>,
}

/// Reads all intact blocks.
pub fn read_blocks(pem: &[u8]) -> Vec<PemBlock> {
    let text = String::from_utf8_lossy(pem);
    let mut blocks = Vec::new();
    let mut label = None;
    let mut body = Vec::<&str>::new();
    for line in text.lines().map(|line| line.trim_end_matches([' ', '\t'])) {
        if let Some(begin) = line.strip_prefix("-----BEGIN ") {
            label = begin.strip_suffix("-----");
            body.clear();
        } else if let Some(end) = line.strip_prefix("-----END ") {
            let Some(label) = label.take().filter(|label| end.strip_suffix("-----") == Some(label))
            else {
                continue;
            };
            let header_count = body.iter().take_while(|line| line.contains(':')).count();
            let encoded = body[header_count..].concat().replace([' ', '\t'], "");
            if let Some(der) = skiff_json::base64(&encoded) {
                blocks.push(PemBlock {
                    label: label.to_owned(),
                    has_headers: header_count > 0,
                    der,
                });
            }
        } else if label.is_some() && !line.is_empty() {
            body.push(line);
        }
    }
    blocks
}

/// Reads all intact blocks of certificates.
pub fn read_certificates(pem: &[u8]) -> Vec<CertificateDer<'static>> {
    let blocks = read_blocks(pem).into_iter();
    let certificates = blocks.filter(|block| block.label == "CERTIFICATE" && !block.has_headers);
    certificates.map(|block| block.der.into()).collect()
}

/// Reads authorities. Invalid ones are an error only if no valid one is left. Without any,
/// the result trusts nobody.
pub fn read_roots(pem: &[u8]) -> Result<RootCertStore, PemError> {
    let mut roots = RootCertStore::empty();
    let mut last_result = Ok(());
    for certificate in read_certificates(pem) {
        last_result = roots.add(certificate);
    }
    if roots.is_empty() && String::from_utf8_lossy(pem).contains("-----BEGIN CERTIFICATE-----") {
        last_result?;
        return Err(PemError::Certificate(pem::Error::NoItemsFound));
    }
    Ok(roots)
}

/// Reads the first private key. Its content tells its format, whatever its label says.
pub fn read_key(pem: &[u8]) -> Option<PrivateKeyDer<'static>> {
    let block = read_blocks(pem).into_iter().find(|block| block.label.ends_with("PRIVATE KEY"))?;
    block.der.try_into().ok()
}

/// Reads a certificate chain and its private key.
pub fn read_identity(chain_pem: &[u8], key_pem: &[u8]) -> Result<CertifiedKey, PemError> {
    let chain = read_certificates(chain_pem);
    let leaf = chain.first().ok_or(PemError::Certificate(pem::Error::NoItemsFound))?;
    let key = read_key(key_pem).ok_or(PemError::Key(pem::Error::NoItemsFound))?;
    let key = PROVIDER.key_provider.load_private_key(key)?;
    if key.public_key().as_deref() != Some(parse(leaf)?.public_key().raw) {
        return Err(Error::from(InconsistentKeys::KeyMismatch).into());
    }
    Ok(CertifiedKey::new(chain, key))
}
