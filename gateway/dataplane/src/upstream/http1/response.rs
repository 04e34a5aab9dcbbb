//! Parses the head of an HTTP/1 response, and decides where its body ends. The rules are those of
//! RFC 9112, section 6.3.

use std::mem::MaybeUninit;

use bytes::{Buf, BytesMut};
use http::header::{CONTENT_LENGTH, TRANSFER_ENCODING};
use http::{Method, Response, StatusCode, Version};
use httparse::{ParserConfig, Status};
use hyper::ext::ReasonPhrase;

use crate::message::http1::{
    BodyDecoder, MAX_FIELDS, MAX_HEAD_BYTES, MAX_HOP_FIELDS, OriginalHeaderLayout,
    copy_to_header_map, keeps_alive, parse_content_length,
};
use crate::message::{self, InterimResponseQueue, MalformedMessage};

pub(super) struct ResponseHead {
    /// The response's status and headers. In place of a body, it contains the decoder that will
    /// read the body.
    pub(super) response: Response<BodyDecoder>,
    pub(super) keeps_alive: bool,
}

/// Removes the status line and headers of the final response from `input`, and parses them. Returns
/// `None` if they are still incomplete. Interim (1xx) responses before them are added to `interim`.
///
/// The mesh proxy passes `true` for `is_hop`. The parser then preserves the original case and order
/// of the headers, and tolerates the syntax errors that clients usually tolerate.
pub(super) fn parse_response_head(
    input: &mut BytesMut,
    method: &Method,
    interim: Option<&InterimResponseQueue>,
    is_hop: bool,
) -> Result<Option<ResponseHead>, MalformedMessage> {
    while !input.is_empty() {
        let mut fields = [const { MaybeUninit::uninit() }; MAX_HOP_FIELDS];
        let fields = &mut fields[..if is_hop { MAX_HOP_FIELDS } else { MAX_FIELDS }];
        let mut parsed = httparse::Response::new(&mut []);
        let allowed = &input[..input.len().min(MAX_HEAD_BYTES)];
        let status = ParserConfig::default()
            .allow_multiple_spaces_in_response_status_delimiters(is_hop)
            .allow_obsolete_multiline_headers_in_responses(is_hop)
            .allow_spaces_after_header_name_in_responses(is_hop)
            .ignore_invalid_headers_in_responses(is_hop)
            .parse_response_with_uninit_headers(&mut parsed, allowed, fields)
            .map_err(|err| err.to_string())?;
        let length = match status {
            Status::Complete(length) => length,
            Status::Partial if allowed.len() < MAX_HEAD_BYTES => break,
            Status::Partial => {
                return Err("the status line and the headers are larger than 128 KiB".into());
            }
        };
        let is_interim = matches!(parsed.code, Some(100 | 102..200));
        let raw = is_hop.then(|| &allowed[..length]);
        let head = (!is_interim).then(|| build_response_head(&parsed, method, raw)).transpose()?;
        if let Some(interim) = interim.filter(|_| is_interim)
            && let Some(Ok(status)) = parsed.code.map(StatusCode::from_u16)
            && let Some(headers) = copy_to_header_map(parsed.headers)
        {
            interim.push(status, headers);
        }
        input.advance(length);
        if head.is_some() {
            return Ok(head);
        }
    }
    Ok(None)
}

fn build_response_head(
    parsed: &httparse::Response<'_, '_>,
    method: &Method,
    raw: Option<&[u8]>,
) -> Result<ResponseHead, MalformedMessage> {
    let status = parsed.code.and_then(|code| StatusCode::from_u16(code).ok());
    let status = status.ok_or("the status code is not a valid HTTP status")?;
    let version = if parsed.version == Some(1) { Version::HTTP_11 } else { Version::HTTP_10 };
    let (verbatim, headers) = match raw {
        Some(raw) => OriginalHeaderLayout::from_parsed_fields(raw, version, parsed.headers).unzip(),
        None => (None, copy_to_header_map(parsed.headers)),
    };
    let mut headers = headers.ok_or("a header has an invalid name or value")?;

    let mut closes = !keeps_alive(version, &headers);
    let decoder = if method == Method::HEAD || matches!(status.as_u16(), 101 | 204 | 304) {
        BodyDecoder::Length(0)
    } else if headers.contains_key(TRANSFER_ENCODING) {
        if version == Version::HTTP_10 || !message::is_chunked(&headers) {
            return Err("unsupported Transfer-Encoding".into());
        }
        // If the response also has a `Content-Length`, do not reuse the connection. The backend may
        // have used that length to end the body.
        closes |= headers.contains_key(CONTENT_LENGTH);
        BodyDecoder::ChunkSize
    } else {
        let length = parse_content_length(&mut headers)?;
        closes |= length.is_none();
        length.map_or(BodyDecoder::UntilClose, BodyDecoder::Length)
    };

    let mut response = Response::new(decoder);
    *response.status_mut() = status;
    *response.headers_mut() = headers;
    if let Some(reason) = parsed.reason.filter(|reason| Some(*reason) != status.canonical_reason())
        && let Ok(reason) = ReasonPhrase::try_from(reason.as_bytes())
    {
        response.extensions_mut().insert(reason);
    }
    if let Some(verbatim) = verbatim {
        response.extensions_mut().insert(verbatim);
    }
    Ok(ResponseHead { response, keeps_alive: !closes })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_framing_and_keep_alive(method: Method, head: &str) -> Option<(BodyDecoder, bool)> {
        let mut input = BytesMut::from(&*format!("HTTP/{head}\n\nrest").replace('\n', "\r\n"));
        let head = parse_response_head(&mut input, &method, None, false)
            .ok()?
            .expect("the head is complete");
        assert_eq!(input, "rest");
        Some((head.response.into_body(), head.keeps_alive))
    }

    #[test]
    fn framing_and_reuse_follow_the_head() {
        use BodyDecoder::*;
        for (head, expected) in [
            ("1.1 200 OK\nContent-Length: 4", Some((Length(4), true))),
            ("1.1 200\ncontent-length: 4, 4\nCONTENT-LENGTH: 04", Some((Length(4), true))),
            ("1.1 100 Continue\n\nHTTP/1.1 103 Hints\n\nHTTP/1.1 204 ", Some((Length(0), true))),
            ("1.1 304 Same\nContent-Length: 4", Some((Length(0), true))),
            ("1.1 204 OK\nConnection: a, Close\nConnection: keep-alive", Some((Length(0), false))),
            ("1.0 200 OK\nContent-Length: 4", Some((Length(4), false))),
            ("1.0 200 OK\nContent-Length: 4\nConnection: Keep-Alive", Some((Length(4), true))),
            ("1.1 200 OK\nConnection: keep-alive", Some((UntilClose, false))),
            ("1.1 200 OK\nTransfer-Encoding: Chunked", Some((ChunkSize, true))),
            ("1.1 200 OK\nTransfer-Encoding: chunked\nContent-Length: 4", Some((ChunkSize, false))),
            ("1.0 200 OK\nTransfer-Encoding: chunked", None),
            ("1.1 200 OK\nTransfer-Encoding: gzip, chunked", None),
            ("1.1 200 OK\nContent-Length: 4\nContent-Length: 5", None),
            ("1.1 200 OK\nContent-Length: 4,", None),
            ("1.1 200 OK\nContent-Length: +4", None),
            ("1.1 200 OK\nContent-Length: 18446744073709551616", None),
            ("1.1 200 OK\nContent-Length : 4", None),
            ("1.1 200 OK\nA: b\n folded", None),
            ("1.1 099 Low", None),
            ("2.0 200 OK", None),
        ] {
            assert_eq!(parse_framing_and_keep_alive(Method::GET, head), expected, "{head}");
        }
        assert_eq!(
            parse_framing_and_keep_alive(Method::HEAD, "1.1 200 OK\nContent-Length: 4"),
            Some((Length(0), true))
        );
    }

    #[test]
    fn heads_are_limited() {
        let accepts = |fields: String| {
            parse_framing_and_keep_alive(Method::GET, &format!("1.1 204 OK{fields}")).is_some()
        };
        assert!(accepts("\nA: b".repeat(MAX_FIELDS)) && !accepts("\nA: b".repeat(MAX_FIELDS + 1)));
        let long = |length| accepts(format!("\nA: {}", "b".repeat(length)));
        assert!(long(MAX_HEAD_BYTES - 100) && !long(MAX_HEAD_BYTES));
    }
}
