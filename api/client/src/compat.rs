//! Keeps the names that released versions of this crate exported, so that other code still
//! compiles. Skiff's own code does not use these names.

use std::sync::Arc;

use rustls::client::danger::ServerCertVerifier;
pub use skiff_http::unchecked as any_certificate;

/// Returns a TLS verifier that accepts every server certificate without checking it.
pub fn any_verifier() -> Arc<dyn ServerCertVerifier> {
    Arc::new(skiff_http::Trust::Unchecked)
}
