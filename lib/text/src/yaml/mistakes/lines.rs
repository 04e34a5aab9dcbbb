//! Finds mistakes in the structure of YAML lines: in their indentation, dashes, keys and colons.
//!
//! This module does not use the parser, because the text may be invalid. It skips values and
//! comments, because they may contain anything. For example, a ConfigMap can contain a script, a
//! template or a page of Markdown.

use std::ops::RangeInclusive;

use super::{UNRENDERED_TEMPLATE, characters};
use crate::yaml::Error;

const MARKDOWN_FENCE: &str =
    "found a Markdown code fence; delete the fences and all text outside them";
const NO_SPACE_AFTER_COLON: &str = "found no space after the colon; write `key: value`";
const PASTED_SHELL_TEXT: &str = "found a shell prompt, command or heredoc marker that was pasted along; \
    delete it, so that only the YAML is left";

/// A line with one of these prefixes is not YAML. Each prefix comes with the message that explains
/// the mistake.
const NON_YAML_PREFIXES: [(&str, &str); 4] = [
    ("```", MARKDOWN_FENCE),
    ("~~~", MARKDOWN_FENCE),
    ("<<<<<<<", "found a merge conflict; resolve it, and delete its markers"),
    ("//", "found a // comment; delete it, since YAML's comments begin with # and JSON has none"),
];

/// The words that typically begin a shell prompt, a shell command, or the last line of a heredoc.
const SHELL_WORDS: [&str; 13] =
    ["$", "%", ">", "❯", "PS", "cat", "sudo", "kubectl", "skiffctl", "EOF", "EOT", "EOL", "END"];

/// Returns the first mistake in the lines whose line numbers are in `numbers`. The first of these
/// lines must not be the continuation of a multi-line value.
pub(super) fn first_yaml_syntax_mistake(
    lines: &[String],
    numbers: RangeInclusive<usize>,
) -> Option<Error> {
    let indent_of = |line: &str| line.len() - line.trim_start_matches(' ').len();
    let margin =
        lines.iter().map(String::as_str).find(|line| !line.trim().is_empty()).map_or(0, indent_of);
    // If this is set, lines that are indented beyond this column continue a multi-line value.
    let mut scalar_column: Option<usize> = None;
    let selected_lines = lines.get(numbers.start() - 1..)?.iter().map(String::as_str);
    for (line, number) in selected_lines.zip(numbers) {
        let indent = indent_of(line);
        let content = line.trim_ascii();
        let continues_value = scalar_column.is_some_and(|column| indent > column);
        if content.is_empty() || content.starts_with('#') || continues_value {
            continue;
        }
        let plain = characters::replace_confusable_characters(line);
        let parts = LineParts::from_line(&plain);
        let mistake = explain_non_yaml_line(plain.trim(), &parts, indent <= margin)
            .map(|why| Error::new(number, why))
            .or_else(|| find_confusable_char_in_yaml_syntax(lines, number, line, &parts))
            .or_else(|| {
                parts.lacks_space_after_colon().then(|| Error::new(number, NO_SPACE_AFTER_COLON))
            });
        if mistake.is_some() {
            return mistake;
        }
        scalar_column = parts.begins_scalar().then_some(parts.column);
    }
    None
}

/// The parts of a YAML line such as `  - name: web`: the dash, the key and the value.
struct LineParts<'a> {
    /// The byte offset of the key in a YAML line, such as `name` in `- name: web`. If the line has
    /// no key, this is the offset of its first character after the indentation.
    column: usize,
    /// The byte offset of the value in the line.
    value_offset: usize,
    is_list_item: bool,
    key: Option<&'a str>,
    /// The part of a YAML line after the colon of its key, such as ` web` in `- name: web`. If the
    /// line has no key, this is everything after the indentation and after the `- ` of a list item.
    rest: &'a str,
}

impl<'a> LineParts<'a> {
    fn from_line(line: &'a str) -> Self {
        let offset = |rest: &str| line.len() - rest.len();
        let entry = line.trim_ascii_start();
        let item = entry.strip_prefix("- ");
        let is_item = item.is_some();
        let rest = item.unwrap_or(entry);
        let pair = rest.trim_ascii_start();
        match pair.split_once(':').filter(|(key, _)| looks_like_field_name(key)) {
            Some((key, rest)) => {
                let head = offset(rest.strip_prefix(' ').unwrap_or(rest));
                Self {
                    column: offset(pair),
                    value_offset: head,
                    is_list_item: is_item,
                    key: Some(key),
                    rest,
                }
            }
            None => Self {
                column: offset(entry),
                value_offset: offset(rest),
                is_list_item: is_item,
                key: None,
                rest,
            },
        }
    }

    fn value(&self) -> &'a str {
        self.rest.trim_ascii()
    }

    fn has_value(&self) -> bool {
        !self.value().is_empty() && !self.value().starts_with('#')
    }

    /// Returns true if the line begins a scalar, which may continue on lines that are indented
    /// further.
    fn begins_scalar(&self) -> bool {
        let is_anchor = self.value().starts_with('&') && !self.value().contains(' ');
        self.has_value() && !is_anchor && !self.value().starts_with(['{', '['])
    }

    /// Returns true if the space after the key's colon is missing, as in `replicas:2`. JSON, list
    /// items, URLs and keys that contain a colon may look similar, and are not reported.
    fn lacks_space_after_colon(&self) -> bool {
        !self.is_list_item
            && self.key.is_some_and(|key| !key.starts_with(['"', '\'']))
            && self.rest.starts_with(|next: char| !next.is_whitespace() && next != '/')
            && !self.rest.contains(": ")
            && !self.value().ends_with([':', ',', ']'])
    }
}

/// Returns true if a key looks like the name of a field. Other keys are user data, and may contain
/// any character.
fn looks_like_field_name(key: &str) -> bool {
    let key = key.trim_ascii_end().trim_matches(['"', '\'']);
    !key.is_empty()
        && key
            .chars()
            .all(|character| character.is_ascii_alphanumeric() || "-_./".contains(character))
}

/// Returns an explanation if a line is not YAML but was pasted from Markdown, a shell or a
/// template.
fn explain_non_yaml_line(
    content: &str,
    parts: &LineParts<'_>,
    is_at_margin: bool,
) -> Option<&'static str> {
    if let Some((_, why)) =
        NON_YAML_PREFIXES.into_iter().find(|(start, _)| content.starts_with(start))
    {
        return Some(why);
    }
    if parts.value().starts_with("{{") {
        return Some(UNRENDERED_TEMPLATE);
    }
    let word = content.split(' ').next().unwrap_or_default();
    let is_prompt = word.contains('@') && content.contains(['$', '#', '%']);
    let is_heredoc = content.contains("<<") && !content.contains(':');
    let may_be_shell = is_at_margin && !parts.is_list_item && !content.starts_with(['{', '"']);
    (may_be_shell && (SHELL_WORDS.contains(&word) || is_prompt || is_heredoc))
        .then_some(PASTED_SHELL_TEXT)
}

/// Returns an error if a YAML line has an invisible or typographic character in its indentation,
/// list dash, key or colon. Such characters are allowed in the line's value and in a `#` comment.
fn find_confusable_char_in_yaml_syntax(
    lines: &[String],
    number: usize,
    line: &str,
    parts: &LineParts<'_>,
) -> Option<Error> {
    let (offset, letter) = characters::first_confusable_character(line)?;
    let before = &line[..offset];
    let is_only_dashes = parts.value_offset == 0
        && parts.has_value()
        && parts.value().chars().all(|character| character == '-');
    if is_only_dashes && parts.value() != "---" {
        let name = characters::describe_confusable_character(letter);
        return Some(Error::new(number, format!("found {name}; separate documents with ---")));
    }
    let is_in_value = offset >= parts.value_offset && parts.has_value() && !is_only_dashes;
    if is_in_value || before.contains('#') {
        return None;
    }
    let later_lines = lines.iter().skip(number).filter(|line| line.contains(letter)).count();
    let hint = match later_lines {
        0 => None,
        1 => Some("1 later line has the same character".to_owned()),
        _ => Some(format!("{later_lines} later lines have the same character")),
    };
    Some(Error { hint, ..characters::confusable_character_error(number, before, letter) })
}
