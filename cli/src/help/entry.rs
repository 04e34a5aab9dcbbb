//! Reads the files `skiff.txt` and `skiffctl.txt`, which add headings, examples and notes to the
//! help of each command. The files consist of sections like this:
//!
//! ```text
//! [skiff lab]
//! group Failures: kill stop
//! heading Network: api-port
//! short masters nodes
//! $ sudo skiff lab up  # text
//! note A sentence.
//! ```
//!
//! - The line in brackets names the command, or the list of commands, that the section is for.
//! - `group` puts subcommands under a heading. `-h` describes the subcommands of the first group,
//!   and only names the subcommands of the other groups.
//! - `heading` puts flags under a heading in `--help`.
//! - `short` lists the flags that `-h` shows. Without this line, `-h` shows all flags that lack
//!   `hide_short_help`.
//! - `$` starts an example. For root, the example is shown without `sudo`.
//! - `note` adds a paragraph below the examples.

use clap::Command;

pub(super) const HELP_FILES_TEXT: &str =
    concat!(include_str!("skiff.txt"), include_str!("skiffctl.txt"));

/// One section of a command's help page: its heading, and the names of the subcommands or flags
/// that appear under that heading.
pub(crate) type HeadingWithNames = (&'static str, Vec<&'static str>);

/// The parts of a command's help that come from the help files and not from clap.
#[derive(Debug, Default)]
pub(crate) struct ExtraCommandHelp {
    pub(crate) groups: Vec<HeadingWithNames>,
    pub(crate) headings: Vec<HeadingWithNames>,
    pub(crate) short: Option<Vec<&'static str>>,
    pub(crate) examples: Vec<&'static str>,
    pub(crate) notes: Vec<&'static str>,
}

impl ExtraCommandHelp {
    /// Reads the extra help (headings, examples and notes) of a command from `skiff.txt` and
    /// `skiffctl.txt`. `path` is the command's full name, such as `skiff lab up`. Every visible
    /// command has such help.
    pub(crate) fn for_command_path(path: &str) -> Option<Self> {
        let mut entry: Option<Self> = None;
        let mut applies = false;
        for line in HELP_FILES_TEXT.lines() {
            match commands_in_section_header(line) {
                Some(mut paths) => applies = paths.any(|known| known == path),
                None if applies => entry.get_or_insert_with(Self::default).add_line(line),
                None => {}
            }
        }
        entry
    }

    fn add_line(&mut self, line: &'static str) {
        let (keyword, rest) = line.split_once(' ').unwrap_or((line, ""));
        let group = || rest.split_once(": ").map(|(heading, list)| (heading, split_names(list)));
        match keyword {
            "group" => self.groups.extend(group()),
            "heading" => self.headings.extend(group()),
            "short" => self.short = Some(split_names(rest)),
            "$" => self.examples.push(rest),
            "note" => self.notes.push(rest),
            _ => {}
        }
    }

    /// Puts the flags of `command` under the help headings in `self.headings`. The flags get the
    /// order in which `self.headings` lists them.
    pub(super) fn apply_headings(&self, mut command: Command) -> Command {
        for (heading, flags) in &self.headings {
            for long in flags {
                let flag = command.get_arguments().find(|flag| flag.get_long() == Some(*long));
                if let Some(id) = flag.map(|flag| flag.get_id().clone()) {
                    // `mut_arg` also moves the flag to the end of the command's list of flags.
                    command = command.mut_arg(id, |flag| flag.help_heading(*heading));
                }
            }
        }
        command
    }
}

/// Returns the commands in a section header such as `[skiff up, skiff server]`, or `None` if the
/// line is not a section header.
pub(super) fn commands_in_section_header(line: &str) -> Option<impl Iterator<Item = &str>> {
    Some(line.strip_prefix('[')?.strip_suffix(']')?.split(", "))
}

fn split_names(list: &str) -> Vec<&str> {
    list.split_whitespace().collect()
}
