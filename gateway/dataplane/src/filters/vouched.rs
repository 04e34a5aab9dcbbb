//! Provides trustworthy headers that describe the client to an authentication service.
//!
//! Authentication services choose their rules by `X-Forwarded-For` and similar headers, so a client
//! must not be able to forge them. The gateway sets these headers in every request. The mesh proxy
//! forwards requests unchanged, so it sets the headers only in a copy.

use std::borrow::Cow;
use std::sync::atomic::Ordering::Relaxed;

use http::HeaderMap;

use crate::message;
use crate::message::headers::remove_where;
use crate::request::Request;

const GATEWAY_SPIFFE_ID: &str = "spiffe://cluster.local/ns/kube-system/sa/skiff-gateway";

/// Returns the request's headers for an authentication service. The client could have forged the
/// forwarding headers, so they are replaced by the real values of its connection.
pub(super) fn trusted_headers(request: &Request) -> Cow<'_, HeaderMap> {
    let mut headers = Cow::Borrowed(&request.head.headers);
    let Some(origin) = &request.origin else { return headers };
    // Keep the forwarding headers if Skiff's gateway sent this request over a pooled proxy-to-proxy
    // connection. On its other connections, the gateway may only be copying a client's bytes for a
    // TCP route. The client could then have forged the headers.
    if origin.is_trunk.load(Relaxed) && request.peer.identity.as_deref() == Some(GATEWAY_SPIFFE_ID)
    {
        return headers;
    }
    remove_where(headers.to_mut(), describes_client_connection);
    let client = message::header_value_or_empty(request.client.to_string());
    for (name, value) in [
        ("x-forwarded-for", client.clone()),
        ("x-real-ip", client),
        ("x-forwarded-host", request.authority.clone()),
        ("x-forwarded-proto", message::header_value_or_empty(request.scheme().to_owned())),
    ] {
        headers.to_mut().insert(name, value);
    }
    headers
}

fn describes_client_connection(name: &str) -> bool {
    let name = name.replace('_', "-");
    match name.strip_prefix("x-forwarded-") {
        Some(rest) => matches!(rest, "for" | "host" | "port" | "proto" | "scheme" | "ssl"),
        None => {
            matches!(&*name, "forwarded" | "proxy" | "x-real-ip" | "x-scheme")
                || name.starts_with("ssl-client-")
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::request::Peer;
    use crate::upstream::ProxiedClientState;

    #[test]
    fn only_the_gateway_may_name_another_client() {
        let forwarded = "192.0.2.1";
        let peer_address = "10.0.0.1";
        for (identity, is_trunk, expected) in [
            (None, false, peer_address),
            (Some("spiffe://cluster.local/ns/a/sa/skiff-gateway"), true, peer_address),
            (Some(GATEWAY_SPIFFE_ID), false, peer_address),
            (Some(GATEWAY_SPIFFE_ID), true, forwarded),
        ] {
            let sent = http::Request::get("/").header("x-forwarded-for", forwarded);
            let head = sent.header("x_real_ip", forwarded).body(()).unwrap().into_parts().0;
            let peer = Peer {
                identity: identity.map(Into::into),
                ..Peer::new(peer_address.parse().unwrap())
            };
            let mut request = Request::from_peer(head, peer.into(), 80);
            let origin = Arc::<ProxiedClientState>::default();
            origin.is_trunk.store(is_trunk, Relaxed);
            request.origin = Some(origin);
            let seen = trusted_headers(&request);
            assert_eq!(seen["x-forwarded-for"], expected, "{identity:?}");
            assert_eq!(
                seen.values().any(|value| value == forwarded),
                expected == forwarded,
                "{identity:?}"
            );
        }
    }
}
