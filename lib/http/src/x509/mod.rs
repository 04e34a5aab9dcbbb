//! Reads and checks X.509 certificates by the same rules as Go. Users create their certificates for
//! Kubernetes, which is written in Go.
//!
//! rustls follows the stricter rules of browsers. It rejects version 1 certificates, which
//! `openssl x509 -req` creates. It also rejects peers whose certificate is marked as a certificate
//! authority, which `openssl req -x509` creates. The module `chain` checks such certificates a
//! second time.
//!
//! P-521, ECDSA with SHA-512, and RSA keys below 2048 bits are not supported, because the `ring`
//! library lacks them.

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
use rustls::crypto::CryptoProvider;
use rustls::{CertificateError, Error};
pub use subject::Subject;
use x509_parser::certificate::X509Certificate;

use crate::crypto::crypto_provider;

pub(crate) static PROVIDER: LazyLock<Arc<CryptoProvider>> =
    LazyLock::new(|| Arc::new(crypto_provider()));

pub(crate) fn signature_algorithms() -> &'static rustls::crypto::WebPkiSupportedAlgorithms {
    &PROVIDER.signature_verification_algorithms
}

/// Parses a DER certificate of any X.509 version. Fails if other data follows the certificate.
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
