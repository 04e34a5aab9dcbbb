//! `exec`: runs a command in a container, connected to this terminal.

use std::process::ExitCode;

use anyhow::bail;
use clap::Args;
use k8s_openapi::api::core::v1::Pod;
use skiff_api::pod::{is_terminal, phase};

use crate::skiffctl::shared::connect::Session;
use crate::skiffctl::shared::process::ContainerProcess;
use crate::skiffctl::shared::streams::{self, Input, Notes};
use crate::skiffctl::shared::target::{self, PodPurpose};
use crate::skiffctl::shared::typed::{decode, text};

/// The arguments of `skiffctl exec`.
#[derive(Debug, Args)]
pub(crate) struct ExecArgs {
    /// The pod to run the command in, as POD or as TYPE/NAME of its workload
    target: String,
    /// Name of the container to run the command in
    #[arg(short, long)]
    container: Option<String>,
    /// Pass standard input to the container
    #[arg(short = 'i', long)]
    stdin: bool,
    /// Give the command a terminal (TTY); requires -i
    #[arg(short, long)]
    tty: bool,
    /// Print only the output of the command
    #[arg(short, long)]
    quiet: bool,
    /// The command and its arguments, after `--`
    #[arg(required = true, last = true)]
    command: Vec<String>,
}

pub(crate) async fn run(session: &Session, args: ExecArgs) -> anyhow::Result<ExitCode> {
    let pod: Pod =
        decode(&target::find_best_pod(session, &args.target, PodPurpose::Stream).await?)?;
    let name = text(&pod.metadata.name);
    if is_terminal(&pod) {
        bail!("cannot exec into a container in a completed pod; current phase is {}", phase(&pod));
    }
    let notes = Notes::from_quiet_flag(args.quiet);
    let container = streams::choose_container(&pod, args.container.as_deref(), notes)?;
    let input = Input::from_flags(args.stdin, args.tty).or_pipe_without_terminal();
    let params = streams::attach_params(&container, input);
    let command: Vec<&str> = args.command.iter().map(String::as_str).collect();
    let process =
        ContainerProcess::open(session, &session.namespace, name, &command, &params).await?;
    streams::forward_standard_streams(process, input, None).await
}
