//! Prints the help pages of `skiff` and `skiffctl`.
//!
//! The doc comments of the argument structs describe the commands and flags. The files `skiff.txt`
//! and `skiffctl.txt` add what clap cannot express: groups of commands, the flags that `-h` shows,
//! and examples. The module `entry` reads these files, and the module `page` lays out a page. Both
//! run only if clap has rejected a command line or the user has asked for help.

mod elsewhere;
mod entry;
mod page;
#[cfg(test)]
mod tests;

use std::ffi::OsString;

use clap::error::ErrorKind;
use clap::{Arg, ArgMatches, Command, Error};

use entry::ExtraCommandHelp;
use page::HelpPageLength;

/// Returns the whole help of a flag as one paragraph.
///
/// A flag's help begins with a summary, which is all that `-h` shows and has no full stop. Further
/// paragraphs explain the conditions.
pub(crate) fn full_help(flag: &Arg) -> String {
    let Some(help) = flag.get_long_help().or(flag.get_help()) else {
        return String::new();
    };
    let help = help.to_string();
    let Some((summary, details)) = help.split_once("\n\n") else {
        return help;
    };
    let summary = summary.trim_end_matches('.');
    let details = details.replace("\n\n", " ");
    format!("{summary}. {details}")
}

/// Parses a command line. As in clap, a request for help is returned as an error, and the error's
/// method `exit` prints the help.
pub(crate) fn parse_command_line(
    program: fn() -> Command,
    words: &[OsString],
) -> Result<ArgMatches, Error> {
    program().try_get_matches_from(words).or_else(|error| match error.kind() {
        ErrorKind::DisplayHelp => {
            let is_short = words.iter().take_while(|word| *word != "--").any(|word| word == "-h");
            let length = if is_short { HelpPageLength::Short } else { HelpPageLength::Long };
            help_page_as_clap_error(
                page::render(find_requested_command(program(), words), length),
                Some("--help"),
            )
        }
        ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => help_page_as_clap_error(
            page::render(find_requested_command(program(), words), HelpPageLength::Short),
            None,
        ),
        ErrorKind::InvalidSubcommand | ErrorKind::UnknownArgument => {
            let sudo = if is_root() {
                String::new()
            } else {
                elsewhere::sudo_prefix_preserving_env_vars(std::env::vars_os())
            };
            let advice = elsewhere::suggest_other_program(program().get_name(), words, &sudo);
            Err(advice.map_or(error, |text| Error::raw(ErrorKind::InvalidSubcommand, text + "\n")))
        }
        _ => Err(error),
    })
}

/// Adds flag headings and usage examples to the help of `program` and of all its subcommands. Man
/// pages are generated from the result.
pub(crate) fn add_help_headings_and_examples(program: Command) -> Command {
    let name = program.get_name().to_owned();
    annotate_recursively(program, &name)
}

fn annotate_recursively(command: Command, path: &str) -> Command {
    let entry = ExtraCommandHelp::for_command_path(path).unwrap_or_default();
    let examples = entry.examples.iter().map(|example| format!("  {example}"));
    let mut lines = Vec::from_iter(entry.examples.first().map(|_| "Examples:".to_owned()));
    lines.extend(examples.chain(entry.notes.iter().map(|note| format!("\n{note}"))));
    entry.apply_headings(command).after_help(lines.join("\n")).mut_subcommands(|subcommand| {
        let path = format!("{path} {}", subcommand.get_name());
        annotate_recursively(subcommand, &path)
    })
}

/// Returns the command for which the user requests help. The returned command includes its global
/// flags and its full name.
fn find_requested_command(program: Command, words: &[OsString]) -> Command {
    let mut program = program.disable_help_subcommand(true);
    // With errors ignored, `skiff help lab up` and `skiff lab up -h` are both parsed as
    // `skiff lab up`.
    let lenient = program.clone().disable_help_flag(true).ignore_errors(true);
    let words = Vec::from_iter(words.iter().filter(|word| *word != "help").cloned());
    let matches = lenient.try_get_matches_from(words.as_slice()).unwrap_or_default();
    program.build();
    let mut command = &program;
    let mut matches = &matches;
    while let Some((name, subcommand_matches)) = matches.subcommand()
        && let Some(subcommand) = command.find_subcommand(name)
    {
        command = subcommand;
        matches = subcommand_matches;
    }
    command.clone()
}

/// Wraps a help page in a clap error, so that clap chooses the colours, the stream and the exit
/// code. If `flag` requests help, clap prints to standard output and exits with 0. If `flag` is
/// `None`, clap prints to standard error and exits with 2.
fn help_page_as_clap_error(page: String, flag: Option<&str>) -> Result<ArgMatches, Error> {
    let command = Command::new("help").no_binary_name(true).arg_required_else_help(true);
    command.override_help(page).try_get_matches_from(flag)
}

/// Whether this process runs as root. The help then omits `sudo`, because root does not need it and
/// Skiff's container does not have it.
fn is_root() -> bool {
    nix::unistd::Uid::effective().is_root()
}
