//! Reads the config file of `--config`. The file is a YAML mapping of flags without their dashes:
//!
//! ```yaml
//! data-dir: /srv/skiff
//! api-port: 7443
//! node-labels: [disk=ssd, rack=3]
//! ```
//!
//! The file's entries are inserted before the arguments of the command line. Clap therefore
//! validates them like other arguments, and the command line takes precedence. An entry is ignored
//! if its environment variable is set, because variables also take precedence over the file.
//!
//! A flag on the command line normally replaces the list in the file. However, the flags that clap
//! allows to be repeated add to the file's list. These are `--node-labels`, `--tls-san`, `--peer`,
//! `--trusted-networks`, `--extended-resource`, `--shutdown-grace-period-by-pod-priority` and
//! `--without`. `--without none` empties the list.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use anyhow::{Context, anyhow};
use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Command, CommandFactory};
use skiff_text::yaml::mistakes::{self, Written};
use skiff_text::yaml::{Content, Node, Scalar};

use super::Cli;

/// Adds the entries of the config file to the arguments, if the command has the flag `--config`.
/// The file is given by that flag or by `SKIFF_CONFIG`. Also merges the lists of repeated flags.
pub(crate) fn expand(arguments: Vec<OsString>) -> anyhow::Result<Vec<OsString>> {
    let skiff = Cli::command();
    let arguments = merge_repeated_lists(arguments, &skiff);
    let name = subcommand_index(&arguments).and_then(|place| arguments[place].to_str());
    let command = name.and_then(|name| skiff.find_subcommand(name));
    let Some(command) = command.filter(|command| has_flag(command, "config")) else {
        return Ok(arguments);
    };
    let Some(path) = config_path_in_arguments(&arguments)
        .or_else(|| std::env::var_os("SKIFF_CONFIG").map(PathBuf::from))
    else {
        return Ok(arguments);
    };
    let text = read_config_text(&path)
        .with_context(|| format!("cannot read the config file {}", path.display()))?;
    let extra =
        config_to_arguments(&text, command, |variable| std::env::var_os(variable).is_some())
            .with_context(|| format!("cannot use the config file {}", path.display()))?;
    Ok(insert_after_subcommand(arguments, extra))
}

/// Merges the lists of a repeated flag into its last occurrence, because clap uses only the last
/// occurrence. A later item replaces an earlier item with the same key, and an empty list discards
/// all earlier items. The config file's list is not merged, so the command line still replaces it.
fn merge_repeated_lists(mut arguments: Vec<OsString>, skiff: &Command) -> Vec<OsString> {
    let key = |item: &str| item.split(['=', '<']).next().map(|key| key.trim().to_owned());
    let flags = skiff.find_subcommand("up").into_iter().flat_map(Command::get_arguments);
    let lists = flags.filter(|flag| {
        matches!(flag.get_action(), clap::ArgAction::Set)
            && flag.get_value_names().into_iter().flatten().any(|name| name.ends_with(",…"))
    });
    for flag in lists.filter_map(|flag| Some(format!("--{}=", flag.get_long()?))) {
        let mut merged = String::new();
        let mut is_value = false;
        for argument in arguments.iter_mut().take_while(|argument| *argument != "--") {
            let text = argument.to_str().unwrap_or("-");
            let prefix = if is_value { "" } else { &flag };
            is_value = text == flag.trim_end_matches('=');
            if let Some(list) = text.strip_prefix(prefix).filter(|list| !list.starts_with('-')) {
                let is_not_replaced = |old: &&str| list.split(',').all(|new| key(new) != key(old));
                let kept = merged
                    .split_terminator(',')
                    .filter(|old| !list.is_empty() && is_not_replaced(old));
                merged = Vec::from_iter(kept.chain([list])).join(",");
                *argument = format!("{prefix}{merged}").into();
            }
        }
    }
    arguments
}

/// Returns the value that the config file at `path` gives to one flag.
pub(crate) fn read_flag_value(path: &Path, flag: &str) -> anyhow::Result<Option<String>> {
    let entries = parse_entries(&read_config_text(path)?)?;
    Ok(entries
        .iter()
        .find(|(key, _)| key == flag)
        .and_then(|(_, value)| scalar_as_flag_value(value)))
}

fn read_config_text(path: &Path) -> anyhow::Result<String> {
    Ok(skiff_text::yaml::decode(&std::fs::read(path)?)?)
}

fn parse_entries(text: &str) -> anyhow::Result<Vec<(String, Rc<Node>)>> {
    let error = match skiff_text::yaml::read_settings(text).map(|file| file.content) {
        Ok(Content::Object(entries)) => return Ok(entries),
        Ok(Content::Scalar(Scalar::Null, _)) => return Ok(Vec::new()),
        Ok(_) => anyhow!("expected a mapping such as `api-port: 7443`"),
        Err(error) => error.into(),
    };
    Err(mistakes::in_text(text).map_or(error, Into::into))
}

/// Improves an error about the setting `key` in the config file `text`, by adding the setting's
/// line number. If a common YAML mistake has caused the error, reports that mistake instead.
fn add_line_to_error(text: &str, key: &str, error: anyhow::Error) -> anyhow::Error {
    if let Some(mistake) = mistakes::in_text(text) {
        return mistake.into();
    }
    let Some(file) = Written::first(text) else { return error };
    match file.in_field(key) {
        Some(mistake) => anyhow!("{error}; {mistake}"),
        None => anyhow!("{error} (line {})", file.line(key)),
    }
}

/// Whether a command has a flag of this name.
fn has_flag(command: &Command, name: &str) -> bool {
    command.get_arguments().any(|flag| flag.get_long() == Some(name))
}

/// Validates one entry of the config file separately. An error then refers to the entry, and not to
/// an argument that the user never typed.
fn validate_entry(command: &Command, key: &str, argument: &OsString) -> anyhow::Result<()> {
    let alone = command.clone().no_binary_name(true).mut_args(|flag| flag.required(false));
    let Err(error) = alone.try_get_matches_from([argument]) else { return Ok(()) };
    let text = |kind| match error.get(kind) {
        Some(ContextValue::String(text)) => Some(text.trim_start_matches('-')),
        _ => None,
    };
    // Clap has parsed the setting `key` alone, so it may complain about a different flag, such as
    // one that `key` requires. Ignore such an error, because all settings are checked together
    // later.
    let flag = text(ContextKind::InvalidArg).and_then(|flag| flag.split([' ', '=']).next());
    if flag != Some(key) {
        return Ok(());
    }
    let why = match error.kind() {
        ErrorKind::UnknownArgument => {
            let instead = text(ContextKind::SuggestedArg);
            let instead = instead.map(|flag| format!("; did you mean {flag}?")).unwrap_or_default();
            format!("`skiff {}` has no flag of this name{instead}", command.get_name())
        }
        ErrorKind::MissingRequiredArgument | ErrorKind::ArgumentConflict => return Ok(()),
        _ => {
            let message = error.to_string();
            let first = message.lines().next().unwrap_or_default();
            first.trim_start_matches("error: ").to_owned()
        }
    };
    Err(anyhow!("{key}: {why}"))
}

fn config_path_in_arguments(arguments: &[OsString]) -> Option<PathBuf> {
    let mut arguments = arguments.iter();
    while let Some(argument) = arguments.next() {
        let text = argument.to_string_lossy();
        if text == "--" {
            return None;
        }
        if text == "--config" {
            return arguments.next().map(PathBuf::from);
        }
        if let Some(path) = text.strip_prefix("--config=") {
            return Some(path.into());
        }
    }
    None
}

/// Converts the text of a config file to command-line arguments. `is_set` tells whether an
/// environment variable is set.
fn config_to_arguments(
    text: &str,
    command: &Command,
    is_set: impl Fn(&str) -> bool,
) -> anyhow::Result<Vec<OsString>> {
    let mut arguments = Vec::new();
    for (key, value) in parse_entries(text)? {
        if is_set(&format!("SKIFF_{}", key.to_uppercase().replace('-', "_"))) {
            continue;
        }
        let with_line = |error| add_line_to_error(text, &key, error);
        let text = |value: &Rc<Node>| {
            scalar_as_flag_value(value).ok_or_else(|| {
                with_line(anyhow!(
                    "{key}: expected text, a number, true, false, or a list of such values"
                ))
            })
        };
        let (argument, is_given) = match &value.content {
            Content::Scalar(Scalar::Bool(on), _) if takes_bool(command, &key) => {
                (format!("--{key}={on}"), true)
            }
            Content::Scalar(Scalar::Bool(on), _)
                if is_flag_without_value(command, &key)
                    || scalar_as_flag_value(&value).is_none() =>
            {
                (format!("--{key}"), *on)
            }
            // Join the items with commas, because flags that take a list expect this form.
            Content::List(values) => {
                let values = values.iter().map(text).collect::<anyhow::Result<Vec<_>>>()?;
                (format!("--{key}={}", values.join(",")), true)
            }
            _ => (format!("--{key}={}", text(&value)?), true),
        };
        let argument = argument.into();
        validate_entry(command, &key, &argument).map_err(with_line)?;
        arguments.extend(is_given.then_some(argument));
    }
    Ok(arguments)
}

/// Whether a flag takes `true` or `false` as its value, as in `--name=false`.
fn takes_bool(command: &Command, name: &str) -> bool {
    let flags = command.get_arguments().filter(|flag| flag.get_long() == Some(name));
    let mut values = flags.flat_map(clap::Arg::get_possible_values);
    !is_flag_without_value(command, name) && values.any(|value| value.get_name() == "false")
}

fn is_flag_without_value(command: &Command, name: &str) -> bool {
    let mut flags = command.get_arguments();
    flags.any(|flag| flag.get_long() == Some(name) && !flag.get_action().takes_values())
}

/// Converts a YAML scalar to the text of a flag's value. Returns `None` for `true`, `false` and
/// null.
///
/// The YAML parser follows YAML 1.1, which reads `no` as a boolean and `0440` as an octal number.
/// Existing config files use such values as plain text, so they are returned exactly as written.
fn scalar_as_flag_value(node: &Node) -> Option<String> {
    let Content::Scalar(scalar, written) = &node.content else { return None };
    let digits = written.trim_start_matches(['+', '-']);
    let is_padded = digits.len() > 1
        && digits.starts_with('0')
        && digits.bytes().all(|byte| byte.is_ascii_digit());
    match *scalar {
        Scalar::Null => None,
        Scalar::Bool(on) if written.eq_ignore_ascii_case(&on.to_string()) => None,
        _ if is_padded || written.contains(['_', 'X', 'O']) || digits.starts_with("0B") => {
            Some(written.clone())
        }
        Scalar::Int(int) => Some(int.to_string()),
        Scalar::Float(float) if float.is_finite() => Some(format!("{float:?}")),
        _ => Some(written.clone()),
    }
}

/// Inserts `extra` after the subcommand, before the other arguments.
fn insert_after_subcommand(mut arguments: Vec<OsString>, extra: Vec<OsString>) -> Vec<OsString> {
    let place = subcommand_index(&arguments).map_or(arguments.len(), |place| place + 1);
    arguments.splice(place..place, extra);
    arguments
}

/// Returns the index of the subcommand, which is the first argument that is not a flag.
fn subcommand_index(arguments: &[OsString]) -> Option<usize> {
    let is_word = |argument: &OsString| !argument.to_string_lossy().starts_with('-');
    arguments.iter().skip(1).position(is_word).map(|place| place + 1)
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::skiff::args::{Cli, Command};

    fn parse_up_with_config(
        file: &str,
        typed: &[&str],
        variable: Option<&str>,
    ) -> anyhow::Result<crate::skiff::args::UpArgs> {
        let skiff = Cli::command();
        let up = skiff.find_subcommand("up").unwrap();
        let extra = config_to_arguments(file, up, |name| Some(name) == variable)?;
        let arguments = insert_after_subcommand(typed.iter().map(OsString::from).collect(), extra);
        match Cli::try_parse_from(arguments)?.command {
            Command::Up(args) => Ok(args),
            other => anyhow::bail!("{other:?}"),
        }
    }

    #[test]
    fn the_command_line_takes_precedence() {
        let file = "api-port: 7000\nnode-name: filed\nnode-labels: [a=1, b=2]\n";
        let args =
            parse_up_with_config(file, &["skiff", "up", "--api-port", "8000"], None).unwrap();
        assert_eq!(args.cluster.api_port, 8000);
        assert_eq!(args.node.node_name.as_deref(), Some("filed"));
        assert_eq!(args.node.node_labels, [("a".into(), "1".into()), ("b".into(), "2".into())]);
    }

    #[test]
    fn the_file_turns_backups_off() {
        for file in ["backups: false\n", "backups: off\n"] {
            let args = parse_up_with_config(file, &["skiff", "up"], None).unwrap();
            assert_eq!(args.cluster.backups.backups, Some(false), "{file}");
        }
    }

    #[test]
    fn a_repeatable_flag_adds_to_the_list_of_the_file() {
        let args = parse_up_with_config("tls-san: [a, b]\n", &["skiff", "up", "--tls-san=c"], None)
            .unwrap();
        assert_eq!(args.cluster.tls_san, ["a", "b", "c"]);
    }

    #[test]
    fn an_argument_replaces_the_whole_list_of_the_file() {
        let file = "eviction-hard: [memory.available<1Gi, nodefs.available<5%]\n";
        let hard = |typed: &[&str]| {
            let args = parse_up_with_config(file, typed, None).unwrap();
            args.node.resources.eviction_hard.unwrap().len()
        };
        assert_eq!(hard(&["skiff", "up"]), 2);
        assert_eq!(hard(&["skiff", "up", "--eviction-hard=pid.available<9"]), 1);
    }

    #[test]
    fn a_variable_takes_precedence_over_the_file() {
        let args =
            parse_up_with_config("node-name: filed\n", &["skiff", "up"], Some("SKIFF_NODE_NAME"))
                .unwrap();
        assert_eq!(args.node.node_name, None);
    }

    #[test]
    fn flags_that_take_text_get_values_as_they_are_written() {
        let skiff = Cli::command();
        let up = skiff.find_subcommand("up").unwrap();
        let kept = ["yes", "on", "N", "0440", "-010", "08", "1_000", "0X1f", "2001-12-14", "1.0"];
        let numbers = [("1.10", "1.1"), ("0x1f", "31"), ("0o17", "15"), ("1e3", "1000.0")];
        let others = [("'1.10'", "1.10"), ("'true'", "true"), ("[no, 010, 2]", "no,010,2")];
        for (written, value) in
            kept.map(|text| (text, text)).into_iter().chain(numbers).chain(others)
        {
            let arguments =
                config_to_arguments(&format!("data-dir: {written}"), up, |_| false).unwrap();
            assert_eq!(arguments, [format!("--data-dir={value}").as_str()]);
        }
    }

    #[test]
    fn switches_take_the_booleans_of_kubernetes() {
        let command = clap::Command::new("c").arg(clap::arg!(--a));
        for (written, count) in [("true", 1), ("yes", 1), ("On", 1), ("false", 0), ("no", 0)] {
            let arguments =
                config_to_arguments(&format!("a: {written}"), &command, |_| false).unwrap();
            assert_eq!(arguments, vec!["--a"; count]);
        }
    }

    #[test]
    fn invalid_files_are_refused() {
        for file in
            ["- a\n", "api-port: {a: 1}\n", "no-such-flag: 1\n", "api-port: many\n", "1: 2\n"]
        {
            assert!(parse_up_with_config(file, &["skiff", "up"], None).is_err(), "{file}");
        }
        assert!(parse_up_with_config("", &["skiff", "up"], None).is_ok());
    }

    #[test]
    fn an_error_names_the_entry() {
        for (file, expected) in [
            (
                "api-prot: 7443\n",
                "api-prot: `skiff up` has no flag of this name; did you mean api-port?",
            ),
            ("server: https://a\n", "server: `skiff up` has no flag of this name"),
            ("api-port: many\n", "api-port: invalid value 'many'"),
            ("api-port: true\n", "api-port: a value is required"),
            ("service-cidr: 10.0.0.0\n", "service-cidr: invalid value '10.0.0.0'"),
            ("node-labels: [a]\n", "node-labels: invalid value 'a'"),
            ("api-port:\u{a0}1\nnode-name: a\n", "line 1, column 10: found a no-break space"),
            ("node-name: a\napi\u{2013}port: 1\n", "line 2, column 4: found a typographic dash"),
        ] {
            let error = parse_up_with_config(file, &["skiff", "up"], None).unwrap_err().to_string();
            assert!(error.starts_with(expected) && !error.contains('\n'), "{error}");
        }
    }

    #[test]
    fn the_file_is_found_in_either_spelling() {
        let named = |arguments: &[&str]| {
            config_path_in_arguments(&arguments.iter().map(OsString::from).collect::<Vec<_>>())
        };
        assert_eq!(named(&["skiff", "up", "--config", "f"]), Some("f".into()));
        assert_eq!(named(&["skiff", "up", "--config=f"]), Some("f".into()));
        assert_eq!(named(&["skiff", "lab", "exec", "n", "--", "x", "--config", "f"]), None);
    }
}
