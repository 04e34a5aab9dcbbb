//! Supports request targets that `http::Uri` rejects because of certain bytes, such as the quotes
//! in `?query=up{job="api"}`.
//!
//! Before hyper parses a request line, `mask_request_line` replaces each such byte by a Unicode
//! private-use character. After parsing, `restore_hidden_bytes_in_uri` turns these characters into percent
//! escapes, which routes and filters see. It also keeps the original bytes for an HTTP/1 backend.

use http::Uri;
use http::request::Parts;
use percent_encoding::percent_encode_byte;

/// hyper rejects some bytes in a request line, so the gateway temporarily replaces them by Unicode
/// private-use characters. This is the first of these characters. The byte `n` is replaced by the
/// character `MASK + n`.
const MASK: u32 = 0x10_FE00;

#[derive(Clone)]
struct RawTarget {
    escaped: String,
    raw: Vec<u8>,
}

/// Returns whether a byte of a request line must be hidden from hyper's parser, which could reject
/// it. Such a byte is temporarily replaced by a Unicode private-use character.
///
/// All non-ASCII bytes are hidden. They may be invalid UTF-8, or may themselves encode one of the
/// private-use characters.
pub(crate) fn must_hide_byte_from_parser(byte: u8) -> bool {
    matches!(byte, b'"' | b'<' | b'>' | b'`' | 0x80..)
}

pub(crate) fn mask_request_line(line: &[u8], output: &mut Vec<u8>) {
    for &byte in line {
        match char::from_u32(MASK + u32::from(byte)).filter(|_| must_hide_byte_from_parser(byte)) {
            Some(mask) => output.extend_from_slice(mask.encode_utf8(&mut [0; 4]).as_bytes()),
            None => output.push(byte),
        }
    }
}

pub(crate) fn restore_hidden_bytes_in_uri(head: &mut Parts) {
    let masked = super::request_target(&head.uri);
    if masked.is_ascii() {
        return;
    }
    let mut raw = Vec::new();
    let mut escaped = String::new();
    for character in masked.chars() {
        match u8::try_from(u32::from(character).wrapping_sub(MASK)) {
            Ok(byte) if must_hide_byte_from_parser(byte) => raw.push(byte),
            _ => raw.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes()),
        }
    }
    for chunk in raw.utf8_chunks() {
        for character in chunk.valid().chars() {
            match u8::try_from(character) {
                Ok(byte @ ..0x80) if must_hide_byte_from_parser(byte) => {
                    escaped.push_str(percent_encode_byte(byte))
                }
                _ => escaped.push(character),
            }
        }
        escaped.extend(chunk.invalid().iter().copied().map(percent_encode_byte));
    }
    let mut parts = head.uri.clone().into_parts();
    parts.path_and_query = escaped.parse().ok();
    if let Ok(uri) = Uri::from_parts(parts) {
        head.uri = uri;
        if !ends_in_latin1_whitespace(&raw) {
            head.extensions.insert(RawTarget { escaped, raw });
        }
    }
}

/// Returns whether the path or the whole target ends in a Latin-1 whitespace byte. Python and
/// Node.js trim such bytes, so a request for `/admin\xa0` could bypass an access rule for `/admin`.
fn ends_in_latin1_whitespace(target: &[u8]) -> bool {
    let path = target.split(|&byte| byte == b'?').next().unwrap_or_default();
    let last = |part: &[u8]| part.utf8_chunks().last()?.invalid().first().copied();
    [path, target].into_iter().any(|part| matches!(last(part), Some(0x85 | 0xA0)))
}

/// Returns the target to write into the request line for a backend. These are the original bytes
/// from the client, unless a filter has changed the target.
pub(crate) fn target_for_request_line(head: &Parts) -> &[u8] {
    let target = super::request_target(&head.uri);
    match head.extensions.get::<RawTarget>() {
        Some(original) if original.escaped == target => &original.raw,
        _ => target.as_bytes(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mask_and_unmask(sent: &[u8]) -> Parts {
        let mut masked = Vec::new();
        mask_request_line(sent, &mut masked);
        let (mut head, ()) = http::Request::get(masked).body(()).unwrap().into_parts();
        restore_hidden_bytes_in_uri(&mut head);
        head
    }

    #[test]
    fn a_space_that_a_backend_would_trim_goes_on_escaped() {
        for (sent, forwarded) in [
            (&b"/admin\xa0"[..], "/admin%A0"),
            (b"/admin\x85?a", "/admin%85?a"),
            (b"/?role=admin\x85\xa0#a", "/?role=admin%85%A0"),
            ("/\"voilà".as_bytes(), "/\"voilà"),
        ] {
            assert_eq!(target_for_request_line(&mask_and_unmask(sent)), forwarded.as_bytes());
        }
    }

    #[test]
    fn routes_see_escapes_and_backends_the_original() {
        for (sent, escaped) in [
            (&b"/a`b?c=\"%22<>"[..], "/a%60b?c=%22%22%3C%3E"),
            (b"/caf\xe9", "/caf%E9"),
            ("/café\u{10FE22}\u{10FE0A}".as_bytes(), "/café\u{10FE22}\u{10FE0A}"),
        ] {
            let mut head = mask_and_unmask(sent);
            assert_eq!((&*head.uri.to_string(), target_for_request_line(&head)), (escaped, sent));
            head.uri = Uri::from_static("/rewritten");
            assert_eq!(target_for_request_line(&head), b"/rewritten");
        }
    }
}
