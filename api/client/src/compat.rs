//! Names that released versions exported. Skiff's own code does not use them.

use std::sync::Arc;

use rustls::client::danger::ServerCertVerifier;
pub use skiff_http::unchecked as any_certificate;

/// A verifier that accepts every server.
pub fn any_verifier() -> Arc<dyn ServerCertVerifier> {
    Arc::new(skiff_http::Trust::Unchecked)
}
