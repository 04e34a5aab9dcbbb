//! Adds support for keys on the elliptic curve P-521, which the crate `ring` does not implement.
//!
//! Key exchange on this curve is not supported. This matters in TLS 1.2, where OpenSSL servers use
//! a P-521 certificate only if the client offers that key exchange.

use std::sync::Arc;

use p521::ecdsa::signature::Signer as _;
use p521::ecdsa::signature::hazmat::PrehashVerifier as _;
use p521::ecdsa::{Signature, VerifyingKey};
use ring::digest;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::sign::{Signer, SigningKey, public_key_to_spki};
use rustls::{
    DigitallySignedStruct, DistinguishedName, Error, SignatureAlgorithm, SignatureScheme,
};
use rustls_pki_types::{
    AlgorithmIdentifier, CertificateDer, InvalidSignature, ServerName,
    SignatureVerificationAlgorithm, SubjectPublicKeyInfoDer, UnixTime, alg_id,
};

const P521_SCHEME: SignatureScheme = SignatureScheme::ECDSA_NISTP521_SHA512;

static ALGORITHMS: [P521Verifier; 3] = [
    P521Verifier(P521_SCHEME, alg_id::ECDSA_SHA512, &digest::SHA512),
    // In TLS 1.2, a signature scheme specifies only the hash function and not the curve. So P-521
    // keys can also sign with the next two schemes.
    P521Verifier(SignatureScheme::ECDSA_NISTP384_SHA384, alg_id::ECDSA_SHA384, &digest::SHA384),
    P521Verifier(SignatureScheme::ECDSA_NISTP256_SHA256, alg_id::ECDSA_SHA256, &digest::SHA256),
];

type SignatureResult = Result<HandshakeSignatureValid, Error>;

/// A private key on the curve P-521.
#[derive(Clone, Debug)]
struct P521SigningKey(p521::ecdsa::SigningKey);

/// Verifies ECDSA signatures on the curve P-521 that were made with one particular hash function.
#[derive(Debug)]
struct P521Verifier(SignatureScheme, AlgorithmIdentifier, &'static digest::Algorithm);

/// Wraps a certificate verifier, so that it also accepts handshakes that are signed with a P-521
/// key.
#[derive(Debug)]
pub(super) struct WithP521<V>(pub(super) V);

/// Returns the crypto provider of `ring`, extended so that it can verify chains whose certificate
/// authorities have P-521 keys.
pub(super) fn provider_with_p521() -> CryptoProvider {
    let mut provider = skiff_http::crypto_provider();
    let mut algorithms = provider.signature_verification_algorithms.all.to_vec();
    algorithms.extend(
        ALGORITHMS.iter().map(|algorithm| algorithm as &dyn SignatureVerificationAlgorithm),
    );
    provider.signature_verification_algorithms.all = algorithms.leak();
    provider
}

/// Parses a P-521 private key in PKCS#8 or SEC1 format.
pub(super) fn parse_signing_key(der: &[u8]) -> Option<Arc<dyn SigningKey>> {
    Some(Arc::new(P521SigningKey(p521::SecretKey::from_der(der).ok()?.into())))
}

fn verify_handshake_signature(
    message: &[u8],
    leaf: &[u8],
    signed: &DigitallySignedStruct,
) -> SignatureResult {
    let leaf = skiff_http::x509::parse(leaf)?;
    let key = &leaf.public_key().subject_public_key.data;
    let verifies = |algorithm: &P521Verifier| {
        algorithm.0 == signed.scheme
            && algorithm.verify_signature(key, message, signed.signature()).is_ok()
    };
    let valid = ALGORITHMS.iter().any(verifies).then(HandshakeSignatureValid::assertion);
    valid.ok_or(Error::InvalidCertificate(rustls::CertificateError::BadSignature))
}

impl SigningKey for P521SigningKey {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        offered.contains(&P521_SCHEME).then(|| Box::new(self.clone()) as Box<dyn Signer>)
    }

    fn public_key(&self) -> Option<SubjectPublicKeyInfoDer<'_>> {
        let point = self.0.verifying_key().to_sec1_point(false);
        Some(public_key_to_spki(&alg_id::ECDSA_P521, point.as_bytes()))
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        SignatureAlgorithm::ECDSA
    }
}

impl Signer for P521SigningKey {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, Error> {
        let signed: Result<Signature, _> = self.0.try_sign(message);
        Ok(signed.map_err(|err| Error::General(err.to_string()))?.to_der().as_bytes().to_vec())
    }

    fn scheme(&self) -> SignatureScheme {
        P521_SCHEME
    }
}

impl SignatureVerificationAlgorithm for P521Verifier {
    fn verify_signature(
        &self,
        key: &[u8],
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), InvalidSignature> {
        let hash = digest::digest(self.2, message);
        VerifyingKey::from_sec1_bytes(key)
            .and_then(|key| key.verify_prehash(hash.as_ref(), &Signature::from_der(signature)?))
            .map_err(|_| InvalidSignature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        alg_id::ECDSA_P521
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.1
    }
}

/// Defines the signature methods that the verifiers of clients and of servers have in common.
macro_rules! handshake_methods {
    ($($verify:ident),*) => {
        $(fn $verify(
            &self,
            message: &[u8],
            leaf: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> SignatureResult {
            let by_ring = self.0.$verify(message, leaf, signed);
            by_ring.or_else(|err| verify_handshake_signature(message, leaf, signed).or(Err(err)))
        })*

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            // List the P-521 scheme last, so that the peer prefers the other schemes. In TLS 1.2, a
            // scheme names only the hash function. So this scheme would also invite SHA-512
            // signatures from keys on other curves.
            [self.0.supported_verify_schemes(), vec![P521_SCHEME]].concat()
        }
    };
}

impl<V: ServerCertVerifier> ServerCertVerifier for WithP521<V> {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.0.verify_server_cert(leaf, intermediates, name, ocsp, now)
    }

    handshake_methods!(verify_tls12_signature, verify_tls13_signature);
}

impl<V: ClientCertVerifier> ClientCertVerifier for WithP521<V> {
    fn client_auth_mandatory(&self) -> bool {
        self.0.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.0.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.0.verify_client_cert(leaf, intermediates, now)
    }

    handshake_methods!(verify_tls12_signature, verify_tls13_signature);
}
