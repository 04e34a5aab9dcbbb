//! Writes the head of an HTTP/1 request for a backend. `Content-Length` and `Transfer-Encoding` are
//! derived from the actual body, and never copied from the request's headers.

use http::header::{CONNECTION, CONTENT_LENGTH, TE, TRAILER, TRANSFER_ENCODING};
use http::request::Parts;

use crate::message;
use crate::message::http1::{Framing, MAX_FIELDS, OriginalHeaderLayout, write_field};

/// Writes the request line and the headers, and returns the framing that they declare. Nothing
/// needs escaping. The types of the `http` crate allow no line break anywhere, and no space in the
/// parts of the request line.
pub(super) fn write_backend_request_head(
    output: &mut Vec<u8>,
    head: &Parts,
    length: Option<u64>,
) -> Framing {
    let target = message::raw_target::target_for_request_line(head);
    let verbatim = head.extensions.get();
    // The mesh proxy keeps the HTTP version of the client's request, but only if the body's length
    // is known. Otherwise use HTTP/1.1, because HTTP/1.0 has no chunked encoding.
    let protocol = verbatim
        .filter(|_| length.is_some())
        .map_or(&b"HTTP/1.1"[..], OriginalHeaderLayout::version_text);
    for part in [head.method.as_str().as_bytes(), b" ", target, b" ", protocol, b"\r\n"] {
        output.extend_from_slice(part);
    }
    let framing = match (length, verbatim) {
        (Some(0), None) if head.method.is_safe() => Framing::Undeclared,
        (Some(0), Some(_)) if !head.headers.contains_key(CONTENT_LENGTH) => Framing::Undeclared,
        (Some(length), _) => Framing::Length(length),
        (None, Some(_)) => Framing::Chunked(None),
        (None, None) => {
            let names = message::comma_separated_items(&head.headers, TRAILER)
                .filter_map(|name| name.parse().ok());
            Framing::Chunked(Some(names.take(MAX_FIELDS).collect()))
        }
    };
    if let Some(verbatim) = verbatim {
        verbatim.write_headers(output, &head.headers, Some(&framing));
        return framing;
    }
    for (name, value) in &head.headers {
        match *name {
            CONTENT_LENGTH | TRANSFER_ENCODING => continue,
            TE => write_field(output, &CONNECTION, b"te"),
            _ => {}
        }
        write_field(output, name, value.as_bytes());
    }
    if let Some((name, value)) = framing.declaring_header(&mut itoa::Buffer::new()) {
        write_field(output, &name, value);
    }
    output.extend_from_slice(b"\r\n");
    framing
}
