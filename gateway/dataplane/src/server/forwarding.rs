//! The headers that describe a client to its backend.

use http::{HeaderName, HeaderValue};

use super::listen::Connection;
use crate::message::headers::{REQUEST_ID, dashed, remove_where};
use crate::request::Request;

/// Describes the client to the backend, in place of what the client claims.
pub(super) fn add_headers(request: &mut Request, connection: &Connection) {
    const FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
    let scheme = HeaderValue::from_static(request.scheme());
    let headers = &mut request.head.headers;
    if let Some(claimed) = headers.remove(FOR) {
        headers.insert("x-original-forwarded-for", claimed);
    }
    let added = [
        (FOR, connection.client_header.clone()),
        (const { HeaderName::from_static("x-real-ip") }, connection.client_header.clone()),
        (const { HeaderName::from_static("x-forwarded-host") }, request.authority.clone()),
        (const { HeaderName::from_static("x-forwarded-port") }, connection.port_header.clone()),
        (const { HeaderName::from_static("x-forwarded-proto") }, scheme),
        (REQUEST_ID, request.id.clone()),
    ];
    remove_where(headers, |name| {
        matches!(name, "forwarded" | "x-forwarded-scheme" | "x-forwarded-ssl" | "proxy" | "expect")
            || name.starts_with('x')
                && added.iter().any(|(ours, _)| dashed(name).eq(ours.as_str().bytes()))
    });
    headers.reserve(added.len());
    for (name, value) in added {
        headers.insert(name, value);
    }
}
