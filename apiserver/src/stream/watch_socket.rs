//! Watches over WebSocket, for browsers: each event is one text message.

use axum::body::Body;
use futures::{FutureExt as _, StreamExt as _, stream};
use http::request::Parts;
use http::{Response, StatusCode};
use skiff_websocket::{Message, Upgrade, tokens};

/// Greatest size of a client's message. Clients have nothing to say.
const MAX_MESSAGE_BYTES: usize = 4096;

/// A client's request for a WebSocket.
pub(crate) struct WatchSocket {
    upgrade: Upgrade,
    protocol: String,
}

impl WatchSocket {
    pub(crate) fn from_request(parts: &mut Parts) -> Option<Self> {
        let upgrade = Upgrade::requested(parts)?;
        // A browser that offers subprotocols fails unless one is selected.
        let offered = tokens(&parts.headers, "sec-websocket-protocol").next();
        Some(Self { upgrade, protocol: offered.unwrap_or_default().to_owned() })
    }

    /// Sends a watch whose chunks are whole lines. A refusal stays a plain response.
    pub(crate) fn serve(self, watch: Response<Body>) -> Response<Body> {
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
