//! Defines the command line of `skiffctl`, with the same flag names as `kubectl`.
//!
//! This file has the top-level command, the global flags, and the groups of flags that several
//! verbs share. A flag that only one verb has is defined in that verb's file.

use std::ffi::OsString;
use std::path::PathBuf;

use anyhow::bail;
use clap::{Arg, ArgAction, ArgMatches, Args, CommandFactory, Parser};

use super::verbs::Command;

/// Work with a Skiff cluster, with the verbs and flags of kubectl.
#[derive(Debug, Parser)]
#[command(name = "skiffctl", version, max_term_width = 100, args_override_self = true)]
pub(crate) struct Cli {
    /// The global flags, which every verb accepts.
    #[command(flatten)]
    pub(super) global: GlobalArgs,
    /// The verb to run, such as `get`, with its arguments.
    #[command(subcommand)]
    pub(super) command: Command,
}

/// The heading under which every `--help` page lists the global flags.
const GLOBAL_FLAGS_HEADING: &str = "Global options";

/// The global flags, which every verb accepts.
#[derive(Debug, Clone, Default, Args)]
#[command(next_help_heading = GLOBAL_FLAGS_HEADING)]
pub(crate) struct GlobalArgs {
    /// Kubeconfig file [default: $KUBECONFIG, ~/.kube/config, /var/lib/skiff/admin.kubeconfig]
    #[arg(long, global = true, value_name = "FILE", hide_short_help = true)]
    pub(super) kubeconfig: Option<PathBuf>,
    /// Name of the kubeconfig context to use
    #[arg(long, global = true, value_name = "NAME", hide_short_help = true)]
    pub(super) context: Option<String>,
    /// Namespace to work in
    #[arg(short, long, global = true, value_name = "NAME", hide_short_help = true)]
    pub(super) namespace: Option<String>,
    /// Name of the kubeconfig cluster to use
    #[arg(long, global = true, value_name = "NAME", hide_short_help = true)]
    pub(super) cluster: Option<String>,
    /// Name of the kubeconfig user to use
    #[arg(long, global = true, value_name = "NAME", hide_short_help = true)]
    pub(super) user: Option<String>,
    /// Address of the API server
    #[arg(short, long, global = true, value_name = "URL", hide_short_help = true)]
    pub(super) server: Option<String>,
    /// Bearer token for authentication to the API server
    #[arg(long, global = true, hide_short_help = true)]
    pub(super) token: Option<String>,
    /// Send requests as this user (impersonation)
    #[arg(long = "as", global = true, value_name = "USER", hide_short_help = true)]
    pub(super) as_user: Option<String>,
    /// Act as a member of this group; needs --as, and may be repeated
    #[arg(long, global = true, value_name = "GROUP", hide_short_help = true)]
    pub(super) as_group: Vec<String>,
    /// UID of the user that --as specifies
    #[arg(long, global = true, value_name = "UID", hide_short_help = true)]
    pub(super) as_uid: Option<String>,
    /// File with the CA certificate of the server
    #[arg(long, global = true, value_name = "FILE", hide_short_help = true)]
    pub(super) certificate_authority: Option<PathBuf>,
    /// File with the client certificate
    #[arg(long, global = true, value_name = "FILE", hide_short_help = true)]
    pub(super) client_certificate: Option<PathBuf>,
    /// File with the key of the client certificate
    #[arg(long, global = true, value_name = "FILE", hide_short_help = true)]
    pub(super) client_key: Option<PathBuf>,
    /// Do not verify the server's certificate
    #[arg(long, global = true, hide_short_help = true, action = clap::ArgAction::Set, num_args = 0..=1, default_missing_value = "true", require_equals = true, hide_possible_values = true)]
    pub(super) insecure_skip_tls_verify: Option<bool>,
    /// Name to expect in the server's certificate, if it differs from the server's address
    #[arg(long, global = true, value_name = "NAME", hide_short_help = true)]
    pub(super) tls_server_name: Option<String>,
    /// Time limit of a single request, such as 30s; 0 means no limit
    #[arg(long, global = true, value_name = "TIME", hide_short_help = true)]
    pub(super) request_timeout: Option<String>,
    /// Exit with code 1 if the server sends a warning
    #[arg(long, global = true, hide_short_help = true)]
    pub(super) warnings_as_errors: bool,
}

impl GlobalArgs {
    /// Returns the namespace that the user passed with `-n`. An empty value counts as not given.
    pub(super) fn given_namespace(&self) -> Option<&str> {
        self.namespace.as_deref().filter(|name| !name.is_empty())
    }
}

/// The flags that select the manifest files to read.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct FileArgs {
    /// YAML or JSON file, directory or URL; - for stdin
    #[arg(short, long = "filename", value_name = "FILE", value_delimiter = ',')]
    pub(super) filename: Vec<String>,
    /// Read subdirectories too
    #[arg(short = 'R', long, hide_short_help = true)]
    pub(super) recursive: bool,
    /// Directory with a kustomization.yaml
    #[arg(
        short = 'k',
        long,
        value_name = "DIR",
        conflicts_with = "filename",
        hide_short_help = true
    )]
    pub(super) kustomize: Option<PathBuf>,
    /// If true, a file without objects is an error instead of being skipped. With `-R`, the same
    /// applies to a symbolic link to a directory.
    #[arg(skip)]
    pub(super) strict: bool,
    /// If true, YAML documents that are not Kubernetes objects, such as the values of a Helm chart,
    /// are skipped with a warning.
    #[arg(skip)]
    pub(super) skips_other_documents: bool,
}

impl FileArgs {
    pub(super) fn is_empty(&self) -> bool {
        self.filename.is_empty() && self.kustomize.is_none()
    }
}

/// The value of `--dry-run`. Only a command with `None` changes the cluster.
#[derive(Debug, Clone, Copy, Default, PartialEq, clap::ValueEnum)]
pub(crate) enum DryRun {
    #[default]
    #[value(alias = "false")]
    None,
    #[value(alias = "true")]
    Client,
    Server,
}

impl DryRun {
    /// Returns the dry-run mode of a command line, whichever subcommand declares `--dry-run`.
    /// `--local` counts as a client-side dry run, and `diff` counts as a server-side dry run.
    pub(super) fn from_matches(matches: &ArgMatches) -> anyhow::Result<Self> {
        let given = matches.try_get_one("dry_run").ok().flatten().copied().unwrap_or_default();
        let local = matches!(matches.try_get_one("local"), Ok(Some(&true)));
        match (given, matches.subcommand()) {
            (Self::Server, _) if local => {
                bail!("--local cannot be combined with --dry-run=server")
            }
            _ if local => Ok(Self::Client),
            (Self::None, Some(("diff", _))) => Ok(Self::Server),
            (Self::None, Some((_, subcommand_matches))) => Self::from_matches(subcommand_matches),
            _ => Ok(given),
        }
    }
}

/// The flags that are shared by the verbs that write objects.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct WriteObjectArgs {
    /// Change nothing: `client` only shows the request, `server` also checks it
    ///
    /// With --dry-run=client, the change is not sent to the API server. With --dry-run=server, the
    /// API server validates the change, but does not store it.
    #[arg(long, value_enum, default_value_t, hide_possible_values = true, value_name = "MODE")]
    pub(super) dry_run: DryRun,
    /// Output format: json, yaml, name, jsonpath=…, go-template=…
    #[arg(short, long)]
    pub(super) output: Option<String>,
    /// Show metadata.managedFields in the output of -o json or yaml
    #[arg(long, hide_short_help = true)]
    pub(super) show_managed_fields: bool,
    /// Name of the field manager that owns the written fields
    #[arg(long, value_name = "NAME", hide_short_help = true)]
    pub(super) field_manager: Option<String>,
}

/// The flag `--validate`, which decides how the server treats unknown fields in a manifest.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct ValidateArgs {
    /// How to treat unknown fields: strict (reject), warn or ignore
    #[arg(long, default_value = "strict", num_args = 0..=1, default_missing_value = "strict", value_parser = ["strict", "warn", "ignore", "true", "false"], hide_possible_values = true)]
    pub(super) validate: String,
}

impl ValidateArgs {
    /// Returns the value for the request's query parameter `fieldValidation`.
    pub(super) fn field_validation(&self) -> &'static str {
        match self.validate.as_str() {
            "ignore" | "false" => "Ignore",
            "warn" => "Warn",
            _ => "Strict",
        }
    }
}

/// Parses a list of global flags without a verb, as shell completion needs. Returns the defaults if
/// the flags are invalid.
pub(super) fn parse_global_flags(flags: &[String]) -> GlobalArgs {
    let line = ["skiffctl", "version"].map(str::to_owned).into_iter().chain(flags.iter().cloned());
    Cli::try_parse_from(line).map(|cli| cli.global).unwrap_or_default()
}

/// Rewrites the forms that `kubectl` accepts, but clap does not:
///
/// - a value for a switch (a flag without a value), as in `--watch=false`
/// - `--dry-run` without a value
/// - a `--user` that means the subject of a role binding instead of the global flag
///
/// A switch that is set to false is removed from the command line. So a flag must take a value
/// (`ArgAction::Set`) if its default is true, or if its absence means something other than false.
pub(super) fn normalize_command_line(words: impl Iterator<Item = OsString>) -> Vec<OsString> {
    let mut command = Cli::command();
    command.build();
    normalize_kubectl_style_arguments(&command, words)
}

/// Does the same as `normalize_command_line`, with a `clap::Command` that the caller has already
/// built.
pub(crate) fn normalize_kubectl_style_arguments(
    program: &clap::Command,
    words: impl Iterator<Item = OsString>,
) -> Vec<OsString> {
    let mut current_command = program;
    let mut normalized: Vec<OsString> = Vec::new();
    // kubectl accepts flags between `create` and its subcommand, as in `create -n shop secret`. The
    // subcommand is moved in front of these flags, to this index.
    let mut create_subcommand_index = None;
    let mut words = words.peekable();
    normalized.extend(words.next());
    while let Some(word) = words.next() {
        let Some(text) = word.to_str() else {
            normalized.push(word);
            continue;
        };
        if text == "--" {
            normalized.push(word);
            normalized.extend(words);
            break;
        }
        if let Some(subcommand) = current_command.find_subcommand(text) {
            current_command = subcommand;
            let index = create_subcommand_index.unwrap_or(normalized.len());
            create_subcommand_index =
                (create_subcommand_index.is_some() || text == "create").then_some(index + 1);
            normalized.insert(index, word);
            continue;
        }
        let is_user = text == "--user" || text.starts_with("--user=");
        if is_user && current_command.get_arguments().any(|arg| arg.get_id() == "subject_user") {
            normalized.push(text.replacen("--user", "--subject-user", 1).into());
            continue;
        }
        if text == "--dry-run" {
            let next = words.peek().and_then(|next| next.to_str());
            let has_value = next.is_some_and(|next| ["none", "client", "server"].contains(&next));
            normalized.push(if has_value { word } else { "--dry-run=client".into() });
            continue;
        }
        let (flag, value) = text.split_once('=').unwrap_or((text, ""));
        let arg = current_command.get_arguments().find(|arg| is_name_of_flag(flag, arg));
        match (arg, parse_go_bool(value)) {
            (Some(arg), Some(on)) if matches!(arg.get_action(), ArgAction::SetTrue) => {
                // If a switch is given several times, the last value wins, so remove the earlier
                // ones.
                normalized.retain(|earlier| !is_name_of_flag(&earlier.to_string_lossy(), arg));
                normalized.extend(on.then(|| flag.into()));
            }
            (Some(arg), Some(on)) if has_possible_value(arg, "true") => {
                normalized.push(format!("{flag}={on}").into())
            }
            // This flag's value is optional, so attach the value explicitly. Otherwise clap would
            // read `pod` in `delete --wait pod web` as the value of `--wait`.
            (Some(arg), _)
                if flag == text && has_possible_value(arg, "true") && !needs_value(arg) =>
            {
                let is_value = |next: &OsString| {
                    !arg.is_require_equals_set() && has_possible_value(arg, &next.to_string_lossy())
                };
                let value = words.next_if(is_value).unwrap_or_else(|| "true".into());
                normalized.push(format!("{flag}={}", value.display()).into());
            }
            // The current word is a flag that requires a value. Take the next word as that value
            // here, so that a value such as `get` is not mistaken for a subcommand.
            (Some(arg), _) if flag == text && needs_value(arg) => {
                // Attach a value such as `-1` with `=`, because clap would otherwise read the value
                // as a flag.
                if let Some(value) =
                    words.next_if(|next| starts_with_hyphen_but_is_no_flag(next, current_command))
                {
                    normalized.push(format!("{flag}={}", value.display()).into());
                    continue;
                }
                normalized.push(word);
                normalized.extend(words.next());
            }
            _ => normalized.push(word),
        }
    }
    normalized
}

/// Whether `word` starts with a hyphen but is a value, such as `-1`, and not a flag.
///
/// A flag is never taken as a value. For example, if `$NS` is empty, `-n $NS --dry-run` must fail,
/// instead of using `--dry-run` as the namespace.
fn starts_with_hyphen_but_is_no_flag(word: &std::ffi::OsStr, command: &clap::Command) -> bool {
    let start: String = word.to_string_lossy().chars().take(2).collect();
    start.starts_with('-')
        && !start.ends_with('-')
        && !command.get_arguments().any(|arg| is_name_of_flag(&start, arg))
}

/// Whether `word` is the long or the short form of the flag `arg`.
fn is_name_of_flag(word: &str, arg: &Arg) -> bool {
    match word.strip_prefix("--") {
        Some(long) => arg.get_long_and_visible_aliases().is_some_and(|all| all.contains(&long)),
        None => arg.get_short().is_some_and(|short| word.chars().eq(['-', short])),
    }
}

/// Whether the flag `arg` takes a value, and `value` is in its list of possible values.
fn has_possible_value(arg: &Arg, value: &str) -> bool {
    arg.get_action().takes_values()
        && arg.get_possible_values().iter().any(|known| known.matches(value, false))
}

fn needs_value(arg: &Arg) -> bool {
    arg.get_num_args().is_some_and(|range| range.min_values() > 0)
}

/// Parses a boolean as Go's `flag` package does. Returns `None` if the text is not a boolean.
fn parse_go_bool(text: &str) -> Option<bool> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Some(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Some(false),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn global_flags_are_not_redefined() {
        let mut root = Cli::command();
        root.build();
        let names: Vec<_> = root.get_arguments().map(|arg| arg.get_id().clone()).collect();
        let mut commands: Vec<&clap::Command> = root.get_subcommands().collect();
        while let Some(command) = commands.pop() {
            // If a verb's flag had the ID of a global flag, clap would give both flags the same
            // value.
            let local_flags = command.get_arguments().filter(|arg| !arg.is_global_set());
            for arg in local_flags.filter(|arg| arg.get_id() != "help" && arg.get_id() != "version")
            {
                assert!(!names.contains(arg.get_id()), "{}: {}", command.get_name(), arg.get_id());
            }
            commands.extend(command.get_subcommands());
        }
    }

    /// Identifies a flag by its verb, its name and its help text. Subcommands that share the
    /// declaration of a flag get the same identity for it.
    fn flag_identity(verb: &clap::Command, arg: &Arg) -> String {
        let help = arg.get_help().map(ToString::to_string).unwrap_or_default();
        format!("{} --{}: {help}", verb.get_name(), arg.get_long().unwrap_or_default())
    }

    /// Returns the flags of a command and its subcommands, except the flags that shared code
    /// implements for all verbs.
    fn verb_specific_flags(command: &clap::Command) -> Vec<&Arg> {
        // Shared code reads these flags for all verbs. The tests of the other flags in each group
        // already show that a verb calls this code.
        const SHARED: [(&str, &[&str]); 3] = [
            ("SelectArgs", &["filename", "field_selector", "all", "all_namespaces"]),
            ("FileArgs", &["recursive", "kustomize"]),
            ("WriteObjectArgs", &["show_managed_fields"]),
        ];
        let has_group = |name: &str| command.get_groups().any(|group| group.get_id() == name);
        let is_shared =
            |id: &str| SHARED.iter().any(|(group, ids)| has_group(group) && ids.contains(&id));
        (command.get_arguments())
            .filter(|arg| !arg.is_positional() && !is_shared(arg.get_id().as_str()))
            .chain(command.get_subcommands().flat_map(verb_specific_flags))
            .collect()
    }

    /// The compiler does not warn about a flag that no code reads, because the parser uses the
    /// flag's field. So every flag needs an end-to-end test.
    #[test]
    fn every_flag_has_a_row_in_the_comparison_with_kubectl() {
        let root = Cli::command();
        let mut missing = std::collections::BTreeSet::new();
        for verb in root.get_subcommands() {
            missing
                .extend(verb_specific_flags(verb).into_iter().map(|arg| flag_identity(verb, arg)));
        }
        let table = include_str!("../../../tests/e2e/skiffctl/lines.txt");
        let table = table.replace("--user=", "--subject-user=");
        for call in table.lines().flat_map(|row| row.split(" k ").skip(1)) {
            let mut words = call.split([' ', ';', '=']).take_while(|word| *word != "|");
            let verb = root.find_subcommand(words.next().unwrap()).expect(call);
            let mut command = verb;
            for word in words {
                command = command.find_subcommand(word).unwrap_or(command);
                if let Some(arg) = command.get_arguments().find(|arg| is_name_of_flag(word, arg)) {
                    missing.remove(&flag_identity(verb, arg));
                }
            }
        }
        assert!(
            missing.is_empty(),
            "show their effect in tests/e2e/skiffctl/lines.txt: {missing:#?}"
        );
    }

    #[test]
    fn every_boolean_flag_can_be_turned_off() {
        let root = Cli::command();
        let mut commands = vec![("skiffctl".to_owned(), &root)];
        while let Some((line, command)) = commands.pop() {
            let mut given = line.clone();
            let mut expected = line.clone();
            for arg in command.get_arguments() {
                let long = arg.get_long().unwrap_or_default();
                if matches!(arg.get_action(), ArgAction::SetTrue) {
                    assert!(arg.get_default_values().is_empty(), "{line} --{long}");
                    given += &format!(" --{long} --{long}=F");
                } else if has_possible_value(arg, "true") {
                    given += &format!(" --{long}=F");
                    expected += &format!(" --{long}=false");
                }
            }
            let words = normalize_command_line(given.split(' ').map(OsString::from));
            assert_eq!(words, expected.split(' ').collect::<Vec<_>>());
            commands.extend(
                command
                    .get_subcommands()
                    .map(|subcommand| (format!("{line} {}", subcommand.get_name()), subcommand)),
            );
        }
    }

    #[test]
    fn switches_take_values_as_in_kubectl() {
        let cases = [
            ("skiffctl get pods --watch=false", "skiffctl get pods"),
            ("skiffctl get pods --watch=true", "skiffctl get pods --watch"),
            ("skiffctl get pods --output=true", "skiffctl get pods --output=true"),
            ("skiffctl run a --dry-run -o yaml", "skiffctl run a --dry-run=client -o yaml"),
            ("skiffctl run a --dry-run server", "skiffctl run a --dry-run server"),
            ("skiffctl exec a -- x --tty=false", "skiffctl exec a -- x --tty=false"),
            ("skiffctl delete a -A --all-namespaces=false", "skiffctl delete a"),
            ("skiffctl -n get delete a -i=false", "skiffctl -n get delete a"),
            ("skiffctl delete --wait pod a", "skiffctl delete --wait=true pod a"),
            ("skiffctl delete --cascade orphan a", "skiffctl delete --cascade=orphan a"),
            ("skiffctl rollout status -w a", "skiffctl rollout status -w=true a"),
            ("skiffctl create -n cm secret tls a", "skiffctl create secret tls -n cm a"),
            ("skiffctl logs --tail -1 -c -f", "skiffctl logs --tail=-1 -c -f"),
            ("skiffctl get a --user=b", "skiffctl get a --user=b"),
            ("skiffctl set subject a --user=b", "skiffctl set subject a --subject-user=b"),
        ];
        for (line, expected) in cases {
            let words = normalize_command_line(line.split(' ').map(OsString::from));
            let words: Vec<_> = words.iter().filter_map(|word| word.to_str()).collect();
            assert_eq!(words.join(" "), expected);
        }
    }
}
