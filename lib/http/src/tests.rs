//! Tests TLS handshakes and HTTP requests over in-memory streams, and the backlog of listeners.

use std::sync::Arc;
use std::time::Duration;

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::{TLS12, TLS13};
use rustls::{ClientConfig, ServerConfig, SupportedProtocolVersion};
use skiff_test_needs::scaled;
use tokio::io::AsyncReadExt;

use super::*;

fn new_authority() -> CertifiedIssuer<'static, KeyPair> {
    let mut params = CertificateParams::new(["a.test".to_owned()]).unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    CertifiedIssuer::self_signed(
        params,
        KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
    )
    .unwrap()
}

fn issue_certificate(
    ca: &CertifiedIssuer<'_, KeyPair>,
    name: &str,
    last_year: i32,
) -> CertifiedKey {
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let mut params = CertificateParams::new([name.to_owned()]).unwrap();
    params.not_after = rcgen::date_time_ymd(last_year, 1, 1);
    let chain = params.signed_by(&key, ca).unwrap().pem() + &ca.pem();
    read_identity(chain.as_bytes(), key.serialize_pem().as_bytes()).unwrap()
}

async fn handshake_succeeds(
    client: Arc<ClientConfig>,
    server: &CertifiedKey,
    version: &'static SupportedProtocolVersion,
) -> bool {
    let server = ServerConfig::builder_with_provider(x509::PROVIDER.clone())
        .with_protocol_versions(&[version])
        .unwrap()
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(SingleCertAndKey::from(server.clone())));
    let (here, there) = tokio::io::duplex(1 << 16);
    let accepting = tokio_rustls::TlsAcceptor::from(Arc::new(server)).accept(there);
    tokio::join!(connect_tls(client, server_name("a.test").unwrap(), here), accepting).0.is_ok()
}

#[tokio::test]
async fn each_trust_accepts_only_its_servers() {
    let ca = new_authority();
    let good = issue_certificate(&ca, "a.test", 3000);
    let foreign = issue_certificate(&new_authority(), "a.test", 3000);
    let servers = [
        ("good", good.clone()),
        ("misnamed", issue_certificate(&ca, "b.test", 3000)),
        ("expired", issue_certificate(&ca, "a.test", 2000)),
        ("foreign", foreign.clone()),
        ("keyless", CertifiedKey::new(good.cert, foreign.key)),
        (
            "itself",
            read_identity(ca.pem().as_bytes(), ca.key().serialize_pem().as_bytes()).unwrap(),
        ),
    ];
    let roots = |pem: &str| Arc::new(read_roots(pem.as_bytes()).unwrap());
    let config = |trust| Arc::new(client_config(trust, None, &[]));
    let pin = ca.der().to_vec();
    for (client, expected) in [
        (config(Trust::Roots(roots(&ca.pem()))), "good itself"),
        (config(Trust::Roots(roots(""))), ""),
        (
            config(Trust::RootsAndNames(roots(&ca.pem()), Box::new(|_| true))),
            "good misnamed itself",
        ),
        (config(Trust::RootsAndNames(roots(&ca.pem()), Box::new(|_| false))), ""),
        (config(Trust::bundle(vec![ca.der().clone()])), "good itself"),
        (
            config(Trust::bundle(
                servers.iter().map(|(_, identity)| identity.cert[0].clone()).collect(),
            )),
            "good foreign itself",
        ),
        (config(Trust::Pinned(Box::new(move |der| der == pin))), "good"),
        (config(Trust::AnyCertificate), "good misnamed expired foreign itself"),
        (unchecked(), "good misnamed expired foreign keyless itself"),
    ] {
        for version in [&TLS12, &TLS13] {
            let mut accepted = Vec::new();
            for (name, server) in &servers {
                accepted.extend(
                    handshake_succeeds(client.clone(), server, version).await.then_some(*name),
                );
            }
            assert_eq!(accepted.join(" "), expected, "{version:?}");
        }
    }
}

#[tokio::test]
async fn a_caller_that_stops_waiting_closes_the_stream() {
    let (here, mut there) = tokio::io::duplex(1 << 16);
    let response = send_once(here, hyper::Request::new(String::new()));
    assert!(tokio::time::timeout(scaled(Duration::from_millis(50)), response).await.is_err());
    let mut received = String::new();
    let closed =
        tokio::time::timeout(scaled(Duration::from_secs(60)), there.read_to_string(&mut received));
    closed.await.unwrap().unwrap();
}

#[tokio::test]
async fn hundreds_of_connections_can_wait_for_a_busy_server() {
    use tokio::net::{TcpListener, TcpStream};

    let constructors: [fn(TcpListener) -> Listeners; 2] =
        [Listeners::from, |listener| Listeners::with_private(listener, [127, 0, 0, 1].into())];
    for constructor in constructors {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        // The server never accepts a connection, so all of them stay in its backlog.
        let _listeners = constructor(listener);

        let mut clients = Vec::new();
        for number in 0..300 {
            let deadline = scaled(Duration::from_secs(10));
            let connected = tokio::time::timeout(deadline, TcpStream::connect(address)).await;
            assert!(matches!(connected, Ok(Ok(_))), "connection {number}: {connected:?}");
            clients.push(connected);
        }
    }
}
