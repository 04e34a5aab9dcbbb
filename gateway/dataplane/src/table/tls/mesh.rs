//! Mutual TLS between members of the mesh.
//!
//! Both ends of a connection are Skiff. So one TLS version and one cipher suite are enough, and
//! there are no intermediate certificate authorities. Sessions are not resumed, because a resumed
//! session could outlive its certificates.

use std::hash::{BuildHasher as _, RandomState};
use std::sync::{Arc, LazyLock};

use parking_lot::RwLock;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair, SanType};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{ResolvesClientCert, Resumption, verify_server_cert_signed_by_trust_anchor};
use rustls::crypto::{CryptoProvider, ring, verify_tls13_signature};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ClientHello, NoServerSessionStorage, ParsedCertificate, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::version::TLS13;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName, Error,
    PeerIncompatible, RootCertStore, ServerConfig, SignatureScheme,
};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};

use super::{AltName, Certificate, ClientTls, parse_root_store, subject_alt_names};
use crate::table::{ConfigResult, invalid};

/// The ALPN protocol name of a mesh connection that carries HTTP.
pub(crate) const MESH_HTTP: &str = "skiff-mesh-http";
/// The ALPN protocol name of a mesh connection that carries TCP traffic other than HTTP.
pub(crate) const MESH_TCP: &str = "skiff-mesh-tcp";

static MESH_CRYPTO_PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| {
    let cipher_suites = vec![ring::cipher_suite::TLS13_AES_128_GCM_SHA256];
    // Both ends are Skiff, so one key exchange is enough. `rustls` would prefer P-384, which needs
    // about ten times as much CPU time for each new connection.
    let kx_groups = vec![ring::kx_group::X25519];
    Arc::new(CryptoProvider { cipher_suites, kx_groups, ..skiff_http::crypto_provider() })
});

/// The TLS settings of one SPIFFE identity in the mesh. The settings remain valid when the
/// identity's certificate is renewed.
#[derive(Debug)]
pub struct MeshIdentity {
    id: Arc<str>,
    keys: Arc<CurrentCredentials>,
    client: ClientConfig,
    server: Arc<ServerConfig>,
    /// Computes `ClientTls::fingerprint`. The connection pool uses this hash to tell TLS settings
    /// apart. Each `MeshIdentity` has its own random hash key, so that clients with different
    /// SPIFFE ids never share a pooled connection.
    hasher: RandomState,
}

impl MeshIdentity {
    /// Creates an identity that has no certificate yet. Handshakes fail until a certificate is
    /// installed.
    #[expect(clippy::disallowed_methods, reason = "the mesh checks SPIFFE ids, not host names")]
    pub fn new(id: &str) -> Arc<Self> {
        let keys = Arc::<CurrentCredentials>::default();
        let any_member = Arc::new(MeshPeerVerifier { keys: keys.clone(), expected: None });
        let mut client = ClientConfig::builder_with_provider(MESH_CRYPTO_PROVIDER.clone())
            .with_protocol_versions(&[&TLS13])
            .expect("the cipher suite is of TLS 1.3")
            .dangerous()
            .with_custom_certificate_verifier(any_member.clone())
            .with_client_cert_resolver(keys.clone());
        client.resumption = Resumption::disabled();
        client.enable_sni = false;
        let mut server = ServerConfig::builder_with_provider(MESH_CRYPTO_PROVIDER.clone())
            .with_protocol_versions(&[&TLS13])
            .expect("the cipher suite is of TLS 1.3")
            .with_client_cert_verifier(any_member)
            .with_cert_resolver(keys.clone());
        server.session_storage = Arc::new(NoServerSessionStorage {});
        server.send_tls13_tickets = 0;
        // `h2` and `http/1.1` are offered for connections to the admin port.
        server.alpn_protocols = [MESH_HTTP, MESH_TCP, "h2", "http/1.1"].map(Vec::from).into();
        let server = Arc::new(server);
        let hasher = RandomState::new();
        Arc::new(Self { id: id.into(), keys, client, server, hasher })
    }

    /// Returns the SPIFFE id of this identity.
    pub fn id(&self) -> &Arc<str> {
        &self.id
    }

    /// Sets the certificate and the trusted CA certificates that future handshakes use.
    pub fn install(&self, certificate: Certificate, roots_pem: &[u8]) -> ConfigResult<()> {
        if spiffe_id_from_alt_names(&certificate.names) != Some(&self.id) {
            return Err(invalid!("the certificate is not issued for {}", self.id));
        }
        *self.keys.0.write() = Some((certificate.key, parse_root_store(roots_pem)?));
        Ok(())
    }

    /// Returns TLS client settings that accept only a server with the SPIFFE id `peer_id`.
    #[expect(clippy::disallowed_methods, reason = "the mesh checks SPIFFE ids, not host names")]
    pub fn client(&self, peer_id: &str) -> Arc<ClientTls> {
        let verifier =
            MeshPeerVerifier { keys: self.keys.clone(), expected: Some(peer_id.to_owned()) };
        let mut config = self.client.clone();
        let fingerprint = self.hasher.hash_one(peer_id);
        config.dangerous().set_certificate_verifier(Arc::new(verifier));
        Arc::new(ClientTls { server_name: None, config, fingerprint })
    }

    /// Returns TLS server settings that accept every mesh member as a client. Use [`spiffe_id`] to
    /// find out which member has connected.
    pub fn server(&self) -> Arc<ServerConfig> {
        self.server.clone()
    }

    /// Creates identities for tests. A new certificate authority signs them, so they trust only
    /// each other.
    pub fn with_own_authority<const N: usize>(
        ids: [&str; N],
    ) -> Result<[Arc<Self>; N], Box<dyn std::error::Error>> {
        let identities = ids.map(Self::new);
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let authority = CertifiedIssuer::self_signed(
            params,
            KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?,
        )?;
        for identity in &identities {
            let mut params = CertificateParams::default();
            let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
            params.subject_alt_names = vec![SanType::URI((*identity.id).try_into()?)];
            let chain = params.signed_by(&key, &authority)?.pem();
            let key = key.serialize_pem();
            let certificate = Certificate::from_pem(chain.as_bytes(), key.as_bytes())?;
            identity.install(certificate, authority.pem().as_bytes())?;
        }
        Ok(identities)
    }
}

/// Returns the SPIFFE id in a certificate. The id proves nothing unless a TLS handshake has
/// verified the certificate.
pub fn spiffe_id(leaf_der: &[u8]) -> Option<String> {
    spiffe_id_from_alt_names(&subject_alt_names(leaf_der)).map(str::to_owned)
}

fn spiffe_id_from_alt_names(names: &[AltName]) -> Option<&str> {
    match names {
        [AltName::Uri(id)] if id.starts_with("spiffe://") => Some(id),
        _ => None,
    }
}

/// An identity's current certificate and trusted CA certificates. The value is `None` until a
/// certificate is installed.
#[derive(Debug, Default)]
struct CurrentCredentials(RwLock<Option<(Arc<CertifiedKey>, Arc<RootCertStore>)>>);

impl ResolvesClientCert for CurrentCredentials {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(self.0.read().as_ref()?.0.clone())
    }

    fn has_certs(&self) -> bool {
        true
    }
}

impl ResolvesServerCert for CurrentCredentials {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.0.read().as_ref()?.0.clone())
    }
}

#[derive(Debug)]
struct MeshPeerVerifier {
    keys: Arc<CurrentCredentials>,
    /// The SPIFFE id that the peer must have. If it is `None`, every mesh member is accepted.
    expected: Option<String>,
}

impl MeshPeerVerifier {
    /// Verifies the peer's certificate and SPIFFE id. A mesh member uses the same certificate as a
    /// client and as a server, so both sides are verified like a server.
    fn verify_peer(&self, leaf: &CertificateDer<'_>, now: UnixTime) -> Result<(), Error> {
        let (_, roots) = self.keys.0.read().clone().ok_or(CertificateError::UnknownIssuer)?;
        let parsed = ParsedCertificate::try_from(leaf)?;
        let algorithms = MESH_CRYPTO_PROVIDER.signature_verification_algorithms.all;
        verify_server_cert_signed_by_trust_anchor(&parsed, &roots, &[], now, algorithms)?;
        match (spiffe_id(leaf), &self.expected) {
            (None, _) => Err(CertificateError::NotValidForName.into()),
            (Some(id), Some(expected)) if id != *expected => {
                Err(Error::General(format!("the peer is {id}, not the expected {expected}")))
            }
            _ => Ok(()),
        }
    }
}

/// Defines the signature methods that rustls' `ServerCertVerifier` and `ClientCertVerifier` have in
/// common.
macro_rules! verify_signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            _: &[u8],
            _: &CertificateDer<'_>,
            _: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            Err(PeerIncompatible::Tls12NotOfferedOrEnabled.into())
        }

        fn verify_tls13_signature(
            &self,
            text: &[u8],
            leaf: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            verify_tls13_signature(
                text,
                leaf,
                signed,
                &MESH_CRYPTO_PROVIDER.signature_verification_algorithms,
            )
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            MESH_CRYPTO_PROVIDER.signature_verification_algorithms.supported_schemes()
        }
    };
}

impl ServerCertVerifier for MeshPeerVerifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.verify_peer(leaf, now).map(|()| ServerCertVerified::assertion())
    }

    verify_signatures!();
}

impl ClientCertVerifier for MeshPeerVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.verify_peer(leaf, now).map(|()| ClientCertVerified::assertion())
    }

    verify_signatures!();
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use skiff_http::{Trust, client_config, connect_tls};
    use tokio_rustls::TlsAcceptor;

    use super::*;

    const WEB: &str = "spiffe://cluster.local/ns/shop/sa/web";
    const DB: &str = "spiffe://cluster.local/ns/shop/sa/db";

    /// Runs a TLS handshake. Returns the client's SPIFFE id as the server sees it, or `None` if the
    /// handshake fails.
    async fn handshake(client: ClientConfig, server: &MeshIdentity) -> Option<String> {
        let (near, far) = tokio::io::duplex(16 << 10);
        let connecting = connect_tls(Arc::new(client), "pod".try_into().unwrap(), near);
        let (_near, far) = tokio::join!(connecting, TlsAcceptor::from(server.server()).accept(far));
        Some(spiffe_id(&far.ok()?.get_ref().1.peer_certificates().unwrap()[0]).unwrap())
    }

    #[tokio::test]
    async fn both_ends_prove_their_identities() {
        let [web, db] = MeshIdentity::with_own_authority([WEB, DB]).unwrap();
        let [foreign] = MeshIdentity::with_own_authority([DB]).unwrap();
        let empty = MeshIdentity::new(DB);
        let key = |identity: &MeshIdentity| identity.keys.0.read().clone().unwrap().0;
        let copied = CertifiedKey::new(key(&web).cert.clone(), key(&foreign).key.clone());
        let copied = Arc::new(rustls::sign::SingleCertAndKey::from(copied));
        let unchecking_client = |certificate| client_config(Trust::Unchecked, certificate, &[]);
        let to_db = || web.client(DB).config.clone();
        for (name, client, server, expected) in [
            ("members", to_db(), &db, Some(WEB)),
            ("another client library", unchecking_client(Some(web.keys.clone())), &db, Some(WEB)),
            ("another server", to_db(), &web, None),
            ("a foreign server", to_db(), &foreign, None),
            ("a server without a certificate", to_db(), &empty, None),
            ("a foreign client", unchecking_client(Some(foreign.keys.clone())), &db, None),
            ("a client without the key", unchecking_client(Some(copied)), &db, None),
            ("a client without a certificate", unchecking_client(None), &db, None),
        ] {
            assert_eq!(handshake(client, server).await.as_deref(), expected, "{name}");
        }

        let verifier = MeshPeerVerifier { keys: db.keys.clone(), expected: None };
        let late = UnixTime::since_unix_epoch(Duration::from_secs(1 << 37));
        let refusal = verifier.verify_peer(&key(&web).cert[0], late).unwrap_err();
        assert!(refusal.to_string().contains("expired"), "{refusal}");
        assert_eq!(web.client(DB).fingerprint, web.client(DB).fingerprint);
        assert_ne!(web.client(DB).fingerprint, db.client(DB).fingerprint);
    }
}
