//! Verifies the certificates that servers present to a TLS client.

use std::fmt;
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};

use crate::x509::chain::{self, CertificatePurpose};
use crate::x509::{self, handshake, signature_algorithms};

/// A function that receives a certificate in DER format, and returns true if it accepts the
/// certificate.
type CertificatePredicate = Box<dyn Fn(&[u8]) -> bool + Send + Sync>;

/// The rule by which a TLS client decides whether it trusts a server's certificate.
pub enum Trust {
    /// The certificate must be signed by one of these certificate authorities, be valid now, and
    /// contain the server's name.
    Roots(Arc<RootCertStore>),
    /// The certificate must be signed by one of these certificate authorities and be valid now. It
    /// is not compared with the server's name. Instead, the function decides whether the names in
    /// the certificate are acceptable.
    RootsAndNames(Arc<RootCertStore>, CertificatePredicate),
    /// Like `Roots`, but a certificate that is itself in the list needs no signature. Many webhooks
    /// use a single self-signed certificate that is marked as a certificate authority, and Go
    /// accepts such a certificate.
    Bundle(Arc<RootCertStore>, Vec<CertificateDer<'static>>),
    /// Like `Roots`, but the trusted certificate authority comes from the server's chain. It is the
    /// certificate that the predicate accepts. That authority must have signed the server's
    /// certificate directly.
    Pinned(CertificatePredicate),
    /// Any certificate is accepted, if the server proves that it has the certificate's private key.
    AnyCertificate,
    /// The server is not verified at all. It does not even have to prove that it has its
    /// certificate's private key. So this variant also works with key types that the cryptography
    /// library `ring` does not support. It is meant for servers in pods, whose names and
    /// certificate authorities are unknown.
    Unchecked,
}

/// Reads the operating system's trusted certificate authorities from disk.
pub fn system_certificates() -> Vec<CertificateDer<'static>> {
    rustls_native_certs::load_native_certs().certs
}

impl Trust {
    /// Creates a [`Trust::Bundle`] that trusts the given certificates.
    pub fn bundle(certificates: Vec<CertificateDer<'static>>) -> Self {
        Self::Bundle(Arc::new(root_store_of_signers(certificates.iter())), certificates)
    }
}

impl ServerCertVerifier for Trust {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let check_name = || chain::check_server_name(leaf, name);
        match self {
            Self::Bundle(_, listed) if listed.contains(leaf) => {
                check_name()?;
                chain::check_single_certificate(
                    &x509::parse(leaf)?,
                    CertificatePurpose::Server,
                    now,
                )?;
            }
            Self::Bundle(roots, listed) => {
                verify_server_certificate_chain(leaf, intermediates, roots, now)?;
                if let Some(valid_roots) = roots_without_expired(listed, now) {
                    verify_server_certificate_chain(leaf, intermediates, &valid_roots, now)
                        .map_err(|_| CertificateError::Expired)?;
                }
                check_name()?;
            }
            Self::Roots(roots) => {
                verify_server_certificate_chain(leaf, intermediates, roots, now)?;
                check_name()?;
            }
            Self::RootsAndNames(roots, has_name) => {
                verify_server_certificate_chain(leaf, intermediates, roots, now)?;
                if !has_name(leaf) {
                    return Err(CertificateError::NotValidForName.into());
                }
            }
            Self::Pinned(is_pinned) => {
                let authority = intermediates.iter().find(|certificate| is_pinned(certificate));
                let mut roots = RootCertStore::empty();
                roots.add(authority.ok_or(CertificateError::UnknownIssuer)?.clone())?;
                verify_server_certificate_chain(leaf, &[], &roots, now)?;
                check_name()?;
            }
            Self::AnyCertificate | Self::Unchecked => {}
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        if let Self::Unchecked = self {
            return Ok(HandshakeSignatureValid::assertion());
        }
        handshake::verify_tls12(message, leaf, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        if let Self::Unchecked = self {
            return Ok(HandshakeSignatureValid::assertion());
        }
        handshake::verify_tls13(message, leaf, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        signature_algorithms().supported_schemes()
    }
}

impl fmt::Debug for Trust {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Trust").finish_non_exhaustive()
    }
}

/// Checks the signatures, validity periods and purposes of all certificates from `leaf` up to one
/// of `roots`.
fn verify_server_certificate_chain(
    leaf: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
    roots: &RootCertStore,
    now: UnixTime,
) -> Result<(), Error> {
    // If no certificate authority is trusted, report an unknown issuer. An error about another
    // fault of the certificate would hide this cause.
    if roots.is_empty() {
        return Err(CertificateError::UnknownIssuer.into());
    }
    let all_algorithms = signature_algorithms().all;
    ParsedCertificate::try_from(leaf)
        .and_then(|leaf| {
            verify_server_cert_signed_by_trust_anchor(
                &leaf,
                roots,
                intermediates,
                now,
                all_algorithms,
            )
        })
        .or_else(|error| {
            chain::recheck_certificates_with_go_rules(
                error,
                leaf,
                intermediates,
                roots,
                CertificatePurpose::Server,
                now,
            )
        })
}

/// Builds a root store from the certificates in `listed` that are allowed to sign other
/// certificates.
fn root_store_of_signers<'a>(
    listed: impl Iterator<Item = &'a CertificateDer<'static>>,
) -> RootCertStore {
    let signers = listed.filter(|der| {
        x509::parse(der).is_ok_and(|certificate| chain::may_sign_certificates(&certificate, 0))
    });
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(signers.cloned());
    roots
}

/// Returns a root store with only the certificate authorities in `listed` that are valid at `now`.
/// Returns `None` if all listed certificates are valid. This is needed because rustls ignores the
/// validity period of root certificates.
fn roots_without_expired(
    listed: &[CertificateDer<'static>],
    now: UnixTime,
) -> Option<RootCertStore> {
    let is_valid_now = |der: &[u8]| {
        x509::parse(der)
            .is_ok_and(|certificate| chain::check_validity_period(&certificate, now).is_ok())
    };
    let valid = Vec::from_iter(listed.iter().filter(|der| is_valid_now(der)));
    (valid.len() < listed.len()).then(|| root_store_of_signers(valid.into_iter()))
}
