//! The front-proxy authority. Aggregated API servers trust the user names in a request only
//! if its client has a certificate of this authority.
//!
//! Its key is derived from the cluster authority's. So all masters have the same authority,
//! with the same certificate, without another file that they must share.

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, IsCa, KeyPair, KeyUsagePurpose,
    PKCS_ED25519, SerialNumber,
};
use ring::hmac;
use rustls_pki_types::{CertificateDer, PrivatePkcs8KeyDer, pem::PemObject as _};

use super::{CertificateAuthority, Leaf, PkiError, ca};

/// Common name of the API server's certificate. Aggregated API servers accept no other.
pub const FRONT_PROXY_CLIENT: &str = "front-proxy-client";

/// An Ed25519 key in PKCS #8 without its last part, the 32 secret bytes (RFC 8410).
const ED25519: [u8; 16] = [
    0x30, 0x2e, 0x02, 0x01, 0x00, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x04, 0x22, 0x04, 0x20,
];

/// The front-proxy authority of a cluster.
pub(super) fn authority(cluster: &CertificateAuthority) -> Result<CertificateAuthority, PkiError> {
    let derived = |purpose: &[u8]| {
        let key = hmac::Key::new(hmac::HMAC_SHA256, cluster.key_der());
        hmac::sign(&key, purpose)
    };
    let der = [&ED25519, derived(b"skiff front-proxy key").as_ref()].concat();
    let der = PrivatePkcs8KeyDer::from(der);
    let key = KeyPair::from_pkcs8_der_and_sign_algo(&der, &PKCS_ED25519)?;
    let newest = CertificateDer::from_pem_slice(ca::newest(cluster.certificate_pem()).as_bytes())
        .map_err(|error| PkiError::Certificate(error.to_string()))?;
    let validity = ca::parse(&newest)?.validity().clone();
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, "front-proxy-ca");
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature, KeyUsagePurpose::KeyCertSign];
    params.not_before = validity.not_before.to_datetime();
    params.not_after = validity.not_after.to_datetime();
    // A serial number is positive and has at most 20 bytes.
    let mut serial = derived(b"skiff front-proxy serial").as_ref()[..16].to_vec();
    serial[0] = serial[0] & 0x7f | 0x40;
    params.serial_number = Some(SerialNumber::from(serial));
    // Ed25519 signatures are deterministic.
    let certificate = params.self_signed(&key)?;
    CertificateAuthority::from_pem(&certificate.pem(), &key.serialize_pem())
}

/// The certificate by which the API server identifies itself.
pub(super) fn leaf() -> Leaf {
    Leaf::client(FRONT_PROXY_CLIENT, &[])
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;

    use super::*;

    #[test]
    fn masters_derive_the_same_authority() {
        let cluster = || {
            let made = CertificateAuthority::generate(Timestamp::now()).unwrap();
            move || CertificateAuthority::from_pem(&made.certificate_pem, &made.key_pem).unwrap()
        };
        let (ours, other) = (cluster(), cluster());
        let first = authority(&ours()).unwrap();
        assert_eq!(first.certificate_pem(), authority(&ours()).unwrap().certificate_pem());
        assert_ne!(first.certificate_pem(), authority(&other()).unwrap().certificate_pem());

        let now = Timestamp::now();
        let issued = first.issue(&leaf(), now).unwrap();
        assert_eq!(first.renewal_reason(&issued.certificate_pem, &leaf(), now), None);
        assert!(ours().renewal_reason(&issued.certificate_pem, &leaf(), now).is_some());
    }
}
