//! Encrypts a new encryption key so that only one master can read it. The key can then be sent to
//! that master through the store. The algorithms are X25519, HKDF and AES-256-GCM.
//!
//! The sender and the recipient each create a key pair for this one message. Their private keys
//! exist only in memory. The message may remain in a log or a backup, but no file of the cluster
//! can decrypt it. Not even the former encryption key or the CA's key can.
//!
//! The public keys are not authenticated, because that would add no protection. They are exchanged
//! through a record in the store, and nobody can write this record through the API. Anybody who can
//! write directly to the store already has all permissions.

use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce};
use ring::agreement::{EphemeralPrivateKey, UnparsedPublicKey, X25519, agree_ephemeral};
use ring::hkdf::{HKDF_SHA256, Salt};
use ring::rand::SystemRandom;

/// An X25519 key pair that is used for only one message.
pub(super) struct OneTimeKey {
    private: EphemeralPrivateKey,
    pub(super) public: Vec<u8>,
}

/// Encrypts `key` for the owner of the public key `recipient`.
pub(super) fn wrap_key(key: &[u8; 32], recipient: &[u8]) -> Option<Vec<u8>> {
    let sender = OneTimeKey::generate()?;
    let public = sender.public.clone();
    let mut body = key.to_vec();
    let parties = Aad::from([&public, recipient].concat());
    sender
        .derive_shared_key(recipient)?
        .seal_in_place_append_tag(constant_nonce(), parties, &mut body)
        .ok()?;
    Some([public, body].concat())
}

impl OneTimeKey {
    pub(super) fn generate() -> Option<Self> {
        let private = EphemeralPrivateKey::generate(&X25519, &SystemRandom::new()).ok()?;
        Some(Self { public: private.compute_public_key().ok()?.as_ref().to_vec(), private })
    }

    /// Decrypts a key that [`wrap_key`] has encrypted for this key pair.
    pub(super) fn unwrap_key(self, wrapped: &[u8]) -> Option<[u8; 32]> {
        let (sender, body) = wrapped.split_at_checked(self.public.len())?;
        let parties = Aad::from([sender, &self.public].concat());
        let mut body = body.to_vec();
        self.derive_shared_key(sender)?
            .open_in_place(constant_nonce(), parties, &mut body)
            .ok()?
            .try_into()
            .ok()
    }

    fn derive_shared_key(self, peer_public_key: &[u8]) -> Option<LessSafeKey> {
        let extract = |shared: &[u8]| Salt::new(HKDF_SHA256, b"skiff key rotation").extract(shared);
        let secret = agree_ephemeral(
            self.private,
            &UnparsedPublicKey::new(&X25519, peer_public_key),
            extract,
        );
        Some(LessSafeKey::new(secret.ok()?.expand(&[], &AES_256_GCM).ok()?.into()))
    }
}

/// Returns a constant nonce. This is safe, because each derived key encrypts only one message.
fn constant_nonce() -> Nonce {
    Nonce::assume_unique_for_key([0; NONCE_LEN])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_recipient_gets_the_key() {
        let [recipient, other] = [(); 2].map(|()| OneTimeKey::generate().unwrap());
        let wrapped = wrap_key(&[7; 32], &recipient.public).unwrap();
        assert_eq!(other.unwrap_key(&wrapped), None);
        assert_eq!(recipient.unwrap_key(&wrapped), Some([7; 32]));
        assert_eq!(wrap_key(&[7; 32], b"short"), None);
    }
}
