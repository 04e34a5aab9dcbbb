//! `skiffctl`: client with the commands of `kubectl`.
//!
//! It has the same verbs, flags and output formats, and uses the same public
//! API. In reading order: [`args`] defines the command line, `verbs` lists the
//! verbs; `kubeconfig` finds the cluster, `connect` reaches it,
//! `discover` finds its resource types, `select` and
//! `target` the objects of a command; then one file per verb. `write` sends changes,
//! `request` guards them, `output` prints, `errors` words failures.

pub mod args;
mod verbs;

mod connect;
pub(crate) mod discover;
mod errors;
mod kubeconfig;
mod manifest;
mod overwrite;
mod recreate;
mod request;
mod select;
mod target;
mod write;

mod annotate;
mod api_resources;
mod apply;
mod attach;
mod auth;
mod autoscale;
mod certificate;
mod cluster_info;
pub(crate) mod completion;
mod config;
mod cordon;
mod cp;
mod create;
mod dashboard;
mod debug;
mod delete;
mod describe;
mod diff;
mod drain;
mod edit;
mod events;
mod exec;
mod explain;
mod expose;
mod get;
mod image;
mod ingress;
mod kustomize;
mod label;
mod logs;
mod mesh;
mod options;
mod patch;
mod paused;
mod port_forward;
mod proxy;
mod replace;
mod rollout;
mod routes;
mod run;
mod scale;
mod service;
mod set;
mod suggest;
mod taint;
mod top;
mod trace;
mod version;
mod volume;
mod wait;
mod why;
mod why_connect;
mod why_trouble;

mod duration;
mod go_template;
pub(crate) mod output;
mod process;
mod streams;
mod tabs;

use std::process::ExitCode;

use clap::{ArgMatches, CommandFactory, FromArgMatches};

use args::{Cli, DryRun};
use connect::Session;

/// Exit code of a command that failed.
const FAILED: u8 = 1;

/// Parses the command line and runs the verb.
pub fn main() -> ExitCode {
    let matches = Cli::command().get_matches_from(args::normalize(std::env::args_os()));
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return fail(&error.into()),
    };
    // Selects rustls' cryptography library; a second call has no effect.
    let _ = rustls::crypto::ring::default_provider().install_default();
    let code = match runtime.block_on(perform(&matches)) {
        Ok(code) => code,
        Err(error) => fail(&error),
    };
    // Standard input is read by a thread of its own, which may never end.
    runtime.shutdown_background();
    code
}

fn fail(error: &anyhow::Error) -> ExitCode {
    if crate::console::is_closed(error) {
        return ExitCode::from(crate::console::CLOSED);
    }
    eprintln!("{}", errors::explain(error));
    ExitCode::from(errors::code(error))
}

async fn perform(matches: &ArgMatches) -> anyhow::Result<ExitCode> {
    let cli = Cli::from_arg_matches(matches)?;
    let session = match cli.command {
        verbs::Command::Config(_) => Session::offline(&cli.global),
        _ => Session::open(&cli.global, DryRun::of(matches)?).await,
    };
    let code = cli.command.run(&session).await?;
    Ok(if session.must_fail_for_warnings() { ExitCode::from(FAILED) } else { code })
}
