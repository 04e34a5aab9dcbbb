//! Serves watches over WebSocket, which browsers use. Each watch event is sent as one text message.

use axum::body::Body;
use futures::{FutureExt as _, StreamExt as _, stream};
use http::request::Parts;
use http::{Response, StatusCode};
use skiff_http::websocket::{Message, Upgrade, tokens};

/// The maximum size in bytes of a message from the client. It is small, because the client of a
/// watch has no need to send data.
const MAX_MESSAGE_BYTES: usize = 4096;

/// A client's request to receive a watch over a WebSocket.
pub(crate) struct WatchSocket {
    upgrade: Upgrade,
    protocol: String,
}

impl WatchSocket {
    pub(crate) fn from_request(parts: &mut Parts) -> Option<Self> {
        let upgrade = Upgrade::requested(parts)?;
        // Select the first subprotocol that the client offers. A browser that offers subprotocols
        // closes the connection unless the server selects one.
        let offered = tokens(&parts.headers, "sec-websocket-protocol").next();
        Some(Self { upgrade, protocol: offered.unwrap_or_default().to_owned() })
    }

    /// Accepts the WebSocket, and sends each line of the `watch` response as one message. The
    /// chunks of that response must consist of whole lines. An error response is returned unchanged
    /// as plain HTTP.
    pub(crate) fn send_watch_over_web_socket(self, watch: Response<Body>) -> Response<Body> {
        if watch.status() != StatusCode::OK {
            return watch;
        }
        let events = watch.into_body().into_data_stream().flat_map(|chunk| {
            let chunk = chunk.unwrap_or_default();
            let lines = String::from_utf8_lossy(&chunk);
            stream::iter(Vec::from_iter(lines.split_inclusive('\n').map(Message::text)))
        });
        let Self { upgrade, protocol } = self;
        upgrade
            .accept(&protocol, MAX_MESSAGE_BYTES, |socket| socket.send_all(events.boxed()).boxed())
    }
}
