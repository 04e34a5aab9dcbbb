//! Works around syntax that Kubernetes' parser accepts but libyaml rejects: `[a:]`, `{a:}` and
//! `"\'"`.
//!
//! Only the parser knows which occurrences are inside brackets or quotes. So this module masks
//! every occurrence with a marker character before parsing, and removes the markers from the parsed
//! scalars. The markers are Unicode noncharacters, which are reserved for internal use.

/// A placeholder character for syntax such as `{a:}`. libyaml rejects a colon that is directly
/// followed by `,`, `]` or `}`, but Kubernetes accepts it. The placeholder is inserted after such a
/// colon, so that libyaml accepts it too. It is removed after parsing.
const AFTER_COLON_MARKER: char = '\u{fdd0}';

/// libyaml rejects the escape sequence `\'` in double quotes, but Kubernetes accepts it. This
/// placeholder character replaces the backslash during parsing, so that libyaml sees no escape
/// sequence.
const BACKSLASH_MARKER: char = '\u{fdd1}';

/// Inserts placeholder characters so that libyaml accepts syntax such as `{a:}`, as Kubernetes
/// does. Returns `None` if nothing needs to be rewritten, or if the text may already contain these
/// characters.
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

/// Restores the intended text of a parsed YAML value by removing the placeholder characters. They
/// were inserted before parsing, so that libyaml would accept syntax such as `{a:}`.
pub(crate) fn remove_libyaml_workaround_chars(scalar: &str, double_quoted: bool) -> String {
    scalar
        .replace(AFTER_COLON_MARKER, "")
        .replace(BACKSLASH_MARKER, if double_quoted { "" } else { "\\" })
}
