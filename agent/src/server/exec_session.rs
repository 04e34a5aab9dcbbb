//! Copies the streams of an exec or attach between its client and the runtime.
//!
//! A client that disconnects loses no input that has arrived, and a slow one no output.

use std::{collections::VecDeque, future::pending, pin::pin, time::Duration};

use futures::{Stream, StreamExt, future::maybe_done};
use serde_json::{Value, json};
use tokio::{
    io::{AsyncWrite, AsyncWriteExt},
    sync::mpsc,
};

use super::{
    byte_queue,
    exec::{Incoming, Outgoing, Wanted},
};
use crate::runtime::{Output, Result, Runtime, Session, Terminal};

/// Bytes of an ended command's output that wait for the client; more than Docker buffers.
const REST_BYTES: usize = 8 << 20;
/// Number of polls for the exit code, which the runtime has only some time after the
/// output ends.
const EXIT_POLLS: u32 = 50;
const EXIT_POLL: Duration = Duration::from_millis(20);

/// Copies data in both directions. Returns the final status; `None` if the session ends
/// because its client has disconnected.
pub(super) async fn pump(
    runtime: &dyn Runtime,
    wanted: &Wanted,
    Session { id, output, input }: Session,
    terminal: &Terminal,
    incoming: byte_queue::Receiver<Incoming>,
    outgoing: &mpsc::Sender<Outgoing>,
) -> Option<Value> {
    let is_exec = matches!(terminal, Terminal::Exec(_));
    let finished = async {
        let ended = async { if is_exec { runtime.exec_ended(&id).await } else { pending().await } };
        match drain(output, ended, wanted.stdout, outgoing).await {
            Err(error) => failure(&error.to_string()),
            Ok(()) if is_exec => exit_status(runtime, &id).await,
            Ok(()) => success(),
        }
    };
    // Before v5 a WebSocket client can end an upload only by disconnecting.
    let is_upload = wanted.stdin && !wanted.tty;
    let abandoned = async {
        tokio::select! {
            biased;
            () = feed(runtime, terminal, incoming, input) => outgoing.closed().await,
            () = outgoing.closed(), if !is_upload => {}
        }
        if is_upload && is_exec {
            pending::<()>().await;
        }
    };
    tokio::select! {
        status = finished => return Some(status),
        () = abandoned => {}
    }
    // Otherwise an abandoned command would run forever.
    if is_exec && let Err(error) = runtime.end_exec(&id).await {
        tracing::debug!(%error, "cannot end a command after its client disconnected");
    }
    None
}

/// Passes the client's messages on until it disconnects, then closes the input.
async fn feed(
    runtime: &dyn Runtime,
    terminal: &Terminal,
    mut incoming: byte_queue::Receiver<Incoming>,
    mut input: impl AsyncWrite + Unpin,
) {
    while let Some(piece) = incoming.recv().await {
        let passed = match piece {
            Incoming::Stdin(bytes) => input.write_all(&bytes).await.and(input.flush().await),
            Incoming::StdinClosed => input.shutdown().await,
            Incoming::Resize(size) => {
                runtime.resize(terminal, size).await.map_err(std::io::Error::other)
            }
        };
        if let Err(error) = passed {
            tracing::debug!(%error, "the process has ended or closed its input");
        }
    }
    // Fails if it is closed already.
    let _ = input.shutdown().await;
}

/// Sends the output at the client's pace, but reads ahead once the process has `ended`:
/// two seconds later Docker discards what is still in its pipes.
async fn drain(
    output: impl Stream<Item = Result<Output>> + Unpin,
    ended: impl Future<Output = ()>,
    wants_stdout: bool,
    outgoing: &mpsc::Sender<Outgoing>,
) -> Result<()> {
    let size = |piece: &Result<Output>| match piece {
        Ok(Output::Stdout(bytes) | Output::Stderr(bytes)) => bytes.len(),
        Err(_) => REST_BYTES,
    };
    let mut ended = pin!(maybe_done(ended));
    let (mut output, mut rest, mut rest_bytes) = (output.fuse(), VecDeque::new(), 0);
    loop {
        let next = match rest.pop_front() {
            Some(piece) => {
                rest_bytes -= size(&piece);
                Some(piece)
            }
            None => output.next().await,
        };
        let piece = match next.transpose()? {
            None => return Ok(()),
            Some(Output::Stdout(_)) if !wants_stdout => continue,
            Some(Output::Stdout(bytes)) => Outgoing::Stdout(bytes),
            Some(Output::Stderr(bytes)) => Outgoing::Stderr(bytes),
        };
        let read_ahead = async {
            ended.as_mut().await;
            while rest_bytes < REST_BYTES
                && let Some(piece) = output.next().await
            {
                rest_bytes += size(&piece);
                rest.push_back(piece);
            }
            pending::<()>().await;
        };
        tokio::select! {
            biased;
            // Without a client the output is discarded.
            _ = outgoing.send(piece) => {}
            () = read_ahead => {}
        }
    }
}

async fn exit_status(runtime: &dyn Runtime, session: &str) -> Value {
    for _ in 0..EXIT_POLLS {
        match runtime.exec_exit_code(session).await {
            Ok(Some(0)) => return success(),
            Ok(Some(code)) => return exited(code),
            Ok(None) => tokio::time::sleep(EXIT_POLL).await,
            Err(error) => return failure(&error.to_string()),
        }
    }
    failure("the command closed its output and runs on")
}

fn success() -> Value {
    json!({ "metadata": {}, "status": "Success" })
}

fn exited(code: i64) -> Value {
    json!({
        "metadata": {},
        "status": "Failure",
        "reason": "NonZeroExitCode",
        "message": format!("command terminated with non-zero exit code: exit status {code}"),
        "details": { "causes": [{ "reason": "ExitCode", "message": code.to_string() }] },
    })
}

pub(super) fn failure(why: &str) -> Value {
    json!({
        "metadata": {},
        "status": "Failure",
        "reason": "InternalError",
        "message": why,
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
        let (runtime, terminal) = (FakeRuntime::new(), Terminal::Exec("e".into()));
        let wanted = Wanted { stdin: true, ..Wanted::default() };
        let session =
            Session { id: "e".into(), output: stream::pending().boxed(), input: Box::pin(input) };
        let pumping = pump(&runtime, &wanted, session, &terminal, incoming_rx, &outgoing_tx);
        let mut read = String::new();
        tokio::select! {
            _ = pumping => panic!("the command was killed"),
            count = process.read_to_string(&mut read) => assert_eq!(count.unwrap(), 4),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_client_gets_the_output_that_docker_would_discard() {
        let after = |seconds| sleep(Duration::from_secs(seconds));
        let pieces = stream::iter(["a", "b", "c", "d"]).map(|text| Ok(Output::Stdout(text.into())));
        let output = Box::pin(pieces.take_until(after(3)));
        let (outgoing_tx, mut outgoing_rx) = mpsc::channel(1);
        let sending = async move { drain(output, after(1), true, &outgoing_tx).await.unwrap() };
        tokio::join!(sending, async {
            after(60).await;
            for text in ["a", "b", "c", "d"] {
                assert_eq!(outgoing_rx.recv().await, Some(Outgoing::Stdout(text.into())));
            }
        });
    }
}
