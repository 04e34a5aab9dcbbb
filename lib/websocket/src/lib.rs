//! The server side of WebSockets: exec, attach, port-forward, logs and watches.
//!
//! [`Upgrade`] answers the handshake, and [`Socket::run`] exchanges messages and closes.
//! [`Framed`] puts frames on the wire as Go's library does, on which clients rely.
//!
//! Left to callers: subprotocols, and the meaning of messages.

mod socket;
mod upgrade;

mod framed;

pub use framed::Framed;
pub use socket::{LINGER, Socket, linger};
pub use tokio_tungstenite::tungstenite::Message;
pub use upgrade::{Upgrade, is_websocket, tokens};
