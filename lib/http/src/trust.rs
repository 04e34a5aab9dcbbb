//! Verification of servers' certificates.

use std::fmt;
use std::sync::{Arc, LazyLock};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{CryptoProvider, ring, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};

pub(crate) static PROVIDER: LazyLock<Arc<CryptoProvider>> =
    LazyLock::new(|| Arc::new(ring::default_provider()));

/// A test of a certificate in DER format.
type Predicate = Box<dyn Fn(&[u8]) -> bool + Send + Sync>;

/// The servers that a client accepts.
pub enum Trust {
    /// The certificate is signed by one of these authorities, current, and has the server's name.
    Roots(Arc<RootCertStore>),
    /// Like `Roots`, but the predicate judges the certificate's names.
    RootsAndNames(Arc<RootCertStore>, Predicate),
    /// Like `Roots`, but a certificate that is itself in the list needs no signature. Many
    /// webhooks have one self-signed certificate, marked as an authority, and Go accepts it.
    Bundle(Arc<RootCertStore>, Vec<CertificateDer<'static>>),
    /// Like `Roots`, with the authority in the server's chain that the predicate recognizes.
    /// It must have signed the server's certificate directly.
    Pinned(Predicate),
    /// Any certificate, if the server has its key.
    AnyCertificate,
    /// Any server, even with a version 1 certificate, which rustls cannot parse. For servers
    /// in pods, whose names and authorities are unknown.
    Unchecked,
}

/// Reads the machine's authorities from disk.
pub fn system_certificates() -> Vec<CertificateDer<'static>> {
    rustls_native_certs::load_native_certs().certs
}

impl Trust {
    /// Makes a [`Trust::Bundle`].
    pub fn bundle(certificates: Vec<CertificateDer<'static>>) -> Self {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(certificates.iter().cloned());
        Self::Bundle(Arc::new(roots), certificates)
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
        let check_name = || verify_server_name(&ParsedCertificate::try_from(leaf)?, name);
        match self {
            Self::Bundle(_, listed) if listed.contains(leaf) => {
                check_name()?;
                check_time(leaf, now)?;
            }
            Self::Roots(roots) | Self::Bundle(roots, _) => {
                check_chain(leaf, intermediates, roots, now)?;
                check_name()?;
            }
            Self::RootsAndNames(roots, has_name) => {
                check_chain(leaf, intermediates, roots, now)?;
                if !has_name(leaf) {
                    return Err(CertificateError::NotValidForName.into());
                }
            }
            Self::Pinned(is_pinned) => {
                let authority = intermediates.iter().find(|certificate| is_pinned(certificate));
                let mut roots = RootCertStore::empty();
                roots.add(authority.ok_or(CertificateError::UnknownIssuer)?.clone())?;
                check_chain(leaf, &[], &roots, now)?;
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
        verify_tls12_signature(message, leaf, signature, algorithms())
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
        verify_tls13_signature(message, leaf, signature, algorithms())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        algorithms().supported_schemes()
    }
}

pub(crate) fn algorithms() -> &'static rustls::crypto::WebPkiSupportedAlgorithms {
    &PROVIDER.signature_verification_algorithms
}

impl fmt::Debug for Trust {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Trust").finish_non_exhaustive()
    }
}

/// Checks the signatures, times and purposes from `leaf` up to one of `roots`.
fn check_chain(
    leaf: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
    roots: &RootCertStore,
    now: UnixTime,
) -> Result<(), Error> {
    // No other fault of the certificate should distract from this one.
    if roots.is_empty() {
        return Err(CertificateError::UnknownIssuer.into());
    }
    let (leaf, algorithms) = (ParsedCertificate::try_from(leaf)?, algorithms().all);
    verify_server_cert_signed_by_trust_anchor(&leaf, roots, intermediates, now, algorithms)
}

fn check_time(leaf: &CertificateDer<'_>, now: UnixTime) -> Result<(), CertificateError> {
    let (_, parsed) =
        x509_parser::parse_x509_certificate(leaf).map_err(|_| CertificateError::BadEncoding)?;
    let (validity, now) = (parsed.validity(), i64::try_from(now.as_secs()).unwrap_or(i64::MAX));
    if now < validity.not_before.timestamp() {
        Err(CertificateError::NotValidYet)
    } else if now > validity.not_after.timestamp() {
        Err(CertificateError::Expired)
    } else {
        Ok(())
    }
}
