//! Keeps foreign web pages from using the cluster through `kubectl proxy`.
//!
//! The proxy adds the user's credentials to every request that reaches its port. A browser lets any
//! page send a POST request or open a WebSocket there. But the browser also names the page in the
//! header `Origin`, which no Kubernetes client sends.

use std::net::IpAddr;

use http::{HeaderMap, Uri, header};

use crate::error::ApiError;

/// Fails if a page from another computer has sent the request through a proxy on the user's
/// computer.
pub(crate) fn refuse_foreign_page(headers: &HeaderMap) -> Result<(), ApiError> {
    let Some(origin) = headers.get(header::ORIGIN) else { return Ok(()) };
    let origin = String::from_utf8_lossy(origin.as_bytes());

    // A web interface in the cluster also forwards `Origin`, but its client is not on the loopback
    // interface. Such an interface has its own login. A page cannot set this header.
    let client = headers.get("x-forwarded-for").and_then(|client| client.to_str().ok());
    if !client.is_some_and(is_loopback) || is_local_page(&origin) {
        return Ok(());
    }
    let why = format!("the web page {origin:?} must not use the cluster through a local proxy");
    Err(ApiError::forbidden("", "", "", &why))
}

/// Desktop programs load their pages from files.
fn is_local_page(origin: &str) -> bool {
    origin.starts_with("file:")
        || origin.parse().is_ok_and(|url: Uri| url.host().is_some_and(is_loopback))
}

fn is_loopback(host: &str) -> bool {
    host == "localhost"
        || host.trim_matches(['[', ']']).parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_local_pages_use_a_local_proxy() {
        for (origin, client, is_allowed) in [
            ("https://page.test", "127.0.0.1", false),
            ("http://localhost.page.test", "::1", false),
            ("null", "127.0.0.1", false),
            ("http://127.0.0.1:8001", "127.0.0.1", true),
            ("http://[::1]:8001", "::1", true),
            ("http://localhost:3000", "127.0.0.1", true),
            ("file://", "127.0.0.1", true),
            ("https://dashboard.test", "192.0.2.1", true),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert(header::ORIGIN, origin.parse().unwrap());
            headers.insert("x-forwarded-for", client.parse().unwrap());
            assert_eq!(refuse_foreign_page(&headers).is_ok(), is_allowed, "{origin}");
        }
    }
}
