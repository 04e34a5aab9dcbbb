//! Stores the flags of a service as environment variables, in a file that systemd reads.
//!
//! ```text
//! SKIFF_API_PORT="7443"
//! SKIFF_NODE_LABELS="disk=ssd,rack=3"
//! ```
//!
//! If a flag is given again, only its line is replaced. All other lines are kept, so users can edit
//! the file by hand.

use std::ffi::OsStr;
use std::path::Path;

use anyhow::{Context, bail, ensure};
use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Command, ValueHint};

use crate::skiff::args::config_file;

/// The name and the value of an environment variable.
pub(super) type Variable = (String, String);

/// The comment at the top of a new settings file.
const HEADER: &str = "# Flags of the service, as variables (SKIFF_API_PORT for --api-port).\n";

/// Returns the names of the variables for the flags that `--unset` lists. `text` is the
/// content of the service's settings file. Fails if removing them would change the data directory.
pub(super) fn variables_to_unset(
    command: &Command,
    unset: &[String],
    text: &str,
) -> anyhow::Result<Vec<String>> {
    let mut variables = Vec::new();
    let mut remaining_text = text.to_owned();
    for name in unset {
        let name = name.trim_start_matches('-');
        let flag = command.get_arguments().find(|flag| flag.get_long() == Some(name));
        let variable = flag
            .and_then(Arg::get_env)
            .map(|variable_name| variable_name.to_string_lossy().into_owned());
        let Some(variable) = variable else { bail!("the service has no flag --{name} to unset") };
        if variable_value(text, &variable).is_none() {
            eprintln!(
                "warning: the service was not given --{name}; if the flag is in a config file, \
                 edit that file, because --unset does not change it"
            );
        }
        remaining_text = without_variable(&remaining_text, &variable);
        variables.push(variable);
    }
    if let Ok(dir) = data_dir(text, super::DATA_DIR) {
        let keeps_data_dir = data_dir(&remaining_text, super::DATA_DIR)? == dir;
        ensure!(
            keeps_data_dir,
            "--unset would change the data directory and leave the cluster behind; keep it with \
             --data-dir {dir}"
        );
    }
    Ok(variables)
}

/// Converts the flags that the user gave, on the command line or in the environment, into variables
/// for the settings file.
pub(crate) fn user_flags_as_env_variables(
    command: &Command,
    matches: &ArgMatches,
) -> anyhow::Result<Vec<Variable>> {
    let mut variables = Vec::new();
    for flag in command.get_arguments().filter(|flag| flag.get_id() != "unset") {
        let id = flag.get_id().as_str();
        // Built-in flags such as `--help` have no value in `matches`, so test for the flag before
        // asking for its source.
        let source = matches.try_get_raw(id).ok().and_then(|_| matches.value_source(id));
        if !matches!(source, Some(ValueSource::CommandLine | ValueSource::EnvVariable)) {
            continue;
        }
        let name = flag.get_long().unwrap_or(id);
        let Some(variable) = flag.get_env() else {
            bail!(
                "--{name} is for a single start and cannot be saved in a service, which would \
                 use it at every start; give it to `skiff {}`",
                command.get_name()
            )
        };
        let is_path = flag.get_value_hint() == ValueHint::AnyPath;
        let values = matches.get_raw(id).into_iter().flatten();
        let values =
            values.map(|value| value_to_text(value, is_path)).collect::<anyhow::Result<Vec<_>>>();
        let values = values.with_context(|| format!("--{name}"))?;
        variables.push((variable.to_string_lossy().into_owned(), values.join(",")));
    }
    Ok(variables)
}

/// Converts a flag's value into text for the settings file. A path is made absolute, because
/// services start in `/`.
fn value_to_text(value: &OsStr, is_path: bool) -> anyhow::Result<String> {
    let value = match is_path && value != "-" {
        true => std::path::absolute(value)?.into_os_string(),
        false => value.to_owned(),
    };
    match value.into_string() {
        Ok(text) if !text.contains(['\n', '\r', '\0']) => Ok(text),
        _ => bail!(
            "cannot save this value for the systemd service: the value of a service's flag must \
             be one line of UTF-8 text"
        ),
    }
}

/// Returns the new content of the settings file: the `present` content with the `given` variables
/// set.
pub(super) fn merge_variables(present: Option<&str>, given: &[Variable]) -> String {
    let mut lines: Vec<String> = match present {
        Some(text) => text.lines().map(str::to_owned).collect(),
        None => HEADER.lines().map(str::to_owned).collect(),
    };
    for (name, value) in given {
        let line = format!("{name}=\"{}\"", value.replace('\\', "\\\\").replace('"', "\\\""));
        match lines
            .iter_mut()
            .find(|line| parse_assignment(line).is_some_and(|(found, _)| found == name))
        {
            // If the value is unchanged, keep the line as the user wrote it.
            Some(found)
                if parse_assignment(found).is_some_and(|(_, present)| present == *value) => {}
            Some(found) => *found = line,
            None => lines.push(line),
        }
    }
    lines.iter().map(|line| format!("{line}\n")).collect()
}

/// Returns the name of a flag's environment variable, such as `SKIFF_API_PORT` for `api-port`.
pub(super) fn variable_for_flag(flag: &str) -> String {
    format!("SKIFF_{}", flag.to_uppercase().replace('-', "_"))
}

/// Returns the settings `text` without the lines that set the variable `name`.
pub(super) fn without_variable(text: &str, name: &str) -> String {
    let others =
        text.lines().filter(|line| parse_assignment(line).is_none_or(|(found, _)| found != name));
    others.map(|line| format!("{line}\n")).collect()
}

/// Returns the value of the variable `name` in the settings `text`.
pub(super) fn variable_value(text: &str, name: &str) -> Option<String> {
    // If a variable is set more than once, the last assignment counts, as it does for systemd.
    let mut assignments = text.lines().rev().filter_map(parse_assignment);
    let (_, value) = assignments.find(|(variable, _)| *variable == name)?;
    Some(value)
}

/// Returns the data directory of a service with the settings `text`. The directory may also be set
/// in the config file that `SKIFF_CONFIG` refers to.
pub(super) fn data_dir(text: &str, default: &str) -> anyhow::Result<String> {
    if let Some(dir) = variable_value(text, "SKIFF_DATA_DIR") {
        return Ok(dir);
    }
    let Some(config) = variable_value(text, "SKIFF_CONFIG") else { return Ok(default.to_owned()) };
    let dir = config_file::read_flag_value(Path::new(&config), "data-dir")
        .with_context(|| format!("cannot read the config file {config}"))?;
    Ok(dir.unwrap_or_else(|| default.to_owned()))
}

/// Parses a line of the form `NAME="value"`. Returns `None` for comments and for lines without `=`.
fn parse_assignment(line: &str) -> Option<(&str, String)> {
    let (name, value) = line.trim().split_once('=')?;
    if name.starts_with(['#', ';']) {
        return None;
    }
    let quoted = value.strip_prefix('"').and_then(|value| value.strip_suffix('"'));
    let Some(quoted) = quoted else { return Some((name, value.trim_matches('\'').to_owned())) };
    let mut text = String::new();
    let mut characters = quoted.chars();
    while let Some(character) = characters.next() {
        text.push(if character == '\\' { characters.next().unwrap_or('\\') } else { character });
    }
    Some((name, text))
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::skiff::args::Cli;

    fn variables_from_args(typed: &[&str]) -> anyhow::Result<Vec<Variable>> {
        let typed = [&["skiff", "install"], typed].concat();
        let matches = Cli::command().try_get_matches_from(typed)?;
        let mut skiff = Cli::command();
        skiff.build();
        let (_, install) = matches.subcommand().unwrap();
        let (name, service) = install.subcommand().unwrap();
        user_flags_as_env_variables(
            skiff.find_subcommand("install").unwrap().find_subcommand(name).unwrap(),
            service,
        )
    }

    #[test]
    fn given_flags_become_variables() {
        let pair = |name: &str, value: &str| (name.to_owned(), value.to_owned());
        let flags = ["up", "--api-port", "7443", "--node-labels", "a=b,c=d", "--node-labels=e=f"];
        assert_eq!(
            variables_from_args(&flags).unwrap(),
            [pair("SKIFF_API_PORT", "7443"), pair("SKIFF_NODE_LABELS", "a=b,c=d,e=f")]
        );
        assert_eq!(variables_from_args(&["up"]).unwrap(), []);
        let relative = variables_from_args(&["up", "--data-dir", "data"]).unwrap();
        let absolute = std::env::current_dir().unwrap().join("data");
        assert_eq!(relative, [pair("SKIFF_DATA_DIR", absolute.to_str().unwrap())]);
        let once = variables_from_args(&["server", "--force-new-group"]).unwrap_err().to_string();
        assert!(once.contains("give it to `skiff server`"), "{once}");
        assert!(variables_from_args(&["up", "--node-labels", "a=b\nc"]).is_err());
    }

    #[test]
    fn other_lines_of_the_file_stay() {
        let given = [("A".to_owned(), r#"1"\2"#.to_owned()), ("B".to_owned(), "2".to_owned())];
        let new = merge_variables(None, &given);
        assert!(new.ends_with("\nA=\"1\\\"\\\\2\"\nB=\"2\"\n"), "{new}");
        assert_eq!(variable_value(&new, "A").as_deref(), Some(r#"1"\2"#));
        assert_eq!(merge_variables(Some(&new), &given), new, "a repetition changes nothing");
        let edited = "# mine\nB=2\nC='3'\n";
        assert_eq!(merge_variables(Some(edited), &given[1..]), edited);
        let changed = [("B".to_owned(), "4".to_owned())];
        assert_eq!(merge_variables(Some(edited), &changed), "# mine\nB=\"4\"\nC='3'\n");
        assert_eq!(without_variable(edited, "B"), "# mine\nC='3'\n");
        assert_eq!(variable_value(edited, "C").as_deref(), Some("3"));
        assert_eq!(variable_value("#A=1\n", "A"), None);
    }

    #[test]
    fn the_data_directory_is_found_in_either_file() {
        let dir = tempfile::tempdir().unwrap();
        let config = dir.path().join("skiff.yaml");
        std::fs::write(&config, "data-dir: /srv/skiff\n").unwrap();
        let config = format!("SKIFF_CONFIG={}\n", config.display());
        let both = format!("{config}SKIFF_DATA_DIR=/srv/skiff\n");
        let skiff = Cli::command();
        let up = skiff.find_subcommand("install").unwrap().find_subcommand("up").unwrap();
        for (text, flags, is_allowed) in [
            (&config, "config", false),
            (&both, "config", true),
            (&both, "config,data-dir", false),
            (&both, "", false),
        ] {
            let unset = Vec::from_iter(flags.split(',').map(str::to_owned));
            assert_eq!(
                variables_to_unset(up, &unset, text).is_ok(),
                is_allowed,
                "{flags} of {text}"
            );
        }
        for (text, expected) in [
            (String::new(), "/default"),
            ("SKIFF_DATA_DIR=\"/a b\"\n".to_owned(), "/a b"),
            (config.clone(), "/srv/skiff"),
            (config + "SKIFF_DATA_DIR=/first\n", "/first"),
        ] {
            assert_eq!(data_dir(&text, "/default").unwrap(), expected, "{text}");
        }
        assert!(data_dir("SKIFF_CONFIG=/nonexistent.yaml", "/default").is_err());
    }
}
