//! Copies the data of one forwarded connection between a client and a pod. Both the SPDY and the
//! WebSocket protocol use this code.

use std::{future::pending, io, pin::pin, time::Duration};

use async_trait::async_trait;
use bytes::{Bytes, BytesMut};
use futures::future::{FutureExt, maybe_done};
use skiff_http::websocket::{LINGER, linger};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    time::timeout,
};

use crate::server::byte_queue::Receiver;

const READ_SIZE: usize = 32 << 10;
/// After a disconnected client's last byte, a pod gets this long to close the connection, as with
/// containerd. If the pod sends more data after this time, its connection is reset.
const POD_CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// The client's side of a forwarded connection.
#[async_trait]
pub(super) trait PortForwardClient: Send + Sync {
    /// Sends the pod's data to the client. Returns whether the client is still connected.
    async fn send(&self, bytes: Bytes) -> bool;
    /// Waits until the client wants no more data.
    async fn wait_until_disconnected(&self);
    /// Tells the client that the pod will send no more data. `result` is an error if the connection
    /// to the pod failed.
    async fn finish_sending_to_client(self: Box<Self>, result: io::Result<()>);
}

/// Copies data between the client and the pod until both directions have closed. If one direction
/// closes first, no data in the other direction is lost.
pub(super) async fn copy_both_directions(
    pod: impl skiff_http::Stream,
    mut incoming: Receiver<Bytes>,
    client: Box<dyn PortForwardClient + '_>,
) {
    let (mut from_pod, mut to_pod) = tokio::io::split(pod);
    let mut client_to_pod = pin!(maybe_done(async move {
        while let Some(bytes) = incoming.recv().await {
            to_pod.write_all(&bytes).await?;
        }
        // This fails if the pod has already closed the connection, which is harmless.
        let _ = to_pod.shutdown().await;
        io::Result::Ok(())
    }));
    let pod_to_client = async {
        let mut buffer = BytesMut::with_capacity(READ_SIZE);
        while from_pod.read_buf(&mut buffer).await? > 0 && client.send(buffer.split().into()).await
        {
            buffer.reserve(READ_SIZE);
        }
        Ok(())
    };
    let result = tokio::select! {
        result = pod_to_client => result,
        () = client.wait_until_disconnected() => Ok(()),
        never = client_to_pod.as_mut().then(|()| pending()) => never,
    };
    // The kernel reports a connection reset only once, either to the reader or to the writer. So
    // also check whether writing to the pod failed with a reset.
    let write_error =
        client_to_pod.as_mut().output_mut().and_then(|written| written.as_ref().err());
    let reset =
        write_error.map(io::Error::kind).filter(|kind| *kind == io::ErrorKind::ConnectionReset);
    let result = reset.map_or(result, |kind| Err(kind.into()));

    // After an error, do not wait for the client's remaining data. Nothing can reach the pod after
    // a reset, and the client may never close its side.
    let input_timeout = if result.is_ok() { LINGER } else { Duration::ZERO };
    // Keep reading and discarding the pod's output, because a pod that is blocked while sending may
    // also stop reading.
    let mut discard = pin!(maybe_done(linger(from_pod)));
    tokio::select! {
        _ = futures::future::join(client.finish_sending_to_client(result), timeout(input_timeout, client_to_pod)) => {}
        () = discard.as_mut().then(|()| pending()) => {}
    }
    let _ = timeout(POD_CLOSE_TIMEOUT, discard).await;
}

#[cfg(test)]
mod tests {
    use tokio::{io::DuplexStream, sync::mpsc, time::sleep};

    use super::*;
    use crate::server::byte_queue;

    #[async_trait]
    impl PortForwardClient for mpsc::Sender<Bytes> {
        async fn send(&self, bytes: Bytes) -> bool {
            Self::send(self, bytes).await.is_ok()
        }

        async fn wait_until_disconnected(&self) {
            self.closed().await;
        }

        async fn finish_sending_to_client(self: Box<Self>, _: io::Result<()>) {}
    }

    /// Starts forwarding a connection whose client has sent 1,000 bytes and then closed its side.
    /// Returns the pod's end, and the receiver for the data that reaches the client.
    async fn start_upload() -> (DuplexStream, mpsc::Receiver<Bytes>) {
        let (agent_end, pod) = tokio::io::duplex(8);
        let (incoming_tx, incoming_rx) = byte_queue::channel(4096);
        incoming_tx.send(Bytes::from(vec![0; 1000])).await.unwrap();
        let (client_tx, client_rx) = mpsc::channel(1);
        tokio::spawn(copy_both_directions(agent_end, incoming_rx, Box::new(client_tx)));
        (pod, client_rx)
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_pod_gets_all_from_a_client_that_has_gone() {
        let (mut pod, _) = start_upload().await;
        sleep(LINGER / 2).await;
        pod.write_all(&[0; 100]).await.unwrap();
        assert_eq!(pod.read_to_end(&mut Vec::new()).await.unwrap(), 1000);
        sleep(2 * POD_CLOSE_TIMEOUT).await;
        assert!(pod.write_all(b"more").await.is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn a_pod_that_has_ended_its_output_still_receives() {
        let (mut pod, mut client) = start_upload().await;
        pod.shutdown().await.unwrap();
        assert_eq!(client.recv().await, None);
        assert_eq!(pod.read_to_end(&mut Vec::new()).await.unwrap(), 1000);
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_client_gets_the_answer_of_a_pod_that_refuses_its_data() {
        let (mut pod, mut client) = start_upload().await;
        pod.write_all(&[0; 24]).await.unwrap();
        drop(pod);
        sleep(2 * LINGER).await;
        for expected in [Some(8), Some(8), Some(8), None] {
            assert_eq!(client.recv().await.map(|bytes| bytes.len()), expected);
        }
    }
}
