//! Explains common mistakes in YAML files that people type, paste or save. Each explanation has a
//! line number and a fix.
//!
//! Callers use this module only after something has failed, so nothing here rejects a file. The
//! parser's own error is often not enough. The parser may stop some lines after the mistake, or not
//! notice it at all. For example, it treats a no-break space as a letter.
//!
//! The module `characters` knows the characters that look like other characters. The module `lines`
//! finds such characters, and accidentally pasted lines, outside of values. [`Written`] finds an
//! object's fields, and mistakes in their values. The messages never quote a value, because the
//! value may be a secret.

mod characters;
mod lines;
mod written;

#[cfg(test)]
mod tests;

pub use written::Written;

use crate::yaml::{Error, read_all};

/// To find the cause of a parse error, Skiff replaces suspicious characters and parses the whole
/// text again. One search makes at most this many such attempts.
const MAX_TRIAL_REPAIRS: usize = 20;

const UNRENDERED_TEMPLATE: &str = "found {{ of a template that is not rendered; \
    for a Helm chart, pipe `helm template CHART` into `-f -`";

/// Returns the first common mistake in a text that could not be parsed or used, or `None` if no
/// known mistake is found.
pub fn in_text(text: &str) -> Option<Error> {
    let text = normalize_line_breaks(text);
    let all_lines = Vec::from_iter(text.lines().map(String::from));
    if let Some(mistake) = detect_html_or_rtf(&text) {
        return Some(mistake);
    }
    let Err(error) = read_all(&text) else {
        return lines::first_yaml_syntax_mistake(&all_lines, 1..=usize::MAX);
    };
    let error_line = error.line?;
    let mut mistake = lines::first_yaml_syntax_mistake(&all_lines, 1..=error_line)
        .or_else(|| explain_tab_or_helm_template_error(&all_lines, error_line, error.column))
        .or_else(|| find_confusable_char_by_reparsing(&all_lines, error_line))?;
    // The mistake may be more than one line above the line where parsing failed. Then it may not be
    // the reason for the failure, so add the parser's own error as a hint.
    if mistake.line < Some(error_line - 1) {
        let parser_note = format!("reading stopped at {}", error.without_column_and_hint());
        mistake.hint = Some(match mistake.hint.take() {
            Some(hint) => format!("{hint}; {parser_note}"),
            None => parser_note,
        });
    }
    Some(mistake)
}

/// Converts all line breaks to `\n`, and removes the byte order marks at the start of the text and
/// after a `---` line.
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

/// Returns an error if the parser stopped at a tab or at an unrendered template. `number` and
/// `column` are the position of the parser's error.
fn explain_tab_or_helm_template_error(
    lines: &[String],
    number: usize,
    column: Option<usize>,
) -> Option<Error> {
    let line = lines.get(number - 1)?;
    if column.and_then(|column| line.chars().nth(column - 1)) == Some('\t') {
        let why = "found a tab; indent with spaces, not tabs";
        return Some(Error { column, ..Error::new(number, why) });
    }
    // `{{` often comes from a Helm template that was not rendered, but it can also be intentional,
    // as in a Prometheus rule. So replace `{{...}}` with a plain letter and parse again. Report a
    // template only if this line then causes no error.
    let (before, rest) = line.split_once("{{")?;
    let rendered = format!("{before}x{}", rest.rsplit_once("}}")?.1);
    replacing_line_fixes_parse_error(lines, number - 1, &rendered, number)
        .then(|| Error::new(number, UNRENDERED_TEMPLATE))
}

/// Looks for an invisible or typographic character that caused the parse error on the line
/// `stopped_at`. Such a character may be intentional in a value. So it is replaced and the text is
/// parsed again. The character is reported only if the error then disappears or moves to a later
/// line.
fn find_confusable_char_by_reparsing(lines: &[String], stopped_at: usize) -> Option<Error> {
    let lines_backwards = lines.iter().enumerate().take(stopped_at).rev();
    let mut suspects = lines_backwards
        .filter(|(_, line)| characters::first_confusable_character(line).is_some())
        .take(MAX_TRIAL_REPAIRS);
    let helps =
        |index, line: &str| replacing_line_fixes_parse_error(lines, index, line, stopped_at);
    let (index, line) = suspects
        .find(|(index, line)| helps(*index, &characters::replace_confusable_characters(line)))?;
    // Replacing all typographic characters in this line fixes the error. But some of them may be
    // intentional, like the dash in `"a – b”`. A character is harmless if the error can be fixed by
    // replacing only the other characters.
    let is_harmless = |letter: char| {
        let pieces =
            Vec::from_iter(line.split(letter).map(characters::replace_confusable_characters));
        helps(index, &pieces.join(letter.to_string().as_str()))
    };
    let culprit = characters::all_confusable_characters(line)
        .take(MAX_TRIAL_REPAIRS)
        .find(|(_, letter)| !is_harmless(*letter));
    let (offset, letter) = culprit.or_else(|| characters::first_confusable_character(line))?;
    Some(characters::confusable_character_error(index + 1, &line[..offset], letter))
}

/// Tests whether a corrected line fixes a parse error. It replaces the line at `index` with `line`,
/// and parses the text again. Returns true if there is now no error up to and including the line
/// number `stopped_at`.
fn replacing_line_fixes_parse_error(
    lines: &[String],
    index: usize,
    line: &str,
    stopped_at: usize,
) -> bool {
    let mut lines = Vec::from_iter(lines.iter().map(String::as_str));
    lines[index] = line;
    read_all(&lines.join("\n")).err().is_none_or(|error| error.line > Some(stopped_at))
}
