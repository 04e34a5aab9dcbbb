//! The cluster's certificate authority (CA). The CA is created once. It issues leaf certificates,
//! which are the certificates of servers and clients.
//!
//! Keys are ECDSA P-256. A master never replaces the CA's key and name, because nodes and
//! kubeconfigs trust them. So it is an error if `ca.crt` or `ca.key` is damaged or missing.
//!
//! The CA's certificate is valid for ten years. If Skiff starts in the last third of this time, it
//! appends a renewed certificate to `ca.crt`. This is needed because some clients check the dates
//! of a root certificate. The first certificate is kept, because join tokens contain its hash.
//!
//! Left out: intermediate CAs.

use std::{
    net::IpAddr,
    path::Path,
    time::{Duration, SystemTime},
};

use jiff::Timestamp;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, SanType, SerialNumber,
};
use rustls_pki_types::{CertificateDer, pem::PemObject};
use skiff_http::x509;
use skiff_util::clock::{EARLIEST_PLAUSIBLE, earlier, later};
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate};

use super::{
    PkiError,
    files::{self, Access},
    revocation::{Revocations, dated_serial_number},
};

pub(super) const DAY: Duration = Duration::from_secs(24 * 3600);
const CA_VALIDITY: Duration = Duration::from_secs(3650 * 24 * 3600);
/// The prefix of the common name of every cluster CA that Skiff generates.
const NAME_PREFIX: &str = "skiff-ca@";
/// A leaf certificate becomes valid this long before it is issued. So the certificate also works on
/// machines whose clock is behind. It also works after the correction of a clock that was ahead.
const BACKDATE: Duration = DAY;
/// A short-lived certificate becomes valid this long before it is issued, in case a clock is
/// behind.
///
/// This time must be short. Clients renew a certificate when a fraction of its validity period has
/// passed. If the period started long before the certificate was issued, they would renew it too
/// early.
const SHORT_BACKDATE: Duration = Duration::from_secs(5 * 60);
/// A certificate counts as short-lived if its validity is shorter than this duration.
const SHORT_LIVED: Duration = Duration::from_secs(30 * 24 * 3600);

/// Validity of the certificates that the server issues to itself.
pub(crate) const LEAF_VALIDITY: Duration = Duration::from_secs(365 * 24 * 3600);

/// Extended key usage of a certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Usage {
    /// TLS server.
    Server,
    /// TLS client.
    Client,
}

/// Contents of a leaf certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Leaf {
    /// The subject's common name. In a client certificate, this is the user name.
    pub common_name: String,
    /// The subject's organizations. In a client certificate, these are the user's groups.
    pub organizations: Vec<String>,
    /// DNS names of a server, sorted.
    pub dns_names: Vec<String>,
    /// The sorted IP addresses that a TLS server certificate is valid for. The list is empty in a
    /// client certificate.
    pub addresses: Vec<IpAddr>,
    /// Whether the certificate is for a TLS server or for a TLS client.
    pub usage: Usage,
    /// Time from issue to expiry.
    pub validity: Duration,
}

impl Leaf {
    /// Describes a client certificate for `user` and `groups` that is valid for [`LEAF_VALIDITY`].
    pub fn client(user: &str, groups: &[&str]) -> Self {
        Self {
            common_name: user.to_owned(),
            organizations: groups.iter().map(|group| (*group).to_owned()).collect(),
            dns_names: Vec::new(),
            addresses: Vec::new(),
            usage: Usage::Client,
            validity: LEAF_VALIDITY,
        }
    }

    /// Describes a server certificate for the given DNS names and addresses. It is valid for
    /// [`LEAF_VALIDITY`].
    pub fn server(name: &str, mut dns_names: Vec<String>, mut addresses: Vec<IpAddr>) -> Self {
        dns_names.sort();
        dns_names.dedup();
        addresses.sort();
        addresses.dedup();
        Self { dns_names, addresses, usage: Usage::Server, ..Self::client(name, &[]) }
    }
}

/// A certificate that a certificate authority has issued, together with its private key. Both are
/// in PEM format.
#[derive(Clone)]
pub struct Issued {
    /// The certificate, in PEM format.
    pub certificate_pem: String,
    /// The certificate's private key, as PKCS #8 in PEM format.
    pub key_pem: String,
}

/// A certificate authority (CA), with its certificate and the key that signs other certificates.
pub struct CertificateAuthority {
    certificate_pem: String,
    certificate: CertificateDer<'static>,
    pub(super) issuer: Issuer<'static, KeyPair>,
}

impl CertificateAuthority {
    /// Loads the CA from `dir`, and renews its certificate if necessary. Creates a new CA if `dir`
    /// has none.
    pub fn open(dir: &Path, now: Timestamp) -> Result<Self, PkiError> {
        let certificate_path = dir.join("ca.crt");
        let key_path = dir.join("ca.key");
        match (files::read(&certificate_path)?, files::read(&key_path)?) {
            (Some(certificate), Some(key)) => {
                let mut ca = Self::from_pem(&certificate, &key).map_err(|why| {
                    PkiError::Damaged { path: certificate_path.clone(), why: why.to_string() }
                })?;
                if ca.is_due_for_renewal(now)
                    && let Err(error) = ca.renew(&certificate_path, now)
                {
                    tracing::warn!(%error, "cannot renew the CA's certificate");
                }
                Ok(ca)
            }
            (None, Some(_)) if dir.join("apiserver.crt").exists() => {
                let why =
                    "the file is missing (admin.kubeconfig contains a copy of the certificate \
                     in base64)"
                        .to_owned();
                Err(PkiError::Damaged { path: certificate_path, why })
            }
            // When a CA is created, its certificate is written after its key. So a key without a
            // certificate comes from an interrupted start. Such a key has signed nothing, and can
            // be replaced.
            (None, _) => {
                let generated = Self::generate(now)?;
                files::write(&key_path, generated.key_pem.as_bytes(), Access::Private)?;
                files::write(
                    &certificate_path,
                    generated.certificate_pem.as_bytes(),
                    Access::Public,
                )?;
                Self::from_pem(&generated.certificate_pem, &generated.key_pem)
            }
            (Some(_), None) => {
                Err(PkiError::Damaged { path: key_path, why: "the file is missing".to_owned() })
            }
        }
    }

    /// Loads a CA from its certificate and key in PEM format. Fails if the key does not belong to
    /// the certificate.
    pub fn from_pem(certificate_pem: &str, key_pem: &str) -> Result<Self, PkiError> {
        let key = KeyPair::from_pem(key_pem)?;
        let certificate = CertificateDer::from_pem_slice(certificate_pem.as_bytes())
            .map_err(|error| PkiError::Certificate(error.to_string()))?;
        let parsed = parse(&certificate)?;
        if parsed.public_key().subject_public_key.data.as_ref() != key.public_key_raw() {
            return Err(PkiError::Certificate(
                "the key does not belong to the certificate".to_owned(),
            ));
        }
        let issuer = Issuer::from_ca_cert_der(&certificate, key)?;
        Ok(Self { certificate_pem: certificate_pem.to_owned(), certificate, issuer })
    }

    /// Generates the self-signed certificate and the key of a new CA.
    pub fn generate(now: Timestamp) -> Result<Issued, PkiError> {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let name = format!("{NAME_PREFIX}{}", now.as_second());
        let certificate = ca_certificate_params(&name, now, now).self_signed(&key)?;
        Ok(Issued { certificate_pem: certificate.pem(), key_pem: key.serialize_pem() })
    }

    /// Returns whether the CA's certificate needs a renewal. A CA that Skiff did not generate is
    /// never renewed.
    pub(super) fn is_due_for_renewal(&self, now: Timestamp) -> bool {
        // A clock that shows an implausibly early date is wrong, and must not cause a renewal.
        if now < EARLIEST_PLAUSIBLE {
            return false;
        }
        let Ok(latest) = self.verify_and_read_certificate(newest(&self.certificate_pem)) else {
            return false;
        };
        let is_generated_by_skiff = latest.leaf.common_name.starts_with(NAME_PREFIX);
        let renewal_time = earlier(latest.not_after, CA_VALIDITY / 3);
        is_generated_by_skiff && !(latest.not_before..renewal_time).contains(&now)
    }

    /// Appends a new CA certificate with the same key and name, and saves the result to `path`.
    ///
    /// The new certificate's validity starts far in the past. So if this machine's clock is wrongly
    /// set to the future, the certificate is still valid after the clock is corrected.
    fn renew(&mut self, path: &Path, now: Timestamp) -> Result<(), PkiError> {
        let name = subject(&parse(&self.certificate)?)?.common_name;
        let added =
            ca_certificate_params(&name, EARLIEST_PLAUSIBLE, now).self_signed(self.issuer.key())?;
        self.certificate_pem = format!("{}\n{}", self.certificate_pem.trim_end(), added.pem());
        tracing::info!(
            "renewing the CA's certificate; if you use a copy of admin.kubeconfig, copy \
             admin.kubeconfig again"
        );
        files::write(path, self.certificate_pem.as_bytes(), Access::Public)
    }

    /// Returns the CA's private key in DER format.
    pub(super) fn key_der(&self) -> &[u8] {
        self.issuer.key().serialized_der()
    }

    /// Returns the CA's original certificate, followed by all renewed certificates, in PEM format.
    pub fn certificate_pem(&self) -> &str {
        &self.certificate_pem
    }

    /// Returns the CA's original certificate in DER format.
    pub fn certificate(&self) -> &CertificateDer<'static> {
        &self.certificate
    }

    /// Generates a key and issues a certificate for it.
    pub fn issue(&self, leaf: &Leaf, now: Timestamp) -> Result<Issued, PkiError> {
        self.issue_dated(leaf, now, now)
    }

    /// Works like [`Self::issue`], but makes sure that none of `revocations` covers the new
    /// certificate.
    pub fn issue_after(
        &self,
        leaf: &Leaf,
        now: Timestamp,
        revocations: &Revocations,
    ) -> Result<Issued, PkiError> {
        self.issue_dated(leaf, now, revocations.next_time(now))
    }

    /// Issues a certificate that is valid from `now`. Revocations treat it as `issued` at that time.
    pub(super) fn issue_dated(
        &self,
        leaf: &Leaf,
        now: Timestamp,
        issued: Timestamp,
    ) -> Result<Issued, PkiError> {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let mut params = leaf_certificate_params(leaf, now)?;
        params.serial_number = Some(dated_serial_number(issued));
        let certificate = params.signed_by(&key, &self.issuer)?;
        Ok(Issued { certificate_pem: certificate.pem(), key_pem: key.serialize_pem() })
    }

    /// Whether this CA has signed the first certificate in `certificate_pem`.
    pub fn has_signed(&self, certificate_pem: &str) -> bool {
        self.verify_and_read_certificate(certificate_pem).is_ok()
    }

    /// Returns the reason why `certificate_pem` must be replaced, or `None` if the certificate can
    /// be kept.
    ///
    /// A certificate is kept if it meets four conditions. This CA issued it, it has the `desired`
    /// contents, it is already valid, and at least a third of its validity is left.
    pub(crate) fn renewal_reason(
        &self,
        certificate_pem: &str,
        desired: &Leaf,
        now: Timestamp,
    ) -> Option<String> {
        let observed = match self.verify_and_read_certificate(certificate_pem) {
            Ok(observed) => observed,
            Err(why) => return Some(why.to_string()),
        };
        let leaf = Leaf { validity: desired.validity, ..observed.leaf };
        if leaf != *desired {
            return Some(
                "the certificate's names, addresses or usage differ from the desired ones"
                    .to_owned(),
            );
        }
        if observed.not_before > now {
            return Some("the certificate is not valid yet".to_owned());
        }
        let lifetime = observed.not_after.duration_since(observed.not_before);
        let left = observed.not_after.duration_since(now);
        (left < lifetime / 3)
            .then(|| "less than a third of the certificate's validity is left".to_owned())
    }

    fn verify_and_read_certificate(
        &self,
        certificate_pem: &str,
    ) -> Result<ObservedCertificate, PkiError> {
        let der = CertificateDer::from_pem_slice(certificate_pem.as_bytes())
            .map_err(|error| PkiError::Certificate(error.to_string()))?;
        let certificate = parse(&der)?;
        certificate.verify_signature(Some(parse(&self.certificate)?.public_key())).map_err(
            |_| {
                PkiError::Certificate(
                    "another certificate authority signed this certificate".to_owned(),
                )
            },
        )?;
        read_certificate_contents(&certificate)
    }
}

/// Returns when the first certificate in `pem` was issued, and when it expires. Skiff backdates its
/// certificates by a day. So the time of issue is computed as one day after the start of the
/// validity.
pub fn lifetime(pem: &str) -> Result<(Timestamp, Timestamp), PkiError> {
    let der = CertificateDer::from_pem_slice(pem.as_bytes())
        .map_err(|error| PkiError::Certificate(error.to_string()))?;
    let observed = read_certificate_contents(&parse(&der)?)?;
    Ok((later(observed.not_before, BACKDATE), observed.not_after))
}

/// Returns the last certificate in `pem`. In a CA's file, this is the most recently renewed
/// certificate.
pub fn newest(pem: &str) -> &str {
    &pem[pem.rfind("-----BEGIN CERTIFICATE").unwrap_or(0)..]
}

/// Contents of an existing certificate.
struct ObservedCertificate {
    leaf: Leaf,
    not_before: Timestamp,
    not_after: Timestamp,
}

fn read_certificate_contents(
    certificate: &X509Certificate<'_>,
) -> Result<ObservedCertificate, PkiError> {
    let subject = subject(certificate)?;
    let unreadable =
        |error: x509_parser::error::X509Error| PkiError::Certificate(error.to_string());
    let mut dns_names = Vec::new();
    let mut addresses = Vec::new();
    if let Some(names) = certificate.subject_alternative_name().map_err(unreadable)? {
        for name in &names.value.general_names {
            match name {
                GeneralName::DNSName(name) => dns_names.push((*name).to_owned()),
                GeneralName::IPAddress(bytes) => addresses.extend(ip_address_from_bytes(bytes)),
                _ => {}
            }
        }
    }
    dns_names.sort();
    addresses.sort();
    let is_server = certificate
        .extended_key_usage()
        .map_err(unreadable)?
        .is_some_and(|usage| usage.value.server_auth);
    let to_timestamp = |asn1_time: x509_parser::time::ASN1Time| {
        Timestamp::from_second(asn1_time.timestamp())
            .map_err(|error| PkiError::Certificate(error.to_string()))
    };
    Ok(ObservedCertificate {
        leaf: Leaf {
            common_name: subject.common_name,
            organizations: subject.organizations,
            dns_names,
            addresses,
            usage: if is_server { Usage::Server } else { Usage::Client },
            validity: Duration::ZERO,
        },
        not_before: to_timestamp(certificate.validity().not_before)?,
        not_after: to_timestamp(certificate.validity().not_after)?,
    })
}

/// The parts of a certificate's subject that Kubernetes uses to identify a user.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Subject {
    /// The common name, which Kubernetes uses as the user name.
    pub common_name: String,
    /// The organizations, which Kubernetes uses as the user's groups.
    pub organizations: Vec<String>,
}

/// Reads a certificate's subject.
pub fn subject(certificate: &X509Certificate<'_>) -> Result<Subject, PkiError> {
    let subject = x509::Subject::read(certificate.subject()).ok_or_else(|| {
        PkiError::Certificate("the certificate's subject cannot be read as text".to_owned())
    })?;
    Ok(Subject {
        common_name: subject.common_name().to_owned(),
        organizations: subject.organizations().to_vec(),
    })
}

/// Parses a certificate in DER format. Fails if other data follows the certificate.
pub fn parse<'a>(der: &'a CertificateDer<'_>) -> Result<X509Certificate<'a>, PkiError> {
    let (trailing_bytes, certificate) =
        X509Certificate::from_der(der).map_err(|error| PkiError::Certificate(error.to_string()))?;
    if trailing_bytes.is_empty() {
        Ok(certificate)
    } else {
        Err(PkiError::Certificate("unexpected data follows the certificate".to_owned()))
    }
}

fn ca_certificate_params(name: &str, valid_from: Timestamp, now: Timestamp) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![
        KeyUsagePurpose::DigitalSignature,
        KeyUsagePurpose::KeyCertSign,
        KeyUsagePurpose::CrlSign,
    ];
    params.not_before = backdated_start_time(valid_from, BACKDATE).into();
    // A machine with a wrong clock may create the CA in 1970. The CA must still be valid after the
    // clock is corrected.
    params.not_after = SystemTime::from(later(now.max(EARLIEST_PLAUSIBLE), CA_VALIDITY)).into();
    params.serial_number = Some(random_serial_number());
    params
}

/// Returns the time `by` before `now`, as the start of a certificate's validity. The result is
/// never before 1970, because TLS libraries reject such dates.
fn backdated_start_time(now: Timestamp, by: Duration) -> SystemTime {
    earlier(now, by).max(Timestamp::UNIX_EPOCH).into()
}

pub(super) fn leaf_certificate_params(
    leaf: &Leaf,
    now: Timestamp,
) -> Result<CertificateParams, PkiError> {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    // Reject a certificate with several groups. rcgen keeps only one value for each type of
    // attribute, so the other groups would be missing from the certificate.
    match leaf.organizations.as_slice() {
        [] => {}
        [organization] => {
            params.distinguished_name.push(DnType::OrganizationName, organization.as_str())
        }
        _ => return Err(PkiError::Unsupported("more than one organization")),
    }
    params.distinguished_name.push(DnType::CommonName, leaf.common_name.as_str());
    for name in &leaf.dns_names {
        params.subject_alt_names.push(SanType::DnsName(name.as_str().try_into()?));
    }
    params.subject_alt_names.extend(leaf.addresses.iter().copied().map(SanType::IpAddress));
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![match leaf.usage {
        Usage::Server => ExtendedKeyUsagePurpose::ServerAuth,
        Usage::Client => ExtendedKeyUsagePurpose::ClientAuth,
    }];
    params.use_authority_key_identifier_extension = true;
    let backdate = if leaf.validity < SHORT_LIVED { SHORT_BACKDATE } else { BACKDATE };
    params.not_before = backdated_start_time(now, backdate).into();
    params.not_after = SystemTime::from(later(now, leaf.validity)).into();
    params.serial_number = Some(random_serial_number());
    Ok(params)
}

/// Returns a serial number of 127 random bits. Such a number is unique in practice, so the CA needs
/// no stored counter.
fn random_serial_number() -> SerialNumber {
    let mut bytes: [u8; 16] = rand::random();
    bytes[0] &= 0x7f;
    SerialNumber::from_slice(&bytes)
}

fn ip_address_from_bytes(bytes: &[u8]) -> Option<IpAddr> {
    if let Ok(v4) = <[u8; 4]>::try_from(bytes) {
        return Some(IpAddr::from(v4));
    }
    <[u8; 16]>::try_from(bytes).ok().map(IpAddr::from)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn now() -> Timestamp {
        "2026-01-01T00:00:00Z".parse().unwrap()
    }

    fn generate_test_ca() -> CertificateAuthority {
        let made = CertificateAuthority::generate(now()).unwrap();
        CertificateAuthority::from_pem(&made.certificate_pem, &made.key_pem).unwrap()
    }

    fn server_leaf() -> Leaf {
        Leaf::server(
            "kube-apiserver",
            vec!["localhost".into(), "a.example".into()],
            vec!["127.0.0.1".parse().unwrap(), "::1".parse().unwrap()],
        )
    }

    #[test]
    fn certificates_are_renewed_for_a_reason() {
        let ca = generate_test_ca();
        let issued = ca.issue(&server_leaf(), now()).unwrap();
        let moved = Leaf { addresses: vec!["10.0.0.9".parse().unwrap()], ..server_leaf() };
        let old = now() + LEAF_VALIDITY / 2;
        let late = now() + LEAF_VALIDITY / 4 * 3;
        let cases = [
            ("fresh", &ca, server_leaf(), now(), true),
            ("half of its validity", &ca, server_leaf(), old, true),
            ("last third", &ca, server_leaf(), late, false),
            ("expired", &ca, server_leaf(), now() + LEAF_VALIDITY * 2, false),
            ("issued while the clock was hours ahead", &ca, server_leaf(), now() - DAY / 2, true),
            ("issued while the clock was days ahead", &ca, server_leaf(), now() - DAY * 2, false),
            ("address changed", &ca, moved, now(), false),
            ("other usage", &ca, Leaf { usage: Usage::Client, ..server_leaf() }, now(), false),
            ("another authority", &generate_test_ca(), server_leaf(), now(), false),
        ];
        for (name, ca, desired, now, is_kept) in cases {
            let reason = ca.renewal_reason(&issued.certificate_pem, &desired, now);
            assert_eq!(reason.is_none(), is_kept, "{name}: {reason:?}");
        }
    }

    #[test]
    fn the_subject_is_user_and_group() {
        let ca = generate_test_ca();
        let issued = ca.issue(&Leaf::client("jane", &["dev"]), now()).unwrap();
        let der = CertificateDer::from_pem_slice(issued.certificate_pem.as_bytes()).unwrap();
        let subject = subject(&parse(&der).unwrap()).unwrap();
        assert_eq!(subject.common_name, "jane");
        assert_eq!(subject.organizations, ["dev"]);
        assert!(ca.issue(&Leaf::client("jane", &["dev", "ops"]), now()).is_err());
    }

    #[test]
    fn the_authority_is_created_once_and_never_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let first = CertificateAuthority::open(dir.path(), now()).unwrap();
        let again = CertificateAuthority::open(dir.path(), now()).unwrap();
        assert_eq!(first.certificate_pem(), again.certificate_pem());

        let other = CertificateAuthority::generate(now()).unwrap();
        std::fs::write(dir.path().join("ca.key"), other.key_pem).unwrap();
        assert!(CertificateAuthority::open(dir.path(), now()).is_err(), "a foreign key");
        std::fs::rename(dir.path().join("ca.crt"), dir.path().join("apiserver.crt")).unwrap();
        assert!(CertificateAuthority::open(dir.path(), now()).is_err(), "a used key alone");
        std::fs::write(dir.path().join("ca.crt"), first.certificate_pem()).unwrap();
        std::fs::remove_file(dir.path().join("ca.key")).unwrap();
        assert!(CertificateAuthority::open(dir.path(), now()).is_err(), "no key");
    }

    #[test]
    fn an_authority_is_renewed_with_its_key_name_and_pin() {
        let year = |year| format!("{year}-01-01T00:00:00Z").parse::<Timestamp>().unwrap();
        for (made, opened, is_renewed) in [
            (2027, 2032, false),
            (2027, 2035, true),
            (2027, 2038, true),
            (1970, 2027, false),
            (2027, 1970, false),
            (2099, 2027, true),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let open =
                |current_year| CertificateAuthority::open(dir.path(), year(current_year)).unwrap();
            let old = open(made);
            let new = open(opened);
            assert_eq!(old.certificate_pem != new.certificate_pem, is_renewed, "{made} {opened}");
            assert_eq!(old.certificate, new.certificate);
            assert_eq!(open(opened).certificate_pem, new.certificate_pem);

            let pem = newest(&new.certificate_pem);
            assert!(lifetime(pem).unwrap().1 > year(opened + 3));
            let alone =
                CertificateAuthority::from_pem(pem, &old.issuer.key().serialize_pem()).unwrap();
            let leaf = old.issue(&Leaf::client("jane", &[]), year(opened)).unwrap();
            let leaf = CertificateDer::from_pem_slice(leaf.certificate_pem.as_bytes()).unwrap();
            let verifier = crate::pki::tls::ClientVerifier::new(&alone).unwrap();
            verifier.verify(&[leaf], year(opened)).unwrap();
        }
    }
}
