//! Serves the dashboard's Shell tab over a WebSocket.
//!
//! The terminal emulator runs here, so the page only draws rows and sends keys. The page gets JSON
//! messages of the type [`Update`]. The first byte of each message from the page is [`INPUT`],
//! [`RESIZE`] or [`DRAWN`].
//!
//! The page gets the next frame only after it has drawn the previous frame. The emulator keeps
//! reading meanwhile. So a flood of output never queues up in the browser, and a hidden browser tab
//! does not stop the shell.

mod shell;

mod emulator;
mod limits;
mod row;
mod style;

use anyhow::{Context, bail};
use bytes::Bytes;
use futures::channel::mpsc::{Receiver, Sender, channel};
use futures::{FutureExt, SinkExt, StreamExt};
use http::Response;
use http::request::Parts;
use kube::client::Body;
use serde::Serialize;
use skiff_http::websocket::{Message, Upgrade};
use tokio::io::{AsyncReadExt, DuplexStream};
use tokio::sync::{mpsc, watch};

use crate::skiffctl::shared::connect::Session;
use emulator::{Emulator, Frame, Size};
use shell::Target;

/// The subprotocol that the page offers for each WebSocket.
const PROTOCOL: &str = "v4.channel.k8s.io";
/// The rest of the message is input for the shell.
const INPUT: u8 = 0;
/// The rest of the message is a [`Size`] as JSON.
const RESIZE: u8 = 1;
/// The page has drawn the latest frame.
const DRAWN: u8 = 2;

/// The page splits a long paste into messages of half this size.
const MAX_MESSAGE_BYTES: usize = 128 << 10;
/// The number of input messages that may wait for the shell. If the queue is full, the session
/// ends, because not even Ctrl-C could reach the shell.
const INPUT_QUEUE_LEN: usize = 1024;
/// The size of the buffer between the shell and the emulator. When it is full, the shell waits.
const OUTPUT_BUFFER_BYTES: usize = 32 << 10;
/// The emulator processes at most this many bytes before other tasks may run.
const OUTPUT_PIECE_BYTES: usize = 4 << 10;

/// Accepts the page's WebSocket, and starts a shell in the container that the query names.
pub(super) async fn serve(session: Session, mut parts: Parts) -> anyhow::Result<Response<Body>> {
    let (target, size) = parse_query(parts.uri.query().unwrap_or_default())?;
    let upgrade = Upgrade::requested(&mut parts).context("a shell needs a WebSocket")?;

    // A `Session` cannot move to another thread, so channels connect it to the WebSocket's task.
    // The sender waits while its channel is full.
    let (updates_tx, updates_rx) = channel(1);
    let (messages_tx, messages_rx) = channel(1);
    let page = Page { updates_tx, messages_rx };
    tokio::task::spawn_local(run_terminal(session, target, size, page).boxed_local());

    let response: Response<()> = upgrade.accept(PROTOCOL, MAX_MESSAGE_BYTES, move |socket| {
        let messages = messages_tx.sink_map_err(|_| "the shell has ended");
        socket.run(updates_rx.boxed(), Box::pin(messages)).boxed()
    });
    Ok(response.map(|()| Body::empty()))
}

/// A message to the page.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
enum Update {
    Frame(Frame),
    /// A sentence that says why the shell has ended or could not start. It is the last message.
    Ending(String),
}

/// The connection to the Shell tab.
struct Page {
    updates_tx: Sender<Message>,
    messages_rx: Receiver<Bytes>,
}

impl Page {
    async fn send(&mut self, update: Update) -> anyhow::Result<()> {
        let message = Message::text(serde_json::to_string(&update)?);
        Ok(self.updates_tx.send(message).await?)
    }

    /// Sends the last screen and the reason why the shell has ended, and closes the connection.
    async fn finish(mut self, frame: Frame, ending: String) -> anyhow::Result<()> {
        self.send(Update::Frame(frame)).await?;
        self.send(Update::Ending(ending)).await?;
        drop(self.updates_tx);
        // Accept the page's last messages, because a rejected message would close the WebSocket
        // before the updates are sent.
        while self.messages_rx.next().await.is_some() {}
        Ok(())
    }
}

fn parse_query(query: &str) -> anyhow::Result<(Target, Size)> {
    let parameter = |name: &str| {
        let found = form_urlencoded::parse(query.as_bytes()).find(|(key, _)| key == name);
        let (_, value) = found.with_context(|| format!("a shell needs the parameter {name}"))?;
        anyhow::Ok(value.into_owned())
    };
    let target = Target {
        namespace: parameter("namespace")?,
        pod: parameter("pod")?,
        container: parameter("container")?,
    };
    let size = parse_size(parameter("size")?.as_bytes())?;
    Ok((target, size))
}

fn parse_size(json: &[u8]) -> anyhow::Result<Size> {
    let size: Size = serde_json::from_slice(json).context("the terminal's size is not valid")?;
    Ok(size.within_limits())
}

/// Runs a shell until the shell exits or the page disconnects.
async fn run_terminal(session: Session, target: Target, size: Size, mut page: Page) {
    let mut emulator = Emulator::new(size);
    let (input_tx, input_rx) = mpsc::channel(INPUT_QUEUE_LEN);
    let (size_tx, size_rx) = watch::channel(size);
    let (output_tx, output_rx) = tokio::io::duplex(OUTPUT_BUFFER_BYTES);

    let running = shell::run(&session, &target, input_rx, size_rx, output_tx).map(anyhow::Ok);
    let relaying = relay(&mut page, &mut emulator, &input_tx, &size_tx, output_rx);
    let result = tokio::try_join!(running, relaying);
    let ending = match result {
        Ok((outcome, ())) => shell::explain_ending(&target, &outcome, &emulator.screen_text()),
        Err(error) => format!("The shell was closed, because {error}."),
    };
    // This fails only if the page has disconnected.
    let _ = page.finish(emulator.next_frame(), ending).await;
}

/// Passes the shell's output through the emulator to the page, and the page's input and sizes to
/// the shell. Returns when the output ends.
async fn relay(
    page: &mut Page,
    emulator: &mut Emulator,
    input_tx: &mpsc::Sender<Bytes>,
    size_tx: &watch::Sender<Size>,
    mut output_rx: DuplexStream,
) -> anyhow::Result<()> {
    let mut buffer = vec![0; OUTPUT_PIECE_BYTES];
    let mut has_changed = false;
    let mut is_page_drawing = false;
    loop {
        // Both arms are cancel-safe. The page comes first, so that Ctrl-C overtakes the output.
        tokio::select! {
            biased;
            message = page.messages_rx.next() => {
                let message = message.context("the page has disconnected")?;
                match message.split_first() {
                    Some((&INPUT, _)) => queue_input(input_tx, message.slice(1..))?,
                    Some((&RESIZE, json)) => {
                        let size = parse_size(json)?;
                        emulator.resize(size);
                        size_tx.send_replace(size);
                        has_changed = true;
                    }
                    Some((&DRAWN, _)) => is_page_drawing = false,
                    _ => bail!("the page sent an unknown message"),
                }
            }
            length = output_rx.read(&mut buffer) => {
                let length = length?;
                if length == 0 {
                    return Ok(());
                }
                let replies = emulator.feed(&buffer[..length]);
                // A program that sends queries and reads no replies must not fill the queue.
                if !replies.is_empty() && input_tx.capacity() > INPUT_QUEUE_LEN / 2 {
                    queue_input(input_tx, replies.into())?;
                }
                has_changed = true;
            }
        }
        if has_changed && !is_page_drawing {
            page.send(Update::Frame(emulator.next_frame())).await?;
            has_changed = false;
            is_page_drawing = true;
        }
        // The dashboard's other requests run on this thread too.
        tokio::task::yield_now().await;
    }
}

fn queue_input(input_tx: &mpsc::Sender<Bytes>, input: Bytes) -> anyhow::Result<()> {
    match input_tx.try_send(input) {
        Err(mpsc::error::TrySendError::Full(_)) => bail!("it no longer reads its input"),
        // If the queue is closed, the shell has exited, and its output will end soon.
        Ok(()) | Err(mpsc::error::TrySendError::Closed(_)) => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt;

    use super::*;

    #[test]
    fn the_query_names_a_container_and_a_size() {
        let query = r#"namespace=n&pod=p&container=c&size={"columns":0,"rows":24}"#;
        let (target, size) = parse_query(query).unwrap();
        assert_eq!([target.namespace, target.pod, target.container], ["n", "p", "c"]);
        assert_eq!(size, Size { columns: 2, rows: 24 });

        let error = parse_query("namespace=n").err().unwrap();
        assert_eq!(error.to_string(), "a shell needs the parameter pod");
    }

    #[tokio::test]
    async fn a_flood_of_queries_delays_no_key_and_queues_no_frames() {
        let size = Size { columns: 20, rows: 5 };
        let (updates_tx, updates_rx) = channel(100);
        let (mut messages_tx, messages_rx) = channel(1);
        let (input_tx, mut input_rx) = mpsc::channel(INPUT_QUEUE_LEN);
        let (size_tx, _size_rx) = watch::channel(size);
        // Each read from this small buffer contains one query.
        let (mut output_tx, output_rx) = tokio::io::duplex(4);
        let mut page = Page { updates_tx, messages_rx };
        let mut emulator = Emulator::new(size);

        let flooding = async {
            output_tx.write_all(&b"\x1b[6n".repeat(2 * INPUT_QUEUE_LEN)).await.unwrap();
            messages_tx.send(Bytes::from_static(&[INPUT, 3])).await.unwrap();
            while input_rx.recv().await.unwrap() != b"\x03".as_slice() {}
            drop(output_tx);
        };
        let relaying = relay(&mut page, &mut emulator, &input_tx, &size_tx, output_rx);
        let (result, ()) = tokio::join!(relaying, flooding);

        result.unwrap();
        drop(page);
        assert_eq!(updates_rx.count().await, 1);
    }
}
