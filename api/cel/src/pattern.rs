//! Supports regular expressions in Go's syntax, which is the syntax that Kubernetes objects use.
//!
//! Go's `regexp` and Rust's `regex` are closely related. Both run in linear time, and they
//! interpret most patterns in the same way. This module rewrites a pattern where Go differs:
//!
//! - `\d`, `\w` and `\s` match only ASCII characters.
//! - A brace that does not start a repetition is a literal character.
//! - A bracket inside a character class is a literal character.

use std::borrow::Cow;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use regex::{Regex, RegexBuilder};
use regex_syntax::ast::ErrorKind;
use regex_syntax::ast::parse::ParserBuilder;

use crate::pattern_effort::RegexCompileCost;

/// The maximum number of states in a pattern's automaton. For example, `[a-z]{1,63}` needs states
/// for each of its 63 repetitions. Each state takes memory, and a search may visit each state for
/// every character of the text.
const MAX_STATES: usize = 20_000;

/// A regular expression is compiled to a state machine, whose size is limited. When Skiff estimates
/// that size, a Unicode class such as `\pL` counts as this many states.
const UNICODE_CLASS_STATES: usize = 300;

/// The maximum length of a pattern in bytes, after its translation to Rust's syntax. The pattern's
/// syntax tree is up to 200 times as large.
const MAX_LENGTH: usize = 512 << 10;

/// The maximum nesting depth of groups, character classes and repetitions in a pattern.
const MAX_NESTING: u32 = 200;

/// The highest count that a repetition such as `a{1000}` may have. Go has the same limit.
const MAX_REPEAT: usize = 1_000;

/// The limit for the total weight (estimated memory) of all patterns that the process keeps
/// compiled. A pattern of ten characters can compile to megabytes. When this limit is reached,
/// further patterns are compiled again for each use.
const MAX_KEPT_WEIGHT: usize = 1_000_000;

/// The total weight (estimated memory) of all patterns that the process currently keeps compiled.
static KEPT_WEIGHT: AtomicUsize = AtomicUsize::new(0);

/// A valid regular expression. It is compiled when it is first used.
#[derive(Debug)]
pub struct Pattern {
    source: Box<str>,
    translated: Box<str>,
    states: usize,
    effort: RegexCompileCost,
    regex: OnceLock<Option<Regex>>,
}

impl Pattern {
    /// Fully validates a regular expression. The error message explains what is wrong with the
    /// expression.
    pub fn new(source: &str) -> Result<Pattern, PatternError> {
        let pattern = Pattern::sized(source)?;
        // Only compiling finds all errors. The compiled form is dropped, so that it does not take
        // memory before the pattern is first used.
        pattern.compile_regex()?;
        Ok(pattern)
    }

    /// Creates a `Pattern` from a regular expression and estimates its size, but does not compile
    /// it.
    ///
    /// Some errors can be found only by compiling. If the regular expression has such an error,
    /// this function succeeds, but the returned pattern never matches.
    pub fn sized(source: &str) -> Result<Pattern, PatternError> {
        Ok(Pattern::translate_and_parse_go_regex(source)?.0)
    }

    /// Loads a pattern from a stored object. This works like [`Pattern::sized`], but cannot fail:
    /// an invalid pattern never matches. A stored pattern may exceed the current limits, and such a
    /// pattern must not accept every value.
    pub fn stored(source: &str) -> Pattern {
        Pattern::sized(source).unwrap_or_else(|_| Pattern {
            source: source.into(),
            translated: "".into(),
            states: 0,
            effort: RegexCompileCost { weight: 0, work: 0 },
            regex: OnceLock::from(None),
        })
    }

    /// Translates a regular expression from Go's syntax to Rust's, and then parses the translation.
    /// Each of the two steps can fail:
    /// - If the translation fails, the result is `Err(error)`.
    /// - If the parsing fails, the result is `Ok((pattern, Some(error)))`.
    fn translate_and_parse_go_regex(
        source: &str,
    ) -> Result<(Pattern, Option<PatternError>), PatternError> {
        let (translated, states) = GoSyntaxTranslator::new(source)
            .translate()
            .map_err(|cause| PatternError::new(source, cause))?;
        if translated.len() > MAX_LENGTH {
            return Err(PatternError::new(source, SyntaxError::TooLarge));
        }
        let tree = ParserBuilder::new().nest_limit(MAX_NESTING).build().parse(&translated);
        let effort = RegexCompileCost::estimate(tree.as_ref().ok(), translated.len());
        let error = tree
            .err()
            .map(|error| PatternError::new(source, SyntaxError::Parse(error.kind().clone())));
        let source = source.into();
        let translated = translated.into();
        Ok((Pattern { source, translated, states, effort, regex: OnceLock::new() }, error))
    }

    /// Checks only the syntax of a pattern, which takes time in proportion to its length. The
    /// pattern is not compiled, because even a short pattern can take milliseconds to compile. One
    /// request can contain a hundred thousand patterns.
    pub(crate) fn parse_without_compiling(source: &str) -> Result<Pattern, PatternError> {
        let (pattern, error) = Pattern::translate_and_parse_go_regex(source)?;
        match error {
            Some(error) => Err(error),
            None => Ok(pattern),
        }
    }

    /// Compiles the pattern now and keeps the result. This is for callers that use the pattern
    /// immediately.
    pub(crate) fn into_compiled(self) -> Result<Pattern, PatternError> {
        self.keep_compiled_regex(Some(self.compile_regex()?));
        Ok(self)
    }

    fn compile_regex(&self) -> Result<Regex, PatternError> {
        build_regex_with_limits(&self.translated)
            .map_err(|error| PatternError::new(&self.source, SyntaxError::Compile(error)))
    }

    /// Returns the pattern as the user wrote it, in Go's syntax.
    pub fn source(&self) -> &str {
        &self.source
    }

    /// Whether the pattern matches anywhere in the text.
    pub fn is_match(&self, text: &str) -> bool {
        self.get_or_compile_regex().is_some_and(|regex| regex.is_match(text))
    }

    /// Returns the approximate number of states in the pattern's automaton, as a measure of its
    /// size.
    pub fn states(&self) -> usize {
        self.states
    }

    /// Estimates the highest number of steps that a search of `text` can take. A regular expression
    /// runs as a state machine, and each step visits one of its states. A short text can reach only
    /// a few of the states.
    pub fn visits(&self, text: &str) -> usize {
        text.len().saturating_mul(self.states.min(text.len()))
    }

    /// Returns the estimated nanoseconds that the next search needs to compile the pattern. The
    /// result is 0 if the pattern is already compiled.
    pub fn setup_work(&self) -> usize {
        if self.regex.get().is_some() { 0 } else { self.effort.work }
    }

    /// Returns the compiled form of the pattern, and compiles it if necessary. Returns `None` if
    /// compiling fails, which cannot happen to a pattern that was created by `Pattern::new`.
    pub(crate) fn get_or_compile_regex(&self) -> Option<Cow<'_, Regex>> {
        match self.regex.get() {
            Some(compiled) => compiled.as_ref().map(Cow::Borrowed),
            None if self.fits_in_compiled_regex_cache() => {
                self.keep_compiled_regex(self.compile_regex().ok()).map(Cow::Borrowed)
            }
            None => self.compile_regex().ok().map(Cow::Owned),
        }
    }

    /// Whether this regular expression may stay in memory after it is compiled. All compiled
    /// regular expressions of the process share one memory limit. A large one is kept only while
    /// less than half of that limit is used. This leaves memory for small ones.
    fn fits_in_compiled_regex_cache(&self) -> bool {
        let is_large = self.effort.weight > MAX_KEPT_WEIGHT / 200;
        let limit = if is_large { MAX_KEPT_WEIGHT / 2 } else { MAX_KEPT_WEIGHT };
        KEPT_WEIGHT.load(Relaxed) < limit
    }

    fn keep_compiled_regex(&self, regex: Option<Regex>) -> Option<&Regex> {
        if self.regex.set(regex).is_ok() {
            KEPT_WEIGHT.fetch_add(self.effort.weight, Relaxed);
        }
        self.regex.get()?.as_ref()
    }
}

impl Drop for Pattern {
    fn drop(&mut self) {
        if self.regex.get().is_some() {
            KEPT_WEIGHT.fetch_sub(self.effort.weight, Relaxed);
        }
    }
}

fn build_regex_with_limits(pattern: &str) -> Result<Regex, regex::Error> {
    RegexBuilder::new(pattern)
        .size_limit(4 << 20)
        .dfa_size_limit(1 << 18)
        .nest_limit(MAX_NESTING)
        .build()
}

/// An invalid regular expression.
#[derive(Debug, thiserror::Error)]
#[error("error parsing regexp: {cause}: `{pattern}`")]
pub struct PatternError {
    pattern: Box<str>,
    cause: SyntaxError,
}

impl PatternError {
    fn new(pattern: &str, cause: SyntaxError) -> Self {
        Self { pattern: pattern.into(), cause }
    }
}

/// The mistake in a pattern. The mistakes that the translation to Rust's syntax finds have the same
/// messages as in Go.
#[derive(Debug, thiserror::Error)]
enum SyntaxError {
    #[error("unexpected )")]
    Parenthesis,
    #[error("missing closing ]")]
    Bracket,
    #[error("invalid repeat count")]
    RepeatCount,
    #[error("trailing backslash at end of expression")]
    TrailingBackslash,
    #[error("invalid escape sequence")]
    Escape,
    #[error("invalid character class range")]
    ClassRange,
    #[error("expression too large")]
    TooLarge,
    #[error("{0}")]
    Parse(ErrorKind),
    #[error("{}", cause_without_pattern(.0))]
    Compile(regex::Error),
}

/// Returns the last line of the error's message. The earlier lines quote the translated pattern,
/// which the user has not written.
fn cause_without_pattern(error: &regex::Error) -> String {
    let message = error.to_string();
    let last_line = message.lines().last().unwrap_or_default();
    last_line.strip_prefix("error: ").unwrap_or(last_line).to_owned()
}

/// Translates a pattern from Go's syntax to Rust's, and counts the states that its automaton will
/// need.
struct GoSyntaxTranslator<'s> {
    unread: &'s str,
    translated: String,
    /// A stack for estimating the size of the compiled regular expression. The size is the number
    /// of states in its state machine. The stack has one entry for the whole expression, and one
    /// for each `(` that is not closed yet.
    ///
    /// An entry is `(size of the earlier items, size of the last item)`. The last item is counted
    /// separately, because a following repetition such as `{3}` multiplies its size.
    groups: Vec<(usize, usize)>,
}

impl<'s> GoSyntaxTranslator<'s> {
    fn new(source: &'s str) -> Self {
        GoSyntaxTranslator {
            unread: source,
            translated: String::with_capacity(source.len()),
            groups: vec![(0, 0)],
        }
    }

    /// Returns the regular expression in Rust's syntax, and the estimated number of states in its
    /// compiled state machine.
    fn translate(mut self) -> Result<(String, usize), SyntaxError> {
        while let Some(next) = self.next_char() {
            match next {
                '\\' => self.translate_escape(false)?,
                '[' => self.translate_character_class()?,
                '(' => {
                    self.translated.push('(');
                    self.copy_regex_group_flags_or_name();
                    self.groups.push((0, 0));
                }
                ')' => {
                    self.translated.push(')');
                    let (states, last) = self.groups.pop().unwrap_or_default();
                    if self.groups.is_empty() {
                        return Err(SyntaxError::Parenthesis);
                    }
                    self.add_to_regex_size_estimate(states.saturating_add(last).saturating_add(1))?;
                }
                '{' => match parse_repetition_count(self.unread) {
                    Some((max_count, length)) => {
                        if max_count > MAX_REPEAT {
                            return Err(SyntaxError::RepeatCount);
                        }
                        self.translated.push('{');
                        self.translated.push_str(&self.unread[..length]);
                        self.unread = &self.unread[length..];
                        if let Some((_, last)) = self.groups.last_mut() {
                            *last = last.saturating_mul(max_count.max(1));
                        }
                        self.add_to_regex_size_estimate(0)?;
                    }
                    None => {
                        self.translated.push_str("\\{");
                        self.add_to_regex_size_estimate(1)?;
                    }
                },
                '}' => {
                    self.translated.push_str("\\}");
                    self.add_to_regex_size_estimate(1)?;
                }
                '*' | '+' | '?' | '|' | '^' | '$' => self.translated.push(next),
                _ => {
                    self.translated.push(next);
                    self.add_to_regex_size_estimate(if next == '.' { 4 } else { 1 })?;
                }
            }
        }
        let states = self.groups.iter().map(|(states, last)| states.saturating_add(*last)).sum();
        Ok((self.translated, states))
    }

    fn next_char(&mut self) -> Option<char> {
        let next = self.unread.chars().next()?;
        self.unread = &self.unread[next.len_utf8()..];
        Some(next)
    }

    /// Adds one item of the regular expression, such as a character, to the estimated size of the
    /// enclosing `(...)` group. `states` is the item's size in the compiled state machine. Fails if
    /// the group becomes too large.
    ///
    /// After a repetition such as `{3}`, the caller passes 0. This adds no new item, but moves the
    /// size of the repeated item into the group's total.
    fn add_to_regex_size_estimate(&mut self, states: usize) -> Result<(), SyntaxError> {
        if let Some((sum, last)) = self.groups.last_mut() {
            *sum = sum.saturating_add(std::mem::replace(last, states));
            if sum.saturating_add(*last) > MAX_STATES {
                return Err(SyntaxError::TooLarge);
            }
        }
        Ok(())
    }

    /// Copies the flags or the name at the start of a group, such as `?:`, `?i` or `?P<name>`.
    fn copy_regex_group_flags_or_name(&mut self) {
        if self.unread.starts_with('?') {
            let end = self.unread.find([':', ')', '>']).unwrap_or(self.unread.len());
            // Parentheses in a regular expression may contain only flags, as in `(?i)`. In that
            // case, do not copy the `)`, because the caller handles it.
            let end = if self.unread[end..].starts_with(')') { end } else { end + 1 };
            let (header, rest) = self.unread.split_at(end.min(self.unread.len()));
            self.translated.push_str(header);
            self.unread = rest;
        }
    }

    fn translate_escape(&mut self, in_class: bool) -> Result<(), SyntaxError> {
        let Some(kind) = self.next_char() else { return Err(SyntaxError::TrailingBackslash) };
        let mut states = 1;
        match kind {
            'd' => self.translated.push_str("[0-9]"),
            'D' => self.translated.push_str("[^0-9]"),
            'w' => self.translated.push_str("[0-9A-Za-z_]"),
            'W' => self.translated.push_str("[^0-9A-Za-z_]"),
            's' => self.translated.push_str("[\\t\\n\\f\\r ]"),
            'S' => self.translated.push_str("[^\\t\\n\\f\\r ]"),
            'b' if !in_class => self.translated.push_str("(?-u:\\b)"),
            'p' | 'P' => {
                states = UNICODE_CLASS_STATES;
                self.translated.extend(['\\', kind]);
                // The name of a Unicode class is either one letter (`\pL`) or is in braces
                // (`\p{Greek}`).
                let end = match self.unread.chars().next() {
                    Some('{') => self.unread.find('}').map(|end| end + 1),
                    letter => letter.map(char::len_utf8),
                };
                let Some(end) = end else { return Err(SyntaxError::ClassRange) };
                let (name, rest) = self.unread.split_at(end);
                if regex_syntax::parse(&format!("\\p{name}")).is_err() {
                    return Err(SyntaxError::ClassRange);
                }
                self.translated.push_str(name);
                self.unread = rest;
            }
            'Q' if !in_class => {
                let end = self.unread.find("\\E").unwrap_or(self.unread.len());
                let (literal, rest) = self.unread.split_at(end);
                self.translated.push_str(&regex::escape(literal));
                self.unread = rest.strip_prefix("\\E").unwrap_or(rest);
                states = literal.len();
            }
            '0'..='7' => {
                let more = self.unread.chars().take(2).take_while(|c| c.is_digit(8)).count();
                if kind != '0' && more == 0 {
                    return Err(SyntaxError::Escape);
                }
                let (digits, rest) = self.unread.split_at(more);
                let code = u32::from_str_radix(&format!("{kind}{digits}"), 8).unwrap_or_default();
                self.translated.push_str(&format!("\\x{{{code:x}}}"));
                self.unread = rest;
            }
            'x' if self.unread.starts_with('{') => {
                let end = self.unread.find('}').ok_or(SyntaxError::Escape)?;
                let (code, rest) = self.unread.split_at(end + 1);
                self.translated.extend(["\\x", code]);
                self.unread = rest;
            }
            '<' | '>' => self.translated.push(kind),
            _ => self.translated.extend(['\\', kind]),
        }
        if in_class { Ok(()) } else { self.add_to_regex_size_estimate(states) }
    }

    fn translate_character_class(&mut self) -> Result<(), SyntaxError> {
        let start = self.translated.len();
        self.translated.push('[');
        if let Some(rest) = self.unread.strip_prefix('^') {
            self.translated.push('^');
            self.unread = rest;
        }
        let mut is_first = true;
        let mut after_dash = false;
        loop {
            let Some(next) = self.next_char() else { return Err(SyntaxError::Bracket) };
            let was_dash = std::mem::replace(&mut after_dash, next == '-');
            match next {
                ']' if !is_first => break,
                '[' if self.unread.starts_with(':')
                    && first_64_bytes(self.unread).contains(":]") =>
                {
                    let end = self.unread.find(":]").map_or(0, |end| end + 2);
                    self.translated.push('[');
                    self.translated.push_str(&self.unread[..end]);
                    self.unread = &self.unread[end..];
                }
                '[' | ']' | '&' | '~' => self.translated.extend(['\\', next]),
                '-' if was_dash => self.translated.push_str("\\-"),
                '\\' => self.translate_escape(true)?,
                _ => self.translated.push(next),
            }
            is_first = false;
        }
        self.translated.push(']');
        let has_unicode_class =
            self.translated[start..].contains("\\p") || self.translated[start..].contains("\\P");
        self.add_to_regex_size_estimate(if has_unicode_class { UNICODE_CLASS_STATES } else { 4 })
    }
}

/// Returns the first 64 bytes of `text`. The search for the end of a class name or a repetition
/// count covers only this part. Searching the whole rest of the pattern at each bracket would take
/// quadratic time.
fn first_64_bytes(text: &str) -> &str {
    &text[..text.floor_char_boundary(64)]
}

/// Parses the part of a repetition after `{`: `n}`, `n,}` or `n,m}`. Returns the highest count and
/// the length of this part. Returns `None` if `text` does not start with such a part.
fn parse_repetition_count(text: &str) -> Option<(usize, usize)> {
    let end = first_64_bytes(text).find('}')?;
    let (least, most) = text[..end].split_once(',').unwrap_or((&text[..end], &text[..end]));
    let number = |digits: &str| {
        let valid = !digits.is_empty() && digits.bytes().all(|b| b.is_ascii_digit());
        valid.then(|| digits.parse().unwrap_or(usize::MAX))
    };
    let least = number(least)?;
    let most = if most.is_empty() { least } else { number(most)? };
    Some((most.max(least), end + 1))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn go_syntax_is_understood() {
        let cases = [
            (r"^\d+$", "123", true),
            (r"^\d+$", "١٢", false),
            (r"^\w+$", "aé", false),
            (r"^[^\s]+$", "a b", false),
            (r"^a{2}$", "aa", true),
            (r"^a{x}$", "a{x}", true),
            (r"^{}$", "{}", true),
            (r"^[[]$", "[", true),
            (r"^[]a]+$", "]a", true),
            (r"^[a&&b]+$", "&", true),
            (r"^[[:alpha:]]+$", "ab", true),
            (r"^[\d.]+$", "1.2", true),
            (r"\bfoo\b", "a foo b", true),
            (r"^\Qa.b\E$", "a.b", true),
            (r"^\Qa.b\E$", "axb", false),
            (r"^\<$", "<", true),
            (r"^\101$", "A", true),
            (r"^\x{1F600}{2}\x{2028}[\x{41}]\x42$", "\u{1F600}\u{1F600}\u{2028}AB", true),
            (r"(?i)^ABC$", "abc", true),
            (r"^\pL+$", "é", true),
            (r"^\p{Greek}[\p{Lu}]$", "αA", true),
            (r"^(?P<x>a|b)$", "b", true),
            (r"^[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?$", "my-name", true),
            (r"^[a-z0-9]([-a-z0-9]*[a-z0-9])?$", "-name", false),
        ];
        for (pattern, text, expected) in cases {
            let compiled = Pattern::new(pattern).unwrap();
            assert_eq!(compiled.is_match(text), expected, "{pattern} on {text}");
        }
    }

    #[test]
    fn compiled_patterns_have_a_limit_together() {
        let large = || Pattern::sized("^[abcdef]{1000}$").unwrap();
        let mut others = large();
        others.effort.weight = MAX_KEPT_WEIGHT / 2;
        assert!(!others.is_match(""));
        let late = large();
        assert!(late.is_match(&"a".repeat(1000)) && late.setup_work() > 0);
        let small = Pattern::sized("a+").unwrap();
        assert!(small.setup_work() > 0);
        assert!(small.is_match("a") && small.setup_work() == 0);
        drop(others);
        assert!(!late.is_match("") && late.setup_work() == 0);
    }

    #[test]
    fn wide_classes_are_heavy_and_slow_to_fold() {
        let effort = |source: &str| Pattern::parse_without_compiling(source).unwrap().effort.work;
        for source in [r"\W{1000}", ".{1000}", "[^a]{1000}", "[é-𐀀]{1000}", "(^$^$^$^$){1000}"]
        {
            assert!(
                Pattern::parse_without_compiling(source).unwrap().effort.weight > 10_000,
                "{source}"
            );
        }
        for source in [r"(?i)\p{Any}", r"(?i:[a\S])", r"(?i)[a-\x{10ffff}]", "(?i)[a[:^digit:]]"] {
            assert!(effort(source) > 5_000_000, "{source}");
        }
        for source in [r"\p{Any}", r"(?i)^[^/]+\S.*$", "(?i)^[-a-z0-9]{1,63}$"] {
            assert!(effort(source) < 1_000_000, "{source}");
        }
    }

    #[test]
    fn invalid_patterns_are_rejected() {
        for (pattern, reason) in [
            ("(", "unclosed group"),
            (")", "unexpected )"),
            ("[a", "missing closing ]"),
            ("a\\", "trailing backslash"),
            ("a{1001}", "invalid repeat count"),
            ("((a{100}){100}){100}", "expression too large"),
            (r"\1", "invalid escape sequence"),
            (r"\pL{100}", "expression too large"),
            (r"\p{L", "invalid character class"),
            (r"\p", "invalid character class"),
            (r"\p{Nothing}", "invalid character class"),
            ("(?=a)", "look-around"),
        ] {
            let err = Pattern::new(pattern).unwrap_err().to_string();
            assert!(err.contains(reason), "{pattern}: {err}");
            assert_eq!(Pattern::parse_without_compiling(pattern).unwrap_err().to_string(), err);
        }
    }

    proptest! {
        #[test]
        fn never_panics(pattern in "[-a\\\\(){}\\[\\]^$|?*+.,:QEbdpx0-9é]{0,20}") {
            if let Ok(pattern) = Pattern::new(&pattern) {
                pattern.is_match("a-b{1}[é]");
            }
        }
    }
}
