//! Messages often suggest a command. This module completes such a command, so that the user can
//! copy and run it. It adds `sudo`, the binary's path, and flags such as `--data-dir`. The flags
//! select the same cluster as the running command.

use std::sync::OnceLock;

use crate::advice::shell::{as_root, as_user, needs_sudo, program};

/// Messages recommend these system commands, which need root privileges.
const SYSTEM_COMMANDS: Scope = Scope {
    commands: &[
        "systemctl",
        "journalctl",
        "timedatectl",
        "apt-get",
        "apt",
        "dnf",
        "mv",
        "docker image",
    ],
    needs_root: true,
    flags: Vec::new(),
};

static DECLARED_SCOPES: OnceLock<Vec<Scope>> = OnceLock::new();

/// A rule that completes some of the commands that messages suggest. It adds flags, and `sudo` if
/// the commands need root. A suggested command then acts on the same cluster, lab or lesson as the
/// running command.
#[derive(Debug)]
pub struct Scope {
    /// The rule applies to command lines that start with one of these, such as `skiff lab`.
    pub commands: &'static [&'static str],
    /// Whether these commands need root.
    pub needs_root: bool,
    /// The flags to add. Each flag is either empty or has the form that
    /// [`PathFlag::with`](super::PathFlag::with) returns, such as `" --dir /tmp/lab"`.
    pub flags: Vec<String>,
}

impl Scope {
    fn includes_command(&self, command: &str) -> bool {
        let mut remainders = self.commands.iter().filter_map(|start| command.strip_prefix(*start));
        !command.contains('\n') && remainders.any(|rest| rest.is_empty() || rest.starts_with(' '))
    }

    /// Adds each flag in `self.flags` to the `arguments` of a suggested command, unless the flag is
    /// already there. The flags are inserted before a nested command (` -- `) or a redirection
    /// (` > `).
    fn add_missing_flags(&self, arguments: &str) -> String {
        let end =
            [" -- ", " > "].into_iter().filter_map(|separator| arguments.find(separator)).min();
        let (command_arguments, tail) = arguments.split_at(end.unwrap_or(arguments.len()));
        let mut line = command_arguments.to_owned();
        for flag in &self.flags {
            // Extract `--dir` from a text such as `" --dir /tmp/lab"`. Because of the leading
            // space, the flag's name is the second part.
            let flag_name = flag.split(' ').nth(1);
            if !command_arguments.split(' ').any(|word| Some(word) == flag_name) {
                line += flag;
            }
        }
        line + tail
    }
}

/// Registers the flags that this process must add to suggested commands. Also registers which of
/// these commands need root. [`complete`] uses this information. Only the first call has an effect.
pub fn declare(scopes: Vec<Scope>) {
    let _ = DECLARED_SCOPES.set(scopes);
}

/// Completes the commands in backticks in `message`, so that the user can copy and run them. It
/// adds `sudo`, the binary's path and missing flags, as registered with [`declare`].
pub fn complete(message: &str) -> String {
    let Some(declared) = DECLARED_SCOPES.get() else { return message.to_owned() };
    complete_quoted_commands(message, declared, command_prefix)
}

/// Adds `sudo`, the binary's path and missing flags to the commands in a fix that `skiffctl trace`
/// suggests. Unlike [`complete`], this also handles `skiffctl` commands that are not in backticks.
pub fn complete_remedy(remedy: &str) -> String {
    let Some(declared) = DECLARED_SCOPES.get() else { return remedy.to_owned() };
    complete(&complete_unquoted_commands(remedy, declared, command_prefix))
}

/// Returns the words that the user must type to run the binary `name`, with sudo if necessary.
fn command_prefix(name: &str, needs_root: bool) -> String {
    match name {
        "skiff" | "skiffctl" if needs_root => as_root(&program(name)),
        "skiff" | "skiffctl" => as_user(&program(name)),
        _ if needs_sudo() => format!("sudo {name}"),
        _ => name.to_owned(),
    }
}

/// Completes the `skiffctl` commands in `remedy` that are not in backticks. They then use the same
/// cluster as the running command. The flags come from the `skiffctl` entry of `scopes`.
///
/// The end of such a command is unknown, so the flags are inserted directly after `skiffctl`. The
/// flag `-n` is left out, because the command already specifies its namespace.
fn complete_unquoted_commands(
    remedy: &str,
    scopes: &[Scope],
    prefix_for: impl Fn(&str, bool) -> String,
) -> String {
    let Some(scope) = scopes.iter().find(|scope| scope.includes_command("skiffctl")) else {
        return remedy.to_owned();
    };
    let mut prefix = prefix_for("skiffctl", scope.needs_root);
    prefix.extend(scope.flags.iter().map(String::as_str).filter(|flag| !flag.starts_with(" -n ")));
    let parts = remedy.split('`').enumerate().map(|(index, part)| match index % 2 {
        0 => {
            let words = part.split(' ').map(|word| match word {
                "skiffctl" => prefix.clone(),
                "(skiffctl" => format!("({prefix}"),
                _ => word.to_owned(),
            });
            Vec::from_iter(words).join(" ")
        }
        _ => part.to_owned(),
    });
    Vec::from_iter(parts).join("`")
}

/// Adds `sudo`, the binary's path and missing flags to the commands that `message` has in
/// backticks. Only known system commands and the commands listed in `scopes` are changed.
/// `prefix_for` returns the words that run a binary, given its name and whether it needs root.
fn complete_quoted_commands(
    message: &str,
    scopes: &[Scope],
    prefix_for: impl Fn(&str, bool) -> String,
) -> String {
    let Some((before, rest)) = message.split_once('`') else { return message.to_owned() };
    let Some((between, after)) = rest.rsplit_once('`') else { return message.to_owned() };
    let system = SYSTEM_COMMANDS;
    let parts = between.split('`').map(|part| {
        let Some(scope) = scopes.iter().chain([&system]).find(|scope| scope.includes_command(part))
        else {
            return part.to_owned();
        };
        let (name, arguments) = part.split_at(part.find(' ').unwrap_or(part.len()));
        format!("{}{}", prefix_for(name, scope.needs_root), scope.add_missing_flags(arguments))
    });
    format!("{before}`{}`{after}", Vec::from_iter(parts).join("`"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_remedy_stays_in_the_cluster_of_its_trace() {
        let flags = vec![" --context lab".into(), " -n shop".into()];
        let scopes = [Scope { commands: &["skiffctl"], needs_root: false, flags }];
        for (remedy, expected) in [
            ("run: skiffctl delete pod/a -n b", "run: skiffctl --context lab delete pod/a -n b"),
            ("See it (skiffctl trace a).", "See it (skiffctl --context lab trace a)."),
            ("`skiffctl logs a` of my-skiffctl", "`skiffctl logs a` of my-skiffctl"),
        ] {
            assert_eq!(
                complete_unquoted_commands(remedy, &scopes, |name, _| name.to_owned()),
                expected
            );
        }
    }

    #[test]
    fn commands_of_a_scope_get_what_they_lack() {
        let scopes = [
            Scope {
                commands: &["skiff lab"],
                needs_root: true,
                flags: vec![" --dir /d".into(), String::new()],
            },
            Scope { commands: &["skiffctl"], needs_root: false, flags: vec![" -n shop".into()] },
        ];
        let prefix_for = |name: &str, needs_root: bool| match needs_root {
            true => format!("sudo {name}"),
            false => name.to_owned(),
        };
        for (message, expected) in [
            ("run `skiff lab up`.", "run `sudo skiff lab up --dir /d`."),
            ("`skiff lab` or `skiff up`", "`sudo skiff lab --dir /d` or `skiff up`"),
            ("`skiff lab up --dir /e`", "`sudo skiff lab up --dir /e`"),
            ("`skiff lab exec a -- ls --dir`", "`sudo skiff lab exec a --dir /d -- ls --dir`"),
            ("`skiffctl ingress ca > file`", "`skiffctl ingress ca -n shop > file`"),
            ("a stray ` and `skiffctl logs a`", "a stray ` and `skiffctl logs a -n shop`"),
            ("`systemctl start docker`", "`sudo systemctl start docker`"),
        ] {
            assert_eq!(complete_quoted_commands(message, &scopes, prefix_for), expected);
        }
        for message in ["skiff lab up", "`skiff lab", "`skiff label`", "`sudo skiff lab`", "``"] {
            assert_eq!(complete_quoted_commands(message, &scopes, prefix_for), message);
        }
    }
}
