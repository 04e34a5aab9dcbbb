//! Advice for a command line that belongs to the other program, such as `skiff get pods`.
//!
//! The entries of the help tell which commands exist, so `skiffctl` need not link the
//! command line of `skiff`.

use std::ffi::OsString;

use skiff_advice::quote;

use super::entry::Entry;

/// The variables that choose the cluster, lab or lesson of a command.
const CLUSTER_VARIABLES: [&str; 4] =
    ["KUBECONFIG", "SKIFF_DATA_DIR", "SKIFF_LAB_DIR", "SKIFF_LEARN_DIR"];

/// Sudo with those of the `variables` that it would drop and without which `skiff` would act on
/// another cluster. It ends with a space.
pub(super) fn sudo_with_cluster_variables(
    variables: impl Iterator<Item = (OsString, OsString)>,
) -> String {
    let kept = variables.filter(|(name, _)| CLUSTER_VARIABLES.iter().any(|known| name == *known));
    let kept = kept.map(|(name, value)| format!(" {}={}", quote(name), quote(value)));
    format!("sudo{} ", Vec::from_iter(kept).concat())
}

/// The message, if the other program knows more of the words than `program` does. `sudo` goes
/// before a command of `skiff`.
pub(super) fn suggest_other_program(
    program: &str,
    words: &[OsString],
    sudo: &str,
) -> Option<String> {
    let words = skiff_advice::shown_arguments(words.iter().skip(1).cloned());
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

/// The names of the commands of `program` with which the words begin, apart from flags.
fn leading_command_names<'a>(program: &str, words: &'a [String]) -> Vec<&'a str> {
    let mut names = Vec::new();
    let mut is_flag_value = false;
    for word in words {
        if !is_flag_value && !word.starts_with('-') && word != "help" {
            names.push(word.as_str());
            if Entry::for_command(&format!("{program} {}", names.join(" "))).is_none() {
                names.pop();
                break;
            }
        }
        is_flag_value = word.starts_with('-') && !word.contains('=');
    }
    names
}
