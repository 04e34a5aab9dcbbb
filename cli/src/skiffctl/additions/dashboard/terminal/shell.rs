//! Runs a shell in a container, and explains why the shell has ended.

use std::io;

use bytes::Bytes;
use futures::stream;
use kube::api::TerminalSize;
use kube::core::Status;
use tokio::io::DuplexStream;
use tokio::sync::{mpsc, watch};
use tokio_util::io::StreamReader;

use super::emulator::Size;
use crate::skiffctl::shared::connect::Session;
use crate::skiffctl::shared::errors;
use crate::skiffctl::shared::process::{ConnectionBroken, ContainerProcess};
use crate::skiffctl::shared::streams::{self, Input};

/// Starts bash if the image has it, and otherwise sh.
///
/// The smallest terminfo packages of Debian and Alpine describe `xterm-256color`. Programs without
/// terminfo, such as BusyBox, assume an xterm. `COLORFGBG` tells vim that the background is dark.
const START_SCRIPT: &str = "export TERM=xterm-256color COLORTERM=truecolor COLORFGBG='15;0' \
    LANG=\"${LANG:-C.UTF-8}\"; command -v bash >/dev/null && exec bash; exec sh";

/// The words with which runc and crun report that a command does not exist.
const COMMAND_NOT_FOUND: &str = "not found in $PATH";

/// The container in which a shell runs.
pub(super) struct Target {
    pub(super) namespace: String,
    pub(super) pod: String,
    pub(super) container: String,
}

/// Runs a shell until it exits, and returns the `Status` in which the server reports the result.
pub(super) async fn run(
    session: &Session,
    target: &Target,
    mut input_rx: mpsc::Receiver<Bytes>,
    mut size_rx: watch::Receiver<Size>,
    output_tx: DuplexStream,
) -> anyhow::Result<Status> {
    let command = ["sh", "-c", START_SCRIPT];
    let params = streams::attach_params(&target.container, Input::Terminal);
    let process =
        ContainerProcess::open(session, &target.namespace, &target.pod, &command, &params).await?;

    let input = stream::poll_fn(move |context| {
        input_rx.poll_recv(context).map(|bytes| bytes.map(io::Result::Ok))
    });
    // The stream of sizes begins with the current size.
    size_rx.mark_changed();
    let sizes = stream::unfold(size_rx, |mut size_rx| async move {
        size_rx.changed().await.ok()?;
        let size = *size_rx.borrow_and_update();
        Some((TerminalSize { width: size.columns, height: size.rows }, size_rx))
    });
    process.run(None, StreamReader::new(input), sizes, output_tx, tokio::io::sink()).await
}

/// Returns a sentence for the user about the `outcome` of [`run`]. `screen` is the terminal's text.
pub(super) fn explain_ending(
    target: &Target,
    outcome: &anyhow::Result<Status>,
    screen: &str,
) -> String {
    let status = match outcome {
        Ok(status) if status.is_success() => return "The shell has ended.".into(),
        Ok(status) => status,
        Err(error) => return explain_error(target, error),
    };
    // Docker prints its error to the terminal, instead of the shell's first output.
    let is_docker_error = screen.starts_with("OCI runtime") && screen.contains(COMMAND_NOT_FOUND);
    if is_docker_error || status.message.contains(COMMAND_NOT_FOUND) {
        return format!(
            "The image of container {} has no sh. `skiffctl debug` can add a container that has a \
             shell.",
            target.container
        );
    }
    let mut causes = status.details.iter().flat_map(|details| &details.causes);
    match causes.find(|cause| cause.reason == "ExitCode").map(|cause| cause.message.as_str()) {
        Some("137") => "The shell was killed, or its container has stopped (exit code 137).".into(),
        Some(code) => format!("The shell has ended with exit code {code}."),
        None => format!("The shell has failed: {}", status.message),
    }
}

fn explain_error(target: &Target, error: &anyhow::Error) -> String {
    let Target { namespace, pod, container } = target;
    if error.is::<ConnectionBroken>() {
        return "The connection to the container was lost, so the shell has ended.".into();
    }
    let Some(status) = errors::api_status_of(error) else {
        return "Cannot open a shell, because the master does not answer.".into();
    };
    let reason = match status.code {
        401 => "the cluster no longer accepts your account".into(),
        403 if status.message.contains("pods/exec") => {
            format!("your account may not use pods/exec in namespace {namespace}")
        }
        404 if status.details.is_some() => format!("pod {pod} no longer exists"),
        400 | 404 => format!("container {container} is not running"),
        _ => return format!("Cannot open a shell: {}", status.message),
    };
    format!("Cannot open a shell, because {reason}.")
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn status(status: Value) -> Status {
        serde_json::from_value(status).unwrap()
    }

    fn exited(code: &str) -> anyhow::Result<Status> {
        let causes = json!([{"reason": "ExitCode", "message": code}]);
        Ok(status(json!({"status": "Failure", "details": {"causes": causes}})))
    }

    fn refused(refusal: Value) -> anyhow::Result<Status> {
        Err(kube::Error::Api(status(refusal).into()).into())
    }

    #[test]
    fn each_ending_has_a_plain_sentence() {
        let target = Target { namespace: "n".into(), pod: "p".into(), container: "c".into() };
        let no_sh = r#"OCI runtime exec failed: exec: "sh": executable file not found in $PATH"#;
        let forbidden = json!({"code": 403, "message": r#"cannot get resource "pods/exec""#});
        let cases = [
            (Ok(status(json!({"metadata": {}, "status": "Success"}))), "$", "shell has ended."),
            (exited("127"), "$ exit 127", "has ended with exit code 127."),
            (exited("127"), no_sh, "container c has no sh."),
            (exited("137"), "$", "container has stopped"),
            (refused(forbidden), "", "may not use pods/exec in namespace n."),
            (refused(json!({"code": 403, "message": "a policy"})), "", "shell: a policy"),
            (refused(json!({"code": 400})), "", "container c is not running."),
            (refused(json!({"code": 404, "details": {}})), "", "pod p no longer exists."),
            (Err(ConnectionBroken.into()), "$", "connection to the container was lost"),
            (Err(anyhow::anyhow!("tls handshake eof")), "", "the master does not answer."),
        ];
        for (outcome, screen, expected) in cases {
            let sentence = explain_ending(&target, &outcome, screen);
            assert!(sentence.contains(expected), "{sentence}");
        }
    }
}
