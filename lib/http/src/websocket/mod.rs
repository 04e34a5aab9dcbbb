//! Implements the server side of WebSockets for exec, attach, port-forward, logs and watches.
//!
//! [`Upgrade`] responds to the opening handshake. [`Socket::run`] exchanges messages, and then
//! closes the connection. [`Framed`] writes frames in the same way as Go's library, because clients
//! rely on that behaviour.
//!
//! The callers are responsible for subprotocols and for the meaning of the messages.

mod socket;
mod upgrade;

mod framed;

pub use framed::Framed;
pub use socket::{LINGER, Socket, linger};
pub use tokio_tungstenite::tungstenite::Message;
pub use upgrade::{Upgrade, is_websocket, tokens};
