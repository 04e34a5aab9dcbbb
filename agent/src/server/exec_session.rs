//! Copies the streams of an exec or attach session between the client and the container runtime.
//!
//! If the client disconnects, the input that has already arrived still reaches the process. If the
//! client is slow, it still gets all of the output.

use std::{future::pending, pin::pin, time::Duration};

use futures::{Stream, StreamExt};
use serde_json::{Value, json};
use tokio::{
    io::{AsyncWrite, AsyncWriteExt},
    sync::{Notify, Semaphore, mpsc},
    time::timeout,
};

use super::{
    byte_queue,
    exec::{Incoming, Outgoing, SessionOptions},
};
use crate::runtime::{Output, Result, Runtime, RuntimeError, Session, Terminal, TerminalSize};

/// The number of output bytes that are buffered for the client while the process is running.
const OUTPUT_BUFFER_BYTES: u32 = 256 << 10;
/// The output buffer grows by this many bytes when the process has exited, so that the remaining
/// output fits. This is more than Docker buffers.
const EXTRA_BUFFER_BYTES: usize = 4 << 20;
/// The agent waits this long for Docker to report that a session's process has exited. After this
/// time, the agent assumes that the process may have exited, and enlarges the output buffer. This
/// is needed because Docker may be waiting for the process's output to be read. Meanwhile, Docker
/// answers no requests about that process.
const EXIT_CHECK_TIMEOUT: Duration = Duration::from_millis(500);
/// How many times the runtime is polled for a command's exit code. The runtime knows the exit code
/// only some time after the output has closed.
const MAX_EXIT_CODE_POLLS: u32 = 50;
const EXIT_CODE_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The pauses between the attempts to resize a terminal, in milliseconds.
const RESIZE_PAUSES_MILLIS: [u64; 7] = [20, 50, 100, 200, 500, 1000, 2000];

/// Copies data between the client and the process, in both directions. Returns the session's final
/// `Status`, or `None` if the session stopped because the client disconnected.
pub(super) async fn copy_session_streams(
    runtime: &dyn Runtime,
    wanted: &SessionOptions,
    Session { id, output, input }: Session,
    terminal: &Terminal,
    incoming: byte_queue::Receiver<Incoming>,
    outgoing: &mpsc::Sender<Outgoing>,
) -> Option<Value> {
    let is_exec = matches!(terminal, Terminal::Exec(_));
    let finished = async {
        match forward_process_output(
            output,
            runtime.process_ended(terminal),
            wanted.stdout,
            outgoing,
        )
        .await
        {
            Err(error) => internal_error_status(&error.to_string()),
            Ok(()) if is_exec => poll_exit_status(runtime, &id).await,
            Ok(()) => success_status(),
        }
    };
    // A session with input but without a terminal is treated as an upload, which may outlive its
    // client. Before protocol v5, a WebSocket client can signal the end of its input only by
    // disconnecting.
    let is_upload = wanted.stdin && !wanted.tty;
    let abandoned = async {
        tokio::select! {
            biased;
            () = forward_client_input(runtime, terminal, incoming, input) => outgoing.closed().await,
            () = outgoing.closed(), if !is_upload => {}
        }
        if is_upload && is_exec {
            pending::<()>().await;
        }
    };
    // Keep the output open until the command is killed. If Docker cannot write to it, Docker reports
    // the command as ended although its process still runs.
    let mut finished = pin!(finished);
    tokio::select! {
        status = &mut finished => return Some(status),
        () = abandoned => {}
    }
    // The client has disconnected. Kill its command, because the command might otherwise run
    // forever.
    if is_exec && let Err(error) = runtime.end_exec(&id).await {
        tracing::debug!(%error, "cannot kill a command after its client disconnected");
    }
    None
}

/// Forwards the client's input and resize messages to the process. When the client disconnects,
/// closes the process's standard input.
async fn forward_client_input(
    runtime: &dyn Runtime,
    terminal: &Terminal,
    mut incoming: byte_queue::Receiver<Incoming>,
    mut input: impl AsyncWrite + Unpin,
) {
    while let Some(piece) = incoming.recv().await {
        let result = match piece {
            Incoming::Stdin(bytes) => input.write_all(&bytes).await.and(input.flush().await),
            Incoming::StdinClosed => input.shutdown().await,
            Incoming::Resize(size) => {
                resize_with_retries(runtime, terminal, size).await.map_err(std::io::Error::other)
            }
        };
        if let Err(error) = result {
            tracing::debug!(
                %error,
                "cannot forward input, because the process has exited or closed its input"
            );
        }
    }
    // This fails if the input is already closed, which is harmless.
    let _ = input.shutdown().await;
}

/// Resizes a terminal, and tries again after a failure.
///
/// Docker opens a session before it starts the process, and refuses a resize if the start takes
/// long. Clients send each size only once, so the process would otherwise have no size at all.
async fn resize_with_retries(
    runtime: &dyn Runtime,
    terminal: &Terminal,
    size: TerminalSize,
) -> Result<()> {
    for pause_millis in RESIZE_PAUSES_MILLIS {
        match runtime.resize(terminal, size).await {
            result @ (Ok(()) | Err(RuntimeError::NotFound(_))) => return result,
            Err(_) => tokio::time::sleep(Duration::from_millis(pause_millis)).await,
        }
    }
    runtime.resize(terminal, size).await
}

/// Sends the process's output to the client, as fast as the client reads it.
///
/// Docker discards unread output two seconds after the process exits. So this function enlarges its
/// buffer when the future `ended` reports the exit. It then reads the remaining output without
/// waiting for a slow client.
async fn forward_process_output(
    mut output: impl Stream<Item = Result<Output>> + Unpin,
    ended: impl Future<Output = ()>,
    wants_stdout: bool,
    outgoing: &mpsc::Sender<Outgoing>,
) -> Result<()> {
    let free_bytes = &Semaphore::new(OUTPUT_BUFFER_BYTES as usize);
    let buffer_full = &Notify::new();
    // This channel can be unbounded, because the semaphore `free_bytes` limits its content.
    let (pieces_tx, mut pieces_rx) = mpsc::unbounded_channel();
    let read = async move {
        while let Some(piece) = output.next().await {
            let (size, piece) = match piece? {
                Output::Stdout(_) if !wants_stdout => continue,
                Output::Stdout(bytes) => (bytes.len(), Outgoing::Stdout(bytes)),
                Output::Stderr(bytes) => (bytes.len(), Outgoing::Stderr(bytes)),
            };
            if free_bytes.available_permits() < size {
                buffer_full.notify_one();
            }
            let size = u32::try_from(size).unwrap_or(u32::MAX).min(OUTPUT_BUFFER_BYTES);
            let permit = free_bytes.acquire_many(size).await;
            // Sending cannot fail, because the receiver outlives this loop.
            let _ = pieces_tx.send((piece, permit));
        }
        Result::<()>::Ok(())
    };
    let write = async {
        while let Some((piece, _permit)) = pieces_rx.recv().await {
            // If the client has disconnected, the output is discarded.
            let _ = outgoing.send(piece).await;
        }
    };
    let grow_buffer = async {
        buffer_full.notified().await;
        let mut ended = pin!(ended);
        if timeout(EXIT_CHECK_TIMEOUT, &mut ended).await.is_err() {
            free_bytes.add_permits(EXTRA_BUFFER_BYTES);
            ended.await;
        }
        free_bytes.add_permits(EXTRA_BUFFER_BYTES);
        pending().await
    };
    tokio::select! {
        (result, ()) = futures::future::join(read, write) => result,
        never = grow_buffer => never,
    }
}

async fn poll_exit_status(runtime: &dyn Runtime, session: &str) -> Value {
    for _ in 0..MAX_EXIT_CODE_POLLS {
        match runtime.exec_exit_code(session).await {
            Ok(Some(0)) => return success_status(),
            Ok(Some(code)) => return non_zero_exit_status(code),
            Ok(None) => tokio::time::sleep(EXIT_CODE_POLL_INTERVAL).await,
            Err(error) => return internal_error_status(&error.to_string()),
        }
    }
    internal_error_status("the command closed its output but is still running")
}

fn success_status() -> Value {
    json!({ "metadata": {}, "status": "Success" })
}

fn non_zero_exit_status(code: i64) -> Value {
    json!({
        "metadata": {},
        "status": "Failure",
        "reason": "NonZeroExitCode",
        "message": format!("command terminated with non-zero exit code: exit status {code}"),
        "details": { "causes": [{ "reason": "ExitCode", "message": code.to_string() }] },
    })
}

pub(super) fn internal_error_status(message: &str) -> Value {
    json!({
        "metadata": {},
        "status": "Failure",
        "reason": "InternalError",
        "message": message,
        "code": 500,
    })
}

#[cfg(test)]
mod tests {
    use futures::stream;
    use tokio::{io::AsyncReadExt, time::sleep};

    use super::*;
    use crate::runtime::fake::FakeRuntime;

    #[tokio::test(start_paused = true)]
    async fn an_upload_outlives_its_client() {
        let (input, mut process) = tokio::io::duplex(1);
        let (incoming_tx, incoming_rx) = byte_queue::channel(1024);
        incoming_tx.send(Incoming::Stdin("file".into())).await.unwrap();
        drop(incoming_tx);
        let (outgoing_tx, _) = mpsc::channel(1);
        let runtime = FakeRuntime::new();
        let terminal = Terminal::Exec("e".into());
        let wanted = SessionOptions { stdin: true, ..SessionOptions::default() };
        let session =
            Session { id: "e".into(), output: stream::pending().boxed(), input: Box::pin(input) };
        let pumping =
            copy_session_streams(&runtime, &wanted, session, &terminal, incoming_rx, &outgoing_tx);
        let mut read = String::new();
        tokio::select! {
            _ = pumping => panic!("the command was killed"),
            count = process.read_to_string(&mut read) => assert_eq!(count.unwrap(), 4),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_refused_size_is_sent_again_before_the_input() {
        let (input, mut process) = tokio::io::duplex(16);
        let (incoming_tx, incoming_rx) = byte_queue::channel(1024);
        incoming_tx.send(Incoming::Resize(TerminalSize { width: 80, height: 24 })).await.unwrap();
        incoming_tx.send(Incoming::Stdin("stty".into())).await.unwrap();
        drop(incoming_tx);
        let runtime = FakeRuntime::new();
        // This call makes the session known to the fake runtime.
        runtime.end_exec("e").await.unwrap();
        runtime.set_down(true);

        let terminal = Terminal::Exec("e".into());
        let forwarding = forward_client_input(&runtime, &terminal, incoming_rx, input);
        tokio::join!(forwarding, async {
            let early = timeout(Duration::from_secs(1), process.read_u8()).await;
            assert!(early.is_err(), "the input overtook the size");
            let calls_while_down = runtime.calls().len();
            runtime.set_down(false);
            assert_eq!(process.read_u8().await.unwrap(), b's');
            assert_eq!(runtime.calls().len(), calls_while_down + 1);
        });
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_client_gets_the_output_that_docker_would_discard() {
        let after = |seconds| sleep(Duration::from_secs(seconds));
        // In this test, the simulated Docker discards the remaining output after five seconds.
        for (name, noticed, bytes) in
            [("ends late", 3, 2 * EXTRA_BUFFER_BYTES), ("locked", 6, EXTRA_BUFFER_BYTES)]
        {
            let piece = Output::Stdout(vec![0; 1 << 15].into());
            let output = stream::repeat(Ok(piece)).take(bytes >> 15).take_until(after(5));
            let (outgoing_tx, mut outgoing_rx) = mpsc::channel(1);
            let sending = async move {
                forward_process_output(Box::pin(output), after(noticed), true, &outgoing_tx)
                    .await
                    .unwrap();
            };
            tokio::join!(sending, async {
                after(60).await;
                let mut got = 0;
                while let Some(Outgoing::Stdout(piece)) = outgoing_rx.recv().await {
                    got += piece.len();
                }
                assert_eq!(got, bytes, "{name}");
            });
        }
    }
}
