//! Watches over WebSocket, for browsers: each event is one text message.

use axum::body::Body;
use axum::extract::FromRequestParts as _;
use axum::extract::ws::{Message, WebSocket, WebSocketUpgrade};
use futures::{SinkExt as _, StreamExt as _};
use http::request::Parts;
use http::{Response, StatusCode};
use skiff_panics::{Work, guard};

/// Greatest size of a client's message. Clients have nothing to say.
const MAX_MESSAGE_BYTES: usize = 4096;

/// A client's request for a WebSocket.
pub(crate) struct WatchSocket(Box<WebSocketUpgrade>);

impl WatchSocket {
    pub(crate) async fn requested(parts: &mut Parts) -> Option<Self> {
        let mut upgrade = WebSocketUpgrade::from_request_parts(parts, &()).await.ok()?;
        // A browser that offers subprotocols fails unless one is selected.
        let offered = upgrade.requested_protocols().next().cloned();
        if let Some(protocol) = offered {
            upgrade.set_selected_protocol(protocol);
        }
        let upgrade = upgrade.read_buffer_size(MAX_MESSAGE_BYTES).max_frame_size(MAX_MESSAGE_BYTES);
        Some(Self(Box::new(upgrade.max_message_size(MAX_MESSAGE_BYTES))))
    }

    /// Sends a watch whose chunks are whole lines. A refusal stays a plain response.
    pub(crate) fn serve(self, watch: Response<Body>) -> Response<Body> {
        if watch.status() != StatusCode::OK {
            return watch;
        }
        let events = watch.into_body();
        self.0.on_upgrade(|socket| async move {
            let name = || "a watch over WebSocket".to_owned();
            let _ = guard(Work::Connection, name, forward(events, socket)).await;
        })
    }
}

/// Runs until the watch ends or the client leaves.
async fn forward(events: Body, socket: WebSocket) {
    let (mut sink, mut received) = socket.split();
    let send = async {
        let mut chunks = events.into_data_stream();
        while let Some(Ok(chunk)) = chunks.next().await {
            for event in String::from_utf8_lossy(&chunk).split_inclusive('\n') {
                sink.send(Message::text(event)).await?;
            }
        }
        sink.close().await
    };
    // Reading answers pings.
    let receive = async { while let Some(Ok(_)) = received.next().await {} };
    tokio::select! {
        _ = send => {}
        () = receive => {}
    }
}
