//! Issues the certificate for an approved request.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use rcgen::{IsCa, KeyPair, KeyUsagePurpose, SanType, SigningKey as _, SubjectPublicKeyInfo};
use skiff_http::x509::{AltName, SigningRequest, Subject};
use yasna::models::ObjectIdentifier;

use crate::pki::{CertificateAuthority, Leaf, PkiError, ca};

/// Positions in the signed part of a certificate (RFC 5280, 4.1).
const ALGORITHM_FIELD_INDEX: usize = 2;
const SUBJECT_FIELD_INDEX: usize = 5;

/// Returns PEM with the request's key, subject and names, and the purpose and validity of `leaf`.
pub(super) fn issue_certificate(
    authority: &CertificateAuthority,
    request: &SigningRequest,
    leaf: &Leaf,
    usages: &[String],
) -> Result<String, PkiError> {
    let unnamed = Leaf { usage: leaf.usage, validity: leaf.validity, ..Leaf::client("", &[]) };
    let mut params = ca::leaf_certificate_params(&unnamed, skiff_clock::now())?;
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = Vec::from_iter(usages.iter().filter_map(|usage| match usage.as_str() {
        "digital signature" => Some(KeyUsagePurpose::DigitalSignature),
        "key encipherment" => Some(KeyUsagePurpose::KeyEncipherment),
        _ => None,
    }));
    for name in &request.names {
        params.subject_alt_names.push(match name {
            AltName::Dns(name) => SanType::DnsName(name.as_str().try_into()?),
            AltName::Address(address) => SanType::IpAddress(*address),
            AltName::Email(address) => SanType::Rfc822Name(address.as_str().try_into()?),
            AltName::Uri(uri) => SanType::URI(uri.as_str().try_into()?),
        });
    }
    let key = SubjectPublicKeyInfo::from_der(&request.public_key)?;
    let draft = params.signed_by(&key, &authority.issuer)?;
    let der = replace_subject_and_sign(&draft, &request.subject, authority.issuer.key())?;
    let lines = Vec::from_iter(der.chunks(48).map(|line| BASE64_STANDARD.encode(line)));
    Ok(format!("-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n", lines.join("\n")))
}

/// Replaces the subject and signs again, because rcgen cannot write a second group.
fn replace_subject_and_sign(
    draft: &rcgen::Certificate,
    subject: &Subject,
    key: &KeyPair,
) -> Result<Vec<u8>, PkiError> {
    let draft = ca::parse(draft.der())?.tbs_certificate;
    let mut fields = yasna::parse_der(draft.as_ref(), |reader| {
        reader.collect_sequence_of(|field| field.read_der())
    })
    .map_err(|error| PkiError::Certificate(error.to_string()))?;
    fields[SUBJECT_FIELD_INDEX] = encode_der_sequence(
        subject.attributes().map(|(kind, values)| encode_subject_attribute(&kind, values)),
    );
    let algorithm = fields[ALGORITHM_FIELD_INDEX].clone();
    let signed = encode_der_sequence(fields);
    let signature = key.sign(&signed)?;
    let bits = yasna::construct_der(|der| der.write_bitvec_bytes(&signature, signature.len() * 8));
    Ok(encode_der_sequence([signed, algorithm, bits]))
}

/// All values of one type form one set, as in Kubernetes.
fn encode_subject_attribute(kind: &[u64], values: &[String]) -> Vec<u8> {
    let is_printable = |byte: u8| byte.is_ascii_alphanumeric() || b" -.:".contains(&byte);
    yasna::construct_der(|der| {
        der.write_set_of(|set| {
            for value in values {
                set.next().write_sequence(|pair| {
                    pair.next().write_oid(&ObjectIdentifier::from_slice(kind));
                    match value.bytes().all(is_printable) {
                        true => pair.next().write_printable_string(value),
                        false => pair.next().write_utf8_string(value),
                    }
                });
            }
        });
    })
}

fn encode_der_sequence(fields: impl IntoIterator<Item = Vec<u8>>) -> Vec<u8> {
    yasna::construct_der(|der| {
        der.write_sequence(|writer| {
            fields.into_iter().for_each(|field| writer.next().write_der(&field))
        });
    })
}
