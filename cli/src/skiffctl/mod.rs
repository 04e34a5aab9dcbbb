//! `skiffctl` is Skiff's command-line client. It has the commands of `kubectl`.
//!
//! `skiffctl` has the same verbs (subcommands), flags and output formats as `kubectl`, and uses the
//! same public API. [`args`] defines the command line, and the module `verbs` lists the verbs. The
//! code of the verbs is grouped as in `kubectl --help`. The module `additions` has the verbs that
//! kubectl lacks, and `shared` has the helpers that all verbs use.

pub(crate) mod args;
mod verbs;

pub(crate) mod shared;

mod advanced;
mod basic;
mod cluster_management;
mod deploy;
mod other;
pub(crate) mod settings;
mod troubleshooting;

mod additions;

use std::process::ExitCode;

use clap::{ArgMatches, CommandFactory, FromArgMatches};

use args::{Cli, DryRun};
use shared::connect::Session;

/// Exit code of a command that failed.
const FAILED: u8 = 1;

/// Parses the command line and runs the verb.
pub fn main() -> ExitCode {
    let words = args::normalize_command_line(std::env::args_os());
    let matches =
        crate::help::parse_command_line(Cli::command, &words).unwrap_or_else(|error| error.exit());
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return report_error(&error.into()),
    };
    // Select the cryptography library of rustls. The error is ignored, because it only means that a
    // library was selected earlier.
    let _ = skiff_http::crypto_provider().install_default();
    let code = match runtime.block_on(open_session_and_run_verb(&matches)) {
        Ok(code) => code,
        Err(error) => report_error(&error),
    };
    // Do not wait for background threads, because the thread that reads standard input may block
    // forever.
    runtime.shutdown_background();
    code
}

/// Prints an error and returns its exit code. Prints nothing if the error only means that the
/// output was closed.
fn report_error(error: &anyhow::Error) -> ExitCode {
    if skiff_util::console::is_stdout_closed(error) {
        return ExitCode::from(skiff_util::console::EXIT_STDOUT_CLOSED);
    }
    eprintln!("{}", shared::errors::format_error(error));
    ExitCode::from(shared::errors::exit_code_of(error))
}

async fn open_session_and_run_verb(matches: &ArgMatches) -> anyhow::Result<ExitCode> {
    let cli = Cli::from_arg_matches(matches)?;
    shared::kubeconfig::record_flags_for_suggested_commands(&cli.global);
    let session = match cli.command {
        verbs::Command::Config(_) => Session::without_kubeconfig(&cli.global),
        _ => Session::open(&cli.global, DryRun::from_matches(matches)?).await,
    };
    let code = cli.command.run(&session).await?;
    Ok(if session.must_fail_for_warnings() { ExitCode::from(FAILED) } else { code })
}
