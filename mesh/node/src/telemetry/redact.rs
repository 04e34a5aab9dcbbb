//! Removes credentials from the descriptions of HTTP requests. This happens before a description
//! appears in a distributed trace or in the live view of a pod's traffic.
//!
//! Any header or query parameter may contain a secret, so each value is hidden unless it is known
//! to be harmless.

use http::HeaderMap;
use http::header::HOST;
use http::request::Parts;
use skiff_diagnosis::mesh::tap::Http;

const HIDDEN: &str = "***";
const HARMLESS_HEADERS: &str = "accept accept-encoding accept-language accept-ranges age allow b3 \
    cache-control connection content-encoding content-language content-length content-range \
    content-type date expect expires grpc-accept-encoding grpc-encoding grpc-status grpc-timeout \
    if-modified-since last-modified range retry-after server te traceparent trailer \
    transfer-encoding upgrade user-agent vary via x-b3-parentspanid x-b3-sampled x-b3-spanid \
    x-b3-traceid x-forwarded-for x-forwarded-port x-forwarded-proto x-real-ip x-request-id";
/// The maximum length of a path, header line or other text in the description of a request. Longer
/// texts are cut off. Together with `MAX_HEADERS`, this limits the memory that queued events use.
const MAX_TEXT_BYTES: usize = 256;
const MAX_HEADERS: usize = 40;

pub(crate) fn describe_request(head: &Parts) -> Http {
    let host = head.uri.authority().map(|authority| authority.as_str());
    let host = host.or_else(|| head.headers.get(HOST)?.to_str().ok()).unwrap_or_default();
    Http {
        method: truncate_text(head.method.as_str()),
        host: truncate_text(host.rsplit('@').next().unwrap_or_default()),
        path: truncate_text(&redact_path_and_query(head.uri.path(), head.uri.query())),
        request_headers: header_lines(&head.headers),
        ..Http::default()
    }
}

pub(crate) fn header_lines(headers: &HeaderMap) -> Vec<String> {
    let lines = headers.iter().filter(|(name, _)| *name != HOST).map(|(name, value)| {
        let is_harmless = HARMLESS_HEADERS.split(' ').any(|known| known == name.as_str());
        let shown_value = value.to_str().ok().filter(|_| is_harmless).unwrap_or(HIDDEN);
        truncate_text(&format!("{name}: {shown_value}"))
    });
    lines.take(MAX_HEADERS).collect()
}

/// Hides possible secrets in the text of an error.
///
/// A parser's error can quote the request, so everything from the first quotation mark on is
/// hidden. A URL, such as that of a key server, can contain credentials. So its user name, password
/// and query values are hidden too.
pub(crate) fn error_text(text: &str) -> String {
    let first_quote = ["\"", "`", " '"].into_iter().filter_map(|mark| text.find(mark)).min();
    let before_quote = &text[..first_quote.unwrap_or(text.len())];
    let redact_word = |word: &str| {
        let without_user_info = word.rsplit('@').next().unwrap_or_default();
        match without_user_info.split_once('?') {
            Some((url, query)) => redact_path_and_query(url, Some(query)),
            None => without_user_info.to_owned(),
        }
    };
    let words = before_quote.split_whitespace().map(redact_word);
    let hidden_quote = first_quote.map(|_| HIDDEN.to_owned());
    truncate_text(&Vec::from_iter(words.chain(hidden_quote)).join(" "))
}

fn truncate_text(text: &str) -> String {
    let prefix = &text[..text.floor_char_boundary(MAX_TEXT_BYTES)];
    [prefix, if prefix.len() < text.len() { "…" } else { "" }].concat()
}

fn redact_path_and_query(path: &str, query: Option<&str>) -> String {
    // Java servlet containers put the session ID after a semicolon in the path, so hide that part.
    let segments = path.split('/').map(|segment| match segment.split_once(';') {
        Some((name, _)) => format!("{name};{HIDDEN}"),
        None => segment.to_owned(),
    });
    let path = Vec::from_iter(segments).join("/");
    let Some(query) = query else { return path };
    // A query parameter without a value may itself be a token, and a trailing `=` may be the
    // token's Base64 padding. Hide such a parameter completely.
    let pairs = query.split('&').map(|pair| match pair.trim_end_matches('=').split_once('=') {
        Some((name, _)) => format!("{name}={HIDDEN}"),
        None => HIDDEN.to_owned(),
    });
    format!("{path}?{}", Vec::from_iter(pairs).join("&"))
}
