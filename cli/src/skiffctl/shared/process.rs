//! Connects to a process in a container over a WebSocket. The first byte of each message is a
//! channel number, such as the number of standard input.
//!
//! Sending and receiving run concurrently. This is necessary because a filter such as `gzip` reads
//! its input only while its output is being read. The `AttachedProcess` of the `kube` library is
//! not used, because it alternates between sending and receiving. It also leaves its output streams
//! open when the connection breaks.

use std::pin::pin;
use std::time::Duration;

use anyhow::Context;
use futures::{SinkExt, Stream, StreamExt};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use kube::api::{AttachParams, TerminalSize};
use kube::core::Status;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;

use super::backlog::{OutputBacklog, OutputStream};
use super::connect::Session;
use super::discover::percent_encode;

const STDIN: u8 = 0;
const STDOUT: u8 = 1;
const STDERR: u8 = 2;
const STATUS: u8 = 3;
const RESIZE: u8 = 4;
const CLOSE: u8 = 255;

/// The maximum number of bytes of standard input in one WebSocket message.
const CHUNK_SIZE: usize = 32 * 1024;

/// A ping is sent after this time without input, so that load balancers do not close the connection
/// as idle.
const PING_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Debug, thiserror::Error)]
#[error("the connection to the container broke before the command finished")]
pub(crate) struct ConnectionBroken;

pub(crate) struct ContainerProcess<S = TokioIo<Upgraded>> {
    socket: WebSocketStream<S>,
    /// The message that tells the server that standard input has ended. It is `None` if standard
    /// input is not connected, or has already ended.
    end_of_input: Option<Message>,
}

impl ContainerProcess {
    /// Starts `command` in a container. If `command` is empty, attaches to the container's main
    /// process instead.
    pub(crate) async fn open(
        session: &Session,
        namespace: &str,
        pod: &str,
        command: &[&str],
        params: &AttachParams,
    ) -> anyhow::Result<Self> {
        let pods = kube::core::Request::new(format!(
            "/api/v1/namespaces/{}/pods",
            percent_encode(namespace)
        ));
        let request = match command {
            [] => pods.attach(pod, params)?,
            words => pods.exec(pod, words.iter().copied(), params)?,
        };
        let connection = session.with_request_timeout(session.client()?.connect(request)).await??;
        let end = if connection.supports_stream_close() {
            channel_message(CLOSE, &[STDIN])
        } else {
            Message::Close(None)
        };
        Ok(Self { socket: connection.into_stream(), end_of_input: params.stdin.then_some(end) })
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> ContainerProcess<S> {
    /// Forwards the standard streams until the process exits. Returns the `Status` object in which
    /// the server reports the result.
    ///
    /// If there is a `backlog`, its output is printed before the first bytes of each output stream.
    pub(crate) async fn run(
        self,
        mut backlog: Option<&mut OutputBacklog<'_>>,
        mut stdin: impl AsyncRead + Unpin,
        sizes: impl Stream<Item = TerminalSize>,
        mut stdout: impl AsyncWrite + Unpin,
        mut stderr: impl AsyncWrite + Unpin,
    ) -> anyhow::Result<Status> {
        let Self { socket, mut end_of_input } = self;
        let (mut sink, mut messages) = socket.split();
        let sending = async {
            let mut sizes = pin!(sizes.fuse());
            let mut buffer = vec![0; CHUNK_SIZE];
            loop {
                let message = tokio::select! {
                    biased;
                    Some(size) = sizes.next() => channel_message(RESIZE, &serde_json::to_vec(&size)?),
                    length = stdin.read(&mut buffer), if end_of_input.is_some() => {
                        let length = length.context("cannot read the input")?;
                        let end = end_of_input.take_if(|_| length == 0);
                        end.unwrap_or_else(|| channel_message(STDIN, &buffer[..length]))
                    }
                    () = tokio::time::sleep(PING_INTERVAL) => Message::Ping(Default::default()),
                };
                // A failed send is not an error, because the process may have exited without
                // reading all its input. The process's status decides the result.
                if sink.send(message).await.is_err() {
                    return anyhow::Ok(());
                }
            }
        };
        let receiving = async {
            while let Some(Ok(message)) = messages.next().await {
                let Message::Binary(bytes) = message else { continue };
                if let (Some(backlog), [channel @ (STDOUT | STDERR), _, ..]) =
                    (&mut backlog, &bytes[..])
                {
                    let stream = if *channel == STDERR {
                        OutputStream::Stderr
                    } else {
                        OutputStream::Stdout
                    };
                    // Ignore errors, because a user without permission to read logs may still
                    // attach.
                    let _ = backlog.print_missed_output(stream, Some(&bytes[1..])).await;
                }
                match bytes.split_first() {
                    Some((_, [])) => {}
                    Some((&STDOUT, data)) => write_and_flush(&mut stdout, data).await?,
                    Some((&STDERR, data)) => write_and_flush(&mut stderr, data).await?,
                    Some((&STATUS, data)) => return anyhow::Ok(serde_json::from_slice(data)?),
                    _ => {}
                }
            }
            Err(ConnectionBroken.into())
        };
        tokio::select! {
            status = receiving => status,
            Err(error) = sending => Err(error),
        }
    }
}

fn channel_message(channel: u8, data: &[u8]) -> Message {
    Message::binary([&[channel][..], data].concat())
}

/// Writes `data` and flushes it immediately. Otherwise a prompt, which has no line break, would
/// remain in the buffer.
pub(super) async fn write_and_flush(
    output: &mut (impl AsyncWrite + Unpin),
    data: &[u8],
) -> std::io::Result<()> {
    output.write_all(data).await?;
    output.flush().await
}

#[cfg(test)]
mod tests {
    use tokio_tungstenite::tungstenite::protocol::Role;

    use super::*;

    #[tokio::test]
    async fn a_filter_gets_all_input_and_only_a_status_is_an_end() {
        for has_status in [true, false] {
            let (near, far) = tokio::io::duplex(1024);
            let cat = async move {
                let mut socket = WebSocketStream::from_raw_socket(far, Role::Server, None).await;
                socket.send(channel_message(STATUS, b"")).await.unwrap();
                while let [STDIN, data @ ..] =
                    &socket.next().await.unwrap().unwrap().into_data()[..]
                {
                    socket.send(channel_message(STDOUT, data)).await.unwrap();
                }
                if has_status {
                    socket.send(channel_message(STATUS, b"{}")).await.unwrap();
                }
            };
            let socket = WebSocketStream::from_raw_socket(near, Role::Client, None).await;
            let process =
                ContainerProcess { socket, end_of_input: Some(channel_message(CLOSE, &[STDIN])) };
            let input = vec![7_u8; 4 * CHUNK_SIZE];
            let mut output = Vec::<u8>::new();
            let run = process.run(
                None,
                &input[..],
                futures::stream::empty(),
                &mut output,
                tokio::io::sink(),
            );
            let (status, ()) = tokio::join!(run, cat);
            assert_eq!(
                status.err().map(|error| error.is::<ConnectionBroken>()),
                (!has_status).then_some(true)
            );
            assert!(output == input);
        }
    }
}
