//! Verifies the certificates that TLS clients present to a server.

use std::sync::Arc;

use rustls::client::danger::HandshakeSignatureValid;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{VerifierBuilderError, WebPkiClientVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, Error, RootCertStore, SignatureScheme};

use crate::x509::chain::{self, CertificatePurpose};
use crate::x509::{PROVIDER, handshake, signature_algorithms};

/// A verifier that accepts any client certificate, or none. It still asks the client for a
/// certificate from one of the listed certificate authorities. The handshake only proves that the
/// client has the certificate's private key.
#[derive(Debug)]
pub struct AnyClient(pub Vec<DistinguishedName>);

impl ClientCertVerifier for AnyClient {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.0
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        handshake::verify_tls12(message, leaf, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        handshake::verify_tls13(message, leaf, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        signature_algorithms().supported_schemes()
    }
}

/// A verifier that accepts only client certificates that were issued by trusted certificate
/// authorities.
#[derive(Debug)]
pub struct KnownClient {
    rustls_verifier: Arc<dyn ClientCertVerifier>,
    roots: Arc<RootCertStore>,
    is_mandatory: bool,
}

impl KnownClient {
    /// Creates a verifier that requires a client certificate issued by one of `roots`. Fails if
    /// `roots` is empty.
    pub fn new(roots: Arc<RootCertStore>) -> Result<Self, VerifierBuilderError> {
        let builder = WebPkiClientVerifier::builder_with_provider(roots.clone(), PROVIDER.clone());
        Ok(Self { rustls_verifier: builder.build()?, roots, is_mandatory: true })
    }

    /// Makes the verifier also accept clients that present no certificate.
    pub fn or_anonymous(self) -> Self {
        Self { is_mandatory: false, ..self }
    }
}

impl ClientCertVerifier for KnownClient {
    fn client_auth_mandatory(&self) -> bool {
        self.is_mandatory
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.rustls_verifier.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.rustls_verifier.verify_client_cert(leaf, intermediates, now).or_else(|error| {
            chain::recheck_certificates_with_go_rules(
                error,
                leaf,
                intermediates,
                &self.roots,
                CertificatePurpose::Client,
                now,
            )?;
            Ok(ClientCertVerified::assertion())
        })
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        handshake::verify_tls12(message, leaf, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        handshake::verify_tls13(message, leaf, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        signature_algorithms().supported_schemes()
    }
}
