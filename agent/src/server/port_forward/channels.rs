//! Port-forward over numbered WebSocket channels, which is the protocol that Kubernetes' Python
//! client uses.
//!
//! ```text
//! channel 2i      data for port i, in both directions
//! channel 2i + 1  error messages about port i, to the client
//! ```
//!
//! The first message on each channel is the port number, as two bytes in little-endian order. The
//! server connects to each port of the pod once, at the start. The WebSocket closes when all
//! connections have closed or the client disconnects.
//!
//! Kubernetes' protocol cannot close only one direction of a connection. skiffctl requests this
//! ability with the header `X-Stream-Protocol-Version: half-close`. The server then starts with an
//! empty message on channel 255, and accepts the same close signal as in exec sessions.

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use futures::{StreamExt, future::join_all, sink, stream};
use skiff_http::websocket::{Message, Socket};
use tokio::sync::mpsc;

use super::TargetPod;
use super::copy::{PortForwardClient, copy_both_directions};
use crate::server::websocket::{CLOSE, ChannelEncoding, NOT_BASE64};
use crate::server::{backend::Backend, byte_queue, exec::OUTPUT_QUEUE_LEN, upgrade::InvalidQuery};

/// The maximum number of ports in one request. Each port needs two channels, and a channel number
/// must fit into seven bits.
const MAX_PORTS: usize = 64;
/// The number of bytes that may wait to be written to one port of the pod. When the queue is full,
/// the client has to wait.
const PORT_QUEUE_BYTES: u32 = 256 << 10;

/// Parses the ports from a query string. The API calls the parameter `ports`, and the kubelet calls
/// it `port`. Either parameter may be repeated or contain a comma-separated list.
pub(super) fn parse_ports(query: &str) -> Result<Vec<u16>, InvalidQuery> {
    let mut ports = Vec::new();
    for (key, value) in form_urlencoded::parse(query.as_bytes()) {
        if key != "ports" && key != "port" {
            continue;
        }
        for port in value.split(',') {
            match port.parse() {
                Ok(0) | Err(_) => return Err(InvalidQuery::NotAPort(port.to_owned())),
                Ok(port) => ports.push(port),
            }
        }
    }
    match ports.len() {
        0 => Err(InvalidQuery::NoPorts),
        1..=MAX_PORTS => Ok(ports),
        _ => Err(InvalidQuery::TooManyPorts(MAX_PORTS)),
    }
}

/// Forwards `ports` over the WebSocket, until all connections have closed or the client
/// disconnects.
pub(super) async fn forward_over_channels(
    socket: Socket,
    framing: ChannelEncoding,
    ports: Vec<u16>,
    half_close: bool,
    node: Arc<dyn Backend>,
    target: Arc<TargetPod>,
) {
    let (frames_tx, mut frames_rx) = mpsc::channel(OUTPUT_QUEUE_LEN);
    let mut opening = Vec::from_iter(half_close.then(|| framing.encode_message(CLOSE, &[])));
    let mut connections = Vec::new();
    let mut pod_queues = Vec::new();
    for (data_channel, port) in (0..).step_by(2).zip(ports) {
        opening.extend(
            [data_channel, data_channel + 1]
                .map(|channel| framing.encode_message(channel, &port.to_le_bytes())),
        );
        let (bytes_tx, bytes_rx) = byte_queue::channel(PORT_QUEUE_BYTES);
        pod_queues.push(Some(bytes_tx));
        let writer = PortChannelWriter {
            framing,
            data_channel,
            frames: frames_tx.clone(),
            port,
            target: &target,
        };
        connections.push(forward_port_to_pod(&*node, writer, bytes_rx));
    }
    drop(frames_tx);
    let incoming = sink::unfold(pod_queues, move |mut pod_queues, message| async move {
        let (channel, bytes) = match framing.decode_message(message).or(Err(NOT_BASE64))? {
            Some((CLOSE, payload)) if half_close && payload.len() == 1 => (payload[0], None),
            Some((channel, bytes)) if channel % 2 == 0 => (channel, Some(bytes)),
            // Ignore messages on the odd channels. They are error channels, on which clients send
            // no data.
            _ => return Ok(pod_queues),
        };
        let port = pod_queues.get_mut(usize::from(channel / 2));
        match (port.ok_or("a message on a channel without a port")?, bytes) {
            // Sending fails if this port's connection has closed. Ignore that, so that the other
            // ports keep working.
            (Some(port), Some(bytes)) => _ = port.send(bytes).await,
            (port, _) => *port = None,
        }
        Ok(pod_queues)
    });
    let frames = stream::poll_fn(move |context| frames_rx.poll_recv(context));
    let outgoing = stream::iter(opening).chain(frames).boxed();
    tokio::join!(socket.run(outgoing, Box::pin(incoming)), join_all(connections));
}

async fn forward_port_to_pod(
    node: &dyn Backend,
    writer: PortChannelWriter<'_>,
    from_client: byte_queue::Receiver<Bytes>,
) {
    match node.dial(&writer.target.namespace, &writer.target.pod, writer.port).await {
        Ok(pod) => copy_both_directions(pod, from_client, Box::new(writer)).await,
        Err(dial_error) => {
            Box::new(writer).finish_sending_to_client(Err(std::io::Error::other(dial_error))).await
        }
    }
}

/// Sends the data and errors of one forwarded port to the client.
struct PortChannelWriter<'a> {
    framing: ChannelEncoding,
    data_channel: u8,
    frames: mpsc::Sender<Message>,
    port: u16,
    target: &'a TargetPod,
}

#[async_trait]
impl PortForwardClient for PortChannelWriter<'_> {
    async fn send(&self, bytes: Bytes) -> bool {
        self.frames.send(self.framing.encode_message(self.data_channel, &bytes)).await.is_ok()
    }

    async fn wait_until_disconnected(&self) {
        self.frames.closed().await;
    }

    async fn finish_sending_to_client(self: Box<Self>, result: std::io::Result<()>) {
        if let Err(why) =
            result.map_err(|error| self.target.forwarding_error_message(self.port, &error))
        {
            // Sending fails only if the client has disconnected, so the error can be ignored.
            let _ = self
                .frames
                .send(self.framing.encode_message(self.data_channel + 1, why.as_bytes()))
                .await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_may_be_repeated_or_listed() {
        assert_eq!(parse_ports("ports=80&ports=81"), Ok(vec![80, 81]));
        assert_eq!(parse_ports("port=80%2C81&other=1"), Ok(vec![80, 81]));
        let many = (1..=65).map(|port| format!("ports={port}&")).collect::<String>();
        for bad in ["", "ports=", "ports=0", "ports=70000", "ports=http", "ports=80,", &many] {
            assert!(parse_ports(bad).is_err(), "{bad}");
        }
    }
}
