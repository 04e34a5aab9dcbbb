//! Regular expressions whose compiled size and matching time are limited.
//!
//! Most expressions are matched in linear time. Look-around needs backtracking, so it is allowed
//! only in an Ingress: in its paths, and in the nginx configuration in its annotations. If matching
//! exceeds the backtracking limits, the result is *undecided*, and the route lookup rejects the
//! request.

use std::borrow::Cow;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use fancy_regex::{BytesMode, Expr};
use regex::bytes::{Regex, RegexBuilder};

use super::{ConfigResult, Within as _, invalid};

/// The maximum size of a compiled expression. It also limits the matching time, which grows with
/// that size.
const MAX_COMPILED_BYTES: usize = 32 << 10;
const MAX_BACKTRACKS: usize = 10_000;
/// The longest text that is matched with backtracking. The length is limited because each backtrack
/// may read the whole text again.
const MAX_BACKTRACKED_BYTES: usize = 2048;
const METACHARACTERS: &str = r"\.+*?()|[{^$";

/// A compiled regular expression or literal prefix, whose size is limited.
#[derive(Clone, Debug)]
pub struct Pattern {
    pub(crate) regex: RegexEngine,
    /// Every matching path starts with this literal text.
    pub(super) required_prefix: Box<str>,
    /// The length of the expression as the user wrote it. If several paths match a request, the
    /// longest one takes precedence.
    pub length: usize,
}

/// The error for a match that exceeded the backtracking limits, so that its result is unknown. An
/// access rule must not treat this as "no match".
#[derive(Debug, PartialEq)]
pub(crate) struct BacktrackLimitExceeded;

#[derive(Clone, Debug)]
pub(crate) enum RegexEngine {
    Prefix { text: Box<str>, ignores_case: bool },
    Linear(Regex),
    Backtracking(Arc<fancy_regex::Regex>),
}

impl Pattern {
    /// Compiles an expression that must match the whole text, as in the Gateway API.
    pub fn whole(expression: &str) -> ConfigResult<Self> {
        Self::new(expression, compile_linear("^", expression, "$"))
    }

    /// Compiles an expression that must match at the start of the text, ignoring case, like a path
    /// in ingress-nginx.
    pub fn start(expression: &str) -> ConfigResult<Self> {
        if !expression.contains(|c: char| METACHARACTERS.contains(c)) {
            return Ok(Self::literal_prefix(expression));
        }
        let engine = compile_linear("(?i)^", expression, "")
            .or_else(|_| compile_backtracking("(?i)^", expression));
        Self::new(expression, engine)
    }

    /// Compiles an expression that may match any part of the text.
    pub fn anywhere(expression: &str) -> ConfigResult<Self> {
        Self::new(expression, compile_linear("", expression, ""))
    }

    /// Creates a pattern that matches every text that starts with `text`. The prefix may end inside
    /// a path segment, so `/admin` matches `/admin.php`.
    pub fn prefix(text: &str) -> Self {
        let regex = RegexEngine::Prefix { text: text.into(), ignores_case: false };
        Self {
            regex,
            required_prefix: text.into(),
            length: text.trim_end_matches('/').len().max(1),
        }
    }

    /// Creates a pattern from the plain text at the start of a regular expression, such as `/api/`
    /// for `/api/(v1|v2)`. It matches every text with that prefix, ignoring case.
    ///
    /// The pattern can stand in for a route's invalid expression. It has the same precedence, and
    /// matches at least the same requests. So these requests do not reach another route by mistake.
    pub fn literal_prefix(expression: &str) -> Self {
        let prefix = common_literal_prefix(expression);
        let regex = RegexEngine::Prefix { text: prefix.clone(), ignores_case: true };
        Self { regex, required_prefix: prefix, length: expression.len() }
    }

    /// Compiles a regular expression from nginx configuration in an Ingress annotation. The
    /// expression may match any part of the text, and may use look-around.
    pub(super) fn for_snippet(expression: &str) -> ConfigResult<Self> {
        let engine =
            compile_linear("", expression, "").or_else(|_| compile_backtracking("", expression));
        Ok(Self { required_prefix: "".into(), ..Self::new(expression, engine)? })
    }

    /// Returns the whole match, followed by each capture group. The list is empty if the text does
    /// not match.
    pub(crate) fn search_groups(&self, text: &str) -> Result<Vec<String>, BacktrackLimitExceeded> {
        let text = text.as_bytes();
        let spans = if self.try_match(text)? {
            self.group_ranges(text).ok_or(BacktrackLimitExceeded)?
        } else {
            Vec::new()
        };
        Ok(spans.into_iter().map(|span| String::from_utf8_lossy(&text[span]).into()).collect())
    }

    /// Returns whether the text matches. If matching exceeds the backtracking limits, the real
    /// result is unknown, and this method returns `true`.
    pub fn is_match(&self, text: &str) -> bool {
        self.try_match(text.as_bytes()) != Ok(false)
    }

    /// Returns whether a path matches. `decoded` must be the result of [`decode_for_matching`] for
    /// `path`.
    pub(super) fn try_match_path(
        &self,
        path: &str,
        decoded: &[u8],
    ) -> Result<bool, BacktrackLimitExceeded> {
        if self.uses_backtracking() {
            let text = if self.matches_escaped_path() { path.as_bytes() } else { decoded };
            return self.try_match(text);
        }
        Ok(self.is_match(path) || (path.len() != decoded.len() && self.try_match(decoded)?))
    }

    /// Returns whether the expression excludes `path` by look-around, such as `(?!admin)`. The
    /// method assumes an exclusion in two cases: an expression with look-around does not match the
    /// decoded path, or matching exceeds the backtracking limits. An expression that contains `%`
    /// never excludes a path.
    pub(crate) fn excludes_path(&self, path: &str) -> bool {
        self.uses_backtracking()
            && !self.matches_escaped_path()
            && self.try_match(&decode_for_matching(path)) != Ok(true)
    }

    pub(super) fn uses_backtracking(&self) -> bool {
        matches!(self.regex, RegexEngine::Backtracking(_))
    }

    /// Returns the whole match, followed by each capture group. The texts keep the percent escapes
    /// that they have in `path`. A group that did not take part in the match is empty.
    pub(crate) fn capture_groups_in_path(&self, path: &str) -> Vec<String> {
        let escaped_spans =
            self.matches_escaped_path().then(|| self.group_ranges(path.as_bytes())).flatten();
        let spans = escaped_spans.or_else(|| {
            let spans = self.group_ranges(&decode_for_matching(path))?.into_iter();
            let in_path = |position: usize| offset_in_escaped_path(path, position);
            Some(spans.map(|span| in_path(span.start)..in_path(span.end)).collect())
        });
        let bytes = |span: Range<usize>| path.as_bytes().get(span).unwrap_or_default();
        spans
            .into_iter()
            .flatten()
            .map(|span| String::from_utf8_lossy(bytes(span)).into())
            .collect()
    }

    /// Returns whether the expression may be matched against a path that still contains its percent
    /// escapes.
    ///
    /// This is `false` only for an expression that uses look-around and contains no `%`. Such an
    /// expression must see the decoded path. Otherwise a client could bypass an exclusion such as
    /// `(?!café)` by escaping one character.
    fn matches_escaped_path(&self) -> bool {
        !matches!(&self.regex, RegexEngine::Backtracking(regex) if !regex.as_str().contains('%'))
    }

    fn try_match(&self, text: &[u8]) -> Result<bool, BacktrackLimitExceeded> {
        let prefix = self.required_prefix.as_bytes();
        let has_prefix =
            || text.get(..prefix.len()).is_some_and(|start| start.eq_ignore_ascii_case(prefix));
        match &self.regex {
            RegexEngine::Prefix { ignores_case: true, .. } => Ok(has_prefix()),
            RegexEngine::Prefix { .. } => Ok(text.starts_with(prefix)),
            RegexEngine::Linear(regex) => Ok(regex.is_match(text)),
            RegexEngine::Backtracking(_) if text.len() > MAX_BACKTRACKED_BYTES => {
                // The text is too long to run this slow kind of expression on it. If the text lacks
                // the literal prefix that the expression requires, it certainly does not match.
                // Otherwise the result is unknown.
                if has_prefix() { Err(BacktrackLimitExceeded) } else { Ok(false) }
            }
            RegexEngine::Backtracking(regex) => {
                regex.is_match(text).or(Err(BacktrackLimitExceeded))
            }
        }
    }

    fn group_ranges(&self, text: &[u8]) -> Option<Vec<Range<usize>>> {
        Some(match &self.regex {
            RegexEngine::Prefix { .. } => {
                vec![self.try_match(text).ok()?.then_some(0..self.required_prefix.len())?]
            }
            RegexEngine::Linear(regex) => {
                let groups = regex.captures(text)?;
                groups.iter().map(|group| group.map_or(0..0, |group| group.range())).collect()
            }
            RegexEngine::Backtracking(regex) => {
                let groups = regex.captures(text).ok()??;
                groups.iter().map(|group| group.map_or(0..0, |group| group.range())).collect()
            }
        })
    }

    fn new(expression: &str, engine: ConfigResult<RegexEngine>) -> ConfigResult<Self> {
        let regex = engine.within(format_args!("invalid regular expression {expression:?}"))?;
        if regex.captures_len() > 33 {
            return Err(invalid!(
                "{expression:?} has more than 32 capture groups; use (?:...) for groups that \
                 need not capture"
            ));
        }
        Ok(Self {
            regex,
            required_prefix: common_literal_prefix(expression),
            length: expression.len(),
        })
    }
}

impl RegexEngine {
    pub(crate) fn captures_len(&self) -> usize {
        match self {
            Self::Prefix { .. } => 1,
            Self::Linear(regex) => regex.captures_len(),
            Self::Backtracking(regex) => regex.captures_len(),
        }
    }
}

impl fmt::Display for RegexEngine {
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

/// Decodes the percent escapes in a path, so that `/caf%C3%A9` matches `/café`. Slashes and control
/// characters stay escaped. A decoded slash would add a segment, and a control character could stop
/// `.*` from matching.
pub(super) fn decode_for_matching(path: &str) -> Cow<'_, [u8]> {
    if !path.contains('%') {
        return Cow::Borrowed(path.as_bytes());
    }
    Cow::Owned(decoded_bytes_with_offsets(path).map(|(_, byte)| byte).collect())
}

/// Converts a byte position in the result of [`decode_for_matching`] to the corresponding position
/// in the original `path`.
pub(super) fn offset_in_escaped_path(path: &str, position: usize) -> usize {
    decoded_bytes_with_offsets(path).nth(position).map_or(path.len(), |(start, _)| start)
}

/// Yields each decoded byte with its position in `path`.
fn decoded_bytes_with_offsets(path: &str) -> impl Iterator<Item = (usize, u8)> {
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

fn compile_linear(before: &str, expression: &str, after: &str) -> ConfigResult<RegexEngine> {
    // Turn Unicode off, so that character classes such as `\w` match only ASCII, as in PCRE and
    // RE2. With Unicode, a single `\w` would already make the compiled expression larger than
    // `MAX_COMPILED_BYTES`.
    let build = |text: &str| {
        RegexBuilder::new(text)
            .unicode(false)
            .size_limit(MAX_COMPILED_BYTES)
            .dfa_size_limit(4 * MAX_COMPILED_BYTES)
            .build()
    };
    // Compile the expression alone first, to check that its parentheses are balanced. Otherwise
    // `a)|(b` would break out of the group between the anchors.
    let built = build(expression).and_then(|_| build(&format!("{before}(?:{expression}){after}")));
    built.map(RegexEngine::Linear).map_err(|err| {
        err.to_string().lines().last().unwrap_or_default().trim_start_matches("error: ").into()
    })
}

fn compile_backtracking(before: &str, expression: &str) -> ConfigResult<RegexEngine> {
    let tree = Expr::parse_tree(expression).map_err(|err| err.to_string())?;
    if expression.len() > 1024 || tree.expr.has_descendant_or_self(evades_backtrack_limit) {
        return Err("the expression is too complex: matching it could run too long; shorten the \
             expression, and do not nest repetitions"
            .into());
    }
    let built = fancy_regex::RegexBuilder::new(&format!("{before}(?:{expression})"))
        .bytes_mode(BytesMode::Ascii)
        .backtrack_limit(MAX_BACKTRACKS)
        .delegate_size_limit(MAX_COMPILED_BYTES)
        .delegate_dfa_size_limit(MAX_COMPILED_BYTES)
        .build();
    built.map(|regex| RegexEngine::Backtracking(Arc::new(regex))).map_err(|err| invalid!("{err}"))
}

/// Returns whether a subexpression of a regular expression can run for a long time without
/// backtracking. Matching is stopped only after `MAX_BACKTRACKS` backtracks, so nothing would stop
/// such a subexpression.
fn evades_backtrack_limit(part: &Expr) -> bool {
    let is_look_around = |inner: &Expr| matches!(inner, Expr::LookAround(..));
    let may_repeat = |inner: &Expr| matches!(inner, Expr::Repeat { hi: 2.., .. });
    let must_repeat = |inner: &Expr| matches!(inner, Expr::Repeat { lo: 2.., .. });
    matches!(part, Expr::SubroutineCall(_) | Expr::Absent(_) | Expr::Repeat { lo: 257.., .. })
        || (may_repeat(part)
            && part.has_descendant(is_look_around)
            && part.has_descendant(may_repeat))
        || (must_repeat(part) && part.has_descendant(must_repeat))
}

/// Returns the literal prefix that all alternatives of an expression share. This also works if the
/// expression is invalid.
fn common_literal_prefix(expression: &str) -> Box<str> {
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
    let common_prefix = |a: String, b: String| -> String {
        a.chars().zip(b.chars()).map_while(|(a, b)| (a == b).then_some(a)).collect()
    };
    alternatives.map(literal_prefix_of_regex).reduce(common_prefix).unwrap_or_default().into()
}

fn literal_prefix_of_regex(alternative: &str) -> String {
    let mut rest = alternative.trim_start_matches("(?i)").trim_start_matches('^').chars();
    let mut start = String::new();
    loop {
        let literal = match rest.next() {
            Some('\\') => rest.next().filter(char::is_ascii_punctuation),
            other => other.filter(|c| !METACHARACTERS.contains(*c)),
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
            assert_eq!(
                pattern.try_match_path(path, &decode_for_matching(path)),
                Ok(expected.is_some()),
                "{path}"
            );
            assert_eq!(pattern.capture_groups_in_path(path).pop().as_deref(), expected, "{path}");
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
            assert_eq!(&*common_literal_prefix(expression), expected, "{expression}");
        }
    }
}
