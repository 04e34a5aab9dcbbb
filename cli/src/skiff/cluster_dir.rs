//! Chooses a command's cluster if the user gives no `--data-dir`.
//!
//! The first choice is this machine's master. The second is the cluster that the shell's
//! environment variables select, and the third is the default lab.

use std::env;
use std::path::{Path, PathBuf};

use clap::ArgMatches;
use clap::parser::ValueSource;
use skiff_apiserver::pki::kubeconfig;

use super::access;
use super::args::{Command, DATA_DIR, LAB_DIR, MemberCommand};
use super::commands::install;

/// Replaces the default value of `--data-dir` with the directory of the cluster on which the
/// command should act. `flags` tells whether the user has set that flag or its variable.
pub(super) fn resolve_default_data_dir(command: &mut Command, flags: &ArgMatches) {
    let (dir, choose): (_, fn() -> PathBuf) = match command {
        Command::Token(args) => (&mut args.master.data_dir, find_cluster_dir),
        Command::Status(args) => (&mut args.master.data_dir, find_cluster_dir),
        Command::Backup(args) => (&mut args.master.data_dir, find_cluster_dir),
        Command::Key(args) => (&mut args.master.data_dir, find_cluster_dir),
        Command::Member(args) if matches!(args.command, MemberCommand::Membership(_)) => {
            (&mut args.master.data_dir, find_cluster_dir)
        }
        // `skiff restore --list` needs no cluster.
        Command::Restore(args) if args.claims.list => return,
        Command::Restore(args) if args.claims.is_any_given() => {
            (&mut args.data_dir, find_cluster_dir)
        }
        // These commands examine or repair the master or node on this machine. So use this
        // machine's own data directory, and never the directory of a lab.
        Command::Check(args) => (&mut args.master.data_dir, machine_data_dir),
        Command::Member(args) => (&mut args.master.data_dir, machine_data_dir),
        Command::Restore(args) if args.master.uses_service() => {
            (&mut args.data_dir, machine_data_dir)
        }
        Command::MoveNode(args) => (&mut args.data_dir, node_data_dir),
        // These commands can destroy data, so they never search for another cluster.
        Command::Down(args) => (&mut args.data_dir, default_data_dir),
        Command::Restore(args) => (&mut args.data_dir, default_data_dir),
        _ => return,
    };
    if flags.value_source("data_dir") == Some(ValueSource::DefaultValue) {
        *dir = choose();
    }
}

/// Finds the directory of the cluster to use when the user gives no `--data-dir`. It may belong to
/// a master or to a lab. The directory is printed to standard error, unless this machine's own
/// master is the only cluster that was found.
pub(super) fn find_cluster_dir() -> PathBuf {
    let Some(first) = cluster_dirs_by_preference().next() else { return node_data_dir() };
    if master_data_dir().is_none() && find_other_cluster_dir(&first).is_none() {
        eprintln!(
            "# Using the cluster in {}; use --data-dir to choose another cluster.",
            first.display()
        );
    }
    print_cluster_dir_if_ambiguous(first)
}

/// Returns the data directory of this machine's master, or of its node if it has no master.
fn machine_data_dir() -> PathBuf {
    print_cluster_dir_if_ambiguous(master_data_dir().unwrap_or_else(node_data_dir))
}

fn default_data_dir() -> PathBuf {
    print_cluster_dir_if_ambiguous(DATA_DIR.into())
}

/// Like [`find_cluster_dir`], but prefers the cluster that the shell's environment variables
/// select.
pub(super) fn find_cluster_dir_preferring_env() -> PathBuf {
    dir_from_environment().map_or_else(find_cluster_dir, print_cluster_dir_if_ambiguous)
}

/// Returns the cluster directory `chosen` unchanged. If the user may have meant another cluster on
/// this machine, also prints a note that says which directory is used.
fn print_cluster_dir_if_ambiguous(chosen: PathBuf) -> PathBuf {
    if let Some(other) = find_other_cluster_dir(&chosen) {
        // Start the line with `#`, which makes it a YAML comment. A script may capture both output
        // streams of `skiff kubeconfig`.
        eprintln!(
            "# Using the cluster in {}; use --data-dir to choose another cluster, such as {}.",
            chosen.display(),
            other.display()
        );
    }
    chosen
}

fn find_other_cluster_dir(chosen: &Path) -> Option<PathBuf> {
    cluster_dirs_by_preference()
        .chain(install::node_dir())
        .find(|dir| !skiff_util::files::is_same_place(dir, chosen))
}

fn cluster_dirs_by_preference() -> impl Iterator<Item = PathBuf> {
    let lab = Some(PathBuf::from(LAB_DIR)).filter(|dir| dir.join("lab.json").exists());
    [master_data_dir(), dir_from_environment(), lab].into_iter().flatten()
}

/// Returns the directory that the shell's environment selects. This is the directory of the
/// `admin.kubeconfig` in `KUBECONFIG`, or else the value of `SKIFF_LAB_DIR`. The kubeconfig that
/// `skiff lab exec` provides counts as the `admin.kubeconfig` of its lab.
pub(super) fn dir_from_environment() -> Option<PathBuf> {
    let variable = |name| env::var_os(name).filter(|value| !value.is_empty());
    let first = variable("KUBECONFIG").and_then(|files| env::split_paths(&files).next());
    let of_lab_exec = variable(skiff_lab::KUBECONFIG_VARIABLE).map(PathBuf::from);
    let admin =
        first.filter(|file| file.ends_with(kubeconfig::FILE) || Some(file) == of_lab_exec.as_ref());
    let named = admin.and_then(|file| Some(std::path::absolute(file).ok()?.parent()?.to_owned()));
    named.or_else(|| variable("SKIFF_LAB_DIR").map(PathBuf::from))
}

/// Returns the data directory of this machine's master, if there is one. An installed master counts
/// even if its data is missing, so that a command never acts on another cluster instead.
fn master_data_dir() -> Option<PathBuf> {
    let default = Path::new(DATA_DIR);
    let is_master =
        access::is_master_dir(default) || default.join("pki").try_exists().unwrap_or(true);
    install::master_dir().or_else(|| is_master.then(|| default.to_owned()))
}

/// Returns the data directory of the installed node, or the default data directory.
fn node_data_dir() -> PathBuf {
    install::node_dir().unwrap_or_else(|| DATA_DIR.into())
}
