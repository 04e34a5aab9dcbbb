//! Lays out the help page of one command. Clap lays out the flags. This module lays out the rest,
//! because clap can neither group subcommands nor keep a long example on one line.

use clap::builder::styling::Style;
use clap::{Arg, Command};

use super::entry::ExtraCommandHelp;

/// The width of a help page in columns. Only the list of flags in `--help` may be wider, if the
/// terminal allows it.
pub(super) const WIDTH: usize = 80;

// These styles are the same as clap's. Clap removes them if it does not print to a terminal.
const HEADING: Style = Style::new().bold().underline();
const LITERAL: Style = Style::new().bold();

/// Selects the short page of `-h`, which fits a screen, or the complete page of `--help`.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum HelpPageLength {
    Short,
    Long,
}

/// Renders the help page of a command. `Command::build` must have been called on the top-level
/// command before.
pub(super) fn render(mut command: Command, length: HelpPageLength) -> String {
    let path = command.get_bin_name().unwrap_or(command.get_name()).to_owned();
    let entry = ExtraCommandHelp::for_command_path(&path).unwrap_or_default();
    let last_line = match (length, command.has_subcommands()) {
        (HelpPageLength::Short, true) => {
            format!("`{path} --help` describes all commands and flags.")
        }
        (HelpPageLength::Short, false) => format!("`{path} --help` describes all flags."),
        (HelpPageLength::Long, true) => format!("`{path} help COMMAND` describes one command."),
        (HelpPageLength::Long, false) => String::new(),
    };
    let notes = entry.notes.iter().copied().chain([last_line.as_str()]);
    let parts = [
        wrap_text(0, &command_description(&command)),
        render_usage_section(&mut command),
        render_subcommands(&command, &entry, length),
        render_flags(command, &entry, length),
        render_examples(&entry),
        Vec::from_iter(notes.map(|note| wrap_text(0, note))).join("\n"),
    ];
    join_paragraphs(parts.into())
}

fn command_description(command: &Command) -> String {
    command.get_about().map(ToString::to_string).unwrap_or_default()
}

fn render_usage_section(command: &mut Command) -> String {
    let text = command.render_usage().to_string();
    let forms =
        text.trim_start_matches("Usage:").lines().map(|form| wrap_text("Usage: ".len(), form));
    format!("{HEADING}Usage:{HEADING:#} {}", Vec::from_iter(forms).join("\n       "))
}

/// Groups the visible subcommands by heading. Subcommands that belong to no group come last.
fn grouped_subcommands<'a>(
    command: &'a Command,
    entry: &ExtraCommandHelp,
) -> Vec<(&'static str, Vec<&'a Command>)> {
    let mut ungrouped =
        Vec::from_iter(command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set()));
    let mut groups = Vec::new();
    for (heading, names) in &entry.groups {
        ungrouped.retain(|subcommand| !names.contains(&subcommand.get_name()));
        let members = names.iter().filter_map(|name| command.find_subcommand(name));
        groups.push((*heading, members.collect()));
    }
    if !ungrouped.is_empty() {
        groups.push(("Commands", ungrouped));
    }
    groups
}

fn render_subcommands(
    command: &Command,
    entry: &ExtraCommandHelp,
    length: HelpPageLength,
) -> String {
    let groups = grouped_subcommands(command, entry);
    let count = if length == HelpPageLength::Short { groups.len().min(1) } else { groups.len() };
    let (described, only_listed) = groups.split_at(count);

    let members = described.iter().flat_map(|(_, members)| members);
    let width = members.map(|subcommand| subcommand.get_name().len()).max().unwrap_or(0);
    let mut parts = Vec::new();
    for (heading, members) in described {
        let mut text = format!("{HEADING}{heading}:{HEADING:#}");
        for subcommand in members {
            let name = subcommand.get_name();
            let mut about = command_description(subcommand);
            let aliases = Vec::from_iter(subcommand.get_visible_aliases());
            if !aliases.is_empty() {
                about += &format!(" [also: {}]", aliases.join(", "));
            }
            text +=
                &format!("\n  {LITERAL}{name:width$}{LITERAL:#}  {}", wrap_text(width + 4, &about));
        }
        parts.push(text);
    }

    let width = only_listed.iter().map(|(heading, _)| heading.len()).max().unwrap_or(0);
    let lines = only_listed.iter().map(|(heading, members)| {
        let names =
            Vec::from_iter(members.iter().map(|subcommand| subcommand.get_name())).join(", ");
        let gap = " ".repeat(width - heading.len());
        format!("{HEADING}{heading}:{HEADING:#}{gap} {}", wrap_text(width + 2, &names))
    });
    parts.push(Vec::from_iter(lines).join("\n"));
    join_paragraphs(parts)
}

fn render_flags(command: Command, entry: &ExtraCommandHelp, length: HelpPageLength) -> String {
    let command = match length {
        HelpPageLength::Short => {
            command.term_width(WIDTH).mut_args(|flag| prepare_flag_for_short_help(flag, entry))
        }
        HelpPageLength::Long => {
            // Number the flags, so that the help shows them in clap's storage order. The command's
            // own flags come first, then the global flags.
            let mut position = 0;
            let command = entry.apply_headings(command).max_term_width(100).mut_args(|flag| {
                position += 1;
                // clap's own long layout takes several lines for every flag. Use the compact
                // layout of the short help instead, and give it the whole text.
                let help = super::full_help(&flag);
                flag.help(help).hide_short_help(false).display_order(position)
            });
            // `mut_arg` also moves `--help` to the end of the list of flags.
            command.mut_arg("help", |flag| {
                flag.help_heading("Help").help("Print this page; -h prints a summary")
            })
        }
    };
    let mut command =
        command.mut_subcommands(|subcommand| subcommand.hide(true)).help_template("{all-args}");
    command.render_help().ansi().to_string()
}

/// Adjusts a flag for the short help that `-h` prints. Hides the flag if it does not belong in the
/// short help, and always hides the name of the flag's environment variable.
fn prepare_flag_for_short_help(flag: Arg, entry: &ExtraCommandHelp) -> Arg {
    let flag = flag.hide_env(true);
    let Some(long) = flag.get_long() else { return flag };
    match entry.short.as_ref().map(|short| short.iter().position(|name| *name == long)) {
        Some(Some(position)) => flag.hide_short_help(false).display_order(position),
        Some(None) => flag.hide(true),
        None if ["help", "version"].contains(&long) => flag.hide(true),
        None if flag.is_global_set() => flag.display_order(usize::MAX),
        None => flag,
    }
}

fn render_examples(entry: &ExtraCommandHelp) -> String {
    if entry.examples.is_empty() {
        return String::new();
    }
    let text = format!("{HEADING}Examples:{HEADING:#}\n  {}", entry.examples.join("\n  "));
    if super::is_root() { text.replace("\n  sudo ", "\n  ") } else { text }
}

/// Joins the parts that are not empty, with an empty line between them.
fn join_paragraphs(parts: Vec<String>) -> String {
    let parts = parts.iter().map(|part| part.trim_end()).filter(|part| !part.is_empty());
    Vec::from_iter(parts).join("\n\n")
}

/// Wraps a text at the page width. The text starts in the column `indent`, and each further line is
/// indented to that column.
fn wrap_text(indent: usize, text: &str) -> String {
    let mut filled = String::new();
    let mut column = indent;
    for word in text.split_whitespace() {
        let length = word.chars().count();
        if column > indent && column + 1 + length > WIDTH {
            filled += &format!("\n{:indent$}", "");
            column = indent;
        } else if column > indent {
            filled.push(' ');
            column += 1;
        }
        filled += word;
        column += length;
    }
    filled
}
