//! The binary `skiff`. It runs a master, a node, or both in one process. It also runs labs with
//! many machines.
//!
//! Start reading at `args`, which defines the command line. `commands` has a module for each
//! command. The commands `up`, `server` and `agent` check the machine (`preflight`), start a
//! `master` or a `node`, and `supervise` their tasks.

pub(crate) mod args;

mod commands;

mod master;
mod node;
mod preflight;
mod supervise;

mod access;
mod certificates;
mod cluster_dir;
mod files;
mod guidance;
mod hidden_token;
mod log;
mod open_files;
mod revocations;
mod scopes;

use std::ffi::OsStr;
use std::io::{self, IsTerminal, Write};
use std::os::unix::process::CommandExt;
use std::process::ExitCode;

use anyhow::Context;
use clap::parser::ValueSource;
use clap::{ArgMatches, CommandFactory, FromArgMatches};
use futures::future::LocalBoxFuture;
use skiff_lifecycle::decision::Refused;
use tracing_subscriber::layer::{Layer, SubscriberExt};
use tracing_subscriber::util::SubscriberInitExt;

use args::master::recovery_settings;
use args::{Cli, Command, CommonArgs, MemberCommand, config_file};
use commands::{
    agent, backup, check, down, gateway, install, key, kubeconfig, lab, learn, member, mesh,
    newest_backup, repair, restore, restore_volume, server, status, token, up, user,
};
use supervise::ExitOrRestart;

/// Exit code of a command that failed.
const EXIT_FAILED: u8 = 1;
/// The exit code for an invalid command line. Clap uses the same code.
const EXIT_USAGE: u8 = 2;
/// The exit code that tells systemd not to restart the service, because the next start would fail
/// as well.
const EXIT_NEEDS_REPAIR: u8 = 78;

/// Parses the command line, runs the command, and reports an error on one line.
///
/// If the binary is called under the name `skiffctl`, it runs as `skiffctl`. Packages therefore
/// contain only one binary.
pub fn main() -> ExitCode {
    skiff_util::panics::install();
    let name = std::env::args_os().next().map(std::path::PathBuf::from);
    if name.is_some_and(|name| name.file_name() == Some(OsStr::new("skiffctl"))) {
        return crate::skiffctl::main();
    }
    if let Some(code) = skiff_gateway_control::run_startup_probe_if_asked() {
        return code;
    }
    let arguments = match config_file::expand(std::env::args_os().collect()) {
        Ok(arguments) => arguments,
        Err(error) => return report_failure(&error, EXIT_USAGE),
    };
    let matches = crate::help::parse_command_line(Cli::command, &arguments)
        .unwrap_or_else(|error| error.exit());
    scopes::declare_advice_scopes(&matches);
    // Check for root before the command runs, because the command may switch to another user.
    let is_root = skiff_util::advice::is_root();
    match run_command(&matches) {
        Ok(code) => code,
        Err(error)
            if error.downcast_ref().is_some_and(Refused::needs_repair)
                && std::env::var_os("NOTIFY_SOCKET").is_some() =>
        {
            report_failure(&error, EXIT_NEEDS_REPAIR)
        }
        Err(error) if !is_root && is_permission_denied(&error) => {
            // The suggested command keeps `KUBECONFIG`, because that variable may have selected the
            // cluster.
            let again = skiff_util::advice::repeat_with_sudo(&["KUBECONFIG"]);
            report_failure(
                &anyhow::anyhow!("{error:#}; to do it as root, run `{again}`"),
                EXIT_FAILED,
            )
        }
        Err(error) => report_failure(&error, EXIT_FAILED),
    }
}

/// Whether the error was caused by missing permission for a file or a port.
fn is_permission_denied(error: &anyhow::Error) -> bool {
    let mut causes = error.chain().filter_map(|cause| cause.downcast_ref::<io::Error>());
    causes.any(|cause| cause.kind() == io::ErrorKind::PermissionDenied)
}

fn report_failure(error: &anyhow::Error, code: u8) -> ExitCode {
    if skiff_util::console::is_stdout_closed(error) {
        return ExitCode::from(skiff_util::console::EXIT_STDOUT_CLOSED);
    }
    eprintln!("skiff: error: {error:#}");
    ExitCode::from(code)
}

/// Runs the command that the user has chosen.
///
/// Some commands also get the `matches`, because only the `matches` tell which flags the user has
/// set, and how the values were written.
fn run_command(matches: &ArgMatches) -> anyhow::Result<ExitCode> {
    let mut cli = Cli::from_arg_matches(matches)?;
    if let Err(error) = cli.check() {
        return Ok(report_failure(&error, EXIT_USAGE));
    }
    let (_, flags) = matches.subcommand().context("no command given")?;
    cluster_dir::resolve_default_data_dir(&mut cli.command, flags);
    match cli.command {
        Command::Up(args) => {
            let recovery = recovery_settings(matches, &args.cluster);
            let (mut master, node) = args.into_master_and_node();
            master.fill_in_addresses();
            let common = master.common.clone();
            let format =
                if should_hide_log(flags) { LogFormat::Problems } else { LogFormat::of(&common) };
            run_daemon(&common.log, format, up::run(master, node, recovery))
                .map(|()| guidance::print_stop_notice(&common))
        }
        Command::Server(mut args) => {
            let recovery = recovery_settings(matches, &args.cluster);
            args.fill_in_addresses();
            let common = args.common.clone();
            run_daemon(&common.log, LogFormat::of(&common), server::run(args, recovery))
        }
        Command::Agent(mut args) => {
            args.common.fill_in_node_ip();
            let common = args.common.clone();
            run_daemon(&common.log, LogFormat::of(&common), agent::run(args))
                .map(|()| guidance::print_stop_notice(&common))
        }
        Command::Gateway(args) => run_with_text_log(&args.log.clone(), gateway::run(args)),
        Command::Mesh(args) => run_with_text_log(&args.log.clone(), mesh::run(args)),
        Command::Down(args) => run_with_text_log("warn", down::run(args)),
        Command::Token(args) => run_with_text_log("warn", token::run(args)),
        Command::Member(args) => match args.command {
            MemberCommand::Membership(command) => {
                run_with_text_log("warn", member::run(command, &args.master.data_dir))
            }
            MemberCommand::Repair(command) => {
                run_with_text_log(repair::LOG_FILTER, repair::run(command, &args.master.data_dir))
            }
        },
        Command::MoveNode(args) => node::cluster_identity::move_node_to_other_cluster(args),
        Command::Status(args) => run_with_text_log("warn", status::run(args)),
        Command::Backup(args) => run_with_text_log("warn", backup::run(args)),
        Command::Restore(args) => match &args.file {
            None => run_with_text_log("warn", newest_backup::restore_claims(&args)),
            Some(file) if args.claims.is_any_given() => {
                run_with_text_log("warn", restore_volume::run(file, &args))
            }
            Some(file) => run_with_text_log(repair::LOG_FILTER, restore::run(file, &args)),
        },
        Command::Key(args) => run_with_text_log("warn", key::run(args)),
        Command::Kubeconfig(args) => run_with_text_log("warn", kubeconfig::run(args)),
        Command::User(args) => run_with_text_log("warn", user::run(args)),
        Command::Lab(args) => return lab::run(args, flags),
        Command::Learn(args) => return run_with_text_log("warn", learn::run(args)),
        Command::Check(args) => return run_with_text_log("error", check::run(args)),
        Command::Install(args) => run_with_text_log("warn", install::install(args, flags)),
        Command::Uninstall(args) => run_with_text_log("warn", install::uninstall::run(args)),
        Command::Completion { shell } => {
            let text = crate::manual::completion_script(Cli::command(), shell);
            Ok(io::stdout().write_all(&text)?)
        }
        Command::Version => {
            print!("{}", Cli::command().render_version());
            Ok(())
        }
    }?;
    Ok(ExitCode::SUCCESS)
}

/// Restarts the daemon with `exec`. This keeps the process id, by which service managers identify
/// the daemon.
fn restart_process(variable: Option<(&str, String)>) -> anyhow::Result<()> {
    let mut arguments = std::env::args_os();
    let mut again = std::process::Command::new("/proc/self/exe");
    if let Some(name) = arguments.next() {
        again.arg0(name);
    }
    // `exec` returns only if it fails.
    Err(again.args(arguments).envs(variable).exec()).context("cannot restart the skiff process")
}

/// Whether the log should be hidden. This is the case if standard error is a terminal, and no flag,
/// variable or config file sets the log's filter or format.
fn should_hide_log(flags: &ArgMatches) -> bool {
    let is_default = |id: &str| flags.value_source(id) == Some(ValueSource::DefaultValue);
    io::stderr().is_terminal() && is_default("log") && is_default("log_format")
}

/// Sets up the log and runs a daemon. After the daemon has stopped, returns or restarts the
/// process. `log` is the log's filter.
fn run_daemon(
    log: &str,
    format: LogFormat,
    command: impl Future<Output = anyhow::Result<ExitOrRestart>>,
) -> anyhow::Result<()> {
    hidden_token::move_token_to_environment();
    let filter = if matches!(format, LogFormat::Problems) { "warn" } else { log };
    log_to_stderr(filter, format)?;
    if let Err(error) = skiff_agent::oom_score::protect() {
        tracing::debug!(
            %error,
            "this process is not protected from the OOM killer, because that needs CAP_SYS_RESOURCE"
        );
    }
    if let Err(error) = open_files::raise_open_files_limit() {
        tracing::warn!(
            %error,
            "cannot raise the limit of open files; a busy node may run out of file descriptors"
        );
    }
    match block_on(command) {
        Ok(ExitOrRestart::Exit) => Ok(()),
        Ok(ExitOrRestart::StartAgain) => restart_process(None),
        Err(error) if error.is::<skiff_agent::PodCidrChanged>() => restart_process(None),
        Err(error) if error.is::<supervise::AddressChanged>() => restart_process(None),
        Err(error) if error.is::<node::cluster_identity::NodeMovedToOtherCluster>() => {
            restart_process(None)
        }
        Err(error) => Err(error),
    }
}

/// Runs a command that is not a daemon, with a human-readable log. `log` is the log's filter.
fn run_with_text_log<T>(
    log: &str,
    command: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    log_to_stderr(log, LogFormat::Lines)?;
    block_on(command).map_err(token::explain_connection_error)
}

/// Runs a command on a Tokio runtime with only two worker threads, because Skiff's target machines
/// have few cores and every thread uses memory.
fn block_on<T>(command: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    block_on_boxed(Box::pin(command))
}

/// The part of [`block_on`] that does not depend on the future's type, so that it is not compiled
/// again for each command.
fn block_on_boxed<T>(command: LocalBoxFuture<'_, anyhow::Result<T>>) -> anyhow::Result<T> {
    skiff_util::malloc::limit_arenas();
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    let result = runtime.block_on(command);
    // Do not wait for blocking tasks that are still running, because they would delay the exit.
    runtime.shutdown_background();
    result
}

/// The format in which the log is written to standard error.
enum LogFormat {
    Lines,
    Json,
    /// Only warnings and errors, for a user at a terminal.
    Problems,
}

impl LogFormat {
    /// Returns the format that `--log-format` selects.
    fn of(common: &CommonArgs) -> Self {
        if common.log_format == "json" { Self::Json } else { Self::Lines }
    }
}

/// Sends the log to standard error, because standard output is reserved for a command's results.
fn log_to_stderr(filter: &str, format: LogFormat) -> anyhow::Result<()> {
    let targets = log::filter::parse_log_filter(filter).map_err(|error| {
        anyhow::anyhow!("--log {filter}: {error}; try `info` or `info,skiff_agent=debug`")
    })?;
    let colours = io::stderr().is_terminal();
    let lines = tracing_subscriber::fmt::layer().with_writer(io::stderr).with_ansi(colours);
    let lines = lines.fmt_fields(log::fields::EscapedFields);
    let format = match format {
        LogFormat::Lines => lines.boxed(),
        LogFormat::Json => log::json::JsonLog.boxed(),
        LogFormat::Problems => log::terminal::TerminalWarningsLayer::install().boxed(),
    };
    tracing_subscriber::registry().with(targets).with(format).init();
    // Select the cryptography library of rustls. The call fails harmlessly if a library is already
    // selected.
    let _ = skiff_http::crypto_provider().install_default();
    Ok(())
}
