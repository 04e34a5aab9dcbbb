//! Checks a certificate chain by Go's rules after rustls has rejected the form of a certificate.
//!
//! This check accepts fewer chains than Go does. It follows only the first matching issuer, and it
//! rejects name constraints and policy constraints instead of evaluating them.

use rustls::client::verify_server_name;
use rustls::pki_types::{CertificateDer, ServerName, TrustAnchor, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, Error, RootCertStore};
use x509_parser::asn1_rs::BitString;
use x509_parser::oid_registry::{OID_PKCS1_SHA1WITHRSA, OID_SHA1_WITH_RSA};
use x509_parser::prelude::{
    AlgorithmIdentifier, FromDer as _, ParsedExtension, SubjectPublicKeyInfo, X509Certificate,
    X509Version,
};

use super::handshake::first_der_content;
use super::{AltName, parse};

/// The maximum number of intermediate certificates that are considered. It limits how many
/// signatures a peer can make Skiff verify.
const MAX_INTERMEDIATES: usize = 6;

/// Specifies whether a certificate is used to authenticate a client or a server.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum CertificatePurpose {
    Client,
    Server,
}

/// Checks a certificate chain again by Go's rules, after rustls has rejected it with the error
/// `refusal`. Only errors about the form or purpose of a certificate lead to this second check.
pub(crate) fn recheck_certificates_with_go_rules(
    refusal: Error,
    leaf: &[u8],
    intermediates: &[CertificateDer<'_>],
    roots: &RootCertStore,
    purpose: CertificatePurpose,
    now: UnixTime,
) -> Result<(), Error> {
    use CertificateError::{InvalidPurposeContext, Other, UnknownIssuer};
    if !matches!(refusal, Error::InvalidCertificate(Other(_) | InvalidPurposeContext { .. })) {
        return Err(refusal);
    }
    let unused = intermediates.iter().take(MAX_INTERMEDIATES).map(|der| parse(der));
    let mut unused: Vec<_> = unused.collect::<Result<_, _>>()?;
    let mut current = parse(leaf)?;
    let mut intermediates_below = 0;
    loop {
        check_single_certificate(&current, purpose, now)?;
        if let Some(root) = roots.roots.iter().find(|root| is_issued_by_root(&current, root)) {
            return if root.name_constraints.is_some() { Err(refusal) } else { Ok(()) };
        }
        let issuer = unused.iter().position(|issuer| {
            // Accept an intermediate certificate authority only if its certificate has X.509
            // version 3. Version 1 has no field that says whether a certificate may sign others, so
            // any user's version 1 certificate would count as a certificate authority.
            issuer.version() == X509Version::V3
                && may_sign_certificates(issuer, intermediates_below)
                && issuer.subject().as_raw() == current.issuer().as_raw()
                && is_signed_by(&current, issuer.public_key())
        });
        current = unused.swap_remove(issuer.ok_or(UnknownIssuer)?);
        intermediates_below += 1;
    }
}

/// Checks the validity period, purpose and extensions of a single certificate, but not its
/// signature.
pub(crate) fn check_single_certificate(
    certificate: &X509Certificate<'_>,
    purpose: CertificatePurpose,
    now: UnixTime,
) -> Result<(), CertificateError> {
    use ParsedExtension as Is;
    check_validity_period(certificate, now)?;
    let has_negative_serial = certificate.raw_serial().first().is_none_or(|byte| *byte >= 0x80);
    if has_negative_serial
        || certificate.version() != X509Version::V3 && !certificate.extensions().is_empty()
    {
        return Err(CertificateError::BadEncoding);
    }
    certificate.extensions().iter().try_for_each(|extension| match extension.parsed_extension() {
        Is::ExtendedKeyUsage(usage) => {
            let allows_purpose = match purpose {
                CertificatePurpose::Client => usage.client_auth,
                CertificatePurpose::Server => usage.server_auth,
            };
            if allows_purpose || usage.any { Ok(()) } else { Err(CertificateError::InvalidPurpose) }
        }
        Is::BasicConstraints(_)
        | Is::KeyUsage(_)
        | Is::SubjectAlternativeName(_)
        | Is::CertificatePolicies(_)
        | Is::CRLDistributionPoints(_) => Ok(()),
        Is::ParseError { .. } => Err(CertificateError::BadEncoding),
        Is::NameConstraints(_) | Is::PolicyConstraints(_) | Is::PolicyMappings(_) => {
            Err(CertificateError::UnhandledCriticalExtension)
        }
        _ if extension.critical => Err(CertificateError::UnhandledCriticalExtension),
        _ => Ok(()),
    })
}

pub(crate) fn check_validity_period(
    certificate: &X509Certificate<'_>,
    now: UnixTime,
) -> Result<(), CertificateError> {
    let validity = certificate.validity();
    let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
    if now < validity.not_before.timestamp() {
        Err(CertificateError::NotValidYet)
    } else if now > validity.not_after.timestamp() {
        Err(CertificateError::Expired)
    } else {
        Ok(())
    }
}

/// Checks that a server's certificate is valid for the server name `name`. Only the subject
/// alternative names count, not the common name.
pub(crate) fn check_server_name(
    leaf: &CertificateDer<'_>,
    name: &ServerName<'_>,
) -> Result<(), Error> {
    let refusal =
        match ParsedCertificate::try_from(leaf).map(|leaf| verify_server_name(&leaf, name)) {
            Ok(Ok(())) => return Ok(()),
            Ok(Err(refusal)) => refusal,
            Err(_) => CertificateError::NotValidForName.into(),
        };
    let leaf = parse(leaf)?;
    let names = leaf.subject_alternative_name().ok().flatten();
    let mut names = names.iter().flat_map(|extension| &extension.value.general_names);
    let has_name = names.any(|alt_name| match (AltName::from_general_name(alt_name), name) {
        (Ok(Some(AltName::Address(address))), ServerName::IpAddress(ip)) => {
            address == std::net::IpAddr::from(*ip).to_canonical()
        }
        (Ok(Some(AltName::Dns(pattern))), ServerName::DnsName(host)) => {
            let host = host.as_ref().trim_end_matches('.');
            // A wildcard matches only the first label of the host name.
            match (pattern.strip_prefix("*."), host.split_once('.')) {
                (Some(wildcard_domain), Some((_, domain))) => {
                    wildcard_domain.eq_ignore_ascii_case(domain)
                }
                _ => pattern.eq_ignore_ascii_case(host),
            }
        }
        _ => false,
    });
    if has_name { Ok(()) } else { Err(refusal) }
}

/// Returns true if `issuer` is a certificate authority that may sign this chain. The chain has
/// `intermediates_below` intermediate certificates between `issuer` and the leaf.
pub(crate) fn may_sign_certificates(
    issuer: &X509Certificate<'_>,
    intermediates_below: u32,
) -> bool {
    let is_authority = match issuer.basic_constraints() {
        Ok(Some(constraints)) => {
            constraints.value.ca
                && constraints
                    .value
                    .path_len_constraint
                    .is_none_or(|max_length| intermediates_below <= max_length)
        }
        Ok(None) => issuer.version() != X509Version::V3,
        Err(_) => false,
    };
    is_authority
        && issuer
            .key_usage()
            .is_ok_and(|usage| usage.is_none_or(|usage| usage.value.key_cert_sign()))
}

/// Returns true if the certificate authority `root` has issued and signed `certificate`.
///
/// A `TrustAnchor` stores its subject and public key without their outer DER headers. So this
/// function removes that header from the certificate's issuer before comparing, and parses the key
/// from its two parts.
fn is_issued_by_root(certificate: &X509Certificate<'_>, root: &TrustAnchor<'_>) -> bool {
    let key = || {
        let (rest, algorithm) =
            AlgorithmIdentifier::from_der(&root.subject_public_key_info).ok()?;
        let (_, subject_public_key) = BitString::from_der(rest).ok()?;
        Some(SubjectPublicKeyInfo { algorithm, subject_public_key, raw: &[] })
    };
    first_der_content(certificate.issuer().as_raw()) == Some(root.subject.as_ref())
        && key().is_some_and(|key| is_signed_by(certificate, &key))
}

fn is_signed_by(certificate: &X509Certificate<'_>, key: &SubjectPublicKeyInfo<'_>) -> bool {
    let algorithm = &certificate.signature_algorithm.algorithm;
    *algorithm != OID_PKCS1_SHA1WITHRSA
        && *algorithm != OID_SHA1_WITH_RSA
        && certificate.verify_signature(Some(key)).is_ok()
}
