//! Reads the files `skiff.txt` and `skiffctl.txt`, which extend the help of each command. Their
//! format is:
//!
//! ```text
//! [skiff lab]                    the lines below belong to this command, or to a list of them
//! group Failures: kill stop      subcommands under a heading; -h describes the first group
//!                                and only names the commands of the others
//! heading Network: api-port      flags under a heading of --help
//! short masters nodes            the flags of -h; without this line, all that lack
//!                                `hide_short_help`
//! $ sudo skiff lab up  # text    an example; root sees it without sudo
//! note A sentence.               a paragraph below the examples
//! ```

use clap::Command;

pub(super) const HELP_FILES_TEXT: &str =
    concat!(include_str!("skiff.txt"), include_str!("skiffctl.txt"));

/// A heading in a help page, and the names of the subcommands or flags that are listed under it.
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
    /// Returns the entry for a command such as `skiff lab up`. Every visible command has an entry.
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

    /// Assigns the command's flags to their headings, in the order in which this entry lists them.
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
