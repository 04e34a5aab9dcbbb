//! The types for a container's input and output streams: logs, exec and attach.

use std::pin::Pin;

use bytes::Bytes;
use futures::stream::BoxStream;
use jiff::Timestamp;
use tokio::io::AsyncWrite;

use super::Result;

/// A chunk of the output of a container or command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output {
    /// Bytes that the process has written to its standard output or to its terminal.
    Stdout(Bytes),
    /// Bytes from standard error.
    Stderr(Bytes),
}

/// The options of a request for a container's log.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct LogOptions {
    /// Whether to keep sending new lines until the container exits.
    pub follow: bool,
    /// If set, only this many lines from the end of the log are sent.
    pub tail: Option<i64>,
    /// If set, only the lines that were written after this time are sent.
    pub since: Option<Timestamp>,
    /// Whether each line starts with its timestamp, in RFC 3339 format.
    pub timestamps: bool,
    /// Whether to include standard output.
    pub stdout: bool,
    /// Whether to include standard error.
    pub stderr: bool,
}

/// The options for running a command in a container, as `kubectl exec` does.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ExecOptions {
    /// The command and its arguments. The command is run directly, without a shell.
    pub command: Vec<String>,
    /// Whether the command gets a terminal.
    pub tty: bool,
    /// Whether to connect the command's standard input.
    pub stdin: bool,
    /// Whether to connect the command's standard output.
    pub stdout: bool,
    /// Whether to connect the command's standard error. With a terminal, errors arrive on standard
    /// output instead.
    pub stderr: bool,
}

/// The options for attaching to a container's first process, as `kubectl attach` does.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct AttachOptions {
    /// Whether to connect the container's standard input.
    pub stdin: bool,
    /// Whether to connect the container's standard output.
    pub stdout: bool,
    /// Whether to connect the container's standard error.
    pub stderr: bool,
}

/// The input and output streams of an exec or attach session.
pub struct Session {
    /// The runtime's id for an exec session, or the container's id for an attach session.
    pub id: String,
    /// The process's output. The stream closes when the process exits.
    pub output: BoxStream<'static, Result<Output>>,
    /// The writer for the process's standard input. Shutting the writer down closes that input.
    pub input: Pin<Box<dyn AsyncWrite + Send>>,
}

/// Identifies a terminal by the exec session or container that it belongs to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Terminal {
    /// The terminal of the exec session with this id.
    Exec(String),
    /// The terminal of the first process in the container with this id.
    Container(String),
}

/// Size of a terminal in characters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TerminalSize {
    /// The number of columns.
    pub width: u16,
    /// The number of rows.
    pub height: u16,
}
