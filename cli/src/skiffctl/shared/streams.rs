//! Connects the user's terminal, or the standard streams of `skiffctl`, to a process in a
//! container. The commands `exec`, `attach`, `run -it` and `debug` use this module.

use std::process::ExitCode;

use anyhow::{Context, bail};
use futures::{StreamExt, future, stream};
use k8s_openapi::api::core::v1::Pod;
use kube::Api;
use kube::api::{AttachParams, TerminalSize};
use kube::core::Status;
use nix::sys::termios::{self, SetArg, Termios};
use tokio::io::{stderr, stdin, stdout};
use tokio::signal::unix::{SignalKind, signal};

use super::backlog::OutputBacklog;
use super::connect::Session;
use super::process::ContainerProcess;
use super::typed::{items, text};

/// This pod annotation specifies the container to use if a command does not specify one.
const DEFAULT_CONTAINER_ANNOTATION: &str = "kubectl.kubernetes.io/default-container";

/// The standard input that a process in a container gets from the user.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Input {
    /// Standard input is not connected.
    None,
    /// Standard input is a plain stream of bytes.
    Pipe,
    /// The process runs in a terminal (TTY).
    Terminal,
}

impl Input {
    /// Returns the input that the flags `--stdin` and `--tty` ask for.
    ///
    /// A TTY is used only together with standard input. Otherwise the terminal would be in raw
    /// mode, and Ctrl-C would have no effect.
    pub(crate) fn from_flags(stdin: bool, tty: bool) -> Self {
        match (stdin, tty) {
            (false, _) => Self::None,
            (true, false) => Self::Pipe,
            (true, true) => Self::Terminal,
        }
    }

    /// Replaces a terminal by a pipe, and prints a note, if the standard input of `skiffctl` is not
    /// a terminal.
    pub(crate) fn or_pipe_without_terminal(self) -> Self {
        if self == Self::Terminal && termios::tcgetattr(std::io::stdin()).is_err() {
            eprintln!("Unable to use a TTY - input is not a terminal or the right kind of file");
            return Self::Pipe;
        }
        self
    }
}

/// Whether a command prints notes beside the container's output. `--quiet` hides them.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Notes {
    Shown,
    Hidden,
}

impl Notes {
    pub(crate) fn from_quiet_flag(quiet: bool) -> Self {
        if quiet { Self::Hidden } else { Self::Shown }
    }
}

pub(crate) fn pod_api(session: &Session, namespace: &str) -> anyhow::Result<Api<Pod>> {
    Ok(Api::namespaced(session.client()?.clone(), namespace))
}

/// Chooses one of a pod's containers: the `wanted` container, or else the default container from
/// the annotation, or else the first container. If the first of several containers is chosen,
/// prints a note that lists them.
pub(crate) fn choose_container(
    pod: &Pod,
    wanted: Option<&str>,
    notes: Notes,
) -> anyhow::Result<String> {
    let name = text(&pod.metadata.name);
    let spec = skiff_api::pod::spec(pod);
    // Each container's name has a suffix, which tells the user the type of the container.
    let mut all: Vec<(&str, &str)> = Vec::new();
    all.extend(spec.containers.iter().map(|regular| (regular.name.as_str(), "")));
    all.extend(items(&spec.init_containers).iter().map(|init| (init.name.as_str(), " (init)")));
    let ephemeral_containers = items(&spec.ephemeral_containers).iter();
    all.extend(ephemeral_containers.map(|ephemeral| (ephemeral.name.as_str(), " (ephem)")));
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
    let annotations = pod.metadata.annotations.as_ref();
    let annotated = annotations.and_then(|map| map.get(DEFAULT_CONTAINER_ANNOTATION));
    if let Some(annotated) = annotated.filter(|annotated| exists(annotated)) {
        return Ok(annotated.clone());
    }
    let (first, _) = all.first().with_context(|| format!("pod {name} has no containers"))?;
    if all.len() > 1 && notes == Notes::Shown {
        eprintln!("Defaulted container {first:?} out of: {}", container_list());
    }
    Ok((*first).to_owned())
}

/// Builds the parameters for an exec or attach connection to a container.
pub(crate) fn attach_params(container: &str, input: Input) -> AttachParams {
    let stdin = input != Input::None;
    let tty = input == Input::Terminal;
    // A terminal merges standard output and standard error, so a TTY needs no separate stream for
    // errors.
    AttachParams::default().container(container).stdin(stdin).stdout(true).stderr(!tty).tty(tty)
}

/// Forwards the standard streams of `skiffctl` to `process` until the process exits. Returns the
/// exit code of the process.
pub(crate) async fn forward_standard_streams(
    process: ContainerProcess,
    input: Input,
    backlog: Option<&mut OutputBacklog<'_>>,
) -> anyhow::Result<ExitCode> {
    let tty = input == Input::Terminal;
    let _raw = if tty { Some(RawTerminal::enter()?) } else { None };
    let mut resized = signal(SignalKind::window_change())?;
    let changes = stream::iter([()]).chain(stream::poll_fn(|context| resized.poll_recv(context)));
    let sizes = changes.filter_map(|()| future::ready(terminal_size().filter(|_| tty)));
    exit_code_from_status(&process.run(backlog, stdin(), sizes, stdout(), stderr()).await?)
}

/// Reads a command's exit code from the `Status` object that the server sends when the command has
/// exited.
fn exit_code_from_status(status: &Status) -> anyhow::Result<ExitCode> {
    if status.is_success() {
        return Ok(ExitCode::SUCCESS);
    }
    let causes = status.details.iter().flat_map(|details| &details.causes);
    let code = causes
        .filter(|cause| cause.reason == "ExitCode")
        .find_map(|cause| cause.message.parse::<u8>().ok());
    match code {
        Some(code) => {
            eprintln!("command terminated with exit code {code}");
            Ok(ExitCode::from(code))
        }
        None if status.message.is_empty() => bail!("the command failed"),
        None => bail!("{}", status.message),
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
    use serde_json::{Value, json};

    use super::*;
    use crate::skiffctl::shared::typed::decode;

    #[test]
    fn containers_are_chosen_like_kubectl() {
        let mut pod = json!({"metadata": {"name": "p"}, "spec": {
            "containers": [{"name": "a"}, {"name": "b"}], "initContainers": [{"name": "i"}]}});
        let choose = |pod: &Value, wanted| {
            choose_container(&decode::<Pod>(pod).unwrap(), wanted, Notes::Hidden).ok()
        };
        assert_eq!(choose(&pod, None).as_deref(), Some("a"));
        assert_eq!(choose(&pod, Some("i")).as_deref(), Some("i"));
        assert_eq!(choose(&pod, Some("ghost")), None);
        pod["metadata"]["annotations"] = json!({DEFAULT_CONTAINER_ANNOTATION: "b"});
        assert_eq!(choose(&pod, None).as_deref(), Some("b"));
    }
}
