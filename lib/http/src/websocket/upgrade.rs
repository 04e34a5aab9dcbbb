//! Handles the opening handshake of a WebSocket (RFC 6455, section 4.2).

use futures::{FutureExt, future::BoxFuture};
use http::{HeaderMap, HeaderValue, Method, Response, StatusCode, header, request::Parts};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use skiff_util::panics::{Work, guard};
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;

use crate::websocket::Socket;

/// A client's request to upgrade an HTTP connection to a WebSocket.
pub struct Upgrade {
    accept_key: HeaderValue,
    connection: OnUpgrade,
}

impl Upgrade {
    /// Extracts the WebSocket upgrade from an HTTP request. Returns `None` if the request is not a
    /// valid WebSocket handshake.
    pub fn requested(parts: &mut Parts) -> Option<Self> {
        let headers = &parts.headers;
        let is_valid = parts.method == Method::GET
            && is_websocket(headers)
            && tokens(headers, "connection").any(|token| token.eq_ignore_ascii_case("upgrade"))
            && headers.get(header::SEC_WEBSOCKET_VERSION)? == "13";
        if !is_valid {
            return None;
        }
        let key = headers.get(header::SEC_WEBSOCKET_KEY)?;
        let accept_key = derive_accept_key(key.as_bytes()).try_into().ok()?;
        Some(Self { accept_key, connection: parts.extensions.remove()? })
    }

    /// Accepts the upgrade, and returns the HTTP response to send. After the response is sent, a
    /// new task calls `serve` with the WebSocket.
    ///
    /// `protocol` is the selected subprotocol, or empty for none. If the client sends a message of
    /// more than `max_bytes`, the connection is closed.
    pub fn accept<B: Default>(
        self,
        protocol: &str,
        max_bytes: usize,
        serve: impl FnOnce(Socket) -> BoxFuture<'static, ()> + Send + 'static,
    ) -> Response<B> {
        let serving = async move {
            // The upgrade fails if the client has already disconnected.
            if let Ok(connection) = self.connection.await {
                serve(Socket::new(Box::new(TokioIo::new(connection)), max_bytes).await).await;
            }
        };
        tokio::spawn(guard(Work::Connection, || "a WebSocket".into(), serving).map(drop).boxed());

        let mut response = Response::default();
        *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
        let headers = response.headers_mut();
        headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
        headers.insert(header::UPGRADE, HeaderValue::from_static("websocket"));
        headers.insert(header::SEC_WEBSOCKET_ACCEPT, self.accept_key);
        if let Some(protocol) =
            HeaderValue::from_str(protocol).ok().filter(|value| !value.is_empty())
        {
            headers.insert(header::SEC_WEBSOCKET_PROTOCOL, protocol);
        }
        response
    }
}

/// Returns true if the `Upgrade` header of a request or response specifies WebSocket.
pub fn is_websocket(headers: &HeaderMap) -> bool {
    tokens(headers, "upgrade").any(|token| token.eq_ignore_ascii_case("websocket"))
}

/// Returns the comma-separated items of all headers that are called `name`.
pub fn tokens<'a>(headers: &'a HeaderMap, name: &str) -> impl Iterator<Item = &'a str> {
    let values = headers.get_all(name).iter().filter_map(|value| value.to_str().ok());
    values.flat_map(|value| value.split(',')).map(str::trim)
}
