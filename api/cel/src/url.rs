//! Parses URLs like Go's `net/url`, and reports the same error messages.
//!
//! Kubernetes parses a URL in two steps. First it validates the URL as the target of an HTTP
//! request. Such a target has no fragment, so `#` counts as part of the host, the path or the
//! query. Then Kubernetes splits the URL into its parts as a URI reference, which may have a
//! fragment.

use std::fmt::Write as _;
use std::net::Ipv6Addr;

/// Checks that `text` is an absolute URL or an absolute path. The CEL function `isURL` and the
/// schema format `uri` use this check.
pub fn check_request_uri(text: &str) -> Result<(), InvalidUrl> {
    Url::split_into_parts(text, UrlForm::Request)
        .map(drop)
        .map_err(|cause| InvalidUrl::new(text, cause))
}

/// An absolute URL, or an absolute path.
#[derive(Debug, PartialEq)]
pub(crate) struct Url {
    pub(crate) scheme: String,
    /// The host name, followed by the port if the URL has one.
    pub(crate) host: String,
    /// The path, with special characters percent-encoded.
    pub(crate) path: String,
    pub(crate) query: String,
}

/// A text that is not a valid URL.
#[derive(Debug, thiserror::Error)]
#[error("parse {start:?}: {cause}")]
pub struct InvalidUrl {
    /// The first 200 bytes of the text.
    start: String,
    cause: UrlError,
}

impl InvalidUrl {
    fn new(text: &str, cause: UrlError) -> Self {
        Self { start: text[..text.floor_char_boundary(200)].to_owned(), cause }
    }
}

/// The reason why a URL is invalid.
#[derive(Debug, thiserror::Error)]
pub(crate) enum UrlError {
    #[error("{0}")]
    Syntax(&'static str),
    #[error("invalid URL escape \"%{0}\"")]
    Escape(String),
    #[error("invalid port {0:?} after host")]
    Port(String),
    #[error("invalid character \"{0}\" in host name")]
    HostCharacter(char),
}

/// The two ways to parse a URL: as the target of an HTTP request, or as a URI reference. For
/// example, `//a/b` is only a path in a request, but has the host `a` in a reference.
#[derive(PartialEq)]
enum UrlForm {
    Request,
    Reference,
}

impl Url {
    pub(crate) fn parse(text: &str) -> Result<Url, InvalidUrl> {
        check_request_uri(text)?;
        let (url, fragment) = text.split_once('#').unwrap_or((text, ""));
        // The fragment is not kept, but its escapes must be valid.
        percent_decode(fragment, |_| true).map_err(|cause| InvalidUrl::new(text, cause))?;
        Url::split_into_parts(url, UrlForm::Reference).map_err(|cause| InvalidUrl::new(text, cause))
    }

    /// Returns the host name and the port. An IPv6 address loses its brackets, and a missing port
    /// is an empty string.
    pub(crate) fn hostname_and_port(&self) -> (&str, &str) {
        let (name, port) = match self.host.rsplit_once(':') {
            Some((name, port)) if port.bytes().all(|b| b.is_ascii_digit()) => (name, port),
            _ => (&*self.host, ""),
        };
        let without_brackets = name.strip_prefix('[').and_then(|name| name.strip_suffix(']'));
        (without_brackets.unwrap_or(name), port)
    }

    fn split_into_parts(text: &str, form: UrlForm) -> Result<Url, UrlError> {
        if text.bytes().any(|byte| byte.is_ascii_control()) {
            return Err(UrlError::Syntax("net/url: invalid control character in URL"));
        }
        let (scheme, rest) = match text.split_once(':') {
            Some(("", _)) => return Err(UrlError::Syntax("missing protocol scheme")),
            Some((scheme, rest)) if is_valid_scheme(scheme) => (scheme, rest),
            _ => ("", text),
        };
        let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
        let has_host = !scheme.is_empty() || form == UrlForm::Reference && !rest.starts_with("///");
        let (authority, path) = match rest.strip_prefix("//") {
            Some(after) if has_host => after.split_at(after.find('/').unwrap_or(after.len())),
            _ if rest.starts_with('/') || text == "*" => ("", rest),
            // A URL such as `mailto:a` has a scheme, but no host and no path.
            _ if !scheme.is_empty() => ("", ""),
            _ if text.is_empty() => return Err(UrlError::Syntax("empty url")),
            _ => return Err(UrlError::Syntax("invalid URI for request")),
        };
        let (user, host) = authority.rsplit_once('@').unwrap_or(("", authority));
        let host = parse_host_and_port(host)?;
        if !user.bytes().all(|byte| is_allowed_unescaped(byte, b"!'()*%@")) {
            return Err(UrlError::Syntax("net/url: invalid userinfo"));
        }
        percent_decode(user, |_| true)?;
        let scheme = scheme.to_ascii_lowercase();
        let path = percent_encoded_path(path)?;
        Ok(Url { scheme, host, path, query: query.into() })
    }
}

/// Decodes percent escapes such as `%41`. Fails if an escape is malformed, or if `may_be_escaped`
/// returns false for the decoded byte.
pub(crate) fn percent_decode(
    text: &str,
    may_be_escaped: fn(u8) -> bool,
) -> Result<Vec<u8>, UrlError> {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text;
    while let Some((plain, after)) = rest.split_once('%') {
        let (digits, after) = after.split_at(after.floor_char_boundary(2));
        let is_hex = digits.len() == 2 && digits.bytes().all(|b| b.is_ascii_hexdigit());
        let byte = u8::from_str_radix(digits, 16).ok().filter(|b| is_hex && may_be_escaped(*b));
        bytes.extend(plain.bytes());
        bytes.push(byte.ok_or_else(|| UrlError::Escape(digits.into()))?);
        rest = after;
    }
    bytes.extend(rest.bytes());
    Ok(bytes)
}

fn is_valid_scheme(text: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_alphabetic())
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"+-.".contains(&byte))
}

/// Whether `byte` may appear in a URL without percent-encoding. `also_allowed` lists further
/// allowed bytes for the current part of the URL.
fn is_allowed_unescaped(byte: u8, also_allowed: &[u8]) -> bool {
    byte.is_ascii_alphanumeric() || b"-._~$&+,:;=".contains(&byte) || also_allowed.contains(&byte)
}

fn is_allowed_in_host(byte: u8) -> bool {
    is_allowed_unescaped(byte, b"!'()*%[]<>\"")
}

/// Validates the `host:port` part of a URL, and decodes its percent escapes.
fn parse_host_and_port(host: &str) -> Result<String, UrlError> {
    let bracketed = host.rsplit_once('[').map(|(_, rest)| rest);
    let (name, port) = match bracketed {
        Some(rest) => rest.rsplit_once(']').ok_or(UrlError::Syntax("missing ']' in host"))?,
        None => host.split_at(host.rfind(':').unwrap_or(host.len())),
    };
    let is_number = |digits: &str| digits.bytes().all(|byte| byte.is_ascii_digit());
    if !port.is_empty() && !port.strip_prefix(':').is_some_and(is_number) {
        return Err(UrlError::Port(port.into()));
    }
    if let Some(bad) = name.bytes().find(|byte| byte.is_ascii() && !is_allowed_in_host(*byte)) {
        return Err(UrlError::HostCharacter(bad.into()));
    }
    if bracketed.is_none() {
        let name = percent_decode(name, |byte| !byte.is_ascii() || byte == b'%')?;
        return Ok(format!("{}{port}", String::from_utf8_lossy(&name)));
    }
    let (address, zone) = name.split_at(name.find("%25").unwrap_or(name.len()));
    if address.parse::<Ipv6Addr>().is_err() || zone == "%25" {
        return Err(UrlError::Syntax("invalid IP-literal"));
    }
    let zone = percent_decode(zone, |byte| byte == b' ' || is_allowed_in_host(byte))?;
    Ok(format!("[{address}{}]{port}", String::from_utf8_lossy(&zone)))
}

/// Returns the path unchanged if it is correctly percent-encoded. If any character lacks its
/// escape, the whole path is decoded and encoded again.
fn percent_encoded_path(path: &str) -> Result<String, UrlError> {
    let decoded = percent_decode(path, |_| true)?;
    if path.bytes().all(|byte| is_allowed_unescaped(byte, b"/@!'()*%[]")) {
        return Ok(path.to_owned());
    }
    let mut escaped = String::with_capacity(path.len());
    for byte in decoded {
        if is_allowed_unescaped(byte, b"/@") {
            escaped.push(char::from(byte));
        } else {
            let _ = write!(escaped, "%{byte:02X}");
        }
    }
    Ok(escaped)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected values come from kube-apiserver 1.34. Each case has a text, the result of
    /// `isURL(text)`, and the parts or the error that `url(text)` returns.
    #[test]
    fn urls_are_parsed_as_in_kubernetes() {
        let cases = [
            ("#%blah$#@", false, "invalid URI for request"),
            ("http://#%blah$#@", false, "net/url: invalid userinfo"),
            ("http://a#f", false, "invalid character \"#\" in host name"),
            ("http://a/#f", true, "http|a|/"),
            ("http://a/?q#%z", true, "invalid URL escape \"%z\""),
            ("http://a/b#%z", false, "invalid URL escape \"%z\""),
            ("*", true, "||*"),
            ("//a/b", true, "|a|/b"),
            ("///a", true, "||///a"),
            ("//a b/c", true, "invalid character \" \" in host name"),
            ("1a:b", false, "invalid URI for request"),
            ("a:b c", true, "a||"),
            (":a", false, "missing protocol scheme"),
            ("http://a:b", false, "invalid port \":b\" after host"),
            ("http://a:1:2", true, "http|a:1:2|"),
            ("http://[::1]:80", true, "http|[::1]:80|"),
            ("http://[::1", false, "missing ']' in host"),
            ("http://[1.2.3.4]", false, "invalid IP-literal"),
            ("http://[fe80::1%25en0]/", true, "http|[fe80::1%en0]|/"),
            ("http://a]", true, "http|a]|"),
            ("http://a%41", false, "invalid URL escape \"%41\""),
            ("http://%C3%A9", true, "http|é|"),
            ("http://u:p@a", true, "http|a|"),
            ("http://u p@a", false, "net/url: invalid userinfo"),
            ("http://u%z@a", false, "invalid URL escape \"%z\""),
            ("http://a/b c%2F(x)", true, "http|a|/b%20c/%28x%29"),
            ("http://a/b%2F(x)", true, "http|a|/b%2F(x)"),
            ("HTTP://a/é", true, "http|a|/%C3%A9"),
            ("http://", true, "http||"),
            ("/a%", false, "invalid URL escape \"%\""),
        ];
        for (text, is_url, expected) in cases {
            assert_eq!(check_request_uri(text).is_ok(), is_url, "{text}");
            match Url::parse(text) {
                Ok(url) => assert_eq!([url.scheme, url.host, url.path].join("|"), expected),
                Err(why) => assert_eq!(why.to_string(), format!("parse {text:?}: {expected}")),
            }
        }
    }
}
