//! Parses the text of a JSONPath template into plain text, paths and `{range}` loops.

use std::cmp::Ordering::{self, Equal, Greater, Less};

use serde_json::Value;

use super::evaluate::value_as_text;
use super::{Operand, PathStep, Result, TemplatePiece};

/// The maximum nesting depth of ranges and brackets.
const MAX_DEPTH: usize = 16;

/// These characters end a field name, unless they are escaped with a backslash.
const NAME_DELIMITERS: &str = " \t\r\n.,[]$@{}";
/// Inside a JSONPath filter such as `[?(@.a=="b")]`, a field name ends at these characters, as well
/// as at those in [`NAME_DELIMITERS`].
const FILTER_DELIMITERS: &str = "!<>=)";

const OPERATORS: [(&str, &[Ordering]); 6] = [
    ("==", &[Equal]),
    ("!=", &[Less, Greater]),
    ("<=", &[Less, Equal]),
    (">=", &[Greater, Equal]),
    ("<", &[Less]),
    (">", &[Greater]),
];

pub(super) fn parse_template(text: &str) -> Result<Vec<TemplatePiece>> {
    match (Parser { rest: text, depth: 0 }).parse_template_pieces()? {
        (_, true) => Err("the template has an {end} without a matching {range}".into()),
        (pieces, false) => Ok(pieces),
    }
}

#[derive(Clone, Copy)]
struct Parser<'a> {
    rest: &'a str,
    depth: usize,
}

impl<'a> Parser<'a> {
    /// Parses up to the next `{end}` or the end of the text. Returns the parsed pieces, and `true`
    /// if parsing stopped at an `{end}`.
    fn parse_template_pieces(&mut self) -> Result<(Vec<TemplatePiece>, bool)> {
        let mut pieces = Vec::new();
        loop {
            let text = self.consume_until(|next| next == '{');
            if !text.is_empty() {
                pieces.push(TemplatePiece::Text(text.to_owned()));
            }
            if !self.consume_token("{") {
                return Ok((pieces, false));
            }
            if self.consume_keyword("end") {
                return self.expect_token("}").map(|()| (pieces, true));
            }
            if self.consume_keyword("range") {
                let over = self.parse_path_steps("")?;
                self.expect_token("}")?;
                let (body, ended) = self.parse_with_depth_limit(Self::parse_template_pieces)?;
                pieces.push(TemplatePiece::Range { over, body, ended });
            } else if self.consume_token("}") {
                pieces.push(TemplatePiece::Path(Vec::new()));
            } else {
                while !self.consume_token("}") {
                    pieces.push(match self.parse_operand("")? {
                        Operand::Value(value) => {
                            TemplatePiece::Text(value_as_text(&value).into_owned())
                        }
                        Operand::Path(steps) => TemplatePiece::Path(steps),
                    });
                }
            }
        }
    }

    /// Parses a literal or a path. `ends` lists additional characters that end a field name.
    fn parse_operand(&mut self, ends: &str) -> Result<Operand> {
        if let Some(text) = self.parse_quoted_text() {
            return Ok(Operand::Value(unescape(text?)?.into()));
        }
        for (word, value) in [("true", true.into()), ("false", false.into()), ("null", Value::Null)]
        {
            if self.consume_keyword(word) {
                return Ok(Operand::Value(value));
            }
        }
        if self.rest.starts_with(|next| matches!(next, '+' | '-' | '0'..='9')) {
            let text =
                self.consume_until(|next| !matches!(next, '+' | '-' | '.' | 'e' | '0'..='9'));
            let number =
                text.parse::<i64>().map(Value::from).or(text.parse::<f64>().map(Value::from));
            return Ok(Operand::Value(number.map_err(|_| format!("cannot parse number {text}"))?));
        }
        let before = self.rest.len();
        let steps = self.parse_path_steps(ends)?;
        match self.rest {
            "" => Err("the template has an unclosed {".into()),
            rest if rest.len() == before => Err(format!("expected a path before {rest:?}").into()),
            _ => Ok(Operand::Path(steps)),
        }
    }

    fn parse_path_steps(&mut self, ends: &str) -> Result<Vec<PathStep>> {
        let mut steps = Vec::new();
        if self.consume_token("$") {
            steps.push(PathStep::Root);
        } else if self.rest.starts_with(|next: char| next.is_alphabetic() || next == '_') {
            steps.extend(self.parse_field_step(ends));
        }
        loop {
            if self.consume_token("..") {
                if steps.last() == Some(&PathStep::Descend) {
                    return Err("invalid multiple recursive descent".into());
                }
                steps.push(PathStep::Descend);
                steps.extend(self.parse_field_step(ends));
            } else if self.consume_token(".") {
                steps.extend(self.parse_field_step(ends));
            } else if self.consume_token("[") {
                steps.push(self.parse_with_depth_limit(Self::parse_bracket_step)?);
            } else if !self.consume_token("@") && !self.consume_token("$") {
                return Ok(steps);
            }
        }
    }

    /// Parses the field name or `*` that follows a dot. Returns `None` if neither follows.
    fn parse_field_step(&mut self, ends: &str) -> Option<PathStep> {
        match self
            .consume_until_unescaped(|next| NAME_DELIMITERS.contains(next) || ends.contains(next))
        {
            "" => None,
            "*" => Some(PathStep::All),
            name => Some(PathStep::Field(name.replace('\\', ""))),
        }
    }

    fn parse_bracket_step(&mut self) -> Result<PathStep> {
        let mut members = vec![self.parse_union_member()?];
        while self.consume_token(",") {
            members.push(self.parse_union_member()?);
        }
        self.expect_token("]")?;
        Ok(if members.len() == 1 { members.remove(0) } else { PathStep::Union(members) })
    }

    fn parse_union_member(&mut self) -> Result<PathStep> {
        if self.consume_token("*") {
            return Ok(PathStep::All);
        }
        if self.consume_token("?") {
            return self.parse_filter();
        }
        if let Some(text) = self.parse_quoted_text() {
            let text = text?;
            let mut inner = Parser { rest: &format!(".{text}"), depth: self.depth };
            let path = inner.parse_path_steps("").ok().filter(|_| inner.rest.is_empty());
            return Ok(PathStep::Quoted(text.replace('\\', ""), path.unwrap_or_default()));
        }
        let text = self.consume_until(|next| matches!(next, ',' | ']'));
        let invalid = || format!("invalid array index {text}").into();
        let number = |part: &str| match part.trim() {
            "" => Ok(None),
            digits => digits.parse().map(Some).map_err(|_| invalid()),
        };
        match text.split(':').map(number).collect::<Result<Vec<Option<isize>>>>()?[..] {
            [index] => Ok(PathStep::Index(index.unwrap_or(0))),
            [from, to] | [from, to, None] => Ok(PathStep::Slice { from, to, stride: 1 }),
            [from, to, Some(step @ 1..)] => {
                Ok(PathStep::Slice { from, to, stride: step.unsigned_abs() })
            }
            [_, _, _] => Err("step must be > 0".into()),
            _ => Err(invalid()),
        }
    }

    fn parse_filter(&mut self) -> Result<PathStep> {
        self.expect_token("(")?;
        let left = self.parse_operand(FILTER_DELIMITERS)?;
        let comparison = match OPERATORS.iter().find(|(operator, _)| self.consume_token(operator)) {
            Some((_, wanted)) => Some((*wanted, self.parse_operand(FILTER_DELIMITERS)?)),
            None => None,
        };
        self.expect_token(")")?;
        Ok(PathStep::Filter(left, comparison))
    }

    /// Parses a quoted string, and returns its content without resolving the escapes. Returns
    /// `None` if the remaining text does not begin with a quote.
    fn parse_quoted_text(&mut self) -> Option<Result<&'a str>> {
        let quote = ["\"", "'"].into_iter().find(|quote| self.consume_token(quote))?;
        let text = self.consume_until_unescaped(|next| quote.starts_with(next));
        Some(self.expect_token(quote).map(|()| text))
    }

    fn parse_with_depth_limit<T>(&mut self, parse: fn(&mut Self) -> Result<T>) -> Result<T> {
        if self.depth == MAX_DEPTH {
            return Err("the template's ranges and filters are nested too deeply".into());
        }
        self.depth += 1;
        parse(self).inspect(|_| self.depth -= 1)
    }

    /// Skips white space, and then consumes `token` if it comes next. Returns whether the token was
    /// there.
    fn consume_token(&mut self, token: &str) -> bool {
        self.rest = self.rest.trim_start();
        let Some(rest) = self.rest.strip_prefix(token) else { return false };
        self.rest = rest;
        true
    }

    fn expect_token(&mut self, token: &str) -> Result<()> {
        match self.consume_token(token) {
            true => Ok(()),
            false => Err(format!("expected {token} before {:?}", self.rest).into()),
        }
    }

    fn consume_keyword(&mut self, word: &str) -> bool {
        let mut ahead = *self;
        ahead.consume_token(word)
            && !ahead.rest.starts_with(char::is_alphanumeric)
            && self.consume_token(word)
    }

    fn consume_until(&mut self, is_end: impl FnMut(char) -> bool) -> &'a str {
        let (text, rest) = self.rest.split_at(self.rest.find(is_end).unwrap_or(self.rest.len()));
        self.rest = rest;
        text
    }

    fn consume_until_unescaped(&mut self, is_end: impl Fn(char) -> bool) -> &'a str {
        let mut escaped = false;
        self.consume_until(|next| {
            let ends = !escaped && is_end(next);
            escaped = !escaped && next == '\\';
            ends
        })
    }
}

/// Replaces escape sequences such as `\n` and `\x41` by the characters that they stand for. The
/// rules are those of Go's string literals.
fn unescape(mut text: &str) -> Result<String> {
    let mut bytes = Vec::new();
    while let Some((plain, rest)) = text.split_once('\\') {
        bytes.extend(plain.bytes());
        let invalid = || format!("invalid escape in \\{rest}");
        let letter = rest.chars().next().ok_or_else(invalid)?;
        let number = |digits: std::ops::Range<usize>, radix| {
            Some((digits.end, u32::from_str_radix(rest.get(digits)?, radix).ok()?))
        };
        let escape = match letter {
            '0'..='7' => number(0..3, 8),
            'x' => number(1..3, 16),
            'u' => number(1..5, 16),
            'U' => number(1..9, 16),
            _ => {
                let control = "abtnvfr".chars().zip(7..).find(|(name, _)| *name == letter);
                Some((letter.len_utf8(), control.map_or(letter.into(), |(_, code)| code)))
            }
        };
        let (length, code) = escape.ok_or_else(invalid)?;
        match letter {
            '0'..='7' | 'x' => bytes.push(u8::try_from(code).map_err(|_| invalid())?),
            _ => bytes.extend(char::from_u32(code).ok_or_else(invalid)?.to_string().bytes()),
        }
        text = &rest[length..];
    }
    bytes.extend(text.bytes());
    Ok(skiff_text::json::lossy(&bytes).into_owned())
}
