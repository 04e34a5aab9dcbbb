//! Verifies a client's TLS certificate, and formats its fields for nginx's `$ssl_client_*`
//! variables.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use base64::prelude::*;
use ring::digest::SHA1_FOR_LEGACY_USE_ONLY;
use rustls::Error;
use rustls_pki_types::{CertificateDer, UnixTime};
use x509_parser::asn1_rs::{Any, Tag, ToDer as _};
use x509_parser::x509::{AttributeTypeAndValue, X509Name};

use super::{Request, ResultCache, percent_encode_all};
use crate::message::truncated_sha256;
use crate::table::policy::ClientCertificate;
use crate::table::{Authorities, Policy, Route};

/// The time for which the result of a certificate check is cached. A certificate may therefore
/// still be accepted for this long after it has expired.
const VERDICT_LIFETIME: Duration = Duration::from_secs(10);

pub(crate) struct CertificateVerdict {
    pub(crate) verified: Result<(), Error>,
    pub(crate) subject: String,
    issuer: String,
}

/// Returns the value of nginx's variable `$ssl_client_NAME`.
pub(super) fn ssl_client_variable(route: &Route, request: &Request, name: &str) -> Option<String> {
    let chain = &request.peer.certificates;
    match certificate_checks(route).last() {
        Some((_, check)) => {
            verify_chain_cached(&check.authorities, chain).variable_value(chain, name)
        }
        None => (name == "verify").then(|| "NONE".to_owned()),
    }
}

impl CertificateVerdict {
    pub(crate) fn variable_value(
        &self,
        chain: &[CertificateDer<'_>],
        name: &str,
    ) -> Option<String> {
        Some(match (name, chain.first()) {
            ("verify", None) => "NONE".into(),
            ("verify", _) if self.verified.is_ok() => "SUCCESS".into(),
            ("verify", _) if self.subject == self.issuer => "FAILED:self-signed certificate".into(),
            ("verify", _) => "FAILED:unable to verify the first certificate".into(),
            ("s_dn", Some(_)) => self.subject.clone(),
            ("i_dn", Some(_)) => self.issuer.clone(),
            ("escaped_cert", Some(der)) => percent_encode_all(&der_to_pem(der)),
            ("serial", Some(der)) => {
                to_upper_hex(&skiff_http::x509::parse(der).ok()?.serial.to_bytes_be())
            }
            ("fingerprint", Some(der)) => {
                to_upper_hex(ring::digest::digest(&SHA1_FOR_LEGACY_USE_ONLY, der).as_ref())
                    .to_lowercase()
            }
            _ => return None,
        })
    }
}

pub(crate) fn certificate_checks(
    route: &Route,
) -> impl Iterator<Item = (&Arc<Policy>, &ClientCertificate)> {
    route
        .policies
        .iter()
        .filter_map(|policy| Some((policy, policy.access.client_certificate.as_ref()?)))
}

pub(crate) fn verify_chain_cached(
    authorities: &Authorities,
    chain: &[CertificateDer<'_>],
) -> Arc<CertificateVerdict> {
    static VERDICTS: LazyLock<ResultCache<Arc<CertificateVerdict>>> =
        LazyLock::new(ResultCache::default);
    let add_to_digest = |key: u128, der: &CertificateDer<'_>| {
        truncated_sha256(&[&key.to_le_bytes()[..], &der[..]].concat())
    };
    let key = chain.iter().fold(authorities.id, add_to_digest);
    VERDICTS.get(key).unwrap_or_else(|| {
        let leaf = chain.first().and_then(|der| skiff_http::x509::parse(der).ok());
        let names = leaf.map(|leaf| [leaf.subject(), leaf.issuer()].map(format_distinguished_name));
        let [subject, issuer] = names.unwrap_or_default();
        let size_bytes = subject.len() + issuer.len();
        let verified = authorities.verify_client_chain(chain, UnixTime::now());
        let verdict = Arc::new(CertificateVerdict { verified, subject, issuer });
        VERDICTS.insert(key, verdict.clone(), VERDICT_LIFETIME, size_bytes);
        verdict
    })
}

fn to_upper_hex(bytes: &[u8]) -> String {
    String::from_iter(bytes.iter().map(|byte| format!("{byte:02X}")))
}

fn der_to_pem(der: &[u8]) -> String {
    let lines = Vec::from_iter(der.chunks(48).map(|line| BASE64_STANDARD.encode(line))).join("\n");
    format!("-----BEGIN CERTIFICATE-----\n{lines}\n-----END CERTIFICATE-----\n")
}

/// Formats a distinguished name according to RFC 2253, as OpenSSL does. An example is
/// `CN=ann,O=Shop\, Inc.`.
fn format_distinguished_name(name: &X509Name<'_>) -> String {
    let reversed = |mut parts: Vec<String>, separator: &str| {
        parts.reverse();
        parts.join(separator)
    };
    let parts =
        name.iter().map(|part| reversed(part.iter().map(format_name_attribute).collect(), "+"));
    reversed(parts.collect(), ",")
}

fn format_name_attribute(attribute: &AttributeTypeAndValue<'_>) -> String {
    const LABELS: &str = "2.5.4.3=CN 2.5.4.4=SN 2.5.4.5=serialNumber 2.5.4.6=C 2.5.4.7=L 2.5.4.8=ST \
        2.5.4.9=street 2.5.4.10=O 2.5.4.11=OU 2.5.4.12=title 2.5.4.13=description \
        2.5.4.15=businessCategory 2.5.4.17=postalCode 2.5.4.41=name 2.5.4.42=GN 2.5.4.43=initials \
        2.5.4.46=dnQualifier 2.5.4.65=pseudonym 2.5.4.97=organizationIdentifier \
        1.2.840.113549.1.9.1=emailAddress 0.9.2342.19200300.100.1.1=UID 0.9.2342.19200300.100.1.25=DC";
    let id = attribute.attr_type().to_id_string();
    let label = LABELS.split(' ').find_map(|pair| pair.strip_prefix(&id)?.strip_prefix('='));
    let text = decode_asn1_string(attribute.attr_value());
    let Some((label, text)) = label.zip(text) else {
        let der = attribute.attr_value().to_der_vec().unwrap_or_default();
        return format!("{}=#{}", label.unwrap_or(&id), to_upper_hex(&der));
    };
    let escaped = text.bytes().enumerate().map(|(position, byte)| match char::from(byte) {
        special @ (',' | '+' | '"' | '\\' | '<' | '>' | ';') => format!("\\{special}"),
        '#' if position == 0 => "\\#".to_owned(),
        ' ' if position == 0 || position + 1 == text.len() => "\\ ".to_owned(),
        plain @ ' '..='~' => plain.to_string(),
        _ => format!("\\{byte:02X}"),
    });
    format!("{label}={}", String::from_iter(escaped))
}

/// Decodes an ASN.1 string of a certificate. Older certificate authorities encode names in Latin-1
/// or UTF-16, even if the only special character is `_`.
fn decode_asn1_string(value: &Any<'_>) -> Option<String> {
    match value.tag() {
        Tag::Utf8String => String::from_utf8(value.data.to_vec()).ok(),
        Tag::PrintableString | Tag::Ia5String | Tag::NumericString | Tag::T61String => {
            Some(value.data.iter().copied().map(char::from).collect())
        }
        Tag::BmpString => {
            let units = value.data.as_chunks::<2>().0.iter().copied().map(u16::from_be_bytes);
            String::from_utf16(&Vec::from_iter(units)).ok()
        }
        _ => None,
    }
}
