//! Checks strings against the `format` of their schema, such as `email` or `date-time`.
//!
//! This file contains only the formats that Kubernetes checks for custom resources. Other formats,
//! such as `int-or-string`, are only information for readers of the schema.

use std::net::{Ipv4Addr, Ipv6Addr};

use crate::validation::names;

/// A format that strings are checked against.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Format {
    /// A BSON object ID, which consists of 24 hexadecimal digits.
    ObjectId,
    /// A URI with a scheme, or an absolute path.
    Uri,
    /// An email address.
    Email,
    /// A host name.
    Hostname,
    /// An IPv4 address.
    Ipv4,
    /// An IPv6 address.
    Ipv6,
    /// An IP address with a prefix length, such as `10.0.0.0/8`.
    Cidr,
    /// A MAC address, such as `00:11:22:33:44:55`.
    Mac,
    /// A UUID of the given version. `None` allows every version.
    Uuid(Option<char>),
    /// An ISBN with the given number of digits. `None` allows both 10 and 13 digits.
    Isbn(Option<usize>),
    /// The number of a credit card.
    CreditCard,
    /// A social security number of the United States.
    Ssn,
    /// A colour such as `#FFFFFF`.
    HexColor,
    /// A colour such as `rgb(255,255,255)`.
    RgbColor,
    /// Bytes in base64.
    Byte,
    /// A date, such as `2026-01-31`.
    Date,
    /// A duration such as `22 ns` or `1h30m`.
    Duration,
    /// A date and time in the format of RFC 3339, such as `2026-01-31T10:00:00Z`.
    DateTime,
    /// A DNS label.
    ShortName,
    /// A DNS subdomain.
    LongName,
}

impl Format {
    /// Returns the format with the given name, or `None` if Kubernetes does not check that format.
    pub fn named(name: &str) -> Option<Self> {
        Some(match name.replace('-', "").as_str() {
            "bsonobjectid" => Self::ObjectId,
            "uri" => Self::Uri,
            "email" => Self::Email,
            "hostname" => Self::Hostname,
            "ipv4" => Self::Ipv4,
            "ipv6" => Self::Ipv6,
            "cidr" => Self::Cidr,
            "mac" => Self::Mac,
            "uuid" => Self::Uuid(None),
            "uuid3" => Self::Uuid(Some('3')),
            "uuid4" => Self::Uuid(Some('4')),
            "uuid5" => Self::Uuid(Some('5')),
            "isbn" => Self::Isbn(None),
            "isbn10" => Self::Isbn(Some(10)),
            "isbn13" => Self::Isbn(Some(13)),
            "creditcard" => Self::CreditCard,
            "ssn" => Self::Ssn,
            "hexcolor" => Self::HexColor,
            "rgbcolor" => Self::RgbColor,
            "byte" => Self::Byte,
            "date" => Self::Date,
            "duration" => Self::Duration,
            "datetime" => Self::DateTime,
            "k8sshortname" => Self::ShortName,
            "k8slongname" => Self::LongName,
            _ => return None,
        })
    }

    /// Whether `text` is valid in this format.
    pub fn accepts(self, text: &str) -> bool {
        match self {
            Self::ObjectId => text.len() == 24 && is_hex(text),
            Self::Uri => skiff_cel::check_request_uri(text).is_ok(),
            Self::Email => is_email(text),
            Self::Hostname => is_hostname(text),
            Self::Ipv4 => text.parse::<Ipv4Addr>().is_ok(),
            Self::Ipv6 => text.parse::<Ipv6Addr>().is_ok(),
            Self::Cidr => names::parse_cidr(text).is_some(),
            Self::Mac => is_mac(text),
            Self::Uuid(version) => is_uuid(text, version),
            Self::Isbn(digits) => is_isbn(text, digits),
            Self::CreditCard => is_credit_card(text),
            Self::Ssn => is_digit_groups(text, &[3, 2, 4]),
            Self::HexColor => {
                let digits = text.strip_prefix('#').unwrap_or(text);
                matches!(digits.len(), 3 | 6) && is_hex(digits)
            }
            Self::RgbColor => is_rgb(text),
            Self::Byte => {
                !text.is_empty()
                    && !text.contains(['\r', '\n'])
                    && skiff_text::json::base64(text).is_some()
            }
            Self::Date => text.len() == 10 && text.parse::<jiff::civil::Date>().is_ok(),
            Self::Duration => is_duration(text),
            Self::DateTime => is_date_time(text),
            Self::ShortName => names::dns1123_label(text).is_empty(),
            Self::LongName => names::dns1123_subdomain(text).is_empty(),
        }
    }

    /// Returns the name of this format as it appears in error messages.
    pub fn name(self) -> &'static str {
        match self {
            Self::ObjectId => "bsonobjectid",
            Self::Uri => "uri",
            Self::Email => "email",
            Self::Hostname => "hostname",
            Self::Ipv4 => "ipv4",
            Self::Ipv6 => "ipv6",
            Self::Cidr => "cidr",
            Self::Mac => "mac",
            Self::Uuid(None) => "uuid",
            Self::Uuid(Some('3')) => "uuid3",
            Self::Uuid(Some('4')) => "uuid4",
            Self::Uuid(Some(_)) => "uuid5",
            Self::Isbn(None) => "isbn",
            Self::Isbn(Some(10)) => "isbn10",
            Self::Isbn(Some(_)) => "isbn13",
            Self::CreditCard => "creditcard",
            Self::Ssn => "ssn",
            Self::HexColor => "hexcolor",
            Self::RgbColor => "rgbcolor",
            Self::Byte => "byte",
            Self::Date => "date",
            Self::Duration => "duration",
            Self::DateTime => "date-time",
            Self::ShortName => "k8s-short-name",
            Self::LongName => "k8s-long-name",
        }
    }
}

fn is_hex(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Whether `text` consists of groups of digits with the given lengths. Two groups may be separated
/// by one hyphen or one space.
fn is_digit_groups(text: &str, lengths: &[usize]) -> bool {
    let mut remaining = text;
    for (index, length) in lengths.iter().enumerate() {
        if index > 0 {
            remaining = remaining.strip_prefix(['-', ' ']).unwrap_or(remaining);
        }
        let Some((digits, after)) = remaining.split_at_checked(*length) else { return false };
        if !digits.bytes().all(|byte| byte.is_ascii_digit()) {
            return false;
        }
        remaining = after;
    }
    remaining.is_empty()
}

fn is_email(text: &str) -> bool {
    let Some((local, domain)) = text.rsplit_once('@') else { return false };
    let is_allowed = |c: char| c.is_alphanumeric() || "!#$%&'*+-/=?^_`{|}~.".contains(c);
    !local.is_empty()
        && !local.starts_with('.')
        && !local.ends_with('.')
        && !local.contains("..")
        && local.chars().all(is_allowed)
        && !domain.is_empty()
        && domain.split('.').all(|part| !part.is_empty() && part.chars().all(is_allowed))
}

fn is_hostname(text: &str) -> bool {
    let name = text.strip_suffix('.').unwrap_or(text);
    let is_label = |is_label: &str| {
        !is_label.is_empty()
            && is_label.len() <= 63
            && !is_label.starts_with('-')
            && !is_label.ends_with('-')
            && is_label.chars().all(|c| c.is_alphanumeric() || c == '-')
    };
    name.len() <= 253 && name.split('.').all(is_label)
}

fn is_mac(text: &str) -> bool {
    let has_groups = |separator: char, width: usize| {
        let parts: Vec<&str> = text.split(separator).collect();
        matches!(parts.len() * width, 12 | 16 | 40)
            && parts.iter().all(|part| part.len() == width && is_hex(part))
    };
    has_groups(':', 2) || has_groups('-', 2) || has_groups('.', 4)
}

fn is_uuid(text: &str, version: Option<char>) -> bool {
    let digits: String = text.chars().filter(|c| *c != '-').collect();
    let lengths: Vec<usize> = text.split('-').map(str::len).collect();
    digits.len() == 32
        && is_hex(&digits)
        && matches!(lengths.as_slice(), [32] | [8, 4, 4, 4, 12])
        && version.is_none_or(|version| {
            let variant = digits.chars().nth(16).map(|c| c.to_ascii_lowercase());
            digits.chars().nth(12) == Some(version)
                && (version == '3' || matches!(variant, Some('8' | '9' | 'a' | 'b')))
        })
}

fn is_isbn(text: &str, digits: Option<usize>) -> bool {
    let characters: Vec<u8> = text.bytes().filter(|byte| !matches!(byte, b'-' | b' ')).collect();
    let digit_value = |byte: u8| byte.is_ascii_digit().then(|| u32::from(byte - b'0'));
    if digits.is_some_and(|digits| digits != characters.len()) {
        return false;
    }
    let mut sum = 0;
    match characters.len() {
        10 => {
            for (index, byte) in characters.iter().enumerate() {
                let weight = 10 - index as u32;
                let Some(digit) =
                    digit_value(*byte).or((index == 9 && *byte == b'X').then_some(10))
                else {
                    return false;
                };
                sum += weight * digit;
            }
            sum % 11 == 0
        }
        13 => {
            for (index, byte) in characters.iter().enumerate() {
                let Some(digit) = digit_value(*byte) else { return false };
                sum += if index % 2 == 0 { digit } else { 3 * digit };
            }
            sum % 10 == 0
        }
        _ => false,
    }
}

/// Whether `text` has 13 to 19 digits with a correct Luhn checksum. Hyphens and spaces are ignored.
fn is_credit_card(text: &str) -> bool {
    let digits: Vec<u32> = text.chars().filter_map(|c| c.to_digit(10)).collect();
    let separators = text.chars().filter(|c| !c.is_ascii_digit());
    let sum: u32 = (digits.iter().rev().enumerate())
        .map(|(index, digit)| match index % 2 {
            0 => *digit,
            _ => (digit * 2) / 10 + (digit * 2) % 10,
        })
        .sum();
    (13..=19).contains(&digits.len())
        && separators.into_iter().all(|c| "- ".contains(c))
        && sum.is_multiple_of(10)
}

fn is_rgb(text: &str) -> bool {
    let inside = text.strip_prefix("rgb(").and_then(|rest| rest.strip_suffix(')'));
    let Some(inside) = inside else { return false };
    let parts: Vec<&str> = inside.split(',').map(str::trim).collect();
    parts.len() == 3 && parts.iter().all(|part| part.parse::<u8>().is_ok())
}

/// Whether `text` is a duration in Go's format (`1h30m`), or with units as words (`3 days`).
fn is_duration(text: &str) -> bool {
    const UNITS: &[&str] = &[
        "ns",
        "nano",
        "nanosecond",
        "us",
        "µs",
        "micro",
        "microsecond",
        "ms",
        "milli",
        "millisecond",
        "s",
        "sec",
        "second",
        "m",
        "min",
        "minute",
        "h",
        "hr",
        "hour",
        "d",
        "day",
        "w",
        "wk",
        "week",
    ];
    let text = text.strip_prefix(['-', '+']).unwrap_or(text);
    if text == "0" {
        return true;
    }
    let mut remaining = text;
    while !remaining.is_empty() {
        let number_length =
            remaining.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(remaining.len());
        if number_length == 0 || remaining[..number_length].parse::<f64>().is_err() {
            return false;
        }
        let after = remaining[number_length..].trim_start();
        let unit_length = after.find(|c: char| !c.is_alphabetic()).unwrap_or(after.len());
        let unit = &after[..unit_length];
        let singular = if unit.len() > 2 { unit.strip_suffix('s').unwrap_or(unit) } else { unit };
        if !UNITS.contains(&unit) && !UNITS.contains(&singular) {
            return false;
        }
        remaining = after[unit_length..].trim_start();
    }
    !text.is_empty()
}

fn is_date_time(text: &str) -> bool {
    // The date must be followed by a separator and a time of day.
    text.get(10..11).is_some_and(|separator| matches!(separator, "T" | "t" | " "))
        && text.parse::<jiff::Timestamp>().is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_accept_their_texts() {
        let cases: &[(&str, &[&str], &[&str])] = &[
            ("uri", &["https://a.example/x", "/x", "urn:a:b"], &["", "a b", "x/y"]),
            ("email", &["a@b.example", "a.b+c@d"], &["a", "@b", "a@"]),
            ("hostname", &["a", "a-b.example."], &["-a", "a..b", "a_b"]),
            ("ipv4", &["10.0.0.1"], &["10.0.0.256", "::1"]),
            ("ipv6", &["::1"], &["10.0.0.1"]),
            ("cidr", &["10.0.0.0/8", "fd00::/8"], &["10.0.0.0", "10.0.0.0/33"]),
            ("mac", &["00:11:22:33:44:55", "0011.2233.4455"], &["00:11", "zz:11:22:33:44:55"]),
            ("uuid", &["6ba7b810-9dad-11d1-80b4-00c04fd430c8"], &["6ba7b810"]),
            (
                "uuid4",
                &["f47ac10b-58cc-4372-a567-0e02b2c3d479"],
                &["6ba7b810-9dad-11d1-80b4-00c04fd430c8"],
            ),
            ("isbn", &["0-306-40615-2", "978-0-306-40615-7"], &["0-306-40615-3", "1"]),
            ("creditcard", &["4111 1111 1111 1111"], &["4111 1111 1111 1112"]),
            ("hexcolor", &["#fff", "#A0B1C2"], &["#ff", "red"]),
            ("rgbcolor", &["rgb(1, 2,255)"], &["rgb(1,2,256)", "rgb(1,2)"]),
            ("byte", &["aGVsbG8=", "aGl="], &["", "aGk=\n", "a", "%%%%"]),
            ("date", &["2026-01-31"], &["2026-02-30", "2026-1-3"]),
            (
                "duration",
                &["1h30m", "22 ns", "3 days", "0", "1.5s"],
                &["", "h", "5", "3 fortnights"],
            ),
            (
                "date-time",
                &["2026-01-31T10:00:00Z", "2026-01-31T10:00:00.5+02:00"],
                &["2026-01-31", "now"],
            ),
        ];
        for (name, valid, invalid) in cases {
            let format = Format::named(name).unwrap();
            for text in *valid {
                assert!(format.accepts(text), "{name} {text}");
            }
            for text in *invalid {
                assert!(!format.accepts(text), "{name} {text}");
            }
        }
        for name in ["int32", "int-or-string", "password", ""] {
            assert_eq!(Format::named(name), None, "{name}");
        }
    }
}
