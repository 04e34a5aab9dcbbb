//! Connects the user's terminal, or the standard streams of `skiffctl`, to a process in a
//! container. The commands `exec`, `attach`, `run -it` and `debug` use this module.

use std::process::ExitCode;

use anyhow::{Context, bail};
use futures::{StreamExt, future, stream};
use k8s_openapi::api::core::v1::Pod;
use kube::Api;
use kube::api::{AttachParams, TerminalSize};
use nix::sys::termios::{self, SetArg, Termios};
use serde_json::Value;
use skiff_api::untyped::items;
use tokio::io::{stderr, stdin, stdout};
use tokio::signal::unix::{SignalKind, signal};

use super::backlog::OutputBacklog;
use super::connect::Session;
use super::process::ContainerProcess;

/// This pod annotation specifies the container to use if a command does not specify one.
const DEFAULT_CONTAINER_ANNOTATION: &str = "kubectl.kubernetes.io/default-container";

pub(crate) fn pod_api(session: &Session, namespace: &str) -> anyhow::Result<Api<Pod>> {
    Ok(Api::namespaced(session.client()?.clone(), namespace))
}

/// Chooses one of a pod's containers: the `wanted` container, or else the default container from
/// the annotation, or else the first container. If the first of several containers is chosen,
/// prints a note unless `quiet` is set.
pub(crate) fn choose_container(
    pod: &Value,
    wanted: Option<&str>,
    quiet: bool,
) -> anyhow::Result<String> {
    let name = pod["metadata"]["name"].as_str().unwrap_or_default();
    let lists =
        [("containers", ""), ("initContainers", " (init)"), ("ephemeralContainers", " (ephem)")];
    let all: Vec<(&str, &str)> = lists
        .iter()
        .flat_map(|(list, suffix)| {
            let containers = items(&pod["spec"][*list]).iter();
            containers.filter_map(move |container| Some((container["name"].as_str()?, *suffix)))
        })
        .collect();
    let exists = |wanted: &str| all.iter().any(|(known, _)| *known == wanted);
    let container_list = || {
        all.iter().map(|(name, suffix)| format!("{name}{suffix}")).collect::<Vec<_>>().join(", ")
    };
    if let Some(wanted) = wanted.filter(|name| !name.is_empty()) {
        if !exists(wanted) {
            bail!(
                "container {wanted} not found in pod {name}; the pod's containers are: {}",
                container_list()
            );
        }
        return Ok(wanted.to_owned());
    }
    let annotated = pod["metadata"]["annotations"][DEFAULT_CONTAINER_ANNOTATION].as_str();
    if let Some(annotated) = annotated.filter(|annotated| exists(annotated)) {
        return Ok(annotated.to_owned());
    }
    let (first, _) = all.first().with_context(|| format!("pod {name} has no containers"))?;
    if all.len() > 1 && !quiet {
        eprintln!("Defaulted container {first:?} out of: {}", container_list());
    }
    Ok((*first).to_owned())
}

/// Returns `true` if the user wants a TTY and standard input is a terminal. Prints a note if a TTY
/// is wanted but cannot be used.
pub(crate) fn should_use_tty(wanted: bool) -> bool {
    let tty = wanted && termios::tcgetattr(std::io::stdin()).is_ok();
    if wanted && !tty {
        eprintln!("Unable to use a TTY - input is not a terminal or the right kind of file");
    }
    tty
}

/// Builds the parameters for an exec or attach connection to a container.
pub(crate) fn attach_params(container: &str, stdin: bool, tty: bool) -> AttachParams {
    // A terminal merges standard output and standard error, so a TTY needs no separate stream for
    // errors.
    AttachParams::default().container(container).stdin(stdin).stdout(true).stderr(!tty).tty(tty)
}

/// Forwards the standard streams of `skiffctl` to `process` until the process exits. Returns the
/// exit code of the process.
pub(crate) async fn forward_standard_streams(
    process: ContainerProcess,
    tty: bool,
    backlog: Option<&mut OutputBacklog<'_>>,
) -> anyhow::Result<ExitCode> {
    let _raw = if tty { Some(RawTerminal::enter()?) } else { None };
    let mut resized = signal(SignalKind::window_change())?;
    let changes = stream::iter([()]).chain(stream::poll_fn(|context| resized.poll_recv(context)));
    let sizes = changes.filter_map(|()| future::ready(terminal_size().filter(|_| tty)));
    exit_code_from_status(
        &process
            .forward_streams_with_earlier_output(backlog, stdin(), sizes, stdout(), stderr())
            .await?,
    )
}

/// Reads a command's exit code from the `Status` object that the server sends when the command has
/// exited.
pub(crate) fn exit_code_from_status(status: &Value) -> anyhow::Result<ExitCode> {
    if status["status"] == "Success" {
        return Ok(ExitCode::SUCCESS);
    }
    let causes = items(&status["details"]["causes"]).iter();
    let code = causes
        .filter(|cause| cause["reason"] == "ExitCode")
        .find_map(|cause| cause["message"].as_str()?.parse::<u8>().ok());
    match code {
        Some(code) => {
            eprintln!("command terminated with exit code {code}");
            Ok(ExitCode::from(code))
        }
        None => bail!("{}", status["message"].as_str().unwrap_or("the command failed")),
    }
}

/// Keeps the terminal in raw mode. Dropping this value restores the terminal's earlier settings.
struct RawTerminal(Termios);

impl RawTerminal {
    fn enter() -> anyhow::Result<Self> {
        let before = termios::tcgetattr(std::io::stdin())?;
        let mut raw = before.clone();
        termios::cfmakeraw(&mut raw);
        termios::tcsetattr(std::io::stdin(), SetArg::TCSANOW, &raw)?;
        Ok(Self(before))
    }
}

impl Drop for RawTerminal {
    fn drop(&mut self) {
        // Ignore errors. If the terminal was closed, there is nothing to restore.
        let _ = termios::tcsetattr(std::io::stdin(), SetArg::TCSANOW, &self.0);
    }
}

fn terminal_size() -> Option<TerminalSize> {
    use std::os::fd::AsRawFd;
    let mut size = nix::libc::winsize { ws_row: 0, ws_col: 0, ws_xpixel: 0, ws_ypixel: 0 };
    // SAFETY: TIOCGWINSZ fills in the structure that it is given.
    let result = unsafe {
        nix::libc::ioctl(std::io::stdout().as_raw_fd(), nix::libc::TIOCGWINSZ, &raw mut size)
    };
    (result == 0).then_some(TerminalSize { width: size.ws_col, height: size.ws_row })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn containers_are_chosen_like_kubectl() {
        let mut pod = json!({"metadata": {"name": "p"}, "spec": {
            "containers": [{"name": "a"}, {"name": "b"}], "initContainers": [{"name": "i"}]}});
        let choose = |pod: &Value, wanted| choose_container(pod, wanted, true).ok();
        assert_eq!(choose(&pod, None).as_deref(), Some("a"));
        assert_eq!(choose(&pod, Some("i")).as_deref(), Some("i"));
        assert_eq!(choose(&pod, Some("ghost")), None);
        pod["metadata"]["annotations"] = json!({DEFAULT_CONTAINER_ANNOTATION: "b"});
        assert_eq!(choose(&pod, None).as_deref(), Some("b"));
    }
}
