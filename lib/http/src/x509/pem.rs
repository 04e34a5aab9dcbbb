//! Reads certificates and private keys from PEM text. Like Go, it skips damaged blocks and any text
//! between the blocks.

use rustls::pki_types::pem;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use rustls::{Error, InconsistentKeys, RootCertStore};

use super::{PROVIDER, parse};

/// An error that occurs when certificates or private keys are read from PEM.
#[derive(Debug, thiserror::Error)]
pub enum PemError {
    /// The PEM text of a certificate is damaged or missing.
    #[error(transparent)]
    Certificate(pem::Error),
    /// The PEM text of the private key is damaged or missing.
    #[error(transparent)]
    Key(pem::Error),
    /// The TLS library cannot use the certificate or key, or the key does not belong to the
    /// certificate.
    #[error(transparent)]
    Unusable(#[from] rustls::Error),
}

/// One undamaged block of a PEM text, from its `BEGIN` line to its `END` line.
#[derive(Debug)]
pub struct PemBlock {
    /// The type of the block, which follows the word `BEGIN`. An example is `CERTIFICATE`.
    pub label: String,
    /// Whether this PEM block has header lines, such as `Proc-Type: …`, between its `BEGIN` line
    /// and its Base64 content.
    pub has_headers: bool,
    /// The block's content after Base64 decoding.
    pub der: Vec<u8>,
}

/// Reads all undamaged blocks of a PEM text.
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
            if let Some(der) = skiff_text::json::base64(&encoded) {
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

/// Reads all undamaged `CERTIFICATE` blocks of a PEM text.
pub fn read_certificates(pem: &[u8]) -> Vec<CertificateDer<'static>> {
    let blocks = read_blocks(pem).into_iter();
    let certificates = blocks.filter(|block| block.label == "CERTIFICATE" && !block.has_headers);
    certificates.map(|block| block.der.into()).collect()
}

/// Reads trusted certificate authorities from a PEM text. Invalid certificates cause an error only
/// if there is no valid certificate. If the text contains no certificates at all, the result is an
/// empty store that trusts nobody.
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

/// Reads the first private key of a PEM text. The key's format is detected from its content, not
/// from the block's label.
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
