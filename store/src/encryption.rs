//! Encryption at rest: values that are marked `encrypted` are written to disk only as ciphertext.
//!
//! Values are encrypted with AES-256-GCM and the store's current encryption key. Each value gets a
//! random nonce. The entry's key (its name in the store) is the associated data, so a ciphertext
//! that is moved to another entry cannot be decrypted. In memory, and for readers, values are
//! plaintext. The log, the state tree and snapshots contain only ciphertext.
//!
//! A random 96-bit nonce is safe for 2³² encryptions with one encryption key. A cluster writes far
//! fewer Secrets than that in its lifetime.
//!
//! A ciphertext does not record which encryption key was used. Decryption tries the current key
//! first and then the other keys, and the authentication tag shows which key is right. Rotating the
//! key therefore needs no change of the data format.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::RwLock;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hmac;
use ring::rand::{SecureRandom, SystemRandom};

/// The number of bytes that encryption adds to a value, for the nonce and the authentication tag.
pub(crate) const ENCRYPTION_OVERHEAD_BYTES: usize = NONCE_LEN + 16;

/// Returns sixteen hexadecimal digits that identify an encryption key without revealing the key.
pub fn key_id(key: &[u8; 32]) -> String {
    fingerprint_to_key_id(fingerprint(key))
}

/// Encrypts and decrypts values.
pub(crate) struct Cipher {
    /// All keys that can decrypt. The list is never empty, and its first key is the current key,
    /// which encrypts.
    keys: RwLock<Vec<Arc<CipherKey>>>,
    random: SystemRandom,
}

struct CipherKey {
    key: LessSafeKey,
    fingerprint: [u8; 8],
}

/// The error for a value that cannot be decrypted, because the key is wrong or the bytes are
/// damaged.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
#[error("a value cannot be decrypted, because the encryption key is wrong or the data is damaged")]
pub(crate) struct EncryptionError;

impl Cipher {
    /// Creates a cipher that encrypts and decrypts with `key`.
    pub(crate) fn new(key: &[u8; 32]) -> Result<Self, EncryptionError> {
        Self::with_extra_decryption_keys(key, &[])
    }

    /// Creates a cipher that encrypts with `key`, and decrypts with `key` or any key in `others`.
    pub(crate) fn with_extra_decryption_keys(
        key: &[u8; 32],
        others: &[[u8; 32]],
    ) -> Result<Self, EncryptionError> {
        let cipher = Self { keys: RwLock::default(), random: SystemRandom::new() };
        cipher.add_key(key)?;
        for other_key in others {
            cipher.add_key(other_key)?;
        }
        Ok(cipher)
    }

    /// Adds `key` to the keys that can decrypt.
    pub(crate) fn add_key(&self, key: &[u8; 32]) -> Result<(), EncryptionError> {
        let unbound = UnboundKey::new(&AES_256_GCM, key).map_err(|_| EncryptionError)?;
        let new_key = CipherKey { key: LessSafeKey::new(unbound), fingerprint: fingerprint(key) };
        let mut keys = self.keys.write();
        if !keys.iter().any(|known| known.fingerprint == new_key.fingerprint) {
            keys.push(Arc::new(new_key));
        }
        Ok(())
    }

    /// Adds `key` to the keys that can decrypt, and encrypts all new values with it.
    pub(crate) fn use_key(&self, key: &[u8; 32]) -> Result<(), EncryptionError> {
        self.add_key(key)?;
        // The first key encrypts new values, so move this key to the front.
        let current = fingerprint(key);
        self.keys.write().sort_by_key(|known| known.fingerprint != current);
        Ok(())
    }

    /// Returns a separate cipher that has only the current key. Later key rotations do not affect
    /// the returned cipher.
    pub(crate) fn with_current_key_only(&self) -> Self {
        Self { keys: RwLock::new(self.keys.read()[..1].to_vec()), random: SystemRandom::new() }
    }

    /// Returns whether the cipher has a key whose [`key_id`] is `id`.
    pub(crate) fn has_key_id(&self, id: &str) -> bool {
        self.keys.read().iter().any(|key| fingerprint_to_key_id(key.fingerprint) == id)
    }

    /// Returns the [`key_id`] of the key that currently encrypts.
    pub(crate) fn current_key_id(&self) -> String {
        fingerprint_to_key_id(self.current_fingerprint())
    }

    /// Returns eight bytes that identify the current key. They are saved in the data directory. A
    /// wrong key is then detected when the store is opened, and not only when the first Secret is
    /// read.
    pub(crate) fn current_fingerprint(&self) -> [u8; 8] {
        self.keys.read()[0].fingerprint
    }

    /// Encrypts `plain`, which is the value of the entry named `key`. The result consists of the
    /// nonce, the ciphertext and the authentication tag.
    pub(crate) fn encrypt(&self, key: &str, plain: &[u8]) -> Result<Vec<u8>, EncryptionError> {
        let mut nonce = [0; NONCE_LEN];
        self.random.fill(&mut nonce).map_err(|_| EncryptionError)?;
        let mut encrypted = Vec::with_capacity(NONCE_LEN + plain.len() + AES_256_GCM.tag_len());
        encrypted.extend_from_slice(&nonce);
        encrypted.extend_from_slice(plain);
        let tag = self.keys.read()[0]
            .key
            .seal_in_place_separate_tag(
                Nonce::assume_unique_for_key(nonce),
                Aad::from(key.as_bytes()),
                &mut encrypted[NONCE_LEN..],
            )
            .map_err(|_| EncryptionError)?;
        encrypted.extend_from_slice(tag.as_ref());
        Ok(encrypted)
    }

    /// Decrypts what [`Cipher::encrypt`] returned for the same `key`.
    pub(crate) fn decrypt(&self, key: &str, encrypted: &[u8]) -> Result<Bytes, EncryptionError> {
        let (nonce, body) = encrypted.split_at_checked(NONCE_LEN).ok_or(EncryptionError)?;
        let try_decrypt = |candidate: &Arc<CipherKey>| {
            let nonce = Nonce::try_assume_unique_for_key(nonce).ok()?;
            let mut buffer = body.to_vec();
            let plain = candidate.key.open_in_place(nonce, Aad::from(key.as_bytes()), &mut buffer);
            Some(Bytes::copy_from_slice(plain.ok()?))
        };
        self.keys.read().iter().find_map(try_decrypt).ok_or(EncryptionError)
    }
}

fn fingerprint(key: &[u8; 32]) -> [u8; 8] {
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), b"skiff store key fingerprint");
    std::array::from_fn(|index| tag.as_ref()[index])
}

/// Formats a key's fingerprint as hexadecimal digits, which gives its [`key_id`].
pub(crate) fn fingerprint_to_key_id(fingerprint: [u8; 8]) -> String {
    format!("{:016x}", u64::from_be_bytes(fingerprint))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decrypts_only_under_the_same_key_and_name() {
        let cipher = Cipher::new(&[7; 32]).unwrap();
        let other = Cipher::new(&[8; 32]).unwrap();
        let encrypted = cipher.encrypt("a", b"password").unwrap();
        let mut flipped = encrypted.clone();
        flipped[NONCE_LEN] ^= 1;
        assert_eq!(cipher.decrypt("a", &encrypted), Ok(Bytes::from_static(b"password")));
        let cases = [
            ("under another key name", cipher.decrypt("b", &encrypted)),
            ("with another encryption key", other.decrypt("a", &encrypted)),
            ("with a flipped bit", cipher.decrypt("a", &flipped)),
            ("cut short", cipher.decrypt("a", &encrypted[..5])),
        ];
        for (name, observed) in cases {
            assert_eq!(observed, Err(EncryptionError), "{name}");
        }
        assert_ne!(cipher.current_fingerprint(), other.current_fingerprint());
    }

    #[test]
    fn equal_values_have_different_ciphertexts() {
        let cipher = Cipher::new(&[7; 32]).unwrap();
        assert_ne!(cipher.encrypt("a", b"x").unwrap(), cipher.encrypt("a", b"x").unwrap());
    }
}
