//! Selects the few lines of a container's log that best explain why the container failed or is
//! waiting.
//!
//! The cause is often not in the last line, because stack frames and shutdown messages follow it.
//! The selection therefore prefers lines with errors, then the last line, and then the lines around
//! the most severe error.

use std::cmp::Reverse;

use super::advice::contains_any_phrase;

/// Maximum number of log lines in an excerpt. The ellipses that mark gaps do not count.
const MAX_LINES: usize = 5;
/// Maximum number of characters in each line of an excerpt.
const MAX_LINE_CHARACTERS: usize = 240;
/// The text that replaces omitted lines or characters in an excerpt.
const ELLIPSIS: &str = "…";

/// Phrases that indicate an error in a log line, in three groups from the least to the most severe.
const ERROR_PHRASES: [&[&str]; 3] = [
    &[
        "fail",
        "cannot",
        "can't",
        "could not",
        "couldn't",
        "unable",
        "denied",
        "refused",
        "not found",
        "no such",
        "invalid",
        "missing",
        "required",
        "not set",
        "timed out",
        "bad address",
        "in use",
    ],
    &["error", "exception"],
    &["fatal", "panic", "emerg", "critical"],
];
/// Each log line gets a score from 0 (no error) to 3 (fatal error). If the line names a log level,
/// this table gives the highest score that the line can get. For example, an `info` line never
/// counts as an error.
const MAX_SEVERITY_BY_LEVEL: &[(&str, usize)] = &[
    ("debug", 0),
    ("info", 0),
    ("notice", 0),
    ("warn", 1),
    ("warning", 1),
    ("error", 3),
    ("fatal", 3),
];
/// Number of words at the start of a log line that are searched for the line's log level.
const WORDS_SEARCHED_FOR_LEVEL: usize = 6;

/// Returns the lines of a log that best explain a failure, in their original order. The result has
/// no repeated lines, and is safe to print in a terminal.
pub(super) fn most_relevant_lines(log: &str) -> Vec<String> {
    let lines = log.split(['\n', '\r']).map(sanitize_for_terminal);
    let lines = Vec::from_iter(lines.filter(|line| !line.is_empty()));
    let mut chosen: Vec<usize> = Vec::new();
    for index in rank_lines_that_explain_failure(&lines) {
        if chosen.len() < MAX_LINES && chosen.iter().all(|&other| lines[other] != lines[index]) {
            chosen.push(index);
        }
    }
    let mut shown = Vec::new();
    for (index, line) in lines.iter().enumerate() {
        if chosen.contains(&index) {
            shown.push(truncate_long_line(line));
        } else if shown.last().is_some_and(|last| last != ELLIPSIS) {
            shown.push(ELLIPSIS.to_owned());
        }
    }
    shown.pop_if(|last| last == ELLIPSIS);
    shown
}

/// Returns the indexes of the log lines that are worth showing, with the most relevant line first.
fn rank_lines_that_explain_failure(lines: &[String]) -> Vec<usize> {
    let Some(last) = lines.len().checked_sub(1) else { return Vec::new() };
    let rated = lines.iter().enumerate().map(|(index, line)| (error_severity(line), index));
    let mut errors = Vec::from_iter(rated.filter(|(severity, _)| *severity > 0));
    errors.sort_by_key(|error| Reverse(*error));
    let (worst_severity, worst_index) = errors.first().copied().unwrap_or((0, last));
    let mut best = Vec::from_iter(errors.iter().take(2).map(|(_, index)| *index));
    // Several lines may share the highest severity. Also show the first of these lines, because its
    // error may have caused the later errors.
    best.extend(
        errors.iter().rfind(|(severity, _)| *severity == worst_severity).map(|(_, index)| *index),
    );
    best.push(last);
    for distance in 1..MAX_LINES {
        best.extend(worst_index.checked_sub(distance));
        best.extend(Some(worst_index + distance).filter(|index| *index <= last));
    }
    best
}

/// Rates how severe the error in a log line is. The result ranges from 0 (no error) to the number
/// of groups in [`ERROR_PHRASES`].
fn error_severity(line: &str) -> usize {
    // An indented line is probably a stack frame. It is not an error, although the names in stack
    // frames often contain "error".
    if line.starts_with(' ') {
        return 0;
    }
    let words = line.split(|c: char| !c.is_ascii_alphabetic()).filter(|word| !word.is_empty());
    let level = words.take(WORDS_SEARCHED_FOR_LEVEL).find_map(|word| {
        MAX_SEVERITY_BY_LEVEL.iter().find(|(level, _)| word.eq_ignore_ascii_case(level))
    });
    let phrase_severity = ERROR_PHRASES
        .iter()
        .rposition(|phrases| contains_any_phrase(line, phrases))
        .map_or(0, |index| index + 1);
    level.map_or(phrase_severity, |(_, highest)| phrase_severity.min(*highest))
}

/// Makes a log line safe to print. It removes ANSI colour codes, and replaces the characters that
/// could control a terminal or change the order of the text.
fn sanitize_for_terminal(line: &str) -> String {
    let mut text = String::new();
    let mut characters = line.chars().peekable();
    while let Some(character) = characters.next() {
        match character {
            '\x1b' if characters.peek() == Some(&'[') => {
                while characters.next_if(|c| matches!(c, '[' | '0'..='?')).is_some() {}
                characters.next_if(char::is_ascii_alphabetic);
            }
            '\t' => text.push_str("  "),
            '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}' => text.push('\u{fffd}'),
            _ if character.is_control() => text.push('\u{fffd}'),
            _ => text.push(character),
        }
    }
    text.truncate(text.trim_end().len());
    text
}

fn truncate_long_line(line: &str) -> String {
    match line.char_indices().nth(MAX_LINE_CHARACTERS) {
        Some((end, _)) => format!("{}{ELLIPSIS}", &line[..end]),
        None => line.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_come_before_the_noise_after_them() {
        let noise = Vec::from_iter((1..=50).map(|n| format!("INFO closing {n}, no error")));
        let noisy = format!("FATAL: no database\n{}", noise.join("\n"));
        let frames = "Error: a\n\tat Error.b\n\tat c\n\tat d\n\tat e\n\tat f\nbye";
        let cases: [(&str, &[&str]); 7] = [
            ("", &[]),
            ("1\n2\n3\n4\n5\n6\n\n", &["2", "3", "4", "5", "6"]),
            ("waiting for db\nwaiting for db\nwaiting for db\n", &["waiting for db"]),
            (
                &noisy,
                &["FATAL: no database", &noise[0], &noise[1], &noise[2], ELLIPSIS, &noise[49]],
            ),
            (frames, &["Error: a", "  at Error.b", "  at c", "  at d", ELLIPSIS, "bye"]),
            ("\x1b[1;31mred\x1b[0m\r\n", &["red"]),
            ("a\x1b]0;b\x07\u{9b}\u{202e}", &["a\u{fffd}]0;b\u{fffd}\u{fffd}\u{fffd}"]),
        ];
        for (log, expected) in cases {
            assert_eq!(most_relevant_lines(log), expected, "{log}");
        }
    }

    #[test]
    fn a_long_line_is_cut_between_characters() {
        assert_eq!(
            most_relevant_lines(&"é".repeat(9999)),
            ["é".repeat(MAX_LINE_CHARACTERS) + ELLIPSIS]
        );
    }
}
