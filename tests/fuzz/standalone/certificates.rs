//! Fuzzes Skiff's fallback check of certificate chains, which runs after rustls has rejected a
//! chain.
//!
//! A mutated certificate would have an invalid signature. So an input contains unsigned
//! certificates, each preceded by the number of a key, and this module signs them. A simple model
//! of the rules therefore knows every signer without verifying signatures. If only the fallback
//! check accepts a chain, the model must find a valid path to the root.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use ring::signature::{Ed25519KeyPair, KeyPair as _};
use rustls::RootCertStore;
use rustls::client::danger::ServerCertVerifier as _;
use rustls::client::verify_server_cert_signed_by_trust_anchor as verify_strictly;
use rustls::pki_types::{CertificateDer, TrustAnchor, UnixTime};
use rustls::server::danger::ClientCertVerifier as _;
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use skiff_http::{KnownClient, Trust, server_name, x509};

const NOW: i64 = 2_000_000_000;
const SEPARATOR: u8 = 0xf8;
const SEQUENCE: u8 = 0x30;
const ED25519: &[u8] = b"\x30\x05\x06\x03\x2b\x65\x70";
/// The number of the key that belongs to the trusted root certificate.
const ROOT_KEY: u8 = 0;

/// The signing keys. No public key contains the byte `SEPARATOR`, so public keys can be part of an
/// input.
static KEYS: LazyLock<Vec<Ed25519KeyPair>> = LazyLock::new(|| {
    let all = (0..=u8::MAX).flat_map(|seed| Ed25519KeyPair::from_seed_unchecked(&[seed; 32]));
    all.filter(|key| !key.public_key().as_ref().contains(&SEPARATOR)).take(4).collect()
});

/// Checks one input. Returns whether rustls rejects it as a client's certificate chain but the
/// fallback check accepts it.
pub fn check(data: &[u8]) -> bool {
    let parts = data.split(|byte| *byte == SEPARATOR).filter_map(<[u8]>::split_first).take(8);
    let (signers, chain): (Vec<u8>, Vec<_>) =
        parts.map(|(signer, fields)| (*signer, sign(*signer, fields))).unzip();
    let Some((leaf, others)) = chain.split_first() else { return false };
    let roots = Arc::new(RootCertStore::from_iter([TrustAnchor {
        subject: common_name(ROOT_KEY).into(),
        subject_public_key_info: key_info(ROOT_KEY).into(),
        name_constraints: None,
    }]));
    let now = UnixTime::since_unix_epoch(Duration::from_secs(NOW as u64));
    let provider = Arc::new(skiff_http::crypto_provider());

    let host = server_name("a.test").expect("a name");
    if Trust::Roots(roots.clone()).verify_server_cert(leaf, others, &host, &[], now).is_ok() {
        let all = provider.signature_verification_algorithms.all;
        let strict = ParsedCertificate::try_from(leaf)
            .and_then(|leaf| verify_strictly(&leaf, &roots, others, now, all));
        assert!(
            strict.is_ok() || has_path_to_root(&chain, &signers, &[0], false),
            "a false server"
        );
        let is_host = |text: &[u8]| matches!(&text.to_ascii_lowercase()[..], b"a.test" | b"*.test");
        assert!(leaf.windows(6).any(is_host), "a server of another name");
    }

    let lenient = KnownClient::new(roots.clone()).expect("a root");
    let strict = WebPkiClientVerifier::builder_with_provider(roots, provider).build();
    let is_reconsidered = lenient.verify_client_cert(leaf, others, now).is_ok()
        && strict.expect("a root").verify_client_cert(leaf, others, now).is_err();
    assert!(!is_reconsidered || has_path_to_root(&chain, &signers, &[0], true), "a false client");
    is_reconsidered
}

/// Returns chains of one to three certificates. Each leaf either has X.509 version 1 or is marked
/// as a certificate authority.
pub fn seeds() -> Vec<Vec<u8>> {
    let extension = |id: u8, value: &[u8]| {
        encode_der(
            SEQUENCE,
            &[b"\x06\x03\x55\x1d", &[id], b"\x01\x01\xff", &encode_der(4, &[value])],
        )
    };
    let purpose = |id: u8| encode_der(6, &[b"\x2b\x06\x01\x05\x05\x07\x03", &[id]]);
    let extensions = [
        // Basic constraints and key usage: a certificate authority with a path length of 1, which
        // may sign certificates.
        extension(19, b"\x30\x06\x01\x01\xff\x02\x01\x01"),
        extension(15, b"\x03\x02\x02\x84"),
        // Extended key usage and subject alternative name: a server and client named `a.test`.
        extension(37, &encode_der(SEQUENCE, &[&purpose(1), &purpose(2)])),
        extension(17, b"\x30\x08\x82\x06a.test"),
    ];
    let extensions = encode_der(0xa3, &[&encode_der(SEQUENCE, &[&extensions.concat()])]);
    let certificate = |subject: u8, is_version_1: bool| {
        let validity = b"\x17\x0d330101000000Z\x17\x0d340101000000Z".to_vec();
        let fields = [common_name(subject - 1), validity, common_name(subject), key_info(subject)];
        let fields = fields.map(|field| encode_der(SEQUENCE, &[&field])).concat();
        let [version, extensions]: [&[u8]; 2] =
            if is_version_1 { [b"", b""] } else { [b"\xa0\x03\x02\x01\x02", &extensions] };
        [
            [SEPARATOR, subject - 1].as_slice(),
            version,
            b"\x02\x01\x01",
            ED25519,
            &fields,
            extensions,
        ]
        .concat()
    };
    let chain = |leaf: u8, is_version_1: bool| -> Vec<u8> {
        (1..=leaf)
            .rev()
            .flat_map(|subject| certificate(subject, is_version_1 && subject == leaf))
            .collect()
    };
    (1..=3).flat_map(|leaf| [chain(leaf, true), chain(leaf, false)]).collect()
}

/// The model of certificate validation. Returns whether `path` can be continued to the trusted
/// root. `path` contains indexes into `chain`, starting with the leaf.
fn has_path_to_root(
    chain: &[CertificateDer<'_>],
    signers: &[u8],
    path: &[usize],
    is_client: bool,
) -> bool {
    let index = path[path.len() - 1];
    let Ok(certificate) = x509::parse(&chain[index]) else { return false };
    let lifetime = certificate.validity().not_before.timestamp()
        ..=certificate.validity().not_after.timestamp();
    let has_purpose = certificate.extended_key_usage().is_ok_and(|usage| {
        let usage = usage.map(|usage| usage.value);
        usage.is_none_or(|usage| {
            usage.any || if is_client { usage.client_auth } else { usage.server_auth }
        })
    });
    let is_understood =
        certificate.extensions().iter().all(|extension| match extension.oid.as_bytes() {
            [0x55, 0x1d, 15 | 17 | 19 | 31 | 32 | 37] => true,
            // These extensions are name constraints, policy mappings and policy constraints.
            [0x55, 0x1d, 30 | 33 | 36] => false,
            _ => !extension.critical,
        });
    if !(lifetime.contains(&NOW) && has_purpose && is_understood) {
        return false;
    }
    let signer = public_key(signers[index]);
    if signer == public_key(ROOT_KEY)
        && certificate.issuer().as_raw().ends_with(&common_name(ROOT_KEY))
    {
        return true;
    }
    (1..chain.len()).filter(|next| !path.contains(next)).any(|next| {
        let Ok(issuer) = x509::parse(&chain[next]) else { return false };
        let Ok(Some(basic)) = issuer.basic_constraints() else { return false };
        issuer.version().0 == 2
            && basic.value.ca
            && basic.value.path_len_constraint.is_none_or(|most| path.len() - 1 <= most as usize)
            && issuer
                .key_usage()
                .is_ok_and(|usage| usage.is_none_or(|usage| usage.value.key_cert_sign()))
            && issuer.subject().as_raw() == certificate.issuer().as_raw()
            && *issuer.public_key().subject_public_key.data == *signer
            && has_path_to_root(chain, signers, &[path, &[next]].concat(), is_client)
    })
}

fn sign(signer: u8, fields: &[u8]) -> CertificateDer<'static> {
    let unsigned = encode_der(SEQUENCE, &[fields]);
    let signature = encode_der(3, &[&[0], key(signer).sign(&unsigned).as_ref()]);
    encode_der(SEQUENCE, &[&unsigned, ED25519, &signature]).into()
}

fn key(number: u8) -> &'static Ed25519KeyPair {
    &KEYS[usize::from(number) % KEYS.len()]
}

fn public_key(number: u8) -> &'static [u8] {
    key(number).public_key().as_ref()
}

fn key_info(number: u8) -> Vec<u8> {
    [ED25519, &encode_der(3, &[&[0], public_key(number)])].concat()
}

/// Encodes an X.509 common name that consists of one digit.
fn common_name(number: u8) -> Vec<u8> {
    encode_der(0x31, &[&encode_der(SEQUENCE, &[b"\x06\x03\x55\x04\x03\x0c\x01", &[b'0' + number]])])
}

fn encode_der(tag: u8, parts: &[&[u8]]) -> Vec<u8> {
    let content = parts.concat();
    let head = match (content.len() as u16).to_be_bytes() {
        [0, low @ ..0x80] => vec![tag, low],
        [0, low] => vec![tag, 0x81, low],
        [high, low] => vec![tag, 0x82, high, low],
    };
    [head, content].concat()
}
