//! Forwards one TCP connection to a pod's port. The data travels over a WebSocket, in messages
//! whose first byte is a channel number.
//!
//! The port forwarder of the `kube` library is not used. It drops the pod's response as soon as the
//! client has finished sending. Skiff's agent supports a half-close, which closes only the
//! direction from the client to the pod. With any other server, both directions close when the
//! client has finished sending.

use std::{pin::pin, time::Duration};

use anyhow::{Context, bail};
use futures::future::{FutureExt, maybe_done};
use futures::{SinkExt, StreamExt};
use k8s_openapi::api::core::v1::Pod;
use kube::client::Connection;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::{sync::Notify, time::timeout};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;

use super::discover::percent_encode;

const DATA_CHANNEL: u8 = 0;
const ERROR_CHANNEL: u8 = 1;
const CLOSE_SIGNAL: u8 = 255;

/// The maximum size of one WebSocket message to the pod, in bytes.
const CHUNK_SIZE: usize = 32 * 1024;
/// How long a client may continue to send after the pod has closed the connection.
const LINGER: Duration = Duration::from_secs(5);
/// After the client has finished sending, the connection is closed if the pod sends nothing for
/// this long. The client is then assumed to have disconnected.
const HALF_CLOSED_IDLE_TIMEOUT: Duration = Duration::from_secs(600);

pub(crate) async fn open(pods: &kube::Api<Pod>, pod: &str, port: u16) -> kube::Result<Connection> {
    let url = pods.resource_url();
    let pod = percent_encode(pod);
    let request = http::Request::get(format!("{url}/{pod}/portforward?ports={port}"))
        .header("x-stream-protocol-version", "half-close");
    let request = request.body(Vec::new()).map_err(kube::Error::HttpError)?;
    pods.clone().into_client().connect(request).await
}

/// Copies bytes in both directions between a client and a pod's port, until both sides have closed
/// the connection.
pub(crate) async fn forward(
    pods: &kube::Api<Pod>,
    pod: &str,
    port: u16,
    client: tokio::net::TcpStream,
) -> anyhow::Result<()> {
    client.set_nodelay(true)?;
    copy_in_both_directions(open(pods, pod, port).await?.into_stream(), client).await
}

/// Does the work of [`forward`] on a WebSocket from [`open`].
pub(crate) async fn copy_in_both_directions(
    socket: WebSocketStream<impl AsyncRead + AsyncWrite + Unpin>,
    client: impl AsyncRead + AsyncWrite,
) -> anyhow::Result<()> {
    let (mut to_pod, mut from_pod) = socket.split();
    let (mut from_client, mut to_client) = tokio::io::split(client);
    // Read the server's opening messages. A server that supports half-close first sends the close
    // signal. Every server then sends the port number on the data channel and on the error channel.
    let mut end_of_request = Message::Close(None);
    loop {
        let message = from_pod.next().await.context(
            "the server closed the connection before it opened the port-forward stream",
        )??;
        match message.into_data()[..] {
            [CLOSE_SIGNAL] => end_of_request = Message::binary(vec![CLOSE_SIGNAL, DATA_CHANNEL]),
            [ERROR_CHANNEL, ..] => break,
            _ => {}
        }
    }
    let sending = async {
        let mut buffer = vec![DATA_CHANNEL; CHUNK_SIZE];
        // Keep reading even after the pod has closed. If data remained unread, the kernel would
        // reset the client's connection.
        while let Ok(length @ 1..) = from_client.read(&mut buffer[1..]).await {
            let _ = to_pod.send(Message::binary(buffer[..=length].to_vec())).await;
        }
        let _ = to_pod.send(end_of_request).await;
    };
    let mut sending = pin!(maybe_done(sending));
    let message_received = Notify::new();
    let receiving = async {
        while let Some(message) = from_pod.next().await {
            message_received.notify_one();
            let bytes = match message? {
                Message::Binary(bytes) => bytes,
                Message::Close(_) => break,
                _ => continue,
            };
            match &bytes[..] {
                [DATA_CHANNEL, data @ ..] if to_client.write_all(data).await.is_err() => break,
                [ERROR_CHANNEL, reason @ ..] if !reason.is_empty() => {
                    bail!("{}", String::from_utf8_lossy(reason))
                }
                _ => {}
            }
        }
        Ok(())
    };
    let idle_timeout = async {
        while timeout(HALF_CLOSED_IDLE_TIMEOUT, message_received.notified()).await.is_ok() {}
    };
    let result = tokio::select! {
        result = receiving => result,
        () = sending.as_mut().then(|()| idle_timeout) => Ok(()),
    };
    // The error is ignored, because the shutdown fails if the client has already disconnected.
    let _ = to_client.shutdown().await;
    let _ = timeout(LINGER, sending).await;
    result
}

#[cfg(test)]
mod tests {
    use tokio_tungstenite::tungstenite::protocol::Role;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_end_of_a_request_is_a_signal_if_the_server_offers_it() {
        for is_offered in [true, false] {
            let (client_end, agent_end) = tokio::io::duplex(999);
            let (mut client, far) = tokio::io::duplex(999);
            let mut agent = WebSocketStream::from_raw_socket(agent_end, Role::Server, None).await;
            let socket = WebSocketStream::from_raw_socket(client_end, Role::Client, None).await;
            tokio::spawn(copy_in_both_directions(socket, far));
            for opening in &[&b"\xff"[..], b"\0P\0", b"\x01P\0"][usize::from(!is_offered)..] {
                agent.send(Message::binary(*opening)).await.unwrap();
            }
            client.write_all(b"ping").await.unwrap();
            client.shutdown().await.unwrap();
            assert_eq!(agent.next().await.unwrap().unwrap().into_data(), "\0ping");
            agent.send(Message::binary("\0pong")).await.unwrap();
            assert_eq!(agent.next().await.unwrap().unwrap().is_close(), !is_offered);
            drop(agent);
            let mut response = String::new();
            client.read_to_string(&mut response).await.unwrap();
            assert_eq!(response, "pong");
        }
    }
}
