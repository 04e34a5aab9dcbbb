//! Preserves the order and case of header names, which a `HeaderMap` does not keep.
//!
//! The mesh proxy uses this module so that applications do not notice the proxy. Only the header
//! names and the HTTP version are stored here. The values are written from the `HeaderMap`, so a
//! header that a filter has removed is not sent.

use bytes::Bytes;
use http::header::{CONTENT_LENGTH, TRANSFER_ENCODING};
use http::{HeaderMap, HeaderName, HeaderValue, Version};

use super::{Framing, write_field};

/// The HTTP version of a received head, and the original order and case of its header names. This
/// value is stored in the extensions of the request or response.
#[derive(Clone)]
pub(crate) struct OriginalHeaderLayout {
    pub(crate) version: Version,
    fields: Vec<OriginalField>,
}

#[derive(Clone)]
struct OriginalField {
    name: HeaderName,
    spelling: Bytes,
    /// The number of earlier headers with the same name in the received message.
    position: usize,
}

impl OriginalHeaderLayout {
    /// Records only the HTTP version, and no header names. Use it for a message that the proxy has
    /// created itself. Such a message has no received order or case of header names to preserve.
    pub(crate) fn without_fields(version: Version) -> Self {
        Self { version, fields: Vec::new() }
    }

    /// Converts the headers that `httparse` has parsed from the bytes `head`. Returns a
    /// `HeaderMap`, and a record of the order and the letter case of the header names. The fields
    /// in `parsed` must be slices of `head`. Returns `None` if a field is invalid.
    pub(crate) fn from_parsed_fields(
        head: &[u8],
        version: Version,
        parsed: &[httparse::Header<'_>],
    ) -> Option<(Self, HeaderMap)> {
        // Copy the received header bytes once, and let all names and values share that copy. Line
        // breaks become spaces. This turns a value that spans several lines into one line, and
        // keeps every byte at its offset.
        let unfolded =
            head.iter().map(|&byte| if matches!(byte, b'\r' | b'\n') { b' ' } else { byte });
        let copy = Bytes::from_iter(unfolded);
        // `httparse` returns slices of `head`, but not their offsets. So compute the offset of a
        // slice by subtracting the address of `head`, and take the same range from `copy`. No
        // pointer is dereferenced, and `slice` checks the range. An empty value needs no range.
        let slice_of_copy =
            |part: &[u8]| match part.as_ptr().addr().wrapping_sub(head.as_ptr().addr()) {
                _ if part.is_empty() => Bytes::new(),
                start => copy.slice(start..start.saturating_add(part.len())),
            };
        let mut headers = HeaderMap::with_capacity(parsed.len());
        let mut fields = Vec::with_capacity(parsed.len());
        for field in parsed {
            let name = HeaderName::from_bytes(field.name.as_bytes()).ok()?;
            let value = HeaderValue::from_maybe_shared(slice_of_copy(field.value)).ok()?;
            let repeats = headers.try_append(&name, value).ok()?;
            let position = if repeats { count_fields_named(&fields, &name) } else { 0 };
            fields.push(OriginalField {
                name,
                spelling: slice_of_copy(field.name.as_bytes()),
                position,
            });
        }
        Some((Self { version, fields }, headers))
    }

    /// Returns the HTTP version as it is written in a request line or a status line.
    pub(crate) fn version_text(&self) -> &'static [u8] {
        if self.version == Version::HTTP_10 { b"HTTP/1.0" } else { b"HTTP/1.1" }
    }

    /// Writes the header fields and the empty line after them. If `framing` is given, its header
    /// replaces any `Content-Length` and `Transfer-Encoding` in `headers`.
    pub(crate) fn write_headers(
        &self,
        output: &mut Vec<u8>,
        headers: &HeaderMap,
        framing: Option<&Framing>,
    ) {
        let mut digits = itoa::Buffer::new();
        let mut declared = framing.and_then(|framing| framing.declaring_header(&mut digits));
        let is_replaced = |name: &HeaderName| {
            framing.is_some() && matches!(*name, CONTENT_LENGTH | TRANSFER_ENCODING)
        };

        // Write the headers of the received message in their original order and case, but with
        // their current values. After the loop, `added` is the number of header values that the
        // proxy has added to the message.
        let mut added = headers.len();
        for OriginalField { name, spelling, position } in &self.fields {
            let mut value = headers.get_all(name).iter().nth(*position).map(HeaderValue::as_bytes);
            added = added.saturating_sub(value.is_some().into());
            if is_replaced(name) {
                value = declared
                    .take_if(|(declared_name, _)| declared_name == name)
                    .map(|(_, value)| value);
            }
            if let Some(value) = value {
                for part in [&spelling[..], b": ", value, b"\r\n"] {
                    output.extend_from_slice(part);
                }
            }
        }

        // Append the headers that the proxy has added to the message to `output`.
        for name in headers.keys().filter(|name| added > 0 && !is_replaced(name)) {
            for value in headers.get_all(name).iter().skip(count_fields_named(&self.fields, name)) {
                write_field(output, name, value.as_bytes());
            }
        }

        // Write `Content-Length` or `Transfer-Encoding`, unless it was already written above in
        // place of the received header with that name.
        if let Some((name, value)) = declared {
            write_field(output, &name, value);
        }
        output.extend_from_slice(b"\r\n");
    }
}

fn count_fields_named(fields: &[OriginalField], name: &HeaderName) -> usize {
    fields.iter().filter(|field| field.name == name).count()
}
