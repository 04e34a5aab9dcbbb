//! Hides from libyaml what only the parser of Kubernetes reads: `[a:]`, `{a:}` and `"\'"`.
//!
//! Only the parser knows which of them are in brackets or quotes. So all get a mark, which is
//! taken out of the scalars again. The marks are noncharacters of Unicode.

/// Follows a colon before `,`, `]` or `}`.
const AFTER_COLON_MARKER: char = '\u{fdd0}';

/// Replaces the backslash before a `'`.
const BACKSLASH_MARKER: char = '\u{fdd1}';

/// The text with marks; `None` if it needs none, or may have such characters of its own.
pub(crate) fn insert_markers(text: &str) -> Option<String> {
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

/// A scalar without the marks.
pub(crate) fn remove_markers(scalar: &str, double_quoted: bool) -> String {
    scalar
        .replace(AFTER_COLON_MARKER, "")
        .replace(BACKSLASH_MARKER, if double_quoted { "" } else { "\\" })
}
