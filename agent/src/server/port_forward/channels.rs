//! Port-forward over numbered WebSocket channels, as the Python client uses it.
//!
//! ```text
//! channel 2i      data of port i, both ways
//! channel 2i + 1  what went wrong with port i, to the client
//! ```
//!
//! The first message on each channel is the port, two bytes, little-endian.
//! The server connects to each port of the pod once, at the start. The WebSocket closes
//! when all connections have ended or the client disconnects.
//!
//! Kubernetes' protocol cannot end one direction. skiffctl asks for that with the header
//! `X-Stream-Protocol-Version: half-close`. The server then begins with an empty message on
//! channel 255, and takes exec's close signal.

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use futures::{StreamExt, future::join_all, sink, stream};
use skiff_websocket::{Message, Socket};
use tokio::sync::mpsc;

use super::TargetPod;
use super::copy::{PortForwardClient, copy_both_directions};
use crate::server::websocket::{CLOSE, ChannelEncoding, NOT_BASE64};
use crate::server::{backend::Backend, byte_queue, exec::OUTPUT_QUEUE_LEN, upgrade::InvalidQuery};

/// Each port needs two channels, whose numbers must fit into seven bits.
const MAX_PORTS: usize = 64;
/// Bytes that wait for a port of the pod; then the client blocks.
const PORT_QUEUE_BYTES: u32 = 256 << 10;

/// Parses the ports in a query. The API names them `ports`, the kubelet `port`; both
/// may be repeated or contain a comma-separated list.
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

/// Forwards `ports` until all connections have ended or the client disconnects.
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
            // Clients send no data on error channels.
            _ => return Ok(pod_queues),
        };
        let port = pod_queues.get_mut(usize::from(channel / 2));
        match (port.ok_or("a message on a channel without a port")?, bytes) {
            // Fails if this connection has ended; the others continue.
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
        Err(dial_error) => Box::new(writer).finish(Err(std::io::Error::other(dial_error))).await,
    }
}

/// Sends data of one port to the client.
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

    async fn finish(self: Box<Self>, result: std::io::Result<()>) {
        if let Err(why) =
            result.map_err(|error| self.target.forwarding_error_message(self.port, &error))
        {
            // Fails if the client has gone.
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
