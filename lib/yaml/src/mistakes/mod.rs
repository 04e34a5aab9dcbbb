//! Names common mistakes in files that people type, paste or save, each with line and remedy.
//!
//! A caller asks only after something has failed, so nothing here refuses a file. The parser
//! often stops behind a mistake, or not at all: a no-break space is a letter to it.
//!
//! `characters` knows the characters that look like others. `lines` finds them, and pasted
//! lines, outside of values. [`Written`] finds an object's fields, and mistakes in their values.
//! Messages quote no value, since it may be a secret.

mod characters;
mod lines;
mod written;

#[cfg(test)]
mod tests;

pub use written::Written;

use crate::{Error, read_all};

/// Number of lines that are repaired on trial. Each trial parses the whole text.
const MAX_TRIAL_REPAIRS: usize = 20;

const UNRENDERED_TEMPLATE: &str = "found {{ of a template that is not rendered; \
    for a Helm chart, pipe `helm template CHART` into `-f -`";

/// The first mistake in a text that could not be read or used.
pub fn in_text(text: &str) -> Option<Error> {
    let text = normalize_line_breaks(text);
    let all_lines = Vec::from_iter(text.lines().map(String::from));
    if let Some(mistake) = detect_html_or_rtf(&text) {
        return Some(mistake);
    }
    let Err(error) = read_all(&text) else {
        return lines::first_mistake(&all_lines, 1..=usize::MAX);
    };
    let error_line = error.line?;
    let mut mistake = lines::first_mistake(&all_lines, 1..=error_line)
        .or_else(|| find_tab_or_template(&all_lines, error_line, error.column))
        .or_else(|| find_lookalike_by_repair(&all_lines, error_line))?;
    // A mistake on an earlier line may not be the cause, so also report the parser's error.
    if mistake.line < Some(error_line - 1) {
        let parser_note = format!("reading stopped at {}", error.without_column_and_hint());
        mistake.hint = Some(match mistake.hint.take() {
            Some(hint) => format!("{hint}; {parser_note}"),
            None => parser_note,
        });
    }
    Some(mistake)
}

/// The text with one kind of line break, and without the byte order marks that are allowed.
fn normalize_line_breaks(text: &str) -> String {
    let text = text.strip_prefix('\u{feff}').unwrap_or(text);
    text.replace("\r\n", "\n").replace('\r', "\n").replace("---\n\u{feff}", "---\n")
}

fn detect_html_or_rtf(text: &str) -> Option<Error> {
    let start = text.trim_start();
    let is_html =
        || ["<!doctype html", "<html"].iter().any(|tag| text.to_lowercase().contains(tag));
    let why = if start.starts_with('<') && is_html() {
        "this is an HTML page, not YAML; download the raw file instead (on GitHub, click Raw)"
    } else if start.starts_with("{\\rtf") {
        "this is rich text (RTF), not YAML; save the file as plain text"
    } else {
        return None;
    };
    Some(Error::at_byte_offset(text.as_bytes(), text.len() - start.len(), why))
}

/// A tab or a template at the place where the parser stopped.
fn find_tab_or_template(lines: &[String], number: usize, column: Option<usize>) -> Option<Error> {
    let line = lines.get(number - 1)?;
    if column.and_then(|column| line.chars().nth(column - 1)) == Some('\t') {
        let why = "found a tab; indent with spaces, not tabs";
        return Some(Error { column, ..Error::new(number, why) });
    }
    // The braces may be meant, as in a rule of Prometheus, and the line wrong in another way.
    let (before, rest) = line.split_once("{{")?;
    let rendered = format!("{before}x{}", rest.rsplit_once("}}")?.1);
    parses_further_with_line(lines, number - 1, &rendered, number)
        .then(|| Error::new(number, UNRENDERED_TEMPLATE))
}

/// A character in a value is to blame only if the parser gets further without it.
fn find_lookalike_by_repair(lines: &[String], stopped_at: usize) -> Option<Error> {
    let lines_backwards = lines.iter().enumerate().take(stopped_at).rev();
    let mut suspects = lines_backwards
        .filter(|(_, line)| characters::first_lookalike(line).is_some())
        .take(MAX_TRIAL_REPAIRS);
    let helps = |index, line: &str| parses_further_with_line(lines, index, line, stopped_at);
    let (index, line) =
        suspects.find(|(index, line)| helps(*index, &characters::replace_lookalikes(line)))?;
    // Other such characters in the line may be meant, like the dash in `"a – b”`.
    let is_harmless = |letter: char| {
        let pieces = Vec::from_iter(line.split(letter).map(characters::replace_lookalikes));
        helps(index, &pieces.join(letter.to_string().as_str()))
    };
    let culprit = characters::all_lookalikes(line)
        .take(MAX_TRIAL_REPAIRS)
        .find(|(_, letter)| !is_harmless(*letter));
    let (offset, letter) = culprit.or_else(|| characters::first_lookalike(line))?;
    Some(characters::lookalike_error(index + 1, &line[..offset], letter))
}

/// Whether the parser passes the line `stopped_at` with another line at `index`.
fn parses_further_with_line(lines: &[String], index: usize, line: &str, stopped_at: usize) -> bool {
    let mut lines = Vec::from_iter(lines.iter().map(String::as_str));
    lines[index] = line;
    read_all(&lines.join("\n")).err().is_none_or(|error| error.line > Some(stopped_at))
}
