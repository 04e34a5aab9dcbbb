//! `attach`: connects to the main process of a container.

use std::process::ExitCode;

use anyhow::Context;
use clap::Args;
use serde_json::Value;
use skiff_api::untyped::{items, text};

use crate::skiffctl::shared::backlog::OutputBacklog;
use crate::skiffctl::shared::connect::Session;
use crate::skiffctl::shared::process::ContainerProcess;
use crate::skiffctl::shared::target::{self, PodPurpose};
use crate::skiffctl::shared::{errors, streams};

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
    let pod = target::find_best_pod(session, &args.target, PodPurpose::Stream).await?;
    let name = pod["metadata"]["name"].as_str().context("the pod has no name")?;
    let container = streams::choose_container(&pod, args.container.as_deref(), args.quiet)?;
    let has_tty = super::describe::find_container_spec(&pod, &container)["tty"] == true;
    if args.tty && !has_tty {
        eprintln!("Unable to use a TTY - container {container} did not allocate one");
    }
    attach(session, None, name, &container, args.stdin, args.tty && has_tty, args.quiet).await
}

/// Attaches to a running container.
async fn attach(
    session: &Session,
    backlog: Option<&mut OutputBacklog<'_>>,
    pod: &str,
    container: &str,
    stdin: bool,
    tty: bool,
    quiet: bool,
) -> anyhow::Result<ExitCode> {
    // Use a TTY only together with standard input. Otherwise the terminal would be in raw mode, and
    // Ctrl-C would have no effect.
    let tty = streams::should_use_tty(tty && stdin);
    let params = streams::attach_params(container, stdin, tty);
    let process = ContainerProcess::open(session, &session.namespace, pod, &[], &params).await?;
    if stdin && !quiet {
        eprintln!("If you don't see a command prompt, try pressing enter.");
    }
    streams::forward_standard_streams(process, tty, backlog).await
}

/// Attaches to a container that was just started for this command, and shows its output from the
/// beginning. If the container has already exited, prints its complete log instead.
pub(crate) async fn attach_or_print_log(
    session: &Session,
    backlog: &mut OutputBacklog<'_>,
    pod: &Value,
    container: &str,
    stdin: bool,
    tty: bool,
    quiet: bool,
) -> anyhow::Result<ExitCode> {
    if container_state_of(pod, container)["terminated"].is_object() {
        return backlog.print_all().await.map(|()| ExitCode::SUCCESS);
    }
    // Ignore errors, because a user without permission to read logs may still attach.
    let _ = backlog.catch_up().await;
    let name = text(&pod["metadata"]["name"]);
    let attached = attach(session, Some(backlog), name, container, stdin, tty, quiet).await;
    let logged = backlog.catch_up().await;
    match attached {
        Err(error) if errors::api_status_of(&error).is_some() => logged.map(|()| ExitCode::SUCCESS),
        attached => attached,
    }
}

/// Returns the `state` of a regular or ephemeral container, or null if the container has no status
/// yet.
pub(crate) fn container_state_of<'a>(pod: &'a Value, container: &str) -> &'a Value {
    let lists = ["containerStatuses", "ephemeralContainerStatuses"];
    let mut all = lists.iter().flat_map(|list| items(&pod["status"][*list]));
    all.find(|status| status["name"] == container).map_or(&Value::Null, |status| &status["state"])
}
