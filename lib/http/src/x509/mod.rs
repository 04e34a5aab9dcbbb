//! X.509 as Go reads it: people make their certificates for Kubernetes' programs.
//!
//! rustls follows the rules of browsers. It refuses version 1 certificates, which
//! `openssl x509 -req` makes, and peers that are marked as authorities, which
//! `openssl req -x509` makes. `chain` gives such certificates a second check.
//!
//! Left out, because ring lacks them: P-521, ECDSA with SHA-512, RSA below 2048 bits.

pub(crate) mod chain;
pub(crate) mod handshake;
pub(crate) mod pem;
mod request;
mod subject;

#[cfg(test)]
mod tests;

use std::sync::{Arc, LazyLock};

pub use pem::{PemBlock, read_blocks, read_certificates, read_key};
pub use request::{AltName, RequestError, SigningRequest};
use rustls::crypto::{CryptoProvider, ring};
use rustls::{CertificateError, Error};
pub use subject::Subject;
use x509_parser::certificate::X509Certificate;

pub(crate) static PROVIDER: LazyLock<Arc<CryptoProvider>> =
    LazyLock::new(|| Arc::new(ring::default_provider()));

pub(crate) fn signature_algorithms() -> &'static rustls::crypto::WebPkiSupportedAlgorithms {
    &PROVIDER.signature_verification_algorithms
}

/// Parses exactly one certificate of any version.
pub fn parse(der: &[u8]) -> Result<X509Certificate<'_>, Error> {
    match x509_parser::parse_x509_certificate(der) {
        Ok(([], certificate))
            if certificate.version().0 <= 2
                && certificate.signature == certificate.signature_algorithm
                && certificate.extensions_map().is_ok() =>
        {
            Ok(certificate)
        }
        _ => Err(CertificateError::BadEncoding.into()),
    }
}
