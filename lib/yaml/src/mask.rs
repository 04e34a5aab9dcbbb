//! Works around syntax that Kubernetes' parser accepts but libyaml rejects: `[a:]`, `{a:}` and
//! `"\'"`.
//!
//! Only the parser knows which occurrences are inside brackets or quotes. So this module masks
//! every occurrence with a marker character before parsing, and removes the markers from the parsed
//! scalars. The markers are Unicode noncharacters, which are reserved for internal use.

/// The marker that is inserted after a colon if the next character is `,`, `]` or `}`.
const AFTER_COLON_MARKER: char = '\u{fdd0}';

/// The marker that replaces the backslash in the escape sequence `\'`.
const BACKSLASH_MARKER: char = '\u{fdd1}';

/// Returns the text with markers that hide the syntax that libyaml rejects. Returns `None` if no
/// marker is needed, or if the text may already contain the marker characters.
pub(crate) fn insert_libyaml_workaround_chars(text: &str) -> Option<String> {
    let lower = text.to_ascii_lowercase();
    if text.contains([AFTER_COLON_MARKER, BACKSLASH_MARKER])
        || lower.contains("\\ufdd")
        || lower.contains("\\u0000fdd")
    {
        return None;
    }
    let mut masked = String::new();
    let mut is_escape = false;
    for (offset, character) in text.char_indices() {
        let rest = &text[offset + character.len_utf8()..];
        is_escape = character == '\\' && !is_escape;
        masked.push(if is_escape && rest.starts_with('\'') { BACKSLASH_MARKER } else { character });
        if character == ':' && rest.starts_with([',', ']', '}']) {
            masked.push(AFTER_COLON_MARKER);
        }
    }
    (masked.len() > text.len()).then_some(masked)
}

/// Removes the marker characters from a parsed scalar, and restores the text that was meant.
pub(crate) fn remove_libyaml_workaround_chars(scalar: &str, double_quoted: bool) -> String {
    scalar
        .replace(AFTER_COLON_MARKER, "")
        .replace(BACKSLASH_MARKER, if double_quoted { "" } else { "\\" })
}
