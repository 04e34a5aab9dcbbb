//! Gives advice if the user has confused the programs `skiff` and `skiffctl`. For example,
//! `skiff get pods` was meant for `skiffctl`.
//!
//! The files `skiff.txt` and `skiffctl.txt` list the commands of both programs. This module looks
//! commands up there, so that `skiffctl` does not have to link the command-line definitions of
//! `skiff`.

use std::ffi::OsString;

use skiff_util::advice::quote;

use super::entry::ExtraCommandHelp;

/// The environment variables that select the cluster, lab or lesson on which a command acts.
const CLUSTER_VARIABLES: [&str; 4] =
    ["KUBECONFIG", "SKIFF_DATA_DIR", "SKIFF_LAB_DIR", "SKIFF_LEARN_DIR"];

/// Returns a `sudo` prefix that passes on those `variables` that select a cluster. Plain `sudo`
/// would drop them, and `skiff` would then act on another cluster. The prefix ends with a space.
pub(super) fn sudo_prefix_preserving_env_vars(
    variables: impl Iterator<Item = (OsString, OsString)>,
) -> String {
    let kept = variables.filter(|(name, _)| CLUSTER_VARIABLES.iter().any(|known| name == *known));
    let kept = kept.map(|(name, value)| format!(" {}={}", quote(name), quote(value)));
    format!("sudo{} ", Vec::from_iter(kept).concat())
}

/// Returns a message that suggests the right program if the user gave a `skiffctl` command to
/// `skiff`, or the reverse. The right program is the one that recognizes more of the leading
/// `words` as commands. `program` is the program that the user ran. The prefix `sudo` is put before
/// a suggested `skiff` command.
pub(super) fn suggest_other_program(
    program: &str,
    words: &[OsString],
    sudo: &str,
) -> Option<String> {
    let words = skiff_util::advice::shown_arguments(words.iter().skip(1).cloned());
    let words = Vec::from_iter(words.iter().map(|word| word.display().to_string()));
    let (other, role) = match program {
        "skiff" => ("skiffctl", "a verb of skiffctl, the client that works like kubectl"),
        _ => ("skiff", "a command of skiff, which runs clusters, labs and lessons"),
    };
    let names = leading_command_names(other, &words);
    if names.len() <= leading_command_names(program, &words).len() {
        return None;
    }
    let sudo = if other == "skiff" { sudo } else { "" };
    let line = Vec::from_iter(words.iter().map(quote)).join(" ");
    Some(format!("`{}` is {role}; run:\n\n  {sudo}{other} {line}", names.join(" ")))
}

/// Returns the leading `words` that are commands or subcommands of `program`. Flags and their
/// values are skipped.
fn leading_command_names<'a>(program: &str, words: &'a [String]) -> Vec<&'a str> {
    let mut names = Vec::new();
    let mut is_flag_value = false;
    for word in words {
        if !is_flag_value && !word.starts_with('-') && word != "help" {
            names.push(word.as_str());
            if ExtraCommandHelp::for_command_path(&format!("{program} {}", names.join(" ")))
                .is_none()
            {
                names.pop();
                break;
            }
        }
        is_flag_value = word.starts_with('-') && !word.contains('=');
    }
    names
}
