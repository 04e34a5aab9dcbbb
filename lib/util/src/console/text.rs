//! Keeps a terminal from taking text as commands.
//!
//! A terminal executes the escape sequences in what it prints. They can hide lines, change the
//! window's title or fill the clipboard. Objects, Events and errors contain other users' text, so
//! all control characters are printed as visible text. Skiff's own colours are added afterwards.
//! The controls of the writing direction count too, because they can reorder the rest of a line.

use std::borrow::Cow;
use std::io::{self, IsTerminal};

/// Replaces control characters with visible text, such as `^[` for the escape character. Line
/// breaks and tabs are kept.
///
/// JSON keeps its meaning. It allows some control characters in a string, but these are replaced
/// with JSON's own escapes, such as `\u009b`. YAML reads such an escape only inside double quotes,
/// so YAML must not pass through this function if a program reads it.
pub fn escape_controls(text: &str) -> Cow<'_, str> {
    if !text.contains(needs_escaping) {
        return text.into();
    }
    let show = |c: char| match u8::try_from(c) {
        Ok(code @ 0..0x20) if needs_escaping(c) => format!("^{}", char::from(code ^ 0x40)),
        _ if needs_escaping(c) => format!("\\u{:04x}", u32::from(c)),
        _ => c.to_string(),
    };
    text.chars().map(show).collect()
}

fn needs_escaping(character: char) -> bool {
    match character {
        '\n' | '\t' => false,
        // Unicode's bidirectional embeddings, overrides and isolates.
        '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}' => true,
        _ => character.is_control(),
    }
}

/// How a terminal shows a piece of text.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Style {
    /// The terminal's normal text.
    Plain,
    /// Bold text.
    Bold,
    /// Green text.
    Green,
    /// Yellow text.
    Yellow,
    /// Bold yellow text.
    Warning,
}

impl Style {
    /// Returns the parameters of the escape sequence that turns this style on.
    fn code(self) -> Option<&'static str> {
        match self {
            Self::Plain => None,
            Self::Bold => Some("1"),
            Self::Green => Some("0;32"),
            Self::Yellow => Some("0;33"),
            Self::Warning => Some("33;1"),
        }
    }
}

/// Whether the user wants colours on this stream.
pub(crate) fn has_colours(stream: &impl IsTerminal) -> bool {
    stream.is_terminal() && std::env::var_os("NO_COLOR").is_none()
}

/// Joins the pieces to a line, whose only escape sequences are those of the styles.
pub(crate) fn format_line(pieces: &[(Style, &str)], has_colours: bool) -> String {
    let mut line = String::new();
    for (style, text) in pieces {
        let text = escape_controls(text);
        match style.code().filter(|_| has_colours) {
            Some(code) => line.push_str(&format!("\x1b[{code}m{text}\x1b[0m")),
            None => line.push_str(&text),
        }
    }
    line + "\n"
}

/// Returns the escape sequence that erases the current line of standard error, if that stream is a
/// terminal.
pub(crate) fn erase_error_line() -> &'static str {
    if io::stderr().is_terminal() { "\r\x1b[K" } else { "" }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_become_text() {
        assert_eq!(escape_controls("a\tb ü\n"), "a\tb ü\n");
        assert_eq!(escape_controls("\x1b[31m\r\x08\x7f\u{9b}"), r"^[[31m^M^H\u007f\u009b");
        assert_eq!(escape_controls("a\u{202e}b\u{2066}"), r"a\u202eb\u2066");
    }

    #[test]
    fn only_the_styles_reach_the_terminal_as_escape_sequences() {
        let pieces = [(Style::Bold, "a\x1b[0m"), (Style::Plain, "\x1b[8mb")];
        assert_eq!(format_line(&pieces, true), "\x1b[1ma^[[0m\x1b[0m^[[8mb\n");
        assert_eq!(format_line(&pieces, false), "a^[[0m^[[8mb\n");
    }
}
