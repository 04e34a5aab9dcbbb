//! Regular expressions with bounded size and time.
//!
//! Most expressions run in linear time. Only paths and snippets of an Ingress need backtracking,
//! for look-around; then a match that exceeds its limits is undecided, and the index refuses
//! the request.

use std::borrow::Cow;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use fancy_regex::{BytesMode, Expr};
use regex::bytes::{Regex, RegexBuilder};

use super::{ConfigResult, Within as _, invalid};

/// Matching takes time in proportion to the compiled size.
const MAX_BYTES: usize = 32 << 10;
const MAX_BACKTRACKS: usize = 10_000;
/// Each backtrack may read the whole text again.
const MAX_BACKTRACKED_BYTES: usize = 2048;
const SPECIAL: &str = r"\.+*?()|[{^$";

/// A regular expression of bounded size.
#[derive(Clone, Debug)]
pub struct Pattern {
    pub(crate) regex: Engine,
    /// The text with which every matching path starts.
    pub(super) stem: Box<str>,
    /// The length as the user wrote it, which decides precedence.
    pub length: usize,
    /// See `ValueMatch::unless`.
    pub(super) is_negated: bool,
}

/// A match has exceeded the limits of backtracking. A guard must not take that for "no match".
#[derive(Debug, PartialEq)]
pub(crate) struct Undecided;

#[derive(Clone, Debug)]
pub(crate) enum Engine {
    Prefix { text: Box<str>, ignores_case: bool },
    Linear(Regex),
    Backtracking(Arc<fancy_regex::Regex>),
}

impl Pattern {
    /// Matches the whole text, as in Gateway API.
    pub fn whole(expression: &str) -> Result<Self, String> {
        Ok(Self::new(expression, linear("^", expression, "$"))?)
    }

    /// Matches the start of the text in either case, as paths do in ingress-nginx.
    pub fn start(expression: &str) -> Result<Self, String> {
        if !expression.contains(|c: char| SPECIAL.contains(c)) {
            return Ok(Self::literal_prefix(expression));
        }
        let engine = linear("(?i)^", expression, "").or_else(|_| backtracking("(?i)^", expression));
        Ok(Self::new(expression, engine)?)
    }

    /// Matches any part of the text.
    pub fn anywhere(expression: &str) -> Result<Self, String> {
        Ok(Self::new(expression, linear("", expression, ""))?)
    }

    /// Matches what starts with `text`, also within a segment: `/admin` covers `/admin.php`.
    pub fn prefix(text: &str) -> Self {
        let regex = Engine::Prefix { text: text.into(), ignores_case: false };
        Self {
            regex,
            stem: text.into(),
            length: text.trim_end_matches('/').len().max(1),
            is_negated: false,
        }
    }

    /// Matches the literal start of an expression, in either case. It has the expression's
    /// precedence and takes all its matches, so a route whose expression is invalid fails closed.
    pub fn literal_prefix(expression: &str) -> Self {
        let stem = stem(expression);
        let regex = Engine::Prefix { text: stem.clone(), ignores_case: true };
        Self { regex, stem, length: expression.len(), is_negated: false }
    }

    /// Matches any part of the text, also with look-around.
    pub(super) fn in_snippet(expression: &str) -> ConfigResult<Self> {
        let engine = linear("", expression, "").or_else(|_| backtracking("", expression));
        Ok(Self { stem: "".into(), ..Self::new(expression, engine)? })
    }

    /// Returns the whole match and each group, or nothing without a match.
    pub(crate) fn search(&self, text: &str) -> Result<Vec<String>, Undecided> {
        let text = text.as_bytes();
        let spans =
            if self.decide(text)? { self.spans(text).ok_or(Undecided)? } else { Vec::new() };
        Ok(spans.into_iter().map(|span| String::from_utf8_lossy(&text[span]).into()).collect())
    }

    /// Tests a text. An undecided match counts as one.
    pub fn is_match(&self, text: &str) -> bool {
        self.decide(text.as_bytes()) != Ok(false)
    }

    /// Tests a path, given with its [`decoded`] form.
    pub(super) fn decide_path(&self, path: &str, decoded: &[u8]) -> Result<bool, Undecided> {
        if self.backtracks() {
            return self.decide(if self.reads_escapes() { path.as_bytes() } else { decoded });
        }
        Ok(self.is_match(path) || (path.len() != decoded.len() && self.decide(decoded)?))
    }

    /// Tests whether the expression has look-around, which may exclude paths, and fails on `path`.
    pub(crate) fn excludes(&self, path: &str) -> bool {
        self.backtracks() && !self.reads_escapes() && self.decide(&decoded(path)) != Ok(true)
    }

    pub(super) fn backtracks(&self) -> bool {
        matches!(self.regex, Engine::Backtracking(_))
    }

    /// Returns the whole match and each group, with the escapes that they have in `path`. A
    /// group that took no part is empty.
    pub(crate) fn groups(&self, path: &str) -> Vec<String> {
        let plain = self.reads_escapes().then(|| self.spans(path.as_bytes())).flatten();
        let spans = plain.or_else(|| {
            let spans = self.spans(&decoded(path))?.into_iter();
            Some(spans.map(|span| offset(path, span.start)..offset(path, span.end)).collect())
        });
        let bytes = |span: Range<usize>| path.as_bytes().get(span).unwrap_or_default();
        spans
            .into_iter()
            .flatten()
            .map(|span| String::from_utf8_lossy(bytes(span)).into())
            .collect()
    }

    /// An escape must not lead past the exclusion in `(?!café)`.
    fn reads_escapes(&self) -> bool {
        !matches!(&self.regex, Engine::Backtracking(regex) if !regex.as_str().contains('%'))
    }

    fn decide(&self, text: &[u8]) -> Result<bool, Undecided> {
        let stem = self.stem.as_bytes();
        let has_stem = || text.get(..stem.len()).is_some_and(|own| own.eq_ignore_ascii_case(stem));
        match &self.regex {
            Engine::Prefix { ignores_case: true, .. } => Ok(has_stem()),
            Engine::Prefix { .. } => Ok(text.starts_with(stem)),
            Engine::Linear(regex) => Ok(regex.is_match(text)),
            Engine::Backtracking(_) if text.len() > MAX_BACKTRACKED_BYTES => {
                (!has_stem()).then_some(false).ok_or(Undecided)
            }
            Engine::Backtracking(regex) => regex.is_match(text).or(Err(Undecided)),
        }
    }

    fn spans(&self, text: &[u8]) -> Option<Vec<Range<usize>>> {
        Some(match &self.regex {
            Engine::Prefix { .. } => vec![self.decide(text).ok()?.then_some(0..self.stem.len())?],
            Engine::Linear(regex) => {
                let groups = regex.captures(text)?;
                groups.iter().map(|group| group.map_or(0..0, |group| group.range())).collect()
            }
            Engine::Backtracking(regex) => {
                let groups = regex.captures(text).ok()??;
                groups.iter().map(|group| group.map_or(0..0, |group| group.range())).collect()
            }
        })
    }

    fn new(expression: &str, engine: ConfigResult<Engine>) -> ConfigResult<Self> {
        let regex = engine.within(format_args!("invalid regular expression {expression:?}"))?;
        if regex.captures_len() > 33 {
            return Err(invalid!("{expression:?} has more than 32 groups; use (?:...)"));
        }
        Ok(Self { regex, stem: stem(expression), length: expression.len(), is_negated: false })
    }
}

impl Engine {
    pub(crate) fn captures_len(&self) -> usize {
        match self {
            Self::Prefix { .. } => 1,
            Self::Linear(regex) => regex.captures_len(),
            Self::Backtracking(regex) => regex.captures_len(),
        }
    }
}

impl fmt::Display for Engine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Prefix { text, ignores_case } => {
                write!(f, "{}^{}", if *ignores_case { "(?i)" } else { "" }, regex::escape(text))
            }
            Self::Linear(regex) => f.write_str(regex.as_str()),
            Self::Backtracking(regex) => f.write_str(regex.as_str()),
        }
    }
}

/// Decodes a path for matching, so that `/caf%C3%A9` is `/café`. Slashes and control
/// characters keep their escapes: one would add a segment, the other stop a `.*`.
pub(super) fn decoded(path: &str) -> Cow<'_, [u8]> {
    if !path.contains('%') {
        return Cow::Borrowed(path.as_bytes());
    }
    Cow::Owned(decode(path).map(|(_, byte)| byte).collect())
}

/// Converts a position in the [`decoded`] path to one in `path`.
pub(super) fn offset(path: &str, position: usize) -> usize {
    decode(path).nth(position).map_or(path.len(), |(start, _)| start)
}

/// Yields each decoded byte with its position in `path`.
fn decode(path: &str) -> impl Iterator<Item = (usize, u8)> {
    let mut next = 0;
    std::iter::from_fn(move || {
        let start: usize = next;
        let plain = *path.as_bytes().get(start)?;
        let digits = path.get(start + 1..start + 3).filter(|_| plain == b'%');
        let escaped = digits
            .and_then(|digits| u8::from_str_radix(digits, 16).ok())
            .filter(|byte| *byte != b'/' && !byte.is_ascii_control());
        next = start + if escaped.is_some() { 3 } else { 1 };
        Some((start, escaped.unwrap_or(plain)))
    })
}

fn linear(before: &str, expression: &str, after: &str) -> ConfigResult<Engine> {
    // Classes are ASCII, as in PCRE and RE2: a single Unicode `\w` would exceed the limit.
    let build = |text: &str| {
        RegexBuilder::new(text)
            .unicode(false)
            .size_limit(MAX_BYTES)
            .dfa_size_limit(4 * MAX_BYTES)
            .build()
    };
    // Compiled alone first, because `a)|(b` would escape the anchors.
    let built = build(expression).and_then(|_| build(&format!("{before}(?:{expression}){after}")));
    built.map(Engine::Linear).map_err(|err| {
        err.to_string().lines().last().unwrap_or_default().trim_start_matches("error: ").into()
    })
}

fn backtracking(before: &str, expression: &str) -> ConfigResult<Engine> {
    let tree = Expr::parse_tree(expression).map_err(|err| err.to_string())?;
    if expression.len() > 1024 || tree.expr.has_descendant_or_self(escapes_limit) {
        return Err("it could run too long; shorten it, and nest no repetitions".into());
    }
    let built = fancy_regex::RegexBuilder::new(&format!("{before}(?:{expression})"))
        .bytes_mode(BytesMode::Ascii)
        .backtrack_limit(MAX_BACKTRACKS)
        .delegate_size_limit(MAX_BYTES)
        .delegate_dfa_size_limit(MAX_BYTES)
        .build();
    built.map(|regex| Engine::Backtracking(Arc::new(regex))).map_err(|err| invalid!("{err}"))
}

/// Finds the forms that take long without backtracking, which alone is counted.
fn escapes_limit(part: &Expr) -> bool {
    let looks = |inner: &Expr| matches!(inner, Expr::LookAround(..));
    let repeats = |inner: &Expr| matches!(inner, Expr::Repeat { hi: 2.., .. });
    let counts = |inner: &Expr| matches!(inner, Expr::Repeat { lo: 2.., .. });
    matches!(part, Expr::SubroutineCall(_) | Expr::Absent(_) | Expr::Repeat { lo: 257.., .. })
        || (repeats(part) && part.has_descendant(looks) && part.has_descendant(repeats))
        || (counts(part) && part.has_descendant(counts))
}

/// The literal start that all alternatives of an expression share. It need not be valid.
fn stem(expression: &str) -> Box<str> {
    let mut depth = 0;
    let mut in_class = false;
    let mut escaped = false;
    let alternatives = expression.split(|c: char| {
        match c {
            _ if escaped => escaped = false,
            '\\' => escaped = true,
            '[' | ']' => in_class = c == '[',
            _ if in_class => {}
            '(' => depth += 1,
            ')' => depth -= 1,
            _ => return c == '|' && depth <= 0,
        }
        false
    });
    let shared = |a: String, b: String| -> String {
        a.chars().zip(b.chars()).map_while(|(a, b)| (a == b).then_some(a)).collect()
    };
    alternatives.map(literal_start).reduce(shared).unwrap_or_default().into()
}

fn literal_start(alternative: &str) -> String {
    let mut rest = alternative.trim_start_matches("(?i)").trim_start_matches('^').chars();
    let mut start = String::new();
    loop {
        let literal = match rest.next() {
            Some('\\') => rest.next().filter(char::is_ascii_punctuation),
            other => other.filter(|c| !SPECIAL.contains(*c)),
        };
        match literal.filter(|_| !rest.as_str().starts_with(['?', '*', '{'])) {
            Some(literal) => start.push(literal),
            None => return start,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_match_decoded_and_groups_keep_their_escapes() {
        for (expression, path, expected) in [
            ("/api/((?!internal).*)", "/API/a%20b", Some("a%20b")),
            ("/api/((?!internal).*)", "/api/Internal/x", None),
            ("/((?!café).*)", "/caf%c3%a9", None),
            (r"/(.*)(?<!\.php)$", "/a.php", None),
            (r"/(\w)\1", "/aa", Some("a")),
            ("/café/(.*)", "/caf%C3%A9/%FF%2F%0A%3F", Some("%FF%2F%0A%3F")),
            ("/my%20docs/(.*)", "/my%20docs/a", Some("a")),
            (r"/café/\w{1,64}/[^/]{1,100}/(\d+)", "/café/a/é/1", Some("1")),
            ("/a/b", "/A/bc", Some("/A/b")),
            ("/a/b", "/a%2Fb", None),
        ] {
            let pattern = Pattern::start(expression).unwrap();
            assert_eq!(pattern.decide_path(path, &decoded(path)), Ok(expected.is_some()), "{path}");
            assert_eq!(pattern.groups(path).pop().as_deref(), expected, "{path}");
        }
    }

    #[test]
    fn oversized_slow_and_unbalanced_expressions_are_refused() {
        for expression in ["[ab]*a[ab]{3000}", "((a{100}){100}){100}", "a)|(b", "((?=.*a).)*"] {
            assert!(Pattern::whole(expression).is_err(), "{expression}");
            assert!(Pattern::start(expression).is_err(), "{expression}");
        }
    }

    #[test]
    fn the_stem_starts_every_match() {
        for (expression, expected) in [
            ("/admin(/|$", "/admin"),
            ("^/admins?[", "/admin"),
            (r"/\.git\d(", "/.git"),
            ("/admin[(]|/api(", "/a"),
            ("/a)|b", ""),
        ] {
            assert_eq!(&*stem(expression), expected, "{expression}");
        }
    }
}
