//! Skiff's messages often suggest another command to run. That command may have to use the same
//! directory as the running command. A flag such as `--data-dir DIR` is then added to the
//! suggestion. This module declares which suggested commands get which flags. Each such rule is a
//! `Scope`.
//!
//! For example, a message of `skiff agent --data-dir DIR` adds this flag to `skiff down`. It does
//! not add the flag to `skiff token create`, which must run on a master. `skiff learn` declares its
//! own rule.

use std::path::{Path, PathBuf};

use clap::{ArgMatches, Subcommand as _};
use nix::unistd::{AccessFlags, access};
use skiff_apiserver::pki::kubeconfig;
use skiff_util::advice::{DATA_DIR, LAB_DIR, Scope, quote};

use super::commands::repair::RepairCommand;

/// The names of the commands that use this machine's own data directory. If a message suggests one
/// of these commands, the current `--data-dir` may be added to the suggestion.
const MACHINE_COMMANDS: &[&str] = &[
    "skiff up",
    "skiff server",
    "skiff agent",
    "skiff down",
    "skiff restore",
    "skiff move-node",
    "skiff install up",
    "skiff install server",
    "skiff install agent",
];

/// The commands that send requests to a master.
const MASTER_COMMANDS: &[&str] = &[
    "skiff token",
    "skiff member",
    "skiff key",
    "skiff status",
    "skiff backup",
    "skiff user",
    "skiff kubeconfig",
    "skiff restore BACKUP --volume",
];

/// Decides how the commands that Skiff's messages suggest are printed. Some of them get the same
/// `--data-dir` or `--dir` flag as the running command, and some get `sudo` in front.
pub(super) fn declare_advice_scopes(skiff: &ArgMatches) {
    let Some((command, flags)) = skiff.subcommand() else { return };
    let path = |flags: &ArgMatches, id: &str| flags.try_get_one::<PathBuf>(id).ok()?.cloned();
    let given = match command {
        "learn" => return,
        "lab" => path(flags, "dir"),
        "install" => flags.subcommand().and_then(|(_, service)| path(service, "data_dir")),
        "user" => path(flags, "data_dir").or_else(super::cluster_dir::dir_from_environment),
        _ => path(flags, "data_dir"),
    };
    let dir = given.as_deref().unwrap_or(DATA_DIR.default_path());
    // A master without a node can run without root, if the user may write to its directory.
    let needs_root = skiff_util::advice::is_root() || access(dir, AccessFlags::W_OK).is_err();
    let with_dir = |commands| Scope { commands, needs_root, flags: vec![DATA_DIR.with(dir)] };
    let mut scopes = match command {
        "lab" => {
            vec![
                Scope {
                    commands: &["skiff lab"],
                    needs_root: true,
                    flags: vec![LAB_DIR.with(dir)],
                },
                with_dir(MASTER_COMMANDS),
            ]
        }
        "up" | "server" | "agent" | "down" | "restore" | "move-node" | "install" | "uninstall" => {
            let of_files = Scope {
                commands: &["skiff install", "skiff uninstall"],
                needs_root: true,
                flags: Vec::new(),
            };
            vec![with_dir(MACHINE_COMMANDS), of_files]
        }
        // Add no `--data-dir` to the commands that the repair subcommands of `skiff member`
        // suggest. Those suggestions already have the flag, unless they must run on another
        // machine.
        "member" if flags.subcommand_name().is_some_and(RepairCommand::has_subcommand) => {
            Vec::new()
        }
        // On a node, `skiff check` suggests commands that must run on a master. Do not add this
        // node's `--data-dir` to them, because the master uses its own data directory.
        "check" if !super::access::is_master_dir(dir) => Vec::new(),
        _ => vec![with_dir(MASTER_COMMANDS)],
    };
    scopes.push(Scope {
        commands: &["skiff member", "skiff restore"],
        needs_root,
        flags: Vec::new(),
    });
    // `skiff restore` may suggest `skiff user` and `skiff token` commands. It writes `--data-dir`
    // into these suggestions itself, so add no flag here.
    if command == "restore" {
        scopes.push(Scope {
            commands: &["skiff user", "skiff token"],
            needs_root,
            flags: Vec::new(),
        });
    }
    // A node has no kubeconfig that could be passed to `skiffctl`.
    if command != "agent" {
        scopes.push(Scope {
            commands: &["skiffctl"],
            needs_root,
            flags: vec![kubeconfig_flag(dir, needs_root)],
        });
    }
    skiff_util::advice::declare(scopes);
}

/// Returns the `--kubeconfig` flag that points `skiffctl` at the cluster whose data is in `dir`.
/// The result is empty if `KUBECONFIG` already selects that cluster. It is also empty if `dir` is
/// the default data directory, because the module `cluster_dir` may then choose a different
/// directory, such as a lab's.
fn kubeconfig_flag(dir: &Path, needs_root: bool) -> String {
    // The kubeconfig of a lab's master works only inside that machine.
    let lab = super::access::find_lab(dir).ok().flatten();
    let lab_dir = lab.and_then(|lab| lab.plan.dir.canonicalize().ok());
    let file = std::path::absolute(lab_dir.as_deref().unwrap_or(dir)).unwrap_or_default();
    let file = file.join(kubeconfig::FILE);
    let is_named = std::env::var_os("KUBECONFIG").is_some_and(|named| Path::new(&named) == file);
    // The `skiffctl` command that Skiff suggests may start with sudo, which drops `KUBECONFIG`.
    // That command then needs `--kubeconfig` even if the variable is set.
    let is_kept = !needs_root || skiff_util::advice::is_root();
    match is_named && is_kept || dir == DATA_DIR.default_path() {
        true => String::new(),
        false => format!(" --kubeconfig {}", quote(&file)),
    }
}

#[cfg(test)]
mod tests {
    use std::ffi::OsStr;

    use clap::CommandFactory;

    use super::*;
    use crate::skiff::args::Cli;

    #[test]
    fn the_commands_take_the_flag_that_they_get() {
        let mut skiff = Cli::command();
        skiff.build();
        let default = |command: &str, flag: &str| {
            let mut words = command.split(' ').skip(1).take_while(|word| *word != "BACKUP");
            let found = words.try_fold(&skiff, |parent, name| parent.find_subcommand(name));
            let flag =
                found.unwrap().get_arguments().find(|argument| argument.get_long() == Some(flag));
            let values = flag.unwrap_or_else(|| panic!("{command}")).get_default_values();
            values.first().map(|value| PathBuf::from(AsRef::<OsStr>::as_ref(value)))
        };
        for &command in MACHINE_COMMANDS.iter().chain(MASTER_COMMANDS) {
            assert!(default(command, "data-dir").is_none_or(|dir| dir == DATA_DIR.default_path()));
        }
        assert_eq!(default("skiff lab", "dir").unwrap(), LAB_DIR.default_path());
    }
}
