//! Chooses the cryptography library for all of Skiff's TLS connections.

use rustls::crypto::CryptoProvider;

/// Returns the TLS algorithms of the library `ring`.
///
/// `rustls` recommends the library `aws-lc-rs` instead, because `ring` has no post-quantum key
/// exchange. But Skiff also uses `ring` for certificates and tokens, and a second library would make
/// the program larger and its build slower.
#[expect(deprecated, reason = "Skiff does not offer a post-quantum key exchange")]
pub fn crypto_provider() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}
