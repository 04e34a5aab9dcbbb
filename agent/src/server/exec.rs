//! Serves exec and attach requests, over WebSocket or SPDY.
//!
//! A transport converts the client's frames into [`Incoming`] messages, and converts [`Outgoing`]
//! messages into frames. `run_session` copies data between these messages and the runtime's
//! session. At the end, it sends a `Status` on the error channel.

use std::sync::Arc;

use axum::{
    extract::{Path, Request, State},
    http::StatusCode,
    response::{IntoResponse, Response},
};
use bytes::Bytes;
use serde_json::Value;
use tokio::sync::mpsc;

use super::{
    SharedBackend,
    backend::{Backend, BackendError, Run},
    byte_queue::{self, PayloadSize},
    exec_session::{copy_session_streams, internal_error_status},
    upgrade::{self, InvalidQuery, RequestedUpgrade},
    websocket::ExecSubprotocol,
};
use crate::pause::PauseGate;
use crate::runtime::{AttachOptions, ExecOptions, Session, Terminal, TerminalSize, labels};

/// The number of output messages that may wait for the client. When the queue is full, the process
/// has to wait.
pub(super) const OUTPUT_QUEUE_LEN: usize = 32;
/// The number of input bytes that may wait for the process. When the queue is full, the client has
/// to wait.
pub(super) const INPUT_QUEUE_BYTES: u32 = 1 << 20;

const SPDY_PROTOCOLS: [&str; 1] = ["v4.channel.k8s.io"];

/// A message from the client of an exec or attach session.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Incoming {
    /// Bytes for the process's standard input.
    Stdin(Bytes),
    /// The client has closed standard input.
    StdinClosed,
    /// The client's terminal has changed to this size.
    Resize(TerminalSize),
}

impl PayloadSize for Incoming {
    fn payload_bytes(&self) -> usize {
        match self {
            Self::Stdin(bytes) => bytes.len(),
            Self::StdinClosed | Self::Resize(_) => 0,
        }
    }
}

/// A message to the client of an exec or attach session.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Outgoing {
    /// Bytes from the process's standard output or terminal.
    Stdout(Bytes),
    /// Bytes from the process's standard error.
    Stderr(Bytes),
    /// The result of the session, as a Kubernetes `Status` object. It is always the last message.
    Status(Value),
}

/// The command, streams and terminal that a client requests for an exec or attach session.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct SessionOptions {
    pub(super) command: Vec<String>,
    pub(super) stdin: bool,
    pub(super) stdout: bool,
    pub(super) stderr: bool,
    pub(super) tty: bool,
}

impl SessionOptions {
    /// Parses the query string of the request. Accepts both the kubelet's parameter names (`input`,
    /// `output`, `error`) and the API's names (`stdin`, `stdout`, `stderr`).
    fn from_query(query: &str) -> Result<Self, InvalidQuery> {
        let mut wanted = Self::default();
        for (key, value) in form_urlencoded::parse(query.as_bytes()) {
            let is_enabled = skiff_api::untyped::truthy(&value);
            match &*key {
                "command" => wanted.command.push(value.into_owned()),
                "stdin" | "input" => wanted.stdin |= is_enabled,
                "stdout" | "output" => wanted.stdout |= is_enabled,
                "stderr" | "error" => wanted.stderr |= is_enabled,
                "tty" => wanted.tty |= is_enabled,
                _ => {}
            }
        }
        // A terminal has only one output stream, so there is no separate stderr.
        wanted.stderr &= !wanted.tty;
        if wanted.stdin || wanted.stdout || wanted.stderr {
            Ok(wanted)
        } else {
            Err(InvalidQuery::NoStreams)
        }
    }
}

/// An exec or attach request that will run once the client's connection has been upgraded.
struct SessionRequest {
    kind: SessionKind,
    /// The container's id.
    container: String,
    pause_gate: PauseGate,
    wanted: SessionOptions,
}

#[derive(PartialEq)]
enum SessionKind {
    Exec,
    Attach,
}

/// The parts of the URL path that identify a container: the namespace, the pod's name and the
/// container's name.
type ContainerPath = (String, String, String);

pub(super) async fn serve_exec(
    State(node): State<SharedBackend>,
    Path(path): Path<ContainerPath>,
    request: Request,
) -> Response {
    serve_exec_or_attach(node, SessionKind::Exec, path, request).await
}

pub(super) async fn serve_attach(
    State(node): State<SharedBackend>,
    Path(path): Path<ContainerPath>,
    request: Request,
) -> Response {
    serve_exec_or_attach(node, SessionKind::Attach, path, request).await
}

async fn serve_exec_or_attach(
    node: SharedBackend,
    kind: SessionKind,
    (namespace, pod, name): ContainerPath,
    request: Request,
) -> Response {
    let wanted = match SessionOptions::from_query(request.uri().query().unwrap_or_default()) {
        Ok(wanted) if kind == SessionKind::Exec && wanted.command.is_empty() => {
            return (StatusCode::BAD_REQUEST, "you must specify a command").into_response();
        }
        Ok(wanted) => wanted,
        Err(error) => return (StatusCode::BAD_REQUEST, error.to_string()).into_response(),
    };
    let container = match node.container(&namespace, &pod, &name, Run::Latest).await {
        Ok(container) if container.is_running() => container,
        Ok(_) => {
            let message = format!("container {name:?} in pod {pod:?} is not running");
            return BackendError::BadState(message).into_response();
        }
        Err(error) => return error.into_response(),
    };
    let pause_gate = node.pause_gate(container.label(labels::POD_UID));
    let job = SessionRequest { kind, container: container.id, pause_gate, wanted };
    upgrade_and_run_session(node, job, request)
}

fn upgrade_and_run_session(node: SharedBackend, job: SessionRequest, request: Request) -> Response {
    let requested_upgrade: RequestedUpgrade =
        match upgrade::negotiate_upgrade(request, &ExecSubprotocol::NAMES, &SPDY_PROTOCOLS) {
            Ok(requested_upgrade) => requested_upgrade,
            Err(refusal) => return *refusal,
        };
    let job = Arc::new(job);
    let spdy_job = Arc::clone(&job);
    let spdy_node = Arc::clone(&node);
    requested_upgrade.accept_with_handlers(
        async move |socket, protocol| {
            let (incoming_tx, incoming_rx) = byte_queue::channel(INPUT_QUEUE_BYTES);
            let (outgoing_tx, outgoing_rx) = mpsc::channel(OUTPUT_QUEUE_LEN);
            if job.wanted.stdout {
                // Send an empty message first, because some clients wait for it as a sign that the
                // channels are open. This cannot fail, because the queue is still empty.
                let _ = outgoing_tx.try_send(Outgoing::Stdout(Bytes::new()));
            }
            tokio::join!(
                ExecSubprotocol::from_name(protocol).run_transport(
                    socket,
                    incoming_tx,
                    outgoing_rx
                ),
                run_session(&*node, &job, incoming_rx, outgoing_tx),
            );
        },
        async move |transport| {
            let (incoming_tx, incoming_rx) = byte_queue::channel(INPUT_QUEUE_BYTES);
            let (outgoing_tx, outgoing_rx) = mpsc::channel(OUTPUT_QUEUE_LEN);
            tokio::join!(
                super::exec_spdy::run_spdy_transport(
                    transport,
                    &spdy_job.wanted,
                    incoming_tx,
                    outgoing_rx
                ),
                run_session(&*spdy_node, &spdy_job, incoming_rx, outgoing_tx),
            );
        },
    )
}

/// Runs an exec or attach session until its process exits or the client disconnects.
async fn run_session(
    node: &dyn Backend,
    job: &SessionRequest,
    incoming: byte_queue::Receiver<Incoming>,
    outgoing: mpsc::Sender<Outgoing>,
) {
    // Docker opens no session in a paused container.
    let blocker = job.pause_gate.block_pauses().await;
    let status = match start_runtime_session(node, job).await {
        Ok((session, terminal)) => {
            let runtime = node.runtime();
            let copying =
                copy_session_streams(runtime, &job.wanted, session, &terminal, incoming, &outgoing);
            if let Terminal::Exec(session_id) = &terminal {
                blocker.release_when_started(runtime, session_id, Box::pin(copying)).await
            } else {
                drop(blocker);
                copying.await
            }
        }
        Err(error) => Some(internal_error_status(&error.to_string())),
    };
    if let Some(status) = status {
        // Sending fails only if the client has disconnected, so the error can be ignored.
        let _ = outgoing.send(Outgoing::Status(status)).await;
    }
}

async fn start_runtime_session(
    node: &dyn Backend,
    job: &SessionRequest,
) -> Result<(Session, Terminal), BackendError> {
    let SessionRequest { kind, container, wanted, .. } = job;
    match kind {
        SessionKind::Exec => {
            let options = ExecOptions {
                command: wanted.command.clone(),
                tty: wanted.tty,
                stdin: wanted.stdin,
                // Always request stdout, because the end of the output shows that the command has
                // exited.
                stdout: true,
                stderr: wanted.stderr,
            };
            let session = node.runtime().exec(container, &options).await?;
            let terminal = Terminal::Exec(session.id.clone());
            Ok((session, terminal))
        }
        SessionKind::Attach => {
            let options =
                AttachOptions { stdin: wanted.stdin, stdout: wanted.stdout, stderr: wanted.stderr };
            let session = node.runtime().attach(container, &options).await?;
            Ok((session, Terminal::Container(container.clone())))
        }
    }
}

/// Parses a resize message such as `{"Width":80,"Height":24}`. Upper and lower case in the field
/// names are treated as equal, as in Go.
pub(super) fn parse_terminal_size(text: &[u8]) -> Option<TerminalSize> {
    let size: Value = serde_json::from_slice(&text.to_ascii_lowercase()).ok()?;
    let side = |key: &str| u16::try_from(size[key].as_u64()?).ok();
    Some(TerminalSize { width: side("width")?, height: side("height")? })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queries_select_streams() {
        let read = SessionOptions::from_query(
            "command=sh&command=-c&command=a%26b&stdin=true&stdout=1&tty=true&stderr=true",
        );
        let expected = SessionOptions {
            command: vec!["sh".into(), "-c".into(), "a&b".into()],
            stdin: true,
            stdout: true,
            stderr: false,
            tty: true,
        };
        assert_eq!(read, Ok(expected));
        assert_eq!(SessionOptions::from_query("input=1").map(|wanted| wanted.stdin), Ok(true));
        assert_eq!(
            SessionOptions::from_query("stdout=True&tty=False").map(|wanted| wanted.stdout),
            Ok(true)
        );
        assert!(SessionOptions::from_query("command=ls").is_err());
        assert!(SessionOptions::from_query("command=ls&stdout=false").is_err());
    }

    #[test]
    fn terminal_sizes_are_parsed() {
        assert_eq!(
            parse_terminal_size(br#"{"Width":80,"Height":24}"#),
            Some(TerminalSize { width: 80, height: 24 })
        );
        for bad in [
            "",
            "{}",
            r#"{"Width":80}"#,
            r#"{"Width":-1,"Height":1}"#,
            r#"{"Width":99999,"Height":1}"#,
        ] {
            assert_eq!(parse_terminal_size(bad.as_bytes()), None, "{bad}");
        }
    }
}
