//! Parser of JSONPath templates.

use std::cmp::Ordering::{self, Equal, Greater, Less};

use serde_json::Value;

use super::evaluate::show;
use super::{Operand, Piece, Result, Step};

/// Greatest depth of ranges and brackets inside of each other.
const MAX_DEPTH: usize = 16;

/// Characters that end a name, unless a backslash precedes them.
const NAME_ENDS: &str = " \t\r\n.,[]$@{}";
/// Further ones in a filter.
const OPERAND_ENDS: &str = "!<>=)";

const OPERATORS: [(&str, &[Ordering]); 6] = [
    ("==", &[Equal]),
    ("!=", &[Less, Greater]),
    ("<=", &[Less, Equal]),
    (">=", &[Greater, Equal]),
    ("<", &[Less]),
    (">", &[Greater]),
];

pub(super) fn template(text: &str) -> Result<Vec<Piece>> {
    match (Parser { rest: text, depth: 0 }).pieces()? {
        (_, true) => Err("{end} without {range}".into()),
        (pieces, false) => Ok(pieces),
    }
}

#[derive(Clone, Copy)]
struct Parser<'a> {
    rest: &'a str,
    depth: usize,
}

impl<'a> Parser<'a> {
    /// The pieces up to an `{end}` or the end of the text, and whether it was an `{end}`.
    fn pieces(&mut self) -> Result<(Vec<Piece>, bool)> {
        let mut pieces = Vec::new();
        loop {
            let text = self.until(|next| next == '{');
            if !text.is_empty() {
                pieces.push(Piece::Text(text.to_owned()));
            }
            if !self.eat("{") {
                return Ok((pieces, false));
            }
            if self.keyword("end") {
                return self.expect("}").map(|()| (pieces, true));
            }
            if self.keyword("range") {
                let over = self.steps("")?;
                self.expect("}")?;
                let (body, ended) = self.nested(Self::pieces)?;
                pieces.push(Piece::Range { over, body, ended });
            } else if self.eat("}") {
                pieces.push(Piece::Path(Vec::new()));
            } else {
                while !self.eat("}") {
                    pieces.push(match self.operand("")? {
                        Operand::Value(value) => Piece::Text(show(&value).into_owned()),
                        Operand::Path(steps) => Piece::Path(steps),
                    });
                }
            }
        }
    }

    /// A literal or a path. Names also end at the characters of `ends`.
    fn operand(&mut self, ends: &str) -> Result<Operand> {
        if let Some(text) = self.quoted() {
            return Ok(Operand::Value(unescape(text?)?.into()));
        }
        for (word, value) in [("true", true.into()), ("false", false.into()), ("null", Value::Null)]
        {
            if self.keyword(word) {
                return Ok(Operand::Value(value));
            }
        }
        if self.rest.starts_with(|next| matches!(next, '+' | '-' | '0'..='9')) {
            let text = self.until(|next| !matches!(next, '+' | '-' | '.' | 'e' | '0'..='9'));
            let number =
                text.parse::<i64>().map(Value::from).or(text.parse::<f64>().map(Value::from));
            return Ok(Operand::Value(number.map_err(|_| format!("cannot parse number {text}"))?));
        }
        let before = self.rest.len();
        let steps = self.steps(ends)?;
        match self.rest {
            "" => Err("unclosed {".into()),
            rest if rest.len() == before => Err(format!("expected a path before {rest:?}").into()),
            _ => Ok(Operand::Path(steps)),
        }
    }

    fn steps(&mut self, ends: &str) -> Result<Vec<Step>> {
        let mut steps = Vec::new();
        if self.eat("$") {
            steps.push(Step::Root);
        } else if self.rest.starts_with(|next: char| next.is_alphabetic() || next == '_') {
            steps.extend(self.field(ends));
        }
        loop {
            if self.eat("..") {
                if steps.last() == Some(&Step::Descend) {
                    return Err("invalid multiple recursive descent".into());
                }
                steps.push(Step::Descend);
                steps.extend(self.field(ends));
            } else if self.eat(".") {
                steps.extend(self.field(ends));
            } else if self.eat("[") {
                steps.push(self.nested(Self::bracket)?);
            } else if !self.eat("@") && !self.eat("$") {
                return Ok(steps);
            }
        }
    }

    /// The step after a dot; `None` if no name follows.
    fn field(&mut self, ends: &str) -> Option<Step> {
        match self.until_unescaped(|next| NAME_ENDS.contains(next) || ends.contains(next)) {
            "" => None,
            "*" => Some(Step::All),
            name => Some(Step::Field(name.replace('\\', ""))),
        }
    }

    fn bracket(&mut self) -> Result<Step> {
        let mut members = vec![self.member()?];
        while self.eat(",") {
            members.push(self.member()?);
        }
        self.expect("]")?;
        Ok(if members.len() == 1 { members.remove(0) } else { Step::Union(members) })
    }

    fn member(&mut self) -> Result<Step> {
        if self.eat("*") {
            return Ok(Step::All);
        }
        if self.eat("?") {
            return self.filter();
        }
        if let Some(text) = self.quoted() {
            let text = text?;
            let mut inner = Parser { rest: &format!(".{text}"), depth: self.depth };
            let path = inner.steps("").ok().filter(|_| inner.rest.is_empty());
            return Ok(Step::Quoted(text.replace('\\', ""), path.unwrap_or_default()));
        }
        let text = self.until(|next| matches!(next, ',' | ']'));
        let invalid = || format!("invalid array index {text}").into();
        let number = |part: &str| match part.trim() {
            "" => Ok(None),
            digits => digits.parse().map(Some).map_err(|_| invalid()),
        };
        match text.split(':').map(number).collect::<Result<Vec<Option<isize>>>>()?[..] {
            [index] => Ok(Step::Index(index.unwrap_or(0))),
            [from, to] | [from, to, None] => Ok(Step::Slice { from, to, stride: 1 }),
            [from, to, Some(step @ 1..)] => {
                Ok(Step::Slice { from, to, stride: step.unsigned_abs() })
            }
            [_, _, _] => Err("step must be > 0".into()),
            _ => Err(invalid()),
        }
    }

    fn filter(&mut self) -> Result<Step> {
        self.expect("(")?;
        let left = self.operand(OPERAND_ENDS)?;
        let comparison = match OPERATORS.iter().find(|(operator, _)| self.eat(operator)) {
            Some((_, wanted)) => Some((*wanted, self.operand(OPERAND_ENDS)?)),
            None => None,
        };
        self.expect(")")?;
        Ok(Step::Filter(left, comparison))
    }

    /// The text between quotes, with its escapes; `None` if no quote comes next.
    fn quoted(&mut self) -> Option<Result<&'a str>> {
        let quote = ["\"", "'"].into_iter().find(|quote| self.eat(quote))?;
        let text = self.until_unescaped(|next| quote.starts_with(next));
        Some(self.expect(quote).map(|()| text))
    }

    fn nested<T>(&mut self, parse: fn(&mut Self) -> Result<T>) -> Result<T> {
        if self.depth == MAX_DEPTH {
            return Err("ranges and filters are nested too deep".into());
        }
        self.depth += 1;
        parse(self).inspect(|_| self.depth -= 1)
    }

    /// Skips white space, and then `token` if it comes next.
    fn eat(&mut self, token: &str) -> bool {
        self.rest = self.rest.trim_start();
        self.rest.strip_prefix(token).map(|rest| self.rest = rest).is_some()
    }

    fn expect(&mut self, token: &str) -> Result<()> {
        match self.eat(token) {
            true => Ok(()),
            false => Err(format!("expected {token} before {:?}", self.rest).into()),
        }
    }

    fn keyword(&mut self, word: &str) -> bool {
        let mut ahead = *self;
        ahead.eat(word) && !ahead.rest.starts_with(char::is_alphanumeric) && self.eat(word)
    }

    fn until(&mut self, is_end: impl FnMut(char) -> bool) -> &'a str {
        let (text, rest) = self.rest.split_at(self.rest.find(is_end).unwrap_or(self.rest.len()));
        self.rest = rest;
        text
    }

    fn until_unescaped(&mut self, is_end: impl Fn(char) -> bool) -> &'a str {
        let mut escaped = false;
        self.until(|next| {
            let ends = !escaped && is_end(next);
            escaped = !escaped && next == '\\';
            ends
        })
    }
}

/// Resolves the escapes of Go's string literals.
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
    Ok(skiff_json::lossy(&bytes).into_owned())
}
