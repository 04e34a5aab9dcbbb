//! Checks for the formats of names and other short strings.
//!
//! Each check returns one error message for each rule that the value breaks. The list is empty if
//! the value is valid. The messages are the same as in Kubernetes, because users and scripts read
//! them.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// A function that checks the name of an object and returns the error messages.
pub(crate) type NameRule = fn(name: &str, form: NameForm) -> Vec<String>;

/// Whether a text is a complete name, or only the beginning of a name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NameForm {
    /// A complete name.
    Complete,
    /// A prefix such as `generateName`, which may end with a dash.
    Prefix,
}

const LABEL_MAX_BYTES: usize = 63;
const SUBDOMAIN_MAX_BYTES: usize = 253;

/// Returns the error message for a value that is longer than `max` bytes.
pub(crate) fn too_long(max: usize) -> String {
    format!("must be no more than {max} bytes")
}

/// Builds the error message for an invalid format, including examples of valid values and the
/// format's regular expression.
fn invalid_format_message(message: &str, regex: &str, examples: &[&str]) -> String {
    let examples: Vec<String> = examples.iter().map(|example| format!("'{example}', ")).collect();
    format!("{message} (e.g. {}regex used for validation is '{regex}')", examples.join(" or "))
}

fn length_errors(value: &str, max: usize) -> Vec<String> {
    if value.len() > max { vec![too_long(max)] } else { Vec::new() }
}

/// Whether `is_allowed` accepts every byte of `value`. The bytes in `inner_only` are accepted too,
/// except as the first or last byte. An empty value never matches.
pub(crate) fn has_only_allowed_bytes(
    value: &str,
    is_allowed: impl Fn(u8) -> bool,
    inner_only: &[u8],
) -> bool {
    let first = value.bytes().next();
    let last = value.bytes().next_back();
    first.is_some_and(&is_allowed)
        && last.is_some_and(&is_allowed)
        && value.bytes().all(|byte| is_allowed(byte) || inner_only.contains(&byte))
}

pub(crate) fn is_lowercase_or_digit(byte: u8) -> bool {
    byte.is_ascii_lowercase() || byte.is_ascii_digit()
}

/// Whether `value` matches the regular expression of a DNS label, `[a-z0-9]([-a-z0-9]*[a-z0-9])?`.
fn matches_dns_label_pattern(value: &str) -> bool {
    has_only_allowed_bytes(value, is_lowercase_or_digit, b"-")
}

/// Whether `value` matches the regular expression for the name part of a qualified name,
/// `([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9]`.
fn matches_qualified_name_pattern(value: &str) -> bool {
    has_only_allowed_bytes(value, |byte| byte.is_ascii_alphanumeric(), b"-_.")
}

/// Checks that `value` is an RFC 1123 DNS label, which has at most 63 characters from `a-z`, `0-9`
/// and `-`. Returns the error messages.
pub fn dns1123_label(value: &str) -> Vec<String> {
    let mut messages = length_errors(value, LABEL_MAX_BYTES);
    if value.contains('.') && dns1123_subdomain(value).is_empty() {
        messages.push("must not contain dots".to_owned());
    } else if !matches_dns_label_pattern(value) {
        messages.push(invalid_format_message(
            "a lowercase RFC 1123 label must consist of lower case alphanumeric characters or \
             '-', and must start and end with an alphanumeric character",
            "[a-z0-9]([-a-z0-9]*[a-z0-9])?",
            &["my-name", "123-abc"],
        ));
    }
    messages
}

/// Checks that `value` consists of DNS labels joined by dots, and has at most 253 characters.
/// Returns the error messages.
pub fn dns1123_subdomain(value: &str) -> Vec<String> {
    let mut messages = length_errors(value, SUBDOMAIN_MAX_BYTES);
    if !value.split('.').all(matches_dns_label_pattern) {
        messages.push(invalid_format_message(
            "a lowercase RFC 1123 subdomain must consist of lower case alphanumeric characters, \
             '-' or '.', and must start and end with an alphanumeric character",
            r"[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*",
            &["example.com"],
        ));
    }
    messages
}

/// Checks that `value` is an RFC 1035 DNS label, which must start with a letter. Returns the error
/// messages.
pub(crate) fn dns1035_label(value: &str) -> Vec<String> {
    let mut messages = length_errors(value, LABEL_MAX_BYTES);
    if !matches_dns_label_pattern(value)
        || !value.starts_with(|first: char| first.is_ascii_lowercase())
    {
        messages.push(invalid_format_message(
            "a DNS-1035 label must consist of lower case alphanumeric characters or '-', start \
             with an alphabetic character, and end with an alphanumeric character",
            "[a-z]([-a-z0-9]*[a-z0-9])?",
            &["my-name", "abc-123"],
        ));
    }
    messages
}

/// Checks that `value` is `*.` followed by a DNS subdomain, as in `*.example.com`. Returns the
/// error messages.
pub(crate) fn wildcard_subdomain(value: &str) -> Vec<String> {
    let mut messages = length_errors(value, SUBDOMAIN_MAX_BYTES);
    let subdomain = value.strip_prefix("*.");
    if !subdomain.is_some_and(|subdomain| subdomain.split('.').all(matches_dns_label_pattern)) {
        messages.push(invalid_format_message(
            "a wildcard DNS-1123 subdomain must start with '*.', followed by a valid DNS \
             subdomain, which must consist of lower case alphanumeric characters, '-' or '.' and \
             end with an alphanumeric character",
            r"\*\.[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*",
            &["*.example.com"],
        ));
    }
    messages
}

/// Checks that `value` has the format `[prefix/]name`, which label keys and similar identifiers
/// use. Returns the error messages.
pub fn qualified_name(value: &str) -> Vec<String> {
    const CHARACTERS_MESSAGE: &str = "must consist of alphanumeric characters, '-', '_' or '.', and must \
                              start and end with an alphanumeric character";
    const REGEX: &str = "([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9]";
    const EXAMPLES: [&str; 3] = ["MyName", "my.name", "123-abc"];

    let mut messages = Vec::new();
    let name = match value.split_once('/') {
        None => value,
        Some((_, name)) if name.contains('/') => {
            let message = invalid_format_message(CHARACTERS_MESSAGE, REGEX, &EXAMPLES);
            return vec![format!(
                "a qualified name {message} with an optional DNS subdomain prefix and '/' (e.g. \
                 'example.com/MyName')"
            )];
        }
        Some(("", name)) => {
            messages.push("prefix part must be non-empty".to_owned());
            name
        }
        Some((prefix, name)) => {
            messages.extend(
                dns1123_subdomain(prefix)
                    .into_iter()
                    .map(|message| format!("prefix part {message}")),
            );
            name
        }
    };
    if name.is_empty() {
        messages.push("name part must be non-empty".to_owned());
    } else if name.len() > LABEL_MAX_BYTES {
        messages.push(format!("name part {}", too_long(LABEL_MAX_BYTES)));
    }
    if !matches_qualified_name_pattern(name) {
        messages.push(format!(
            "name part {}",
            invalid_format_message(CHARACTERS_MESSAGE, REGEX, &EXAMPLES)
        ));
    }
    messages
}

/// Checks that `value` is a domain followed by a path, such as `example.com/team/controller`.
/// Returns the error messages.
pub(crate) fn domain_prefixed(value: &str) -> Vec<String> {
    match value.split_once('/') {
        Some((domain, path)) if !domain.is_empty() && !path.is_empty() => {
            let mut messages: Vec<String> = dns1123_subdomain(domain)
                .into_iter()
                .map(|message| format!("prefix part {message}"))
                .collect();
            let is_allowed_in_url =
                |byte: u8| byte.is_ascii_alphanumeric() || b"/-._~%!$&'()*+,;=:".contains(&byte);
            if !path.bytes().all(is_allowed_in_url) {
                let regex = r"[A-Za-z0-9/\-._~%!$&'()*+,;=:]+";
                messages.push(format!("Invalid path (regex used for validation is '{regex}')"));
            }
            messages
        }
        _ => vec!["must be a domain-prefixed path (such as \"acme.io/foo\")".to_owned()],
    }
}

/// Checks the format of a label's value, and returns the error messages. An empty value is valid.
pub fn label_value(value: &str) -> Vec<String> {
    let mut messages = length_errors(value, LABEL_MAX_BYTES);
    if !value.is_empty() && !matches_qualified_name_pattern(value) {
        messages.push(invalid_format_message(
            "a valid label must be an empty string or consist of alphanumeric characters, '-', \
             '_' or '.', and must start and end with an alphanumeric character",
            "(([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9])?",
            &["MyValue", "my_value", "12345"],
        ));
    }
    messages
}

/// Checks a key of a ConfigMap or Secret, and returns the error messages. The key must be usable as
/// a file name.
pub(crate) fn config_key(value: &str) -> Vec<String> {
    let mut messages = length_errors(value, SUBDOMAIN_MAX_BYTES);
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-._".contains(&byte);
    if value.is_empty() || !value.bytes().all(allowed) {
        messages.push(invalid_format_message(
            "a valid config key must consist of alphanumeric characters, '-', '_' or '.'",
            "[-._a-zA-Z0-9]+",
            &["key.name", "KEY_NAME", "key-name"],
        ));
    }
    match value {
        "." => messages.push("must not be '.'".to_owned()),
        ".." => messages.push("must not be '..'".to_owned()),
        _ if value.starts_with("..") => messages.push("must not start with '..'".to_owned()),
        _ => {}
    }
    messages
}

/// Checks that the name of an environment variable consists of printable ASCII characters other
/// than `=`. Returns the error messages.
pub(crate) fn env_var_name(value: &str) -> Vec<String> {
    if value.is_empty() {
        return vec!["environment variable name must not be empty".to_owned()];
    }
    if value.bytes().all(|byte| (b' '..=b'~').contains(&byte) && byte != b'=') {
        return Vec::new();
    }
    vec![
        "a valid environment variable name must consist only of printable ASCII characters other \
         than '='"
            .to_owned(),
    ]
}

/// Checks that `value` can be used as one segment of a URL path. Returns the error messages.
pub(crate) fn path_segment(value: &str) -> Vec<String> {
    match value {
        "." => return vec!["may not be '.'".to_owned()],
        ".." => return vec!["may not be '..'".to_owned()],
        _ => {}
    }
    ["/", "%"]
        .iter()
        .filter(|illegal| value.contains(**illegal))
        .map(|illegal| format!("may not contain '{illegal}'"))
        .collect()
}

/// Checks the name of a port, and returns the error messages. The name may have at most 15
/// characters, and must contain a letter.
pub(crate) fn port_name(value: &str) -> Vec<String> {
    let mut messages = length_errors(value, 15);
    if value.is_empty() || !value.bytes().all(|byte| is_lowercase_or_digit(byte) || byte == b'-') {
        messages.push(
            "must contain only alpha-numeric characters (a-z, 0-9), and hyphens (-)".to_owned(),
        );
    }
    if !value.bytes().any(|byte| byte.is_ascii_lowercase()) {
        messages.push("must contain at least one letter (a-z)".to_owned());
    }
    if value.contains("--") {
        messages.push("must not contain consecutive hyphens".to_owned());
    }
    if value.starts_with('-') || value.ends_with('-') {
        messages.push("must not begin or end with a hyphen".to_owned());
    }
    messages
}

/// Checks that `value` is a port number from 1 to 65535. Returns the error messages.
pub fn port_number(value: i64) -> Vec<String> {
    range_errors(value, 1, 65535)
}

/// Checks that `value` is a valid user ID or group ID. Returns the error messages.
pub fn id(value: i64) -> Vec<String> {
    range_errors(value, 0, i64::from(i32::MAX))
}

fn range_errors(value: i64, min: i64, max: i64) -> Vec<String> {
    if (min..=max).contains(&value) {
        return Vec::new();
    }
    vec![format!("must be between {min} and {max}, inclusive")]
}

/// Checks that `value` is an IPv4 or IPv6 address. Returns the error messages.
pub fn ip(value: &str) -> Vec<String> {
    if value.parse::<IpAddr>().is_ok() {
        return Vec::new();
    }
    vec!["must be a valid IP address, (e.g. 10.9.8.7 or 2001:db8::ffff)".to_owned()]
}

/// Checks that `value` is an IP address with a prefix length, such as `10.0.0.0/8`. Returns the
/// error messages.
pub(crate) fn cidr(value: &str) -> Vec<String> {
    if parse_cidr(value).is_some() {
        return Vec::new();
    }
    vec!["must be a valid CIDR value, (e.g. 10.9.8.0/24 or 2001:db8::/64)".to_owned()]
}

/// Parses a CIDR into its network address and prefix length. The host bits of the address are set
/// to zero. Returns `None` if the CIDR is malformed.
pub(crate) fn parse_cidr(value: &str) -> Option<(IpAddr, u8)> {
    let (address, length) = value.split_once('/')?;
    if length.starts_with('+') || (length.len() > 1 && length.starts_with('0')) {
        return None;
    }
    let length: u8 = length.parse().ok()?;
    match address.parse().ok()? {
        IpAddr::V4(address) if length <= 32 => {
            let mask = u32::MAX.checked_shl(32 - u32::from(length)).unwrap_or(0);
            Some((Ipv4Addr::from_bits(address.to_bits() & mask).into(), length))
        }
        IpAddr::V6(address) if length <= 128 => {
            let mask = u128::MAX.checked_shl(128 - u32::from(length)).unwrap_or(0);
            Some((Ipv6Addr::from_bits(address.to_bits() & mask).into(), length))
        }
        _ => None,
    }
}

/// Whether a list of IP addresses or CIDRs has at most one IPv4 entry and at most one IPv6 entry.
pub(crate) fn has_at_most_one_per_ip_family(addresses: &[impl AsRef<str>]) -> bool {
    match addresses {
        [] | [_] => true,
        [first, second] => first.as_ref().contains(':') != second.as_ref().contains(':'),
        _ => false,
    }
}

/// Checks that `value` is a percentage such as `25%`. Returns the error messages.
pub(crate) fn percent(value: &str) -> Vec<String> {
    let digits = value.strip_suffix('%').unwrap_or_default();
    if !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return Vec::new();
    }
    vec![invalid_format_message(
        "a valid percent string must be a numeric string followed by an ending '%'",
        "[0-9]+%",
        &["1%", "93%"],
    )]
}

/// Checks the name of an HTTP header, and returns the error messages.
pub(crate) fn http_header_name(value: &str) -> Vec<String> {
    if !value.is_empty() && value.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-') {
        return Vec::new();
    }
    vec![invalid_format_message(
        "a valid HTTP header must consist of alphanumeric characters or '-'",
        "[-A-Za-z0-9]+",
        &["X-Header-Name"],
    )]
}

/// Replaces the trailing dash of a prefix with a letter, so that the prefix passes the check for
/// complete names.
fn mask_trailing_dash(name: &str, form: NameForm) -> std::borrow::Cow<'_, str> {
    match name.strip_suffix('-') {
        Some(stem) if form == NameForm::Prefix && name.len() > 1 => format!("{stem}a").into(),
        _ => name.into(),
    }
}

/// Checks that an object's name is a DNS subdomain, as most kinds require. Returns the error
/// messages.
pub(crate) fn subdomain_name(name: &str, form: NameForm) -> Vec<String> {
    dns1123_subdomain(&mask_trailing_dash(name, form))
}

/// Checks that an object's name is a DNS label, as Namespaces and some other kinds require. Returns
/// the error messages.
pub(crate) fn label_name(name: &str, form: NameForm) -> Vec<String> {
    dns1123_label(&mask_trailing_dash(name, form))
}

/// Checks that a Service's name is a DNS label that starts with a letter. Returns the error
/// messages.
pub fn service_name(name: &str, form: NameForm) -> Vec<String> {
    dns1035_label(&mask_trailing_dash(name, form))
}

/// Checks only that an object's name can be used in a URL path, which is the rule for RBAC objects.
/// Returns the error messages.
pub(crate) fn path_segment_name(name: &str, _form: NameForm) -> Vec<String> {
    path_segment(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_match_kubernetes() {
        assert_eq!(
            dns1123_label("A_b"),
            ["a lowercase RFC 1123 label must consist of lower case alphanumeric characters or \
              '-', and must start and end with an alphanumeric character (e.g. 'my-name',  or \
              '123-abc', regex used for validation is '[a-z0-9]([-a-z0-9]*[a-z0-9])?')"]
        );
        assert_eq!(
            dns1123_subdomain("a..b"),
            ["a lowercase RFC 1123 subdomain must consist of lower case alphanumeric characters, \
              '-' or '.', and must start and end with an alphanumeric character (e.g. \
              'example.com', regex used for validation is \
              '[a-z0-9]([-a-z0-9]*[a-z0-9])?(\\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*')"]
        );
    }

    #[test]
    fn formats_accept_and_refuse() {
        let long = "a".repeat(64);
        type FormatCheck = fn(&str) -> Vec<String>;
        let cases: &[(&str, FormatCheck, &[&str], &[&str])] = &[
            ("label", dns1123_label, &["a", "1a", "a-b"], &["", "-a", "a-", "A", "a.b", &long]),
            ("subdomain", dns1123_subdomain, &["a", "a.b-c.1"], &["", ".", "a.", "a..b", "a_b"]),
            ("1035", dns1035_label, &["a", "a1"], &["1a", "", "a-"]),
            ("wildcard", wildcard_subdomain, &["*.a.b"], &["*", "*.", "a.b", "*a.b"]),
            (
                "qualified",
                qualified_name,
                &["a", "A_b.c", "a.b/C", "kubernetes.io/hostname"],
                &["", "/a", "a/", "a/b/c", "-a", "A/b", &long],
            ),
            (
                "domain-prefixed",
                domain_prefixed,
                &["a.b/c", "example.com/team/ingress"],
                &["", "a", "/a", "a/", "A/b", "a/b c", "a/b?c"],
            ),
            ("label value", label_value, &["", "a", "A.b_c-1"], &["-a", "a b", &long]),
            ("config key", config_key, &["a", ".a", "a_B.c"], &["", ".", "..", "..a", "a/b"]),
            ("env", env_var_name, &["A", "a.b-c", "1 2"], &["", "a=b", "ä"]),
            ("segment", path_segment, &["system:node", "a b"], &[".", "..", "a/b", "a%b"]),
            ("port", port_name, &["http", "a-1"], &["", "1", "a--b", "-a", "Http", &long]),
            ("ip", ip, &["10.0.0.1", "::1"], &["", "10.0.0", "10.0.0.256", "10.0.0.01"]),
            ("cidr", cidr, &["10.0.0.0/8", "::/0", "0.0.0.0/0"], &["10.0.0.0", "10.0.0.0/33"]),
            ("percent", percent, &["0%", "100%"], &["", "%", "1", "-1%", "1.5%"]),
        ];
        for (name, check, good, bad) in cases {
            for value in *good {
                assert_eq!(check(value), [""; 0], "{name} {value:?}");
            }
            for value in *bad {
                assert_ne!(check(value), [""; 0], "{name} {value:?}");
            }
        }
    }

    #[test]
    fn a_name_prefix_may_end_in_a_dash() {
        assert!(subdomain_name("web-", NameForm::Prefix).is_empty());
        assert!(!subdomain_name("web-", NameForm::Complete).is_empty());
        assert!(!subdomain_name("-", NameForm::Prefix).is_empty());
    }

    #[test]
    fn cidrs_lose_their_host_bits() {
        let network = |text: &str| parse_cidr(text).map(|(ip, len)| format!("{ip}/{len}"));
        assert_eq!(network("10.1.2.3/8").as_deref(), Some("10.0.0.0/8"));
        assert_eq!(network("1.2.3.4/0").as_deref(), Some("0.0.0.0/0"));
        assert_eq!(network("2001:db8::1/64").as_deref(), Some("2001:db8::/64"));
    }

    #[test]
    fn separators_are_not_allowed_at_the_start_or_end() {
        for word in ["a", "a-b", "0_-a"] {
            assert!(has_only_allowed_bytes(word, is_lowercase_or_digit, b"-_"), "{word}");
        }
        for word in ["", "-", "_a", "a-", "a.b", "aBc", "aäb"] {
            assert!(!has_only_allowed_bytes(word, is_lowercase_or_digit, b"-_"), "{word}");
        }
    }
}
