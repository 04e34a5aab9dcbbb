//! Generates all keys of a cluster in memory, for a restore that replaces the cluster's keys. The
//! keys of the front proxy and of the mesh need no file, because they are derived from the CA's key.

use std::collections::BTreeMap;

use base64::{Engine, engine::general_purpose::STANDARD as BASE64};
use rcgen::KeyPair;

use super::{CertificateAuthority, PkiError, encryption_key};

/// A complete set of keys that no cluster has used yet.
pub struct NewKeys {
    /// The content of each file for the `pki` directory, by file name.
    pub files: BTreeMap<String, Vec<u8>>,
    /// The key that encrypts Secrets. It is also among the files.
    pub encryption_key: [u8; 32],
}

impl NewKeys {
    /// Generates the CA, the key that signs ServiceAccount tokens, and the encryption key.
    pub fn generate() -> Result<Self, PkiError> {
        let ca = CertificateAuthority::generate(skiff_util::clock::now())?;
        let token_key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let key: [u8; 32] = rand::random();
        let texts = [
            ("ca.crt", ca.certificate_pem),
            ("ca.key", ca.key_pem),
            ("sa.key", token_key.serialize_pem()),
            (encryption_key::FILE, format!("{}\n", BASE64.encode(key))),
        ];
        let files = texts.map(|(name, text)| (name.to_owned(), text.into_bytes()));
        Ok(Self { files: files.into(), encryption_key: key })
    }
}
