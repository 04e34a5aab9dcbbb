//! Stores the node's identity on disk. The key, the certificate and the cluster's CA are in one
//! file, so that they always match each other.

use std::{fs, io::ErrorKind, ops::Range, os::unix::fs::DirBuilderExt, path::Path, sync::Arc};

use base64::{Engine, engine::general_purpose::STANDARD as BASE64};
use jiff::Timestamp;
use parking_lot::RwLock;
use rustls::{SignatureScheme, client::ResolvesClientCert, crypto::ring, sign::CertifiedKey};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject};
use serde::{Deserialize, Serialize};
use skiff_util::clock::{EARLIEST_PLAUSIBLE, earlier};
use skiff_util::files::Access;
use x509_parser::prelude::{FromDer, X509Certificate};

const FILE: &str = "identity.json";

/// A node's client certificate and key, and the CA that it trusts.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Identity {
    /// The cluster's CA certificate in PEM format.
    pub(crate) ca_pem: String,
    pub(crate) certificate_pem: String,
    pub(crate) key_pem: String,
}

/// Reasons why an identity cannot be read, stored or used.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub(crate) enum IdentityError {
    File(#[from] std::io::Error),
    Json(#[from] serde_json::Error),
    Pem(#[from] rustls_pki_types::pem::Error),
    Der(#[from] x509_parser::nom::Err<x509_parser::error::X509Error>),
    Key(#[from] rustls::Error),
    #[error("the text is not a certificate in PEM format: {0}")]
    NoCertificate(rustls_pki_types::pem::Error),
}

impl Identity {
    /// Loads the identity from `dir`. Returns `None` if the file is missing, or if the certificate
    /// was issued to another node.
    pub(crate) fn load(dir: &Path, node_name: &str) -> Result<Option<Self>, IdentityError> {
        let text = match fs::read_to_string(dir.join(FILE)) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            read => read?,
        };
        let identity: Self = serde_json::from_str(&text)?;
        let der = pem_to_der(&identity.certificate_pem)?;
        let (_, certificate) = X509Certificate::from_der(&der)?;
        let user = format!("system:node:{node_name}");
        let is_for_this_node =
            certificate.subject().iter_common_name().any(|name| name.as_str() == Ok(&user));
        Ok(is_for_this_node.then_some(identity))
    }

    /// Saves the node's client certificate, its key and the cluster's CA in `dir`. Any earlier file
    /// is replaced.
    pub(crate) fn save(&self, dir: &Path) -> Result<(), IdentityError> {
        let text = serde_json::to_string(self)?;
        fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
        Ok(skiff_util::files::replace(&dir.join(FILE), text.as_bytes(), Access::Private)?)
    }

    /// Whether the certificate is valid at `now`.
    pub(crate) fn is_valid(&self, now: Timestamp) -> bool {
        validity_period(&self.certificate_pem).is_some_and(|validity| validity.contains(&now))
    }

    /// Returns the time at which the certificate expires. If the certificate cannot be parsed,
    /// returns the Unix epoch (1970).
    pub(crate) fn expires_at(&self) -> Timestamp {
        validity_period(&self.certificate_pem).unwrap_or_default().end
    }

    /// Returns whether the certificate has expired at `now`. A certificate that cannot be parsed
    /// counts as expired.
    pub(super) fn has_expired(&self, now: Timestamp) -> bool {
        validity_period(&self.certificate_pem).is_none_or(|validity| now >= validity.end)
    }

    /// Returns whether a starting node should keep this stored certificate, instead of requesting a
    /// new one with a join token. A valid certificate is kept.
    ///
    /// The certificate is also kept if this machine's clock is obviously not set. In that case, the
    /// master's clock may be wrong too. A new certificate would then have wrong dates, and would
    /// expire as soon as the clocks are corrected.
    pub(super) fn is_reusable_at_node_start(&self, now: Timestamp) -> bool {
        self.is_valid(now) || (now < EARLIEST_PLAUSIBLE && !self.has_expired(EARLIEST_PLAUSIBLE))
    }

    /// Returns the time at which the certificate should be renewed. If the certificate is not valid
    /// at `now`, returns `now`.
    pub(crate) fn next_renewal_time(&self, now: Timestamp) -> Timestamp {
        renewal_at(&self.certificate_pem).filter(|_| self.is_valid(now)).unwrap_or(now)
    }
}

impl From<super::request::IssuedCertificate> for Identity {
    fn from(issued: super::request::IssuedCertificate) -> Self {
        Self {
            ca_pem: String::new(),
            certificate_pem: issued.certificate_pem,
            key_pem: issued.key_pem,
        }
    }
}

/// The client certificate and key that the node presents in TLS handshakes. They are replaced when
/// the certificate is renewed.
#[derive(Debug)]
pub(super) struct CurrentIdentity(RwLock<Arc<CertifiedKey>>);

impl CurrentIdentity {
    pub(super) fn new(identity: &Identity) -> Result<Self, IdentityError> {
        Ok(Self(RwLock::new(parse_certified_key(identity)?)))
    }

    pub(super) fn replace(&self, identity: &Identity) -> Result<(), IdentityError> {
        *self.0.write() = parse_certified_key(identity)?;
        Ok(())
    }
}

impl ResolvesClientCert for CurrentIdentity {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(Arc::clone(&self.0.read()))
    }

    fn has_certs(&self) -> bool {
        true
    }
}

fn parse_certified_key(identity: &Identity) -> Result<Arc<CertifiedKey>, IdentityError> {
    let certificate = CertificateDer::from_pem_slice(identity.certificate_pem.as_bytes())?;
    let key = PrivateKeyDer::from_pem_slice(identity.key_pem.as_bytes())?;
    let key = ring::sign::any_supported_type(&key)?;
    let key = CertifiedKey::new(vec![certificate], key);
    key.keys_match()?;
    Ok(Arc::new(key))
}

/// Returns the time to renew the certificate, which is after two thirds of its lifetime.
fn renewal_at(certificate_pem: &str) -> Option<Timestamp> {
    let Range { start, end } = validity_period(certificate_pem)?;
    Some(earlier(end, end.duration_since(start) / 3))
}

/// Returns the period in which a certificate is valid, or `None` if the certificate cannot be
/// parsed.
fn validity_period(certificate_pem: &str) -> Option<Range<Timestamp>> {
    let der = pem_to_der(certificate_pem).ok()?;
    let (_, certificate) = X509Certificate::from_der(&der).ok()?;
    let to_timestamp =
        |time: x509_parser::time::ASN1Time| Timestamp::from_second(time.timestamp()).ok();
    Some(
        to_timestamp(certificate.validity().not_before)?
            ..to_timestamp(certificate.validity().not_after)?,
    )
}

/// Parses the PEM text `pem`, and returns its first certificate in the binary DER encoding.
pub(super) fn pem_to_der(pem: &str) -> Result<Vec<u8>, IdentityError> {
    CertificateDer::from_pem_slice(pem.as_bytes())
        .map(|der| der.to_vec())
        .map_err(IdentityError::NoCertificate)
}

/// Encodes a certificate as PEM.
pub(super) fn der_to_pem(der: &[u8]) -> String {
    let mut pem = String::from("-----BEGIN CERTIFICATE-----\n");
    for line in BASE64.encode(der).as_bytes().chunks(64) {
        pem.extend(line.iter().copied().map(char::from));
        pem.push('\n');
    }
    pem.push_str("-----END CERTIFICATE-----\n");
    pem
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use rcgen::{CertificateParams, DistinguishedName, DnType, KeyPair};

    use super::*;

    fn identity(name: &str) -> Identity {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, name);
        params.not_before = rcgen::date_time_ymd(2026, 1, 1);
        params.not_after = rcgen::date_time_ymd(2026, 1, 31);
        let certificate = params.self_signed(&key).unwrap();
        Identity {
            ca_pem: der_to_pem(certificate.der()),
            certificate_pem: certificate.pem(),
            key_pem: key.serialize_pem(),
        }
    }

    #[test]
    fn identities_are_private_and_belong_to_one_node() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path().join("pki");
        assert!(Identity::load(&dir, "n1").unwrap().is_none());
        let kept = identity("system:node:n1");
        kept.save(&dir).unwrap();
        kept.save(&dir).unwrap();
        assert!(Identity::load(&dir, "n1").unwrap() == Some(kept));
        assert!(Identity::load(&dir, "n2").unwrap().is_none(), "another node's");
        let mode = fs::metadata(dir.join(FILE)).unwrap().permissions().mode() & 0o777;
        assert_eq!(mode, 0o600);
        fs::write(dir.join(FILE), "{").unwrap();
        assert!(Identity::load(&dir, "n1").is_err());
    }

    #[test]
    fn certificates_are_renewed_before_they_expire() {
        let identity = identity("system:node:n1");
        let at = |text: &str| text.parse::<Timestamp>().unwrap();
        assert_eq!(renewal_at(&identity.certificate_pem).unwrap(), at("2026-01-21T00:00:00Z"));
        for (now, valid) in [
            ("2025-12-31T00:00:00Z", false),
            ("2026-01-30T00:00:00Z", true),
            ("2026-01-31T00:00:00Z", false),
        ] {
            assert_eq!(identity.is_valid(at(now)), valid, "{now}");
        }
        assert!(identity.is_reusable_at_node_start(Timestamp::UNIX_EPOCH));
        assert!(!identity.is_reusable_at_node_start(at("2026-01-31T00:00:00Z")));
    }

    #[test]
    fn a_key_of_another_certificate_is_refused() {
        let mut mixed = identity("system:node:n1");
        mixed.key_pem = identity("system:node:n1").key_pem;
        assert!(CurrentIdentity::new(&mixed).is_err());
    }
}
