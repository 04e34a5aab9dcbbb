//! Finds mistakes in the structure of lines: their indentation, dashes, keys and colons.
//!
//! It works without the parser, since the text may be invalid. It skips values and comments,
//! which may hold anything: a ConfigMap can have a script, a template or a page of Markdown.

use std::ops::RangeInclusive;

use super::{TEMPLATE, characters};
use crate::Error;

const FENCE: &str = "found a Markdown code fence; delete the fences and all text outside them";
const NO_SPACE: &str = "found no space after the colon; write `key: value`";
const SHELL: &str = "found a shell prompt, command or heredoc marker that was pasted along; \
    delete it, so that only the YAML is left";

/// Beginnings of lines that are no YAML.
const STARTS: [(&str, &str); 4] = [
    ("```", FENCE),
    ("~~~", FENCE),
    ("<<<<<<<", "found a merge conflict; resolve it, and delete its markers"),
    ("//", "found a // comment; delete it, since YAML's comments begin with # and JSON has none"),
];

/// First words of prompts, of commands and of the lines that end a heredoc.
const SHELL_WORDS: [&str; 13] =
    ["$", "%", ">", "❯", "PS", "cat", "sudo", "kubectl", "skiffctl", "EOF", "EOT", "EOL", "END"];

/// The first mistake in the lines with these numbers. The first must not continue a value.
pub(super) fn first_mistake(lines: &[String], numbers: RangeInclusive<usize>) -> Option<Error> {
    let indent_of = |line: &str| line.len() - line.trim_start_matches(' ').len();
    let margin =
        lines.iter().map(String::as_str).find(|line| !line.trim().is_empty()).map_or(0, indent_of);
    // Lines that are indented beyond this column continue a value.
    let mut value_of = None;
    for (line, number) in lines.get(numbers.start() - 1..)?.iter().map(String::as_str).zip(numbers)
    {
        let indent = indent_of(line);
        let content = line.trim_ascii();
        if content.is_empty() || content.starts_with('#') || value_of.is_some_and(|it| indent > it)
        {
            continue;
        }
        let plain = characters::repaired(line);
        let parts = Parts::of(&plain);
        let mistake = pasted(plain.trim(), &parts, indent <= margin)
            .map(|why| Error::new(number, why))
            .or_else(|| lookalike(lines, number, line, &parts))
            .or_else(|| parts.lacks_space().then(|| Error::new(number, NO_SPACE)));
        if mistake.is_some() {
            return mistake;
        }
        value_of = parts.has_scalar().then_some(parts.column);
    }
    None
}

/// The parts of a line such as `  - name: web`.
struct Parts<'a> {
    /// Offset of the key, or else of the dash or the text.
    column: usize,
    /// Offset of the value.
    head: usize,
    is_item: bool,
    key: Option<&'a str>,
    /// All that follows the colon, or else the dash or the indentation.
    rest: &'a str,
}

impl<'a> Parts<'a> {
    fn of(line: &'a str) -> Self {
        let offset = |rest: &str| line.len() - rest.len();
        let entry = line.trim_ascii_start();
        let item = entry.strip_prefix("- ");
        let is_item = item.is_some();
        let rest = item.unwrap_or(entry);
        let pair = rest.trim_ascii_start();
        match pair.split_once(':').filter(|(key, _)| is_word(key)) {
            Some((key, rest)) => {
                let head = offset(rest.strip_prefix(' ').unwrap_or(rest));
                Self { column: offset(pair), head, is_item, key: Some(key), rest }
            }
            None => Self { column: offset(entry), head: offset(rest), is_item, key: None, rest },
        }
    }

    fn value(&self) -> &'a str {
        self.rest.trim_ascii()
    }

    fn has_value(&self) -> bool {
        !self.value().is_empty() && !self.value().starts_with('#')
    }

    /// Whether the line begins a scalar, which deeper lines continue.
    fn has_scalar(&self) -> bool {
        let is_anchor = self.value().starts_with('&') && !self.value().contains(' ');
        self.has_value() && !is_anchor && !self.value().starts_with(['{', '['])
    }

    /// Whether it is like `replicas:2`. JSON, items, addresses and longer keys may look so.
    fn lacks_space(&self) -> bool {
        !self.is_item
            && self.key.is_some_and(|key| !key.starts_with(['"', '\'']))
            && self.rest.starts_with(|next: char| !next.is_whitespace() && next != '/')
            && !self.rest.contains(": ")
            && !self.value().ends_with([':', ',', ']'])
    }
}

/// Whether a key is like the name of a field. Other keys are data, and may hold anything.
fn is_word(key: &str) -> bool {
    let key = key.trim_ascii_end().trim_matches(['"', '\'']);
    !key.is_empty() && key.chars().all(|it| it.is_ascii_alphanumeric() || "-_./".contains(it))
}

/// Explains a line of Markdown, of a shell or of a template.
fn pasted(content: &str, parts: &Parts<'_>, is_at_margin: bool) -> Option<&'static str> {
    if let Some((_, why)) = STARTS.into_iter().find(|(start, _)| content.starts_with(start)) {
        return Some(why);
    }
    if parts.value().starts_with("{{") {
        return Some(TEMPLATE);
    }
    let word = content.split(' ').next().unwrap_or_default();
    let is_prompt = word.contains('@') && content.contains(['$', '#', '%']);
    let is_heredoc = content.contains("<<") && !content.contains(':');
    let may_be_shell = is_at_margin && !parts.is_item && !content.starts_with(['{', '"']);
    (may_be_shell && (SHELL_WORDS.contains(&word) || is_prompt || is_heredoc)).then_some(SHELL)
}

/// Explains an invisible or typographic character outside the value and the comment of a line.
fn lookalike(lines: &[String], number: usize, line: &str, parts: &Parts<'_>) -> Option<Error> {
    let (at, letter) = characters::first(line)?;
    let before = &line[..at];
    let is_rule = parts.head == 0 && parts.has_value() && parts.value().chars().all(|it| it == '-');
    if is_rule && parts.value() != "---" {
        let name = characters::name(letter);
        return Some(Error::new(number, format!("found {name}; separate documents with ---")));
    }
    let is_in_value = at >= parts.head && parts.has_value() && !is_rule;
    if is_in_value || before.contains('#') {
        return None;
    }
    let later = lines.iter().skip(number).filter(|line| line.contains(letter)).count();
    let hint = match later {
        0 => None,
        1 => Some("1 later line has one too".to_owned()),
        _ => Some(format!("{later} later lines have one too")),
    };
    Some(Error { hint, ..characters::found(number, before, letter) })
}
