//! Matches the values of authorization rules, which may contain wildcards.

use percent_encoding::percent_decode_str;

use crate::table::{ConfigResult, invalid};

const ONE_SEGMENT: &str = "{*}";
const MANY_SEGMENTS: &str = "{**}";

#[derive(Clone, Debug, PartialEq)]
pub(super) enum WildcardPattern {
    Exact(String),
    Prefix(String),
    Suffix(String),
    /// Matches any text that is not empty.
    Present,
    /// A path template, in which `{*}` matches one segment and `{**}` matches any number of
    /// segments.
    Template(String),
}

impl WildcardPattern {
    pub(super) fn new(text: &str) -> Self {
        match (text.strip_prefix('*'), text.strip_suffix('*')) {
            (Some(""), _) => Self::Present,
            (Some(suffix), _) => Self::Suffix(suffix.to_owned()),
            (_, Some(prefix)) => Self::Prefix(prefix.to_owned()),
            _ => Self::Exact(text.to_owned()),
        }
    }

    /// Parses a path pattern. If the pattern contains percent escapes, the result also contains its
    /// decoded form, so that both forms match.
    pub(super) fn parse_path_patterns(text: &str) -> ConfigResult<Vec<Self>> {
        let is_template = text.contains(ONE_SEGMENT) || text.contains(MANY_SEGMENTS);
        let is_valid_segment = |segment: &str| {
            [ONE_SEGMENT, MANY_SEGMENTS].contains(&segment) || !segment.contains(['*', '{', '}'])
        };
        let has_wildcard_after_many =
            text.split_once(MANY_SEGMENTS).is_some_and(|(_, rest)| rest.contains('*'));
        if is_template && (has_wildcard_after_many || !text.split('/').all(is_valid_segment)) {
            return Err(invalid!(
                "invalid path pattern: in {text:?}, each wildcard must be a whole segment, and \
                 none may follow {MANY_SEGMENTS}"
            ));
        }
        let written = if is_template { Self::Template(text.to_owned()) } else { Self::new(text) };
        let mut decoded = written.clone();
        if let Self::Exact(text) | Self::Prefix(text) | Self::Suffix(text) | Self::Template(text) =
            &mut decoded
        {
            *text = percent_decode_str(text).decode_utf8_lossy().into_owned();
        }
        Ok(if decoded == written { vec![written] } else { vec![written, decoded] })
    }

    pub(super) fn matches(&self, text: &str) -> bool {
        match self {
            Self::Exact(whole) => text == whole,
            Self::Prefix(prefix) => text.starts_with(prefix),
            Self::Suffix(suffix) => text.ends_with(suffix),
            Self::Present => !text.is_empty(),
            Self::Template(template) => match template.split_once(MANY_SEGMENTS) {
                Some((start, end)) => {
                    strip_template_prefix(start, text).is_some_and(|rest| rest.ends_with(end))
                }
                None => strip_template_prefix(template, text) == Some(""),
            },
        }
    }
}

/// Matches `template` against the start of `path`, and returns the rest of the path. `template`
/// must not contain `{**}`.
fn strip_template_prefix<'a>(template: &str, path: &'a str) -> Option<&'a str> {
    let mut literals = template.split(ONE_SEGMENT);
    let rest = path.strip_prefix(literals.next()?)?;
    literals.try_fold(rest, |rest, literal| {
        let (segment, rest) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        rest.strip_prefix(literal).filter(|_| !segment.is_empty())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_match_by_their_form() {
        for (text, matching, others) in [
            ("/a", "/a", "/a/ /ab /A"),
            ("/a*", "/a /ab /a/b", "/b/a"),
            ("*.css", "/a.css", "/a.css/b"),
            ("/a%2A", "/a%2A /a*", "/ab"),
            ("/a/{*}", "/a/b", "/a/ /a/b/ /a/b/c"),
            ("/a/{**}/", "/a/b/ /a// /a/b/c/", "/a/ /a/b"),
            ("/{*}/b/{**}", "/a/b/ /a/b/c/d", "/a/b /a/a/b/"),
        ] {
            let patterns = WildcardPattern::parse_path_patterns(text).unwrap();
            let matches = |path| patterns.iter().any(|pattern| pattern.matches(path));
            assert!(matching.split(' ').all(matches) && !others.split(' ').any(matches), "{text}");
        }
        for text in ["/{**}/{*}", "/*/{*}", "/{*}.txt"] {
            assert!(WildcardPattern::parse_path_patterns(text).is_err(), "{text}");
        }
    }
}
