//! Verifies client certificates against the certificate authorities of a route, and against their
//! revocation lists.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier as _;
use rustls::{CertificateError, DistinguishedName, Error, RootCertStore};
use rustls_pki_types::{CertificateDer, UnixTime};
use skiff_http::KnownClient;
use skiff_http::x509::{parse, read_blocks};
use x509_parser::prelude::{X509Certificate, X509Version};

use super::{CRYPTO_PROVIDER, parse_pem_certificates, parse_root_store};
use crate::message::truncated_sha256;
use crate::table::ConfigResult;

/// The certificate authorities that may sign a client's certificate. The default value trusts no
/// authority.
#[derive(Default)]
pub struct Authorities {
    /// A digest of these settings. It is part of the key of cached verification results, so that
    /// different settings never share a result.
    pub(crate) id: u128,
    pub(super) subjects: Vec<DistinguishedName>,
    bundle: Vec<CertificateDer<'static>>,
    /// The revoked certificates, by the name of their issuer.
    revocations: HashMap<String, Revocations>,
    max_intermediates: usize,
}

#[derive(Default)]
struct Revocations {
    serials: HashSet<Vec<u8>>,
    /// The time at which the revocation list expires, in Unix seconds.
    next_update: i64,
}

impl Authorities {
    /// Parses CA certificates and certificate revocation lists in PEM format. `crl_pem` may be
    /// empty. The signatures of the revocation lists are not checked, because the lists come from
    /// the same trusted source as the CA certificates.
    pub fn new(ca_pem: &[u8], crl_pem: &[u8], max_intermediates: usize) -> ConfigResult<Self> {
        let lists = read_blocks(crl_pem);
        let begin_markers = String::from_utf8_lossy(crl_pem).matches("-----BEGIN").count();
        if !crl_pem.trim_ascii().is_empty() && lists.len() < begin_markers.max(1) {
            return Err("a revocation list is not in PEM format".into());
        }
        let mut revocations = HashMap::<String, Revocations>::new();
        for block in lists {
            let (_, list) = x509_parser::parse_x509_crl(&block.der)
                .map_err(|err| format!("invalid revocation list: {err}"))?;
            let issuer_revocations = revocations.entry(list.issuer().to_string()).or_default();
            let revoked = list.iter_revoked_certificates();
            issuer_revocations.serials.extend(revoked.map(|entry| entry.serial().to_bytes_be()));
            let next_update = list.next_update().map_or(i64::MAX, |time| time.timestamp());
            issuer_revocations.next_update = issuer_revocations.next_update.max(next_update);
        }
        let subjects = parse_root_store(ca_pem)?.subjects();
        let bundle = parse_pem_certificates(ca_pem)?;
        let parts = (truncated_sha256(ca_pem), truncated_sha256(crl_pem), max_intermediates);
        let id = truncated_sha256(format!("{parts:?}").as_bytes());
        Ok(Self { id, subjects, bundle, revocations, max_intermediates })
    }

    /// Verifies the certificate chain that a client has sent.
    pub(crate) fn verify_client_chain(
        &self,
        chain: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Error> {
        let (der, sent) = chain.split_first().ok_or(Error::NoCertificatesPresented)?;
        let leaf = parse(der)?;
        let seconds = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
        let path = self.intermediates_to_root(&leaf, sent);
        // A certificate that cannot be parsed is treated as revoked.
        let is_revoked_in_chain = chain
            .iter()
            .any(|der| parse(der).map_or(true, |certificate| self.is_revoked(&certificate)));
        if is_revoked_in_chain || path.iter().any(|intermediate| self.is_revoked(intermediate)) {
            return Err(CertificateError::Revoked.into());
        }
        if path.len() > self.max_intermediates {
            return Err(CertificateError::UnknownIssuer.into());
        }
        // rustls accepts any certificate as a root, even an expired one or one that is not a CA. So
        // unsuitable certificates are filtered out here.
        let may_issue = |root: &&CertificateDer<'static>| {
            parse(root).is_ok_and(|certificate| {
                (certificate.is_ca()
                    || certificate.version() != X509Version::V3
                    || root[..] == der[..])
                    && seconds <= certificate.validity().not_after.timestamp()
                    && !self.is_revoked(&certificate)
            })
        };
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(self.bundle.iter().filter(may_issue).cloned());
        let mut used_intermediates = sent.to_vec();
        used_intermediates.retain(|der| {
            parse(der).is_ok_and(|certificate| {
                path.iter().any(|on_path| on_path.subject() == certificate.subject())
            })
        });
        verify_chain(der, &used_intermediates, Arc::new(roots), now)?;
        match self.revocations.get(&leaf.issuer().to_string()) {
            Some(list) if seconds <= list.next_update => Ok(()),
            Some(_) => Err(CertificateError::ExpiredRevocationList.into()),
            None if self.revocations.is_empty() => Ok(()),
            None => Err(CertificateError::UnknownRevocationStatus.into()),
        }
    }

    /// Returns the intermediate certificates between the leaf and a root. Clients may send them in
    /// any order, so the path is found by following the issuer names.
    fn intermediates_to_root<'a>(
        &'a self,
        leaf: &X509Certificate<'a>,
        sent: &'a [CertificateDer<'_>],
    ) -> Vec<X509Certificate<'a>> {
        let is_root =
            |certificate: &X509Certificate<'a>| certificate.subject() == certificate.issuer();
        let mut candidates = Vec::from_iter(self.bundle.iter().filter_map(|der| parse(der).ok()));
        candidates.sort_by_key(|candidate| !is_root(candidate));
        candidates.extend(sent.iter().filter_map(|der| parse(der).ok()));
        let mut path: Vec<X509Certificate<'a>> = Vec::new();
        while let Some(index) = candidates
            .iter()
            .position(|candidate| candidate.subject() == path.last().unwrap_or(leaf).issuer())
            && !is_root(&candidates[index])
        {
            path.push(candidates.remove(index));
        }
        path
    }

    fn is_revoked(&self, certificate: &X509Certificate<'_>) -> bool {
        let list = self.revocations.get(&certificate.issuer().to_string());
        list.is_some_and(|list| list.serials.contains(&certificate.serial.to_bytes_be()))
    }
}

/// Verifies a chain with two verifiers, and succeeds if either accepts it. The first verifier
/// supports X.509 version 1 certificates, and the second supports the curve P-521.
fn verify_chain(
    leaf: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
    roots: Arc<RootCertStore>,
    now: UnixTime,
) -> Result<(), Error> {
    let first = KnownClient::new(roots.clone()).map_err(|_| CertificateError::UnknownIssuer)?;
    let second = WebPkiClientVerifier::builder_with_provider(roots, CRYPTO_PROVIDER.clone())
        .build()
        .map_err(|_| CertificateError::UnknownIssuer)?;
    let verified = first.verify_client_cert(leaf, intermediates, now);
    verified.or_else(|err| second.verify_client_cert(leaf, intermediates, now).or(Err(err)))?;
    Ok(())
}
