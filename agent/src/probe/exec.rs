//! Runs a command in a container and collects its result. Probes and lifecycle hooks use this.
//!
//! Starting the command and waiting for it are separate functions, so that a caller can give each
//! step its own time-out.

use futures::StreamExt;

use crate::runtime::{ExecOptions, Output, Runtime, RuntimeError, Session};

/// The maximum number of bytes of a command's output that are kept for messages.
const MAX_OUTPUT_BYTES: usize = 10 * 1024;

/// Starts a command in the container `id`. Returns the exec session, which delivers the output.
pub(crate) async fn begin(
    runtime: &dyn Runtime,
    id: &str,
    command: &[String],
) -> Result<Session, RuntimeError> {
    let options = ExecOptions {
        command: command.to_vec(),
        stdout: true,
        stderr: true,
        ..ExecOptions::default()
    };
    runtime.exec(id, &options).await
}

/// Waits until a command that runs in a container has exited. Returns the command's exit code, and
/// the first 10 KiB of its output.
pub(crate) async fn ended(
    runtime: &dyn Runtime,
    mut session: Session,
) -> Result<(i64, String), RuntimeError> {
    // Read the output to its end, but keep only the beginning.
    let mut output = Vec::new();
    while let Some(chunk) = session.output.next().await {
        let (Output::Stdout(bytes) | Output::Stderr(bytes)) = chunk?;
        let free_bytes = MAX_OUTPUT_BYTES.saturating_sub(output.len());
        output.extend_from_slice(&bytes[..bytes.len().min(free_bytes)]);
    }

    // The end of the output means that the process has exited. If the runtime has not noticed the
    // exit yet, it reports no exit code, and -1 is used instead.
    let exit_code = runtime.exec_exit_code(&session.id).await?.unwrap_or(-1);
    Ok((exit_code, String::from_utf8_lossy(&output).into_owned()))
}
