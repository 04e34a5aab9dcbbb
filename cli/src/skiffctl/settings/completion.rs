//! Implements shell completion for verbs, flags and the names of objects.
//!
//! `skiffctl completion` prints a script for the shell. That script calls `skiffctl __complete`
//! with the words of the command line. So the completions can include the cluster's objects, and
//! always match the flags of the installed version.

use std::time::Duration;

use clap::{Args, Command, CommandFactory, ValueEnum};

use crate::skiffctl::args::Cli;
use crate::skiffctl::shared::connect::Session;
use crate::skiffctl::shared::select::SelectArgs;
use crate::skiffctl::shared::target;

/// The maximum time to wait for the server's response. It is short, so that the shell's prompt does
/// not hang.
const SERVER_TIMEOUT: Duration = Duration::from_secs(2);

/// The arguments of `skiffctl completion`.
#[derive(Debug, Args)]
pub(crate) struct CompletionArgs {
    /// The shell for which to print the completion script
    shell: Shell,
}

/// The shells for which `skiffctl` has a completion script.
#[derive(Debug, Clone, Copy, ValueEnum)]
enum Shell {
    Bash,
    Zsh,
    Fish,
}

/// The arguments of the hidden verb `__complete`, which the completion scripts call.
#[derive(Debug, Args)]
pub(crate) struct CompleteArgs {
    /// The words after `skiffctl`; the last word is the one to complete
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    words: Vec<String>,
}

/// Returns the completion script for the shell with this name, or `None` if the shell is not
/// supported.
pub(crate) fn script_for_shell_name(shell: &str) -> Option<&'static str> {
    Shell::from_str(shell, true).ok().map(completion_script)
}

fn completion_script(shell: Shell) -> &'static str {
    match shell {
        Shell::Bash => {
            r#"# bash completion of skiffctl
_skiffctl() {
    local line=${COMP_LINE:0:COMP_POINT} words IFS=$'\n'
    read -ra words -d '' <<< "${line// /$'\n'}" || true
    [[ $line == *' ' ]] && words+=('')
    COMPREPLY=($(compgen -W "$(skiffctl __complete -- "${words[@]:1}" 2>/dev/null | cut -f1)" -- "${words[-1]}"))
    [[ ${words[-1]} == *=* ]] && COMPREPLY=("${COMPREPLY[@]#*=}")
    [[ ${#COMPREPLY[@]} == 1 && ${COMPREPLY[0]} == */ ]] && compopt -o nospace
}
complete -o default -F _skiffctl skiffctl
"#
        }
        Shell::Zsh => {
            r#"#compdef skiffctl
_skiffctl() {
    local -a found
    local line
    while IFS=$'\t' read -r line about; do
        found+=("${line//:/\\:}${about:+:$about}")
    done < <(skiffctl __complete -- "${(@)words[2,CURRENT]}" 2>/dev/null)
    if (( ${#found} )); then _describe skiffctl found; else _files; fi
}
if [[ ${funcstack[1]} == _skiffctl ]]; then _skiffctl "$@"; else compdef _skiffctl skiffctl; fi
"#
        }
        Shell::Fish => {
            r#"# fish completion of skiffctl
complete -c skiffctl -e
complete -c skiffctl -a '(set -l words (commandline -opc) (commandline -ct); skiffctl __complete -- $words[2..] 2>/dev/null)'
"#
        }
    }
}

pub(crate) async fn run(_: &Session, args: CompletionArgs) -> anyhow::Result<()> {
    print!("{}", completion_script(args.shell));
    Ok(())
}

/// Prints the completions for the last word, one on each line. If a completion has a description,
/// it follows after a tab.
pub(crate) async fn print_completions(session: &Session, args: CompleteArgs) -> anyhow::Result<()> {
    let mut words = args.words;
    let current = words.pop().unwrap_or_default();
    let mut root = Cli::command();
    root.build();
    let line = PartialCommandLine::parse(&root, &words);
    let candidates = match line.plan_completion(&current) {
        CompletionSource::Words(words) => words,
        wanted => {
            // Global flags on the command line that is being completed can select another cluster
            // or namespace.
            let global = line.connection_flags(&words);
            let opened;
            let session = if global.is_empty() {
                session
            } else {
                opened = Session::open(
                    &crate::skiffctl::args::parse_global_flags(&global),
                    crate::skiffctl::args::DryRun::Client,
                )
                .await;
                &opened
            };
            let fetched =
                tokio::time::timeout(SERVER_TIMEOUT, fetch_shell_completions(session, &wanted))
                    .await;
            fetched.ok().and_then(Result::ok).unwrap_or_default()
        }
    };
    for (word, about) in candidates.iter().filter(|(word, _)| word.starts_with(&current)) {
        if about.is_empty() {
            println!("{word}");
        } else {
            println!("{word}\t{about}");
        }
    }
    Ok(())
}

/// A possible completion and its description, which may be empty.
type Candidate = (String, String);

/// The source of the completions: either a list of words that is already known, or the data to
/// fetch from the server or the kubeconfig.
#[derive(Debug, PartialEq)]
enum CompletionSource {
    Words(Vec<Candidate>),
    Types,
    /// The names of the objects of a resource type.
    Names(String),
    /// The objects of a resource type, each as `TYPE/NAME`.
    NamesWithType(String),
    Contexts,
}

/// The parsed words of a command line that come before the word that is being completed.
struct PartialCommandLine<'a> {
    command: &'a Command,
    subcommand_path: Vec<&'a str>,
    positional: Vec<String>,
    /// Set if the last word is a flag that still needs its value, such as `--namespace`. Contains
    /// the name by which `clap` identifies that flag.
    flag_awaiting_value: Option<String>,
}

impl<'a> PartialCommandLine<'a> {
    fn parse(root: &'a Command, words: &[String]) -> Self {
        let mut line = Self {
            command: root,
            subcommand_path: Vec::new(),
            positional: Vec::new(),
            flag_awaiting_value: None,
        };
        for word in words {
            if line.flag_awaiting_value.take().is_some() {
                continue;
            }
            if word.starts_with('-') {
                line.flag_awaiting_value =
                    line.id_of_flag_with_value(word).filter(|_| !word.contains('='));
            } else if let Some(subcommand) = line.command.find_subcommand(word) {
                line.command = subcommand;
                line.subcommand_path.push(subcommand.get_name());
            } else {
                line.positional.push(word.clone());
            }
        }
        line
    }

    /// Returns the ID of the flag that `word` refers to, but only if that flag takes a value.
    fn id_of_flag_with_value(&self, word: &str) -> Option<String> {
        let arg = self.command.get_arguments().find(|arg| {
            let long = arg.get_long().is_some_and(|long| word == format!("--{long}"));
            long || arg.get_short().is_some_and(|short| word == format!("-{short}"))
        })?;
        let takes_value = arg.get_action().takes_values();
        takes_value.then(|| arg.get_id().to_string())
    }

    /// Returns the global flags in `words` that select the cluster, the user or the namespace, each
    /// as `--name=value`.
    fn connection_flags(&self, words: &[String]) -> Vec<String> {
        let names = ["kubeconfig", "context", "namespace", "cluster", "user", "server"];
        let mut flags = Vec::new();
        for (index, word) in words.iter().enumerate() {
            let (flag, value) = match word.split_once('=') {
                Some((flag, value)) => (flag, Some(value.to_owned())),
                None => (word.as_str(), words.get(index + 1).cloned()),
            };
            if let Some((name, value)) = self.id_of_flag_with_value(flag).zip(value)
                && names.contains(&name.as_str())
            {
                flags.push(format!("--{name}={value}"));
            }
        }
        flags
    }

    /// Decides where the completions for the word `current` come from.
    fn plan_completion(&self, current: &str) -> CompletionSource {
        if let Some(flag) = &self.flag_awaiting_value {
            return match flag.as_str() {
                "namespace" => CompletionSource::Names("namespaces".into()),
                "context" => CompletionSource::Contexts,
                "node" => CompletionSource::Names("nodes".into()),
                _ => CompletionSource::Words(self.possible_flag_values(flag)),
            };
        }
        if let Some((flag, _)) = current.split_once('=').filter(|_| current.starts_with("--")) {
            let values = self
                .id_of_flag_with_value(flag)
                .map(|name| self.possible_flag_values(&name))
                .unwrap_or_default();
            let with_flag = |(value, about)| (format!("{flag}={value}"), about);
            return CompletionSource::Words(values.into_iter().map(with_flag).collect());
        }
        if current.starts_with('-') {
            let flags = self.command.get_arguments().filter(|arg| !arg.is_hide_set());
            let flags = flags.filter_map(|arg| {
                Some((format!("--{}", arg.get_long()?), help_as_plain_text(arg.get_help())))
            });
            return CompletionSource::Words(flags.collect());
        }
        let subcommands: Vec<Candidate> = self
            .command
            .get_subcommands()
            .filter(|command| !command.is_hide_set())
            .map(|command| (command.get_name().to_owned(), help_as_plain_text(command.get_about())))
            .collect();
        if !subcommands.is_empty()
            && self.positional.is_empty()
            && self.subcommand_path != ["service"]
        {
            return CompletionSource::Words(subcommands);
        }
        let first = self.positional.first();
        match self.subcommand_path.as_slice() {
            ["logs" | "exec" | "attach" | "port-forward" | "cp" | "debug" | "trace"]
            | ["top", "pod"]
                if first.is_none() =>
            {
                match current.split_once('/') {
                    Some((kind, _)) => CompletionSource::NamesWithType(kind.into()),
                    None => CompletionSource::Names("pods".into()),
                }
            }
            ["cordon" | "uncordon" | "drain"] | ["top", "node"] => {
                CompletionSource::Names("nodes".into())
            }
            ["service"] => CompletionSource::Names("services".into()),
            ["config", "use-context" | "delete-context" | "rename-context" | "get-contexts"] => {
                CompletionSource::Contexts
            }
            [
                "explain" | "get" | "describe" | "delete" | "edit" | "patch" | "label" | "annotate"
                | "taint" | "scale" | "autoscale" | "expose" | "wait" | "rollout" | "set",
                ..,
            ] => match (current.split_once('/'), first) {
                (Some((kind, _)), _) => CompletionSource::NamesWithType(kind.into()),
                (None, None) => CompletionSource::Types,
                (None, Some(kind)) if kind.contains('/') => CompletionSource::Types,
                (None, Some(kind)) => CompletionSource::Names(kind.clone()),
            },
            _ => CompletionSource::Words(Vec::new()),
        }
    }

    /// Returns the possible values of the flag with this ID.
    fn possible_flag_values(&self, flag: &str) -> Vec<Candidate> {
        if flag == "output" {
            let formats =
                ["json", "yaml", "name", "wide", "jsonpath=", "go-template=", "custom-columns="];
            return formats.map(|format| (format.to_owned(), String::new())).to_vec();
        }
        let arg = self.command.get_arguments().find(|arg| arg.get_id() == flag);
        let values = arg.map(clap::Arg::get_possible_values).unwrap_or_default();
        values.iter().map(|value| (value.get_name().to_owned(), String::new())).collect()
    }
}

fn help_as_plain_text(text: Option<&clap::builder::StyledStr>) -> String {
    text.map(ToString::to_string).unwrap_or_default()
}

/// Fetches the possible completions from the API server or from the kubeconfig.
async fn fetch_shell_completions(
    session: &Session,
    wanted: &CompletionSource,
) -> anyhow::Result<Vec<Candidate>> {
    let plain = |word: String| (word, String::new());
    Ok(match wanted {
        CompletionSource::Words(words) => words.clone(),
        CompletionSource::Types => {
            let kinds = session.kinds().await?.0.iter().filter(|kind| kind.is_listed);
            kinds.map(|kind| (kind.plural.clone(), kind.kind.clone())).collect()
        }
        CompletionSource::Contexts => {
            let file = crate::skiffctl::shared::kubeconfig::load(&session.global)?;
            let contexts = file.map(|file| file.contexts).unwrap_or_default();
            contexts.into_iter().map(|context| plain(context.name)).collect()
        }
        CompletionSource::Names(type_name) | CompletionSource::NamesWithType(type_name) => {
            let kind = session.kinds().await?.find(type_name)?;
            let found = target::list_objects_matching_selectors(
                session,
                kind,
                &session.namespace,
                &SelectArgs::default(),
            )
            .await?;
            let has_type_prefix = matches!(wanted, CompletionSource::NamesWithType(_));
            let prefix = if has_type_prefix { format!("{type_name}/") } else { String::new() };
            let safe = found.iter().filter(|found| is_plain_shell_word(found.name()));
            safe.map(|found| plain(format!("{prefix}{}", found.name()))).collect()
        }
    })
}

/// Returns whether a shell takes `name` literally. Another user can create a Role with a name such
/// as `$(command)`, and bash runs that command when it gets the name as a completion.
fn is_plain_shell_word(name: &str) -> bool {
    name.chars().all(|character| character.is_alphanumeric() || "-_.:@+=,".contains(character))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan_completion_for(line: &str) -> CompletionSource {
        let mut root = Cli::command();
        root.build();
        let mut words: Vec<String> = line.split(' ').map(str::to_owned).collect();
        let current = words.pop().unwrap();
        PartialCommandLine::parse(&root, &words).plan_completion(&current)
    }

    #[test]
    fn names_with_shell_syntax_are_not_offered() {
        for name in ["web-1", "system:node", "ann@example.com", "zoë"] {
            assert!(is_plain_shell_word(name), "{name}");
        }
        for name in ["$(id)", "`id`", "a;id", "a b", "a\nb", "<(id)", "*"] {
            assert!(!is_plain_shell_word(name), "{name}");
        }
    }

    #[test]
    fn the_line_decides_what_is_wanted() {
        let names = |kind: &str| CompletionSource::Names(kind.into());
        let names_with_type = |kind: &str| CompletionSource::NamesWithType(kind.into());
        let cases = [
            ("get ", CompletionSource::Types),
            ("get po", CompletionSource::Types),
            ("get pods ", names("pods")),
            ("get pods a ", names("pods")),
            ("get pods/", names_with_type("pods")),
            ("-n web logs ", names("pods")),
            ("logs deploy/", names_with_type("deploy")),
            ("get pods -n ", names("namespaces")),
            ("rollout status ", CompletionSource::Types),
            ("drain ", names("nodes")),
            ("config use-context ", CompletionSource::Contexts),
        ];
        for (line, expected) in cases {
            assert_eq!(plan_completion_for(line), expected, "{line}");
        }
        for (line, expected) in [
            ("", "get"),
            ("rollout ", "undo"),
            ("get --o", "--output"),
            ("get -o ", "yaml"),
            ("get --output=", "--output=yaml"),
            ("create ", "deployment"),
        ] {
            let CompletionSource::Words(words) = plan_completion_for(line) else {
                panic!("{line}")
            };
            assert!(words.iter().any(|(word, _)| word == expected), "{line}: {words:?}");
        }
    }
}
