//! Connects to pods on nodes that run Kubernetes' kubelet. The kubelet does not have the
//! `/podConnections` endpoint of Skiff's agent.
//!
//! A master may have no route to pods, so these connections use the kubelet's port forwarding. That
//! protocol is a WebSocket in which each message begins with a channel number. The kubelet connects
//! to the pod's loopback address.

use std::sync::Arc;

use axum::body::Body;
use futures::{SinkExt as _, StreamExt as _};
use skiff_http::Stream;
use skiff_util::panics::{Work, guard};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::handshake::client::generate_key;
use tokio_tungstenite::tungstenite::protocol::Role;
use tokio_tungstenite::tungstenite::{Error, Message};

use super::agent_connection::{Agent, TUNNEL_BUFFER_BYTES};
use crate::error::{ApiError, internal};

const DATA_CHANNEL: u8 = 0;
const ERROR_CHANNEL: u8 = 1;

/// A request extension for a proxy request. It says that the user may forward ports in the
/// namespace. Only such requests may use the kubelet's port forwarding. The reason is that port
/// forwarding also reaches ports that a pod has opened only on its loopback address.
#[derive(Clone, Copy)]
pub(crate) struct MayForwardPorts;

/// Connects to a port of a pod on the kubelet's node.
pub(super) async fn dial_pod(
    kubelet: &Agent,
    tls: &Arc<rustls::ClientConfig>,
    namespace: &str,
    pod: &str,
    port: u16,
) -> Result<DuplexStream, ApiError> {
    let path = super::target::join_path_segments(["portForward", namespace, pod]);
    let request = http::Request::get(format!("{path}?port={port}"))
        .header(http::header::CONNECTION, "Upgrade")
        .header(http::header::UPGRADE, "websocket")
        .header(http::header::SEC_WEBSOCKET_VERSION, "13")
        .header(http::header::SEC_WEBSOCKET_KEY, generate_key())
        .header(http::header::SEC_WEBSOCKET_PROTOCOL, "v4.channel.k8s.io")
        .body(Body::empty())
        .map_err(internal)?;
    let upgraded = kubelet.send_upgrade_request(tls, request).await?;
    let socket = WebSocketStream::from_raw_socket(upgraded, Role::Client, None).await;
    let (caller_end, relay_end) = tokio::io::duplex(TUNNEL_BUFFER_BYTES);
    // The relay task finishes when the caller drops the returned stream.
    tokio::spawn(guard(
        Work::Connection,
        || "a tunnel to a kubelet".into(),
        relay_port_forward(socket, relay_end),
    ));
    Ok(caller_end)
}

/// Copies bytes between the caller and the kubelet's WebSocket until one side closes. The protocol
/// cannot close only one direction.
async fn relay_port_forward(
    socket: WebSocketStream<impl Stream>,
    caller: DuplexStream,
) -> Result<(), Error> {
    let (mut to_pod, from_pod) = socket.split();
    let (mut from_caller, mut to_caller) = tokio::io::split(caller);
    let send_to_pod = async {
        let mut message = vec![DATA_CHANNEL; TUNNEL_BUFFER_BYTES];
        while let length @ 1.. = from_caller.read(&mut message[1..]).await? {
            to_pod.send(Message::binary(message[..=length].to_vec())).await?;
        }
        to_pod.close().await
    };
    let receive_from_pod = async {
        // Skip the first message of each of the two channels, because it only repeats the port
        // number.
        let mut messages = from_pod.skip(2);
        while let Some(message) = messages.next().await {
            let Message::Binary(bytes) = message? else { continue };
            match &bytes[..] {
                [DATA_CHANNEL, data @ ..] => to_caller.write_all(data).await?,
                [ERROR_CHANNEL, text @ ..] => {
                    tracing::info!(
                        error = %text.escape_ascii(),
                        "a kubelet cannot forward a connection to a pod"
                    );
                    break;
                }
                _ => {}
            }
        }
        Ok(())
    };
    tokio::select! {
        // If sending to the pod fails, keep receiving, because the pod's response may still arrive.
        Ok(()) = send_to_pod => Ok(()),
        ended = receive_from_pod => ended,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_the_data_channel_reaches_the_caller() {
        let (client_end, kubelet_end) = tokio::io::duplex(999);
        let (mut caller_end, relay_end) = tokio::io::duplex(999);
        let mut kubelet = WebSocketStream::from_raw_socket(kubelet_end, Role::Server, None).await;
        tokio::spawn(relay_port_forward(
            WebSocketStream::from_raw_socket(client_end, Role::Client, None).await,
            relay_end,
        ));
        caller_end.write_all(b"ping").await.unwrap();
        assert_eq!(kubelet.next().await.unwrap().unwrap().into_data(), "\0ping");
        for message in ["\0P\0", "\x01P\0", "\0po", "\0ng", "\x01reset"] {
            kubelet.send(Message::binary(message)).await.unwrap();
        }
        let mut response = String::new();
        caller_end.read_to_string(&mut response).await.unwrap();
        assert_eq!(response, "pong");
    }
}
