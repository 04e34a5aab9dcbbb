//! Rewrites the links in proxied HTML pages, so that they lead through the proxy. For example, a
//! link to `/page` on a pod's server becomes `/api/v1/…/proxy/page`.
//!
//! Pages are rewritten while they are forwarded, and at most one incomplete tag is buffered. Only
//! links that are absolute paths on the same server are changed.
//!
//! Compressed pages, and links that scripts create, are not rewritten.

use axum::body::Body;
use bytes::Bytes;
use futures::StreamExt;
use http::{HeaderMap, HeaderValue, Uri, header};

/// The HTML attributes whose value is a single URL.
const URL_ATTRIBUTES: [&str; 14] = [
    "action",
    "background",
    "cite",
    "codebase",
    "data",
    "formaction",
    "href",
    "icon",
    "longdesc",
    "manifest",
    "poster",
    "profile",
    "src",
    "usemap",
];

/// The maximum length in bytes of an HTML tag that is buffered for rewriting. A longer tag is
/// forwarded unchanged.
const MAX_TAG_BYTES: usize = 64 << 10;

/// Rewrites the `Location` header of a redirect so that it leads through the proxy. If the body is
/// a page that will be rewritten, also removes `Content-Length` and `ETag`, which would no longer
/// be correct.
pub(super) fn rewrite_headers(headers: &mut HeaderMap, prefix: &str, hosts: &[&str]) {
    let location = headers.get(header::LOCATION).and_then(|value| value.to_str().ok());
    let rewritten =
        location.and_then(|location| rewrite_redirect_location(location, prefix, hosts));
    if let Some(value) = rewritten.and_then(|text| HeaderValue::from_str(&text).ok()) {
        headers.insert(header::LOCATION, value);
    }
    if is_uncompressed_html(headers) {
        headers.remove(header::CONTENT_LENGTH);
        headers.remove(header::ETAG);
    }
}

/// Whether a response is uncompressed HTML.
pub(super) fn is_uncompressed_html(headers: &HeaderMap) -> bool {
    let kind = headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok());
    let kind = kind.and_then(|kind| kind.split(';').next()).unwrap_or_default();
    kind.trim().eq_ignore_ascii_case("text/html") && !headers.contains_key(header::CONTENT_ENCODING)
}

/// Rewrites an HTML body while it is streamed, by putting `prefix` in front of each link that is an
/// absolute path.
pub(super) fn rewrite_body(body: Body, prefix: String) -> Body {
    let pieces = body.into_data_stream().map(Some).chain(futures::stream::iter([None]));
    let mut rewriter = LinkRewriter { prefix, state: ParserState::Text, pending: Vec::new() };
    Body::from_stream(pieces.map(move |piece| match piece {
        Some(piece) => piece.map(|piece| Bytes::from(rewriter.rewrite_chunk(&piece))),
        None => Ok(Bytes::from(std::mem::take(&mut rewriter.pending))),
    }))
}

/// Converts the target of a redirect into a path through the proxy. Returns `None` if the target
/// needs no change, for example because it is on another server.
fn rewrite_redirect_location(location: &str, prefix: &str, hosts: &[&str]) -> Option<String> {
    if let Some(path) = as_absolute_path(location.as_bytes()) {
        return (!path.starts_with(prefix.as_bytes())).then(|| format!("{prefix}{location}"));
    }
    let uri: Uri = location.parse().ok()?;
    let host = uri.authority()?.as_str();
    let path = uri.path_and_query().map_or("/", |path| path.as_str());
    hosts.contains(&host).then(|| format!("{prefix}{path}"))
}

/// Returns `value` if that URL is an absolute path on the same server, such as `/page`.
fn as_absolute_path(value: &[u8]) -> Option<&[u8]> {
    (value.starts_with(b"/") && !value.starts_with(b"//")).then_some(value)
}

/// The part of the HTML syntax that contains the next input byte.
enum ParserState {
    Text,
    Comment,
    /// Inside an element whose content is not HTML, such as `script`. The value is the end tag to
    /// look for.
    Raw(&'static str),
}

struct LinkRewriter {
    prefix: String,
    state: ParserState,
    /// The bytes at the end of the previous chunk that could not be processed yet, such as an
    /// incomplete tag.
    pending: Vec<u8>,
}

impl LinkRewriter {
    /// Rewrites the links in the next chunk of a proxied HTML page, and returns the output that is
    /// ready. An incomplete tag at the end of the chunk is kept for the next call.
    fn rewrite_chunk(&mut self, chunk: &[u8]) -> Vec<u8> {
        let mut input = std::mem::take(&mut self.pending);
        input.extend_from_slice(chunk);
        let mut out = Vec::with_capacity(input.len());
        let mut remaining = &input[..];
        loop {
            let consumed = match self.state {
                ParserState::Text => self.consume_text_or_tag(remaining, &mut out),
                ParserState::Comment => self.copy_until(b"-->", remaining, &mut out),
                ParserState::Raw(end) => self.copy_until(end.as_bytes(), remaining, &mut out),
            };
            let Some(consumed) = consumed else { break };
            remaining = &remaining[consumed..];
        }
        self.pending = remaining.to_vec();
        out
    }

    /// Copies the text before the next tag to `out`, or rewrites the tag at the start of `input`.
    /// Returns the number of bytes consumed, or `None` if more input is needed.
    fn consume_text_or_tag(&mut self, input: &[u8], out: &mut Vec<u8>) -> Option<usize> {
        if input.is_empty() {
            return None;
        }
        let text_length = input.iter().position(|byte| *byte == b'<').unwrap_or(input.len());
        if text_length > 0 {
            out.extend_from_slice(&input[..text_length]);
            return Some(text_length);
        }
        if input.len() < 4 && b"<!--".starts_with(input) {
            return None;
        }
        if input.starts_with(b"<!--") {
            self.state = ParserState::Comment;
            out.extend_from_slice(&input[..4]);
            return Some(4);
        }
        let is_tag = input[1].is_ascii_alphabetic();
        match tag_length(input).filter(|_| is_tag) {
            Some(end) => {
                let tag = &input[..end];
                out.extend(self.rewrite_tag(tag));
                self.state = match tag_name(tag).as_str() {
                    "script" => ParserState::Raw("</script"),
                    "style" => ParserState::Raw("</style"),
                    _ => ParserState::Text,
                };
                Some(end)
            }
            None if is_tag && input.len() < MAX_TAG_BYTES => None,
            None => {
                out.push(b'<');
                Some(1)
            }
        }
    }

    /// Copies the input to `out` up to the marker `end`, and then switches back to parsing text.
    /// Returns the number of bytes consumed, or `None` if more input is needed.
    fn copy_until(&mut self, end: &[u8], input: &[u8], out: &mut Vec<u8>) -> Option<usize> {
        let position = input.windows(end.len()).position(|window| window.eq_ignore_ascii_case(end));
        let Some(marker_start) = position else {
            // Leave the last few bytes unconsumed. They may be the start of an `end` marker that
            // continues in the next chunk.
            let safe = input.len().saturating_sub(end.len() - 1);
            out.extend_from_slice(&input[..safe]);
            return (safe > 0).then_some(safe);
        };
        out.extend_from_slice(&input[..marker_start]);
        self.state = ParserState::Text;
        Some(marker_start)
    }

    /// Returns a complete HTML tag with the links in its attributes rewritten.
    fn rewrite_tag(&self, tag: &[u8]) -> Vec<u8> {
        let mut out = Vec::with_capacity(tag.len() + self.prefix.len());
        let mut position = 1 + tag_name(tag).len();
        out.extend_from_slice(&tag[..position]);
        while position < tag.len() {
            let start = position;
            while position < tag.len() && !is_name_byte(tag[position]) {
                position += 1;
            }
            let name_start = position;
            while position < tag.len() && is_name_byte(tag[position]) {
                position += 1;
            }
            let attribute =
                String::from_utf8_lossy(&tag[name_start..position]).to_ascii_lowercase();
            let value = attribute_value_range(tag, position);
            let value_start = value.start;
            out.extend_from_slice(&tag[start..value_start]);
            position = value.end;
            let value = &tag[value];
            let needs_prefix = as_absolute_path(value)
                .is_some_and(|path| !path.starts_with(self.prefix.as_bytes()));
            if needs_prefix && URL_ATTRIBUTES.contains(&attribute.as_str()) {
                out.extend_from_slice(self.prefix.as_bytes());
            }
            out.extend_from_slice(value);
            if position == start {
                out.push(tag[position]);
                position += 1;
            }
        }
        out
    }
}

fn is_name_byte(byte: u8) -> bool {
    !byte.is_ascii_whitespace() && !matches!(byte, b'"' | b'\'' | b'>' | b'/' | b'=')
}

/// Returns the name of an HTML tag in lower case.
fn tag_name(tag: &[u8]) -> String {
    let name = tag[1..].iter().take_while(|byte| is_name_byte(**byte));
    name.map(|byte| char::from(byte.to_ascii_lowercase())).collect()
}

/// Returns the range of an attribute's value within `tag`, without quotes. `position` is the index
/// just after the attribute's name.
fn attribute_value_range(tag: &[u8], mut position: usize) -> std::ops::Range<usize> {
    let is_blank = |index: usize| tag.get(index).is_some_and(u8::is_ascii_whitespace);
    let name_end = position;
    while is_blank(position) {
        position += 1;
    }
    if tag.get(position) != Some(&b'=') {
        return name_end..name_end;
    }
    position += 1;
    while is_blank(position) {
        position += 1;
    }
    let quote = tag.get(position).copied().filter(|byte| matches!(byte, b'"' | b'\''));
    let start = if quote.is_some() { position + 1 } else { position };
    let is_end_of_value = |byte: &u8| match quote {
        Some(quote) => *byte == quote,
        None => byte.is_ascii_whitespace() || *byte == b'>',
    };
    let rest = tag.get(start..).unwrap_or_default();
    start..start + rest.iter().position(is_end_of_value).unwrap_or(rest.len())
}

/// Returns the length of the HTML tag at the start of `input`, or `None` if the tag is incomplete.
/// A `>` inside quotes does not close the tag.
fn tag_length(input: &[u8]) -> Option<usize> {
    let mut quote = None;
    for (index, byte) in input.iter().enumerate() {
        match quote {
            Some(open) if *byte == open => quote = None,
            Some(_) => {}
            None if matches!(byte, b'"' | b'\'') => quote = Some(*byte),
            None if *byte == b'>' => return Some(index + 1),
            None => {}
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Rewrites a page that arrives in pieces of `size` bytes.
    fn rewrite_in_pieces(text: &str, size: usize) -> String {
        let mut rewriter =
            LinkRewriter { prefix: "/p".into(), state: ParserState::Text, pending: Vec::new() };
        let mut out = Vec::new();
        for piece in text.as_bytes().chunks(size) {
            out.extend(rewriter.rewrite_chunk(piece));
        }
        out.extend(rewriter.pending);
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn absolute_links_lead_through_the_proxy() {
        let cases = [
            (r#"<a href="/x">y</a>"#, r#"<a href="/p/x">y</a>"#),
            ("<A HREF = '/x' class=b>", "<A HREF = '/p/x' class=b>"),
            ("<img src=/x.png alt=/y>", "<img src=/p/x.png alt=/y>"),
            (
                r#"<form method="post" action="/go?a=b">"#,
                r#"<form method="post" action="/p/go?a=b">"#,
            ),
            ("<link href=/a/><br/>", "<link href=/p/a/><br/>"),
            (r#"<a href="/">"#, r#"<a href="/p/">"#),
            (r#"<a title="a > b" href="/x">"#, r#"<a title="a > b" href="/p/x">"#),
            (
                "<script src='/s'>if (a<b) '<a href=\"/x\">'</script><a href=/y>",
                "<script src='/p/s'>if (a<b) '<a href=\"/x\">'</script><a href=/p/y>",
            ),
        ];
        let unchanged = [
            r#"<a href="x"><a href="//other/x"><a href="http://other/x"><a href="/p/x">"#,
            "<!-- <a href=\"/x\"> -->",
            "1 < 2 && 3 > 2 <",
            "<a href",
            "<a =\"/x\" / \" >",
            "<!doctype html><!-",
        ];
        let unchanged = unchanged.iter().map(|text| (*text, *text));
        for (text, expected) in cases.into_iter().chain(unchanged) {
            for size in [1, 3, 1000] {
                assert_eq!(rewrite_in_pieces(text, size), expected, "in pieces of {size}");
            }
        }
    }

    #[test]
    fn redirects_stay_in_the_proxy() {
        let hosts = ["10.0.0.1:80", "api:6443"];
        let cases = [
            ("/x?y=1", Some("/p/x?y=1")),
            ("http://10.0.0.1:80/x", Some("/p/x")),
            ("https://api:6443/x?y", Some("/p/x?y")),
            ("http://10.0.0.1:80", Some("/p/")),
            ("/p/x", None),
            ("x/y", None),
            ("//other/x", None),
            ("http://other/x", None),
        ];
        for (location, expected) in cases {
            assert_eq!(
                rewrite_redirect_location(location, "/p", &hosts).as_deref(),
                expected,
                "{location}"
            );
        }
    }

    #[test]
    fn only_plain_html_is_a_page() {
        let headers = |kind: &'static str, encoding: Option<&'static str>| {
            let mut headers = HeaderMap::new();
            headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(kind));
            headers.insert(header::CONTENT_LENGTH, HeaderValue::from_static("5"));
            if let Some(encoding) = encoding {
                headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static(encoding));
            }
            headers
        };
        for (kind, encoding, expected) in [
            ("text/html; charset=utf-8", None, true),
            ("Text/HTML", None, true),
            ("text/html", Some("gzip"), false),
            ("text/plain", None, false),
        ] {
            let mut headers = headers(kind, encoding);
            rewrite_headers(&mut headers, "/p", &[]);
            assert_eq!(is_uncompressed_html(&headers), expected, "{kind}");
            assert_eq!(headers.contains_key(header::CONTENT_LENGTH), !expected, "{kind}");
        }
    }
}
