//! Verifies the signature in a TLS handshake, which proves that the peer has the private key of its
//! certificate. This works for certificates of every X.509 version.

use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::verify_tls13_signature_with_raw_key;
use rustls::{CertificateError, DigitallySignedStruct, Error};
use x509_parser::asn1_rs::{Any, FromDer as _};

use super::parse;
use super::signature_algorithms;

pub(crate) fn verify_tls13(
    message: &[u8],
    leaf: &[u8],
    signed: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, Error> {
    let leaf = parse(leaf)?;
    verify_tls13_signature_with_raw_key(
        message,
        &leaf.public_key().raw.into(),
        signed,
        signature_algorithms(),
    )
}

/// Verifies a peer's handshake signature in TLS 1.2. A signature scheme of TLS 1.2 does not specify
/// the elliptic curve, so the type of the peer's key selects one of the scheme's algorithms.
pub(crate) fn verify_tls12(
    message: &[u8],
    leaf: &[u8],
    signed: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, Error> {
    let leaf = parse(leaf)?;
    let key = leaf.public_key();
    let key_algorithm = first_der_content(key.raw).and_then(first_der_content);
    let schemes =
        signature_algorithms().mapping.iter().filter(|(scheme, _)| *scheme == signed.scheme);
    schemes
        .flat_map(|(_, algorithms)| *algorithms)
        .find(|algorithm| key_algorithm == Some(algorithm.public_key_alg_id().as_ref()))
        .ok_or(CertificateError::BadSignature)?
        .verify_signature(&key.subject_public_key.data, message, signed.signature())
        .map_err(|_| CertificateError::BadSignature)?;
    Ok(HandshakeSignatureValid::assertion())
}

/// Returns the content of the first DER value in `der`, without its tag and length.
pub(super) fn first_der_content(der: &[u8]) -> Option<&[u8]> {
    Any::from_der(der).ok().map(|(_, value)| value.data)
}
