//! Generates the ingress CA and signs the hosts' certificates. This file reads neither the clock
//! nor the API.
//!
//! Each certificate contains only one host or wildcard. It therefore reveals no other host, and
//! browsers do not reuse its connection for other hosts. The certificates are stored in several
//! Secrets, which are called shards. All certificates of a shard share one key and are renewed
//! together.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

use jiff::Timestamp;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, SanType, SerialNumber,
};
use skiff_api::gateway::authority::{CHAIN_ENTRY, KEY_ENTRY, NAME, entry_of};
use skiff_api::gateway::short_hash;
use skiff_util::clock::{EARLIEST_PLAUSIBLE, earlier, later, left};
use uuid::Uuid;

use crate::framework::meta;

/// A shard (a Secret with certificates) of this size accepts no new host. A Secret may have 1 MiB.
/// The remaining space is reserved, because renewed certificates may be longer.
const SHARD_FULL_BYTES: usize = 800_000;
const SHARD_MAX_BYTES: usize = 1_000_000;

const DAY_SECONDS: u64 = 24 * 3600;
/// Certificates become valid this long before they are issued, so that clients whose clock is
/// behind accept them.
const BACKDATE: Duration = Duration::from_secs(DAY_SECONDS);
const VALIDITY: Duration = Duration::from_secs(90 * DAY_SECONDS);
const RENEW_AFTER: Duration = Duration::from_secs(30 * DAY_SECONDS);
const CA_VALIDITY: Duration = Duration::from_secs(20 * 365 * DAY_SECONDS);

/// The annotation of a Secret with host certificates, in the form `HASH/TIME`. `HASH` identifies
/// the CA that signed the certificates, and `TIME` is the time of their last renewal.
const ISSUED_ANNOTATION: &str = "skiff.dev/issued";

/// A loaded and validated CA, which signs the hosts' certificates.
pub(super) struct Signer {
    issuer: Issuer<'static, KeyPair>,
    hash: String,
    /// The intermediate certificates that are sent after a host's certificate in a TLS handshake.
    chain: String,
    /// The certificate that clients trust.
    pub(super) root: String,
}

/// Generates a new self-signed CA, and returns the Secret that stores it.
pub(super) fn generate_ca_secret(now: Timestamp) -> Result<Secret, rcgen::Error> {
    // Browsers distinguish the CAs of several clusters by name, so the name has a random part.
    let name = format!("Skiff ingress CA {:.8}", Uuid::new_v4().to_string());
    // The clock may be wrong now. The CA must still be valid after the clock has been corrected.
    let until = later(now.max(EARLIEST_PLAUSIBLE), CA_VALIDITY);
    let mut params = base_params_for_new_certificate(&name, now.min(EARLIEST_PLAUSIBLE), until);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    let data = [("tls.crt", params.self_signed(&key)?.pem()), ("tls.key", key.serialize_pem())];
    Ok(new_secret(NAME, "kubernetes.io/tls", secret_data(data)))
}

/// The reason why a Secret cannot serve as the ingress CA. This CA signs the TLS certificates for
/// the gateway's hosts.
#[derive(Debug, thiserror::Error)]
pub(super) enum InvalidCa {
    #[error("tls.crt is not a certificate in PEM format")]
    NotPem,
    #[error("tls.crt or ca.crt contains a private key")]
    PublishesKey,
    #[error(
        "tls.key is not a key in PKCS #8 format, which is the format that `openssl pkey` writes"
    )]
    NotPkcs8,
    #[error("tls.crt is not the certificate of a CA")]
    NotCa,
    #[error("tls.key does not match tls.crt")]
    KeyMismatch,
    #[error("tls.crt has expired")]
    Expired,
    #[error("the subject of tls.crt repeats an attribute, such as DC or OU")]
    RepeatedAttribute,
    #[error("the key usage of tls.crt lacks keyCertSign")]
    CannotSign,
}

impl Signer {
    /// Loads and validates the CA in `secret`. The user may have supplied this CA.
    pub(super) fn from_secret(secret: &Secret, now: Timestamp) -> Result<Self, InvalidCa> {
        let pem = text_entry(secret, "tls.crt").ok_or(InvalidCa::NotPem)?;
        let root = text_entry(secret, "ca.crt").unwrap_or(pem);
        if [pem, root].iter().any(|published| published.contains("PRIVATE KEY")) {
            return Err(InvalidCa::PublishesKey);
        }
        let (_, block) =
            x509_parser::pem::parse_x509_pem(pem.as_bytes()).map_err(|_| InvalidCa::NotPem)?;
        let certificate = block.parse_x509().map_err(|_| InvalidCa::NotPem)?;
        let key = text_entry(secret, "tls.key").and_then(|key| KeyPair::from_pem(key).ok());
        let key = key.ok_or(InvalidCa::NotPkcs8)?;
        if !certificate.is_ca() {
            return Err(InvalidCa::NotCa);
        }
        if certificate.public_key().subject_public_key.data[..] != *key.public_key_raw() {
            return Err(InvalidCa::KeyMismatch);
        }
        if certificate.validity().not_after.timestamp() < now.as_second() {
            return Err(InvalidCa::Expired);
        }
        // rcgen keeps only one value of each attribute of the subject. If an attribute repeats, the
        // issuer's name in new certificates would be wrong, and clients would not find the CA.
        let mut seen = BTreeSet::new();
        let mut attributes = certificate.subject().iter_attributes();
        if !attributes.all(|attribute| seen.insert(attribute.attr_type().to_id_string())) {
            return Err(InvalidCa::RepeatedAttribute);
        }
        if certificate.key_usage().ok().flatten().is_some_and(|usage| !usage.value.key_cert_sign())
        {
            return Err(InvalidCa::CannotSign);
        }
        let is_root = certificate.subject().as_raw() == certificate.issuer().as_raw();
        Ok(Self {
            issuer: Issuer::from_ca_cert_pem(pem, key).map_err(|_| InvalidCa::NotPem)?,
            hash: short_hash(pem),
            chain: if is_root { String::new() } else { pem.to_owned() },
            root: root.to_owned(),
        })
    }

    /// Returns the desired Secret with the certificates for `hosts`, and the time until these
    /// certificates must be renewed. The certificates in `observed` are kept unless they need
    /// renewal.
    pub(super) fn plan_host_certificates_secret(
        &self,
        name: &str,
        hosts: &BTreeSet<String>,
        observed: Option<&Secret>,
        now: Timestamp,
    ) -> Result<(Secret, Duration), rcgen::Error> {
        let existing_certificate = |host: &str| observed?.data.as_ref()?.get(&entry_of(host));
        let current = observed.and_then(|shard| self.reusable_key_and_issue_time(shard, now));
        let keeps_certificates = current.is_some();
        let (key, issued) = match current {
            Some(current) => current,
            None => (KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?, now),
        };
        let mut data =
            secret_data([(KEY_ENTRY, key.serialize_pem()), (CHAIN_ENTRY, self.chain.clone())]);
        // The size of a Secret is limited. Add the hosts that already have a certificate first, so
        // that they keep their place if the Secret becomes full.
        let (old, new): (Vec<&String>, Vec<&String>) =
            hosts.iter().partition(|host| existing_certificate(host.as_str()).is_some());
        let mut bytes = self.chain.len();
        for host in old.into_iter().chain(new) {
            let limit = if existing_certificate(host.as_str()).is_some() {
                SHARD_MAX_BYTES
            } else {
                SHARD_FULL_BYTES
            };
            if bytes >= limit {
                break;
            }
            let certificate = match existing_certificate(host.as_str()) {
                Some(existing) if keeps_certificates => existing.clone(),
                _ => ByteString(self.sign_host_certificate(host, &key, issued)?),
            };
            bytes = bytes.saturating_add(host.len()).saturating_add(certificate.0.len());
            data.insert(entry_of(host), certificate);
        }
        let mut shard = new_secret(name, "skiff.dev/host-certificates", data);
        if let Some(observed) = observed {
            shard.metadata = observed.metadata.clone();
        }
        let annotations = shard.metadata.annotations.get_or_insert_default();
        annotations.insert(ISSUED_ANNOTATION.to_owned(), format!("{}/{issued}", self.hash));
        Ok((shard, left(later(issued, RENEW_AFTER), now)))
    }

    /// Takes a Secret with host certificates. Returns their shared private key and their issue
    /// time. Returns `None` if the certificates must be renewed.
    fn reusable_key_and_issue_time(
        &self,
        shard: &Secret,
        now: Timestamp,
    ) -> Option<(KeyPair, Timestamp)> {
        let (hash, issued) =
            meta::annotation(&shard.metadata, ISSUED_ANNOTATION)?.split_once('/')?;
        let issued: Timestamp = issued.parse().ok()?;
        let key = KeyPair::from_pem(text_entry(shard, KEY_ENTRY)?).ok()?;
        let is_fresh = (earlier(issued, BACKDATE)..later(issued, RENEW_AFTER)).contains(&now);
        (hash == self.hash && is_fresh).then_some((key, issued))
    }

    fn sign_host_certificate(
        &self,
        host: &str,
        key: &KeyPair,
        from: Timestamp,
    ) -> Result<Vec<u8>, rcgen::Error> {
        // A certificate's common name can have at most 64 characters. A placeholder does no harm,
        // because clients read only the subject alternative name.
        let name = if host.len() <= 64 { host } else { "Skiff ingress host" };
        let mut params = base_params_for_new_certificate(name, from, later(from, VALIDITY));
        params.subject_alt_names = vec![SanType::DnsName(host.try_into()?)];
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.use_authority_key_identifier_extension = true;
        Ok(params.signed_by(key, &self.issuer)?.der().to_vec())
    }
}

/// Returns the parameters that the CA and the hosts' certificates have in common. All of them may
/// be used only for TLS servers.
fn base_params_for_new_certificate(
    name: &str,
    from: Timestamp,
    until: Timestamp,
) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params.not_before = SystemTime::from(earlier(from, BACKDATE).max(Timestamp::UNIX_EPOCH)).into();
    params.not_after = SystemTime::from(until).into();
    // By default, rcgen derives a certificate's serial number from its key. Many host certificates
    // share one key, so use a random serial number instead.
    params.serial_number = Some(SerialNumber::from_slice(Uuid::new_v4().as_bytes()));
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    params
}

fn new_secret(name: &str, kind: &str, data: BTreeMap<String, ByteString>) -> Secret {
    let mut secret = Secret { type_: Some(kind.to_owned()), data: Some(data), ..Secret::default() };
    secret.metadata.name = Some(name.to_owned());
    secret
}

fn secret_data(texts: [(&str, String); 2]) -> BTreeMap<String, ByteString> {
    let entry = |(name, text): (&str, String)| (name.to_owned(), ByteString(text.into_bytes()));
    texts.into_iter().map(entry).collect()
}

fn text_entry<'a>(secret: &'a Secret, name: &str) -> Option<&'a str> {
    std::str::from_utf8(&secret.data.as_ref()?.get(name)?.0).ok().filter(|text| !text.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Timestamp = EARLIEST_PLAUSIBLE;

    #[test]
    fn certificates_stay_until_their_time_or_their_ca_changes() {
        let [first_ca, other_ca] =
            [(); 2].map(|()| Signer::from_secret(&generate_ca_secret(NOW).unwrap(), NOW).unwrap());
        let hosts = |names: &str| BTreeSet::from_iter(names.split(' ').map(str::to_owned));
        let (first, renewal) =
            first_ca.plan_host_certificates_secret("s", &hosts("a b"), None, NOW).unwrap();
        assert_eq!(renewal, RENEW_AFTER);
        assert_eq!(
            first_ca
                .plan_host_certificates_secret("s", &hosts("a b"), Some(&first), NOW)
                .unwrap()
                .0,
            first
        );
        for (signer, now, stays) in [
            (&first_ca, later(NOW, BACKDATE), true),
            (&first_ca, later(NOW, RENEW_AFTER), false),
            (&first_ca, earlier(NOW, RENEW_AFTER), false),
            (&other_ca, NOW, false),
        ] {
            let (next, _) = signer
                .plan_host_certificates_secret("s", &hosts("a *.c"), Some(&first), now)
                .unwrap();
            let old = first.data.as_ref().unwrap();
            let new = next.data.unwrap();
            assert_eq!(Vec::from_iter(new.keys()), [CHAIN_ENTRY, KEY_ENTRY, "_.c", "a"]);
            assert_eq!(["a", KEY_ENTRY].map(|name| old[name] == new[name]), [stays; 2], "{now}");
        }
    }

    #[test]
    fn a_full_shard_keeps_its_hosts_and_takes_no_new_one() {
        let mut signer = Signer::from_secret(&generate_ca_secret(NOW).unwrap(), NOW).unwrap();
        let mut hosts = BTreeSet::from(["old".to_owned()]);
        let (first, _) = signer.plan_host_certificates_secret("s", &hosts, None, NOW).unwrap();
        hosts.insert("new".to_owned());
        signer.chain = " ".repeat(SHARD_FULL_BYTES);
        let (next, _) =
            signer.plan_host_certificates_secret("s", &hosts, Some(&first), NOW).unwrap();
        assert_eq!(Vec::from_iter(next.data.unwrap().keys()), [CHAIN_ENTRY, KEY_ENTRY, "old"]);
    }

    #[test]
    fn a_ca_whose_certificates_clients_would_reject_is_refused() {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let [mut twice, mut unfit] =
            [(); 2].map(|()| base_params_for_new_certificate("a", NOW, later(NOW, VALIDITY)));
        twice.distinguished_name.push(DnType::CustomDnType(vec![2, 5, 4, 3]), "b");
        unfit.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        for (mut ca, expected) in [(twice, "repeats"), (unfit, "keyCertSign")] {
            ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            let pem = ca.self_signed(&key).unwrap().pem();
            let ca = new_secret(
                NAME,
                "",
                secret_data([("tls.crt", pem), ("tls.key", key.serialize_pem())]),
            );
            assert!(
                Signer::from_secret(&ca, NOW).err().unwrap().to_string().contains(expected),
                "{expected}"
            );
        }
    }

    #[test]
    fn an_unusable_ca_is_refused() {
        let ca = generate_ca_secret(NOW).unwrap();
        let leaf = rcgen::generate_simple_self_signed(["a".to_owned()]).unwrap();
        for (name, text, now, expected) in [
            ("tls.crt", String::new(), NOW, "not a certificate"),
            ("tls.crt", leaf.cert.pem(), NOW, "of a CA"),
            ("tls.key", leaf.signing_key.serialize_pem(), NOW, "does not match"),
            ("ca.crt", leaf.signing_key.serialize_pem(), NOW, "contains a private key"),
            ("ca.crt", String::new(), Timestamp::MAX, "has expired"),
        ] {
            let mut ca = ca.clone();
            ca.data.as_mut().unwrap().insert(name.into(), ByteString(text.into_bytes()));
            assert!(
                Signer::from_secret(&ca, now).err().unwrap().to_string().contains(expected),
                "{expected}"
            );
        }
    }
}
