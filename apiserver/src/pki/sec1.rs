//! Converts a kubeconfig's key to SEC1 (`EC PRIVATE KEY`, RFC 5915), as k3s writes it.
//!
//! fabric8, the Kubernetes client that Spark and Jenkins use, assumes that every PKCS#8 key is an
//! RSA key. The files in `pki/` remain in PKCS#8, because rcgen cannot read any other format.

use base64::{Engine, engine::general_purpose::STANDARD};
use rustls_pki_types::{PrivatePkcs8KeyDer, pem::PemObject};
use yasna::Tag;

const EC_PUBLIC_KEY_OID: [u64; 6] = [1, 2, 840, 10045, 2, 1];
/// The number of bytes that fit into one PEM line of 64 Base64 characters.
const LINE_BYTES: usize = 48;

/// Converts an elliptic-curve key in PEM from PKCS#8 to SEC1. If `pem` is not such a key, returns
/// the text unchanged.
pub(super) fn pkcs8_to_sec1_pem(pem: &str) -> String {
    let Some(der) = pkcs8_to_sec1_der(pem) else { return pem.to_owned() };
    let lines: String = der.chunks(LINE_BYTES).map(|line| STANDARD.encode(line) + "\n").collect();
    format!("-----BEGIN EC PRIVATE KEY-----\n{lines}-----END EC PRIVATE KEY-----\n")
}

fn pkcs8_to_sec1_der(pem: &str) -> Option<Vec<u8>> {
    let outer = PrivatePkcs8KeyDer::from_pem_slice(pem.as_bytes()).ok()?;
    let [_, algorithm, inner] = split_der_sequence(outer.secret_pkcs8_der())?;
    let [kind, curve] = split_der_sequence(&algorithm)?;
    let key_type = yasna::parse_der(&kind, |reader| reader.read_oid()).ok()?;
    if *key_type.components() != EC_PUBLIC_KEY_OID {
        return None;
    }
    // The SEC1 key inside the PKCS#8 structure does not specify its curve. OpenSSL and Go require
    // the curve, so write the key again with this field added.
    let inner_key = yasna::parse_der(&inner, |reader| reader.read_bytes()).ok()?;
    let [version, secret, public] = split_der_sequence(&inner_key)?;
    Some(yasna::construct_der(|key| {
        key.write_sequence(|key| {
            key.next().write_der(&version);
            key.next().write_der(&secret);
            key.next().write_tagged(Tag::context(0), |writer| writer.write_der(&curve));
            key.next().write_der(&public);
        });
    }))
}

/// Splits a DER sequence into its encoded fields. Returns `None` unless the input is a sequence of
/// exactly `N` fields.
fn split_der_sequence<const N: usize>(sequence: &[u8]) -> Option<[Vec<u8>; N]> {
    let fields =
        yasna::parse_der(sequence, |reader| reader.collect_sequence_of(|field| field.read_der()));
    fields.ok()?.try_into().ok()
}

#[cfg(test)]
mod tests {
    use rustls_pki_types::PrivateSec1KeyDer;

    use super::*;

    #[test]
    fn the_key_keeps_its_value_and_names_its_curve() {
        let pair = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let pem = pkcs8_to_sec1_pem(&pair.serialize_pem());
        let der = PrivateSec1KeyDer::from_pem_slice(pem.as_bytes()).unwrap();
        let [_, _, curve, public] = split_der_sequence(der.secret_sec1_der()).unwrap();
        assert_eq!(curve, b"\xa0\x0a\x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07");
        assert!(public.ends_with(pair.public_key_raw()));
        rustls::crypto::ring::sign::any_ecdsa_type(&der.into()).unwrap();

        let other = rcgen::KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap().serialize_pem();
        for unchanged in [&pem, &other, ""] {
            assert_eq!(pkcs8_to_sec1_pem(unchanged), unchanged);
        }
    }
}
