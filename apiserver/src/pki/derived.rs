//! Derives additional certificate authorities (CAs) from the key of the cluster's CA. The
//! derivation is deterministic, so every master computes the same CAs.

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, IsCa, KeyPair, KeyUsagePurpose,
    PKCS_ED25519, SerialNumber,
};
use ring::hmac;
use rustls_pki_types::PrivatePkcs8KeyDer;

use super::{CertificateAuthority, PkiError};

/// The fixed prefix of every Ed25519 private key in PKCS #8 format (RFC 8410). The key's 32 secret
/// bytes follow this prefix.
const ED25519_PKCS8_PREFIX: [u8; 16] = [
    0x30, 0x2e, 0x02, 0x01, 0x00, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x04, 0x22, 0x04, 0x20,
];

/// Derives the CA called `name` from the cluster's CA. `params` sets the validity period. The
/// derived key reveals nothing about the keys of the other CAs.
pub(super) fn derive_certificate_authority(
    cluster: &CertificateAuthority,
    name: &str,
    mut params: CertificateParams,
) -> Result<CertificateAuthority, PkiError> {
    let derive_bytes = |part: &str| {
        let key = hmac::Key::new(hmac::HMAC_SHA256, cluster.key_der());
        hmac::sign(&key, format!("skiff {name} {part}").as_bytes())
    };
    let der = [&ED25519_PKCS8_PREFIX, derive_bytes("key").as_ref()].concat();
    let der = PrivatePkcs8KeyDer::from(der);
    let key = KeyPair::from_pkcs8_der_and_sign_algo(&der, &PKCS_ED25519)?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, format!("{name}-ca"));
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature, KeyUsagePurpose::KeyCertSign];
    // An X.509 serial number must be positive, and must have at most 20 bytes.
    let mut serial = derive_bytes("serial").as_ref()[..16].to_vec();
    serial[0] = serial[0] & 0x7f | 0x40;
    params.serial_number = Some(SerialNumber::from(serial));
    // Ed25519 signatures are deterministic, so every master produces exactly the same certificate.
    let certificate = params.self_signed(&key)?;
    CertificateAuthority::from_pem(&certificate.pem(), &key.serialize_pem())
}
