//! Reads the subject of a certificate or a signing request.

use x509_parser::asn1_rs::{Any, Tag};
use x509_parser::x509::X509Name;

/// Identifies the common name (CN) in a certificate's subject. X.509 identifies each attribute of a
/// subject by a code of the form 2.5.4.N. This constant and the following ones contain only the
/// number N.
const COMMON_NAME: u8 = 3;
const SERIAL_NUMBER: u8 = 5;
const ORGANIZATION: u8 = 10;
/// The attribute types that Kubernetes uses, in this order: country, province, locality, street,
/// postal code, organization, organizational unit, common name and serial number.
const ATTRIBUTE_TYPES: [u8; 9] = [6, 8, 7, 9, 17, ORGANIZATION, 11, COMMON_NAME, SERIAL_NUMBER];

/// The subject of a certificate. It contains the attributes that Kubernetes reads and issues, in
/// the order that Kubernetes uses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Subject(Vec<(u8, Vec<String>)>);

impl Subject {
    /// Converts a parsed X.509 name into a subject. Returns `None` if the value of an attribute is
    /// not text. If there are several common names or serial numbers, only the last is kept.
    pub fn read(name: &X509Name<'_>) -> Option<Self> {
        let mut attributes = Vec::new();
        for kind in ATTRIBUTE_TYPES {
            // Select the subject's attributes of this type. X.509 identifies the type by the code
            // `2.5.4.kind`. A certificate stores that code as three bytes, of which 0x55 stands for
            // `2.5`.
            let of_this_kind = name
                .iter_attributes()
                .filter(|attribute| attribute.attr_type().as_bytes() == [0x55, 4, kind]);
            let mut values: Vec<_> = of_this_kind
                .map(|attribute| decode_asn1_string(attribute.attr_value()))
                .collect::<Option<_>>()?;
            if matches!(kind, COMMON_NAME | SERIAL_NUMBER) {
                values = Vec::from_iter(values.pop());
            }
            if !values.is_empty() {
                attributes.push((kind, values));
            }
        }
        Some(Self(attributes))
    }

    /// Returns the common name, which Kubernetes uses as the user name. It is empty if the subject
    /// has no common name.
    pub fn common_name(&self) -> &str {
        self.attribute_values(COMMON_NAME).first().map_or("", String::as_str)
    }

    /// Returns the organizations, which Kubernetes uses as the user's groups.
    pub fn organizations(&self) -> &[String] {
        self.attribute_values(ORGANIZATION)
    }

    /// Returns the object identifier and the values of each attribute type in the subject.
    pub fn attributes(&self) -> impl Iterator<Item = ([u64; 4], &[String])> {
        self.0.iter().map(|(kind, values)| ([2, 5, 4, u64::from(*kind)], values.as_slice()))
    }

    fn attribute_values(&self, wanted: u8) -> &[String] {
        self.0.iter().find(|(kind, _)| *kind == wanted).map_or(&[], |(_, values)| values)
    }
}

fn decode_asn1_string(value: &Any<'_>) -> Option<String> {
    let latin1 = || value.data.iter().copied().map(char::from).collect();
    match value.tag() {
        Tag::Utf8String => String::from_utf8(value.data.to_vec()).ok(),
        Tag::PrintableString | Tag::Ia5String | Tag::NumericString => {
            value.data.is_ascii().then(latin1)
        }
        Tag::T61String => Some(latin1()),
        Tag::BmpString => {
            let units = value.data.strip_suffix(&[0, 0]).unwrap_or(value.data).chunks(2);
            units
                .map(|unit| char::from_u32(u16::from_be_bytes(unit.try_into().ok()?).into()))
                .collect()
        }
        _ => None,
    }
}
