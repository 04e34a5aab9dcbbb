//! Issues the certificate for an approved CertificateSigningRequest.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use jiff::Timestamp;
use rcgen::{IsCa, KeyPair, KeyUsagePurpose, SanType, SigningKey as _, SubjectPublicKeyInfo};
use skiff_http::x509::{AltName, SigningRequest, Subject};
use yasna::models::ObjectIdentifier;

use crate::pki::revocation::dated_serial_number;
use crate::pki::{CertificateAuthority, Leaf, PkiError, ca};

/// The index of the signature algorithm among the signed fields of a certificate (RFC 5280, 4.1).
const ALGORITHM_FIELD_INDEX: usize = 2;
/// The index of the subject among the signed fields of a certificate.
const SUBJECT_FIELD_INDEX: usize = 5;

/// Issues a certificate and returns it as PEM. The public key, the subject and the alternative
/// names come from `request`. The purpose (client or server) and the validity come from `leaf`.
/// Revocations treat the certificate as `issued` at that time.
pub(super) fn issue_certificate(
    authority: &CertificateAuthority,
    request: &SigningRequest,
    leaf: &Leaf,
    usages: &[String],
    issued: Timestamp,
) -> Result<String, PkiError> {
    let unnamed = Leaf { usage: leaf.usage, validity: leaf.validity, ..Leaf::client("", &[]) };
    let mut params = ca::leaf_certificate_params(&unnamed, skiff_util::clock::now())?;
    params.serial_number = Some(dated_serial_number(issued));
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

/// Replaces the subject of the `draft` certificate, signs the certificate again, and returns it as
/// DER. This step is needed because rcgen cannot write a subject with more than one group
/// (organization).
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

/// Encodes all values of one attribute type of a subject, such as all organizations. As in
/// Kubernetes, the values form a single ASN.1 set.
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
