//! Forwards the browser's requests and WebSockets to the API server, with the user's credentials.
//!
//! A master that loses power does not close its connections, so the client would keep using them.
//! The page notices the silence and sends a probe. If the probe hangs too, this module replaces the
//! client. The new client's first connection can reach another master behind the same address.

use std::cell::RefCell;
use std::time::Duration;

use futures::FutureExt;
use http::request::Parts;
use http::{HeaderName, Request, Response, StatusCode, header};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use kube::client::Body;
use tokio::time::timeout;

use super::{FIELD_MANAGER, guard};
use crate::skiffctl::args::DryRun;
use crate::skiffctl::shared::connect::Session;

/// The path of the page's WebSocket. The probe is a plain GET request for this path.
pub(super) const STREAMS_PATH: &str = "/skiff/streams";
/// If a probe takes longer than this, the client's connections count as dead.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// Buffer size for each direction of a WebSocket.
const WEBSOCKET_BUFFER_BYTES: usize = 16 << 10;

/// The browser's request headers that are forwarded to the API server unchanged.
const FORWARDED_HEADERS: [HeaderName; 6] = [
    header::ACCEPT,
    header::CONTENT_TYPE,
    header::CONNECTION,
    header::UPGRADE,
    header::SEC_WEBSOCKET_KEY,
    header::SEC_WEBSOCKET_VERSION,
];

/// The dashboard's connections to the API server.
pub(super) struct Upstream(RefCell<Session>);

impl Upstream {
    pub(super) fn new(session: &Session) -> Self {
        Self(RefCell::new(session.new_session_with_same_client("", DryRun::None)))
    }

    /// Returns a session that uses the current client.
    pub(super) fn session(&self) -> Session {
        self.0.borrow().new_session_with_same_client("", DryRun::None)
    }

    /// Forwards a request. If the server accepts a WebSocket, a new task then carries its data.
    pub(super) async fn forward(
        &self,
        mut parts: Parts,
        content: Vec<u8>,
    ) -> anyhow::Result<Response<Body>> {
        let browser = parts.extensions.remove::<OnUpgrade>();
        let is_probe = parts.uri.path() == STREAMS_PATH && browser.is_none();
        let mut response =
            if is_probe { self.probe(&parts).await? } else { self.send(&parts, content).await? };

        if response.status() == StatusCode::SWITCHING_PROTOCOLS
            && let Some(browser) = browser
        {
            tokio::spawn(tunnel(browser, hyper::upgrade::on(&mut response)).boxed());
        }
        *response.version_mut() = http::Version::default();
        response.headers_mut().remove(header::TRANSFER_ENCODING);
        Ok(response)
    }

    async fn probe(&self, parts: &Parts) -> anyhow::Result<Response<Body>> {
        if let Ok(result) = timeout(PROBE_TIMEOUT, self.send(parts, Vec::new())).await {
            return result;
        }
        self.0.borrow_mut().forget_client();
        self.send(parts, Vec::new()).await
    }

    async fn send(&self, parts: &Parts, content: Vec<u8>) -> anyhow::Result<Response<Body>> {
        let request = build_forwarded_request(parts).body(Body::from(content))?;
        let client = self.0.borrow().client()?.clone();
        Ok(client.send(request).await?)
    }
}

async fn tunnel(browser: OnUpgrade, server: OnUpgrade) {
    if let Ok((browser, server)) = tokio::try_join!(browser, server) {
        let browser = TokioIo::new(browser);
        let server = TokioIo::new(server);
        skiff_client::tunnel(browser, server, WEBSOCKET_BUFFER_BYTES).await;
    }
}

/// Builds the request that is forwarded to the API server. The dashboard's token is removed from
/// the request.
fn build_forwarded_request(parts: &Parts) -> http::request::Builder {
    let mut request = Request::builder()
        .method(&parts.method)
        .uri(parts.uri.path_and_query().map_or("/", |path| path.as_str()))
        .header(header::USER_AGENT, FIELD_MANAGER);
    for (name, value) in parts.headers.iter().filter(|(name, _)| FORWARDED_HEADERS.contains(name)) {
        request = request.header(name, value);
    }
    let offered = parts.headers.get(header::SEC_WEBSOCKET_PROTOCOL);
    match offered.and_then(|value| value.to_str().ok()?.split_once(guard::PROTOCOL_TOKEN_SEPARATOR))
    {
        Some((protocol, _)) => request.header(header::SEC_WEBSOCKET_PROTOCOL, protocol),
        None => request,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_token_does_not_reach_the_server() {
        let request = Request::get(STREAMS_PATH)
            .header(header::AUTHORIZATION, "Bearer secret")
            .header(header::SEC_WEBSOCKET_PROTOCOL, "v1.streams.skiff, token.secret");
        let (parts, ()) = request.body(()).unwrap().into_parts();
        let forwarded = build_forwarded_request(&parts).body(()).unwrap();
        assert_eq!(forwarded.headers()[header::SEC_WEBSOCKET_PROTOCOL], "v1.streams.skiff");
        assert!(!forwarded.headers().contains_key(header::AUTHORIZATION));
    }
}
