//! `attach`: connects to the main process of a container.

use std::process::ExitCode;

use clap::Args;
use k8s_openapi::api::core::v1::{ContainerState, Pod};
use skiff_api::pod::container_named;

use crate::skiffctl::shared::backlog::OutputBacklog;
use crate::skiffctl::shared::connect::Session;
use crate::skiffctl::shared::errors;
use crate::skiffctl::shared::process::ContainerProcess;
use crate::skiffctl::shared::streams::{self, Input, Notes};
use crate::skiffctl::shared::target::{self, PodPurpose};
use crate::skiffctl::shared::typed::{decode, items, text};

/// The arguments of `skiffctl attach`.
#[derive(Debug, Args)]
pub(crate) struct AttachArgs {
    /// The pod to attach to, as POD or as TYPE/NAME of its workload
    target: String,
    /// Name of the container to attach to
    #[arg(short, long)]
    container: Option<String>,
    /// Pass standard input to the container
    #[arg(short = 'i', long)]
    stdin: bool,
    /// Use the container's terminal (TTY); requires -i
    #[arg(short, long)]
    tty: bool,
    /// Print only the output of the process
    #[arg(short, long)]
    quiet: bool,
}

pub(crate) async fn run(session: &Session, args: AttachArgs) -> anyhow::Result<ExitCode> {
    let pod: Pod =
        decode(&target::find_best_pod(session, &args.target, PodPurpose::Stream).await?)?;
    let notes = Notes::from_quiet_flag(args.quiet);
    let container = streams::choose_container(&pod, args.container.as_deref(), notes)?;
    let has_tty = container_named(&pod, &container).is_some_and(|spec| spec.tty == Some(true));
    if args.tty && !has_tty {
        eprintln!("Unable to use a TTY - container {container} did not allocate one");
    }
    let input = Input::from_flags(args.stdin, args.tty && has_tty);
    attach(session, None, text(&pod.metadata.name), &container, input, notes).await
}

/// Attaches to a running container.
async fn attach(
    session: &Session,
    backlog: Option<&mut OutputBacklog<'_>>,
    pod: &str,
    container: &str,
    input: Input,
    notes: Notes,
) -> anyhow::Result<ExitCode> {
    let input = input.or_pipe_without_terminal();
    let params = streams::attach_params(container, input);
    let process = ContainerProcess::open(session, &session.namespace, pod, &[], &params).await?;
    if input != Input::None && notes == Notes::Shown {
        eprintln!("If you don't see a command prompt, try pressing enter.");
    }
    streams::forward_standard_streams(process, input, backlog).await
}

/// Attaches to a container that was just started for this command, and shows its output from the
/// beginning. If the container has already exited, prints its complete log instead.
pub(crate) async fn attach_or_print_log(
    session: &Session,
    backlog: &mut OutputBacklog<'_>,
    pod: &Pod,
    container: &str,
    input: Input,
    notes: Notes,
) -> anyhow::Result<ExitCode> {
    if container_state_of(pod, container).is_some_and(|state| state.terminated.is_some()) {
        return backlog.print_all().await.map(|()| ExitCode::SUCCESS);
    }
    // Ignore errors, because a user without permission to read logs may still attach.
    let _ = backlog.catch_up().await;
    let name = text(&pod.metadata.name);
    let attached = attach(session, Some(backlog), name, container, input, notes).await;
    let logged = backlog.catch_up().await;
    match attached {
        Err(error) if errors::api_status_of(&error).is_some() => logged.map(|()| ExitCode::SUCCESS),
        attached => attached,
    }
}

/// Returns the state of a regular or ephemeral container, or `None` if the container has no status
/// yet.
pub(crate) fn container_state_of<'a>(pod: &'a Pod, container: &str) -> Option<&'a ContainerState> {
    let status = pod.status.as_ref()?;
    let regular = items(&status.container_statuses);
    let ephemeral = items(&status.ephemeral_container_statuses);
    regular.iter().chain(ephemeral).find(|status| status.name == container)?.state.as_ref()
}
