//! Tests that certificates and signing requests created by OpenSSL are accepted or rejected in the
//! same way as by Go's `crypto/x509`.

use std::time::Duration;

use rustls::client::danger::ServerCertVerifier as _;
use rustls::pki_types::UnixTime;
use rustls::server::danger::ClientCertVerifier as _;
use rustls::sign::{CertifiedKey, SingleCertAndKey};

use super::*;
use crate::{AnyClient, KnownClient, Trust, read_identity, read_roots, server_name};

/// Returns the entries of `samples.pem` that have the given space-separated names, as PEM text.
fn sample_pem(names: &str) -> Vec<u8> {
    let all =
        || include_str!("samples.pem").split("# ").filter_map(|section| section.split_once('\n'));
    let sample = |name| all().find(|(sample_name, _)| *sample_name == name).unwrap().1;
    names.split(' ').map(sample).collect::<String>().into()
}

#[test]
fn chains_get_the_verdicts_of_go() {
    let now = UnixTime::since_unix_epoch(Duration::from_secs(2_000_000_000));
    let name = server_name("a.test").unwrap();
    let clients = KnownClient::new(Arc::new(read_roots(&sample_pem("ca")).unwrap())).unwrap();
    for (names, root, as_client, as_server) in [
        ("v1", "ca", true, false),
        ("v1-expired", "ca", false, false),
        ("v1-sha1", "ca", false, false),
        ("v1-of-namesake", "ca", false, false),
        ("v1-of-authority authority", "ca", true, false),
        ("v1-of-authority", "ca", false, false),
        ("of-v1 v1", "ca", false, false),
        ("of-any-usage any-usage", "ca", false, false),
        ("of-any-usage", "any-usage", false, false),
        ("authority", "ca", true, true),
        ("authority", "authority", true, true),
        ("too-deep second authority", "ca", false, false),
        ("any-usage", "ca", true, true),
        ("only-server", "ca", false, true),
        ("critical-policy", "ca", true, true),
        ("critical-unknown", "ca", false, false),
        ("of-constrained constrained", "ca", false, false),
        ("of-constrained", "constrained", false, false),
        ("of-expired v1-expired", "v1-expired", false, false),
    ] {
        let chain = read_certificates(&sample_pem(names));
        let client = clients.verify_client_cert(&chain[0], &chain[1..], now);
        assert_eq!(client.is_ok(), as_client, "{names}: {client:?}");
        let trust = Trust::bundle(read_certificates(&sample_pem(root)));
        let server = trust.verify_server_cert(&chain[0], &chain[1..], &name, &[], now);
        assert_eq!(server.is_ok(), as_server, "{names} under {root}: {server:?}");
    }
}

#[tokio::test]
async fn version_1_peers_must_prove_their_keys() {
    let identity = read_identity(&sample_pem("v1"), &sample_pem("key")).unwrap();
    let other =
        rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap().serialize_pem();
    assert!(read_identity(&sample_pem("v1"), other.as_bytes()).is_err());
    let other = PROVIDER.key_provider.load_private_key(read_key(other.as_bytes()).unwrap());
    let keyless = CertifiedKey::new(identity.cert.clone(), other.unwrap());
    let resolver = |key: &CertifiedKey| Arc::new(SingleCertAndKey::from(key.clone()));
    for version in rustls::ALL_VERSIONS {
        for (client, expected) in [(&identity, true), (&keyless, false)] {
            let server = rustls::ServerConfig::builder_with_provider(PROVIDER.clone())
                .with_protocol_versions(&[version])
                .unwrap()
                .with_client_cert_verifier(Arc::new(AnyClient(Vec::new())))
                .with_cert_resolver(resolver(&identity));
            let client = crate::client_config(Trust::AnyCertificate, Some(resolver(client)), &[]);
            let (here, there) = tokio::io::duplex(1 << 16);
            let accepting = tokio_rustls::TlsAcceptor::from(Arc::new(server)).accept(there);
            let connecting = crate::connect_tls(Arc::new(client), server_name("a").unwrap(), here);
            assert_eq!(tokio::join!(accepting, connecting).0.is_ok(), expected, "{version:?}");
        }
    }
}

#[test]
fn text_and_damaged_blocks_are_skipped() {
    let good = String::from_utf8(sample_pem("ca")).unwrap();
    for (text, expected) in [
        (format!("subject=ca\n{good}the end"), 1),
        (good.replace('\n', " \r\n"), 1),
        (format!("-----BEGIN CERTIFICATE-----\nAAAA\n{good}"), 1),
        (good.replace("MII", "!") + &good, 1),
        (format!(" {good}"), 0),
        (good.replace("END CERTIFICATE", "END KEY"), 0),
    ] {
        assert_eq!(read_certificates(text.as_bytes()).len(), expected, "{text}");
        assert_eq!(read_roots(text.as_bytes()).is_ok(), expected > 0, "{text}");
    }
    let key = String::from_utf8(sample_pem("key")).unwrap().replace("PRIVATE", "RSA PRIVATE");
    assert!(read_identity(&sample_pem("v1"), key.as_bytes()).is_ok());
}

#[test]
fn requests_keep_all_groups_and_may_have_any_extension() {
    let request =
        SigningRequest::from_pem(&[b"\xff\n", &sample_pem("request ca")[..]].concat()).unwrap();
    assert_eq!(request.subject.common_name(), "jane");
    assert_eq!(request.subject.organizations(), ["ops", "dev"]);
    assert_eq!(request.names, [AltName::Email("jane@a.test".into())]);
    let error = |names| SigningRequest::from_pem(&sample_pem(names)).unwrap_err();
    assert!(matches!(error("ca request"), RequestError::NotARequest));
    assert!(matches!(error("request-altered"), RequestError::Invalid(_)));
    assert!(matches!(error("request-p521"), RequestError::Unsupported));
}
