//! Encryption at rest: values marked `encrypted` are ciphertext wherever they
//! touch a disk.
//!
//! AES-256-GCM under the store's current key, with a random
//! nonce per value and the entry's key as associated data, so that a ciphertext
//! moved under another key does not decrypt. Memory and readers see plaintext;
//! the log, the state tree and snapshots see only ciphertext.
//!
//! A random 96-bit nonce stays safe for 2³² encryptions under one key, far more
//! than a cluster writes secrets in its life.
//!
//! A ciphertext does not name its key. Decryption tries the current key and then
//! the others, and the tag tells which one fits. So a rotation changes no format.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::RwLock;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hmac;
use ring::rand::{SecureRandom, SystemRandom};

/// Bytes that encryption adds to a value: nonce and tag.
pub(crate) const ENCRYPTION_OVERHEAD_BYTES: usize = NONCE_LEN + 16;

/// Sixteen hexadecimal digits that identify an encryption key without revealing it.
pub fn key_id(key: &[u8; 32]) -> String {
    fingerprint_to_key_id(fingerprint(key))
}

/// Encrypts and decrypts values.
pub(crate) struct Cipher {
    /// Never empty. The first key is the current one.
    keys: RwLock<Vec<Arc<CipherKey>>>,
    random: SystemRandom,
}

struct CipherKey {
    key: LessSafeKey,
    fingerprint: [u8; 8],
}

/// A value cannot be decrypted: wrong key or damaged bytes.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
#[error("a value cannot be decrypted (wrong key or damaged bytes)")]
pub(crate) struct EncryptionError;

// The released `Backup` is unwind safe, which `parking_lot` does not pass on.
impl std::panic::RefUnwindSafe for Cipher {}

impl Cipher {
    /// A cipher under `key`.
    pub(crate) fn new(key: &[u8; 32]) -> Result<Self, EncryptionError> {
        Self::with_decryption_keys(key, &[])
    }

    /// A cipher under `key` that also decrypts with `others`.
    pub(crate) fn with_decryption_keys(
        key: &[u8; 32],
        others: &[[u8; 32]],
    ) -> Result<Self, EncryptionError> {
        let cipher = Self { keys: RwLock::default(), random: SystemRandom::new() };
        cipher.add_key(key, false)?;
        for other_key in others {
            cipher.add_key(other_key, false)?;
        }
        Ok(cipher)
    }

    /// Decrypts with `key`, too. With `is_current` it also encrypts from now on.
    pub(crate) fn add_key(&self, key: &[u8; 32], is_current: bool) -> Result<(), EncryptionError> {
        let unbound = UnboundKey::new(&AES_256_GCM, key).map_err(|_| EncryptionError)?;
        let new_key = CipherKey { key: LessSafeKey::new(unbound), fingerprint: fingerprint(key) };
        let mut keys = self.keys.write();
        let index = match keys.iter().position(|key| key.fingerprint == new_key.fingerprint) {
            Some(index) => index,
            None => {
                keys.push(Arc::new(new_key));
                keys.len() - 1
            }
        };
        if is_current {
            // Move the key to the front of the list.
            keys[..=index].rotate_right(1);
        }
        Ok(())
    }

    /// A cipher with the current key alone, which no rotation changes.
    pub(crate) fn with_current_key_only(&self) -> Self {
        Self { keys: RwLock::new(self.keys.read()[..1].to_vec()), random: SystemRandom::new() }
    }

    /// Whether one of the keys has this [`key_id`].
    pub(crate) fn has_key_id(&self, id: &str) -> bool {
        self.keys.read().iter().any(|key| fingerprint_to_key_id(key.fingerprint) == id)
    }

    /// The [`key_id`] of the current key.
    pub(crate) fn current_key_id(&self) -> String {
        fingerprint_to_key_id(self.current_fingerprint())
    }

    /// Eight bytes that identify the current key. Kept in the
    /// data directory, so that a wrong key is refused at open, not at the
    /// first secret.
    pub(crate) fn current_fingerprint(&self) -> [u8; 8] {
        self.keys.read()[0].fingerprint
    }

    /// Encrypts `plain` as a value of `key`: nonce, ciphertext, tag.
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

/// A fingerprint as a [`key_id`].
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
