//! Serves exec and attach, over WebSocket or SPDY.
//!
//! A transport converts its frames to [`Incoming`] and [`Outgoing`] to frames. [`run`]
//! copies between these and the runtime's session, and finally sends a `Status` on the
//! error channel.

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
    Node,
    backend::{Backend, BackendError},
    byte_queue::{self, Weigh},
    exec_session::{failure, pump},
    upgrade::{self, Asked, InvalidQuery},
    websocket::Channels,
};
use crate::runtime::{AttachOptions, ExecOptions, Session, Terminal, TerminalSize};

/// Number of output messages that wait for the client; then the process blocks.
pub(super) const QUEUE: usize = 32;
/// Bytes of input that wait for the process; then the client blocks.
pub(super) const INCOMING_BYTES: u32 = 1 << 20;

const SPDY: [&str; 1] = ["v4.channel.k8s.io"];

/// A message from the client.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Incoming {
    /// Bytes for standard input.
    Stdin(Bytes),
    /// End of standard input.
    StdinClosed,
    /// New size of the client's terminal.
    Resize(TerminalSize),
}

impl Weigh for Incoming {
    fn bytes(&self) -> usize {
        match self {
            Self::Stdin(bytes) => bytes.len(),
            Self::StdinClosed | Self::Resize(_) => 0,
        }
    }
}

/// A message to the client.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Outgoing {
    /// Standard output or terminal output.
    Stdout(Bytes),
    /// Standard error.
    Stderr(Bytes),
    /// The result as a `Status`. It is the last message.
    Status(Value),
}

/// The streams that a client requests.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Wanted {
    pub(super) command: Vec<String>,
    pub(super) stdin: bool,
    pub(super) stdout: bool,
    pub(super) stderr: bool,
    pub(super) tty: bool,
}

impl Wanted {
    /// Parses the query. Accepts the kubelet's names (input, output, error) and the
    /// API's (stdin, stdout, stderr).
    fn read(query: &str) -> Result<Self, InvalidQuery> {
        let mut wanted = Self::default();
        for (key, value) in form_urlencoded::parse(query.as_bytes()) {
            let on = skiff_api::untyped::truthy(&value);
            match &*key {
                "command" => wanted.command.push(value.into_owned()),
                "stdin" | "input" => wanted.stdin |= on,
                "stdout" | "output" => wanted.stdout |= on,
                "stderr" | "error" => wanted.stderr |= on,
                "tty" => wanted.tty |= on,
                _ => {}
            }
        }
        // A terminal has a single output stream.
        wanted.stderr &= !wanted.tty;
        if wanted.stdin || wanted.stdout || wanted.stderr {
            Ok(wanted)
        } else {
            Err(InvalidQuery::NoStreams)
        }
    }
}

/// The request to run once the client's streams are open.
struct Job {
    kind: Kind,
    /// The container's id.
    container: String,
    wanted: Wanted,
}

#[derive(PartialEq)]
enum Kind {
    Exec,
    Attach,
}

/// Namespace, pod and container.
type Target = (String, String, String);

pub(super) async fn exec(
    State(node): State<Node>,
    Path(at): Path<Target>,
    request: Request,
) -> Response {
    serve(node, Kind::Exec, at, request).await
}

pub(super) async fn attach(
    State(node): State<Node>,
    Path(at): Path<Target>,
    request: Request,
) -> Response {
    serve(node, Kind::Attach, at, request).await
}

async fn serve(
    node: Node,
    kind: Kind,
    (namespace, pod, name): Target,
    request: Request,
) -> Response {
    let wanted = match Wanted::read(request.uri().query().unwrap_or_default()) {
        Ok(wanted) if kind == Kind::Exec && wanted.command.is_empty() => {
            return (StatusCode::BAD_REQUEST, "you must specify a command").into_response();
        }
        Ok(wanted) => wanted,
        Err(why) => return (StatusCode::BAD_REQUEST, why.to_string()).into_response(),
    };
    let container = match node.container(&namespace, &pod, &name, false).await {
        Ok(container) if container.is_running() => container.id,
        Ok(_) => {
            let message = format!("container {name:?} in pod {pod:?} is not running");
            return BackendError::BadState(message).into_response();
        }
        Err(error) => return error.into_response(),
    };
    answer(node, Job { kind, container, wanted }, request)
}

fn answer(node: Node, job: Job, request: Request) -> Response {
    let asked: Asked = match upgrade::asked(request, &Channels::NAMES, &SPDY) {
        Ok(asked) => asked,
        Err(refusal) => return *refusal,
    };
    let job = Arc::new(job);
    let spdy_job = Arc::clone(&job);
    let spdy_node = Arc::clone(&node);
    asked.answer(
        async move |socket, protocol| {
            let (incoming_tx, incoming_rx) = byte_queue::channel(INCOMING_BYTES);
            let (outgoing_tx, outgoing_rx) = mpsc::channel(QUEUE);
            if job.wanted.stdout {
                // Clients may wait for this sign that the channels are open. The queue has room.
                let _ = outgoing_tx.try_send(Outgoing::Stdout(Bytes::new()));
            }
            tokio::join!(
                Channels::of(protocol).run(socket, incoming_tx, outgoing_rx),
                run(&*node, &job, incoming_rx, outgoing_tx),
            );
        },
        async move |transport| {
            let (incoming_tx, incoming_rx) = byte_queue::channel(INCOMING_BYTES);
            let (outgoing_tx, outgoing_rx) = mpsc::channel(QUEUE);
            tokio::join!(
                super::exec_spdy::channels(transport, &spdy_job.wanted, incoming_tx, outgoing_rx),
                run(&*spdy_node, &spdy_job, incoming_rx, outgoing_tx),
            );
        },
    )
}

/// Runs a request until its process ends or the client disconnects.
async fn run(
    node: &dyn Backend,
    job: &Job,
    incoming: byte_queue::Receiver<Incoming>,
    outgoing: mpsc::Sender<Outgoing>,
) {
    let status = match start(node, job).await {
        Ok((session, terminal)) => {
            pump(node.runtime(), &job.wanted, session, &terminal, incoming, &outgoing).await
        }
        Err(error) => Some(failure(&error.to_string())),
    };
    if let Some(status) = status {
        // Fails only if the client has disconnected.
        let _ = outgoing.send(Outgoing::Status(status)).await;
    }
}

async fn start(node: &dyn Backend, job: &Job) -> Result<(Session, Terminal), BackendError> {
    let Job { kind, container, wanted } = job;
    match kind {
        Kind::Exec => {
            let options = ExecOptions {
                command: wanted.command.clone(),
                tty: wanted.tty,
                stdin: wanted.stdin,
                // The end of the output tells that the command has ended.
                stdout: true,
                stderr: wanted.stderr,
            };
            let session = node.runtime().exec(container, &options).await?;
            let terminal = Terminal::Exec(session.id.clone());
            Ok((session, terminal))
        }
        Kind::Attach => {
            let options =
                AttachOptions { stdin: wanted.stdin, stdout: wanted.stdout, stderr: wanted.stderr };
            let session = node.runtime().attach(container, &options).await?;
            Ok((session, Terminal::Container(container.clone())))
        }
    }
}

/// Parses `{"Width":80,"Height":24}`, with names in any case, as Go does.
pub(super) fn read_size(text: &[u8]) -> Option<TerminalSize> {
    let size: Value = serde_json::from_slice(&text.to_ascii_lowercase()).ok()?;
    let side = |key: &str| u16::try_from(size[key].as_u64()?).ok();
    Some(TerminalSize { width: side("width")?, height: side("height")? })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queries_select_streams() {
        let read = Wanted::read(
            "command=sh&command=-c&command=a%26b&stdin=true&stdout=1&tty=true&stderr=true",
        );
        let expected = Wanted {
            command: vec!["sh".into(), "-c".into(), "a&b".into()],
            stdin: true,
            stdout: true,
            stderr: false,
            tty: true,
        };
        assert_eq!(read, Ok(expected));
        assert_eq!(Wanted::read("input=1").map(|wanted| wanted.stdin), Ok(true));
        assert_eq!(Wanted::read("stdout=True&tty=False").map(|wanted| wanted.stdout), Ok(true));
        assert!(Wanted::read("command=ls").is_err());
        assert!(Wanted::read("command=ls&stdout=false").is_err());
    }

    #[test]
    fn terminal_sizes_are_parsed() {
        assert_eq!(
            read_size(br#"{"Width":80,"Height":24}"#),
            Some(TerminalSize { width: 80, height: 24 })
        );
        for bad in [
            "",
            "{}",
            r#"{"Width":80}"#,
            r#"{"Width":-1,"Height":1}"#,
            r#"{"Width":99999,"Height":1}"#,
        ] {
            assert_eq!(read_size(bad.as_bytes()), None, "{bad}");
        }
    }
}
