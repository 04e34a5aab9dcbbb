//! Lexer: splits the source of an expression into tokens.

use crate::value::Constant;

#[derive(Debug)]
pub(crate) enum Token<'s> {
    Ident(&'s str),
    Literal(Constant),
    /// An integer without its sign. The parser checks the range, because 2^63 is valid only after a
    /// minus sign.
    Integer(u64),
    /// An operator or a bracket.
    Symbol(&'static str),
    End,
}

/// All operators and punctuation. The lexer takes the first match, so `==` must come before its
/// prefix `=`.
const SYMBOLS: [&str; 26] = [
    "==", "!=", "<=", ">=", "&&", "||", "+", "-", "*", "/", "%", "!", "<", ">", "?", ":", ".", ",",
    "(", ")", "[", "]", "{", "}", ";", "=",
];

pub(crate) struct Lexer<'s> {
    source: &'s str,
    position: usize,
}

/// A syntax error: its byte offset in the source, and its message.
pub(crate) type SyntaxError = (usize, String);

impl<'s> Lexer<'s> {
    pub(crate) fn new(source: &'s str) -> Self {
        Self { source, position: 0 }
    }

    /// Reads the next token, and returns it together with its byte offset in the source.
    pub(crate) fn next_token(&mut self) -> Result<(usize, Token<'s>), SyntaxError> {
        self.skip_whitespace_and_comments();
        let start = self.position;
        let rest = &self.source[start..];
        let Some(first) = rest.chars().next() else { return Ok((start, Token::End)) };
        let token = match first {
            '0'..='9' => self.read_number()?,
            '.' if rest[1..].starts_with(|c: char| c.is_ascii_digit()) => self.read_number()?,
            '\'' | '"' => self.read_quoted_literal("")?,
            '_' | 'a'..='z' | 'A'..='Z' => self.read_word()?,
            _ => {
                let symbol = SYMBOLS.iter().find(|symbol| rest.starts_with(**symbol));
                let symbol = symbol.ok_or_else(|| {
                    (start, format!("Syntax error: token recognition error at: '{first}'"))
                })?;
                self.position += symbol.len();
                Token::Symbol(symbol)
            }
        };
        Ok((start, token))
    }

    fn skip_whitespace_and_comments(&mut self) {
        loop {
            let rest = &self.source[self.position..];
            let trimmed = rest.trim_start_matches([' ', '\t', '\n', '\r', '\x0c']);
            self.position += rest.len() - trimmed.len();
            if !trimmed.starts_with("//") {
                return;
            }
            self.position += trimmed.find('\n').unwrap_or(trimmed.len());
        }
    }

    /// Reads an identifier or a keyword. If the word is the prefix of a raw string or a bytes
    /// literal, as in `r'text'` or `b'text'`, this reads the whole literal.
    fn read_word(&mut self) -> Result<Token<'s>, SyntaxError> {
        let rest = &self.source[self.position..];
        let is_word = |c: char| c.is_ascii_alphanumeric() || c == '_';
        let word = &rest[..rest.find(|c| !is_word(c)).unwrap_or(rest.len())];
        let is_prefix = matches!(word.to_ascii_lowercase().as_str(), "r" | "b" | "rb" | "br");
        if is_prefix && rest[word.len()..].starts_with(['\'', '"']) {
            self.position += word.len();
            return self.read_quoted_literal(word);
        }
        self.position += word.len();
        Ok(match word {
            "true" => Token::Literal(Constant::Bool(true)),
            "false" => Token::Literal(Constant::Bool(false)),
            "null" => Token::Literal(Constant::Null),
            "in" => Token::Symbol("in"),
            _ => Token::Ident(word),
        })
    }

    fn read_number(&mut self) -> Result<Token<'s>, SyntaxError> {
        let start = self.position;
        let rest = &self.source[start..];
        if let Some(hex) = rest.strip_prefix("0x") {
            let digits = leading_digits(hex, |c| c.is_ascii_hexdigit());
            self.position += 2 + digits.len();
            return self.finish_integer_token(start, u64::from_str_radix(digits, 16).ok());
        }
        let mut length = leading_digits(rest, |c| c.is_ascii_digit()).len();
        let mut is_float = false;
        if let Some(fraction) = rest[length..].strip_prefix('.')
            && fraction.starts_with(|c: char| c.is_ascii_digit())
        {
            is_float = true;
            length += 1 + leading_digits(fraction, |c| c.is_ascii_digit()).len();
        }
        if let Some(exponent) = rest[length..].strip_prefix(['e', 'E']) {
            let unsigned = exponent.strip_prefix(['+', '-']).unwrap_or(exponent);
            let power = leading_digits(unsigned, |c| c.is_ascii_digit());
            if !power.is_empty() {
                is_float = true;
                length += 1 + exponent.len() - unsigned.len() + power.len();
            }
        }
        self.position += length;
        let number = &rest[..length];
        if !is_float {
            return self.finish_integer_token(start, number.parse().ok());
        }
        match number.parse::<f64>() {
            Ok(number) if number.is_finite() => Ok(Token::Literal(Constant::Double(number))),
            _ => Err((start, "invalid double literal".into())),
        }
    }

    /// Reads the suffix `u` of an integer if there is one, and returns the integer's token.
    /// `number` is `None` if the digits could not be parsed.
    fn finish_integer_token(
        &mut self,
        start: usize,
        number: Option<u64>,
    ) -> Result<Token<'s>, SyntaxError> {
        let unsigned = self.source[self.position..].starts_with(['u', 'U']);
        self.position += usize::from(unsigned);
        match number {
            Some(number) if unsigned => Ok(Token::Literal(Constant::Uint(number))),
            Some(number) => Ok(Token::Integer(number)),
            None if unsigned => Err((start, "invalid uint literal".into())),
            None => Err((start, "invalid int literal".into())),
        }
    }

    /// Reads a string or bytes literal, starting at its opening quote. The caller has already read
    /// the `prefix`, such as `r` or `b`.
    fn read_quoted_literal(&mut self, prefix: &str) -> Result<Token<'s>, SyntaxError> {
        let start = self.position;
        let rest = &self.source[start..];
        let is_raw = prefix.contains(['r', 'R']);
        let is_bytes = prefix.contains(['b', 'B']);
        let quote = match &rest[..1] {
            "'" if rest.starts_with("'''") => "'''",
            "\"" if rest.starts_with("\"\"\"") => "\"\"\"",
            quote_character => quote_character,
        };
        let unterminated = || (start, "Syntax error: string literal is not terminated".to_owned());
        let mut content = Vec::new();
        let mut inside = &rest[quote.len()..];
        loop {
            if let Some(after) = inside.strip_prefix(quote) {
                self.position = self.source.len() - after.len();
                break;
            }
            let next = inside.chars().next().ok_or_else(unterminated)?;
            inside = &inside[next.len_utf8()..];
            match next {
                '\n' | '\r' if quote.len() == 1 => return Err(unterminated()),
                // Convert `\r\n` and `\r` to `\n`, so that line endings are the same on every
                // system.
                '\r' => {
                    inside = inside.strip_prefix('\n').unwrap_or(inside);
                    content.push(b'\n');
                }
                '\\' if !is_raw => {
                    inside = decode_escape_sequence(inside, is_bytes, &mut content)
                        .ok_or_else(|| (start, "Syntax error: unable to unescape string".into()))?;
                }
                // A raw literal keeps the backslash. Even so, a quote after the backslash does not
                // close the literal.
                '\\' => {
                    content.push(b'\\');
                    let escaped = inside.chars().next().ok_or_else(unterminated)?;
                    push_utf8(escaped, &mut content);
                    inside = &inside[escaped.len_utf8()..];
                }
                _ => push_utf8(next, &mut content),
            }
        }
        if is_bytes {
            return Ok(Token::Literal(Constant::Bytes(content.into())));
        }
        let text = String::from_utf8(content).map_err(|_| (start, "invalid string".to_owned()))?;
        Ok(Token::Literal(Constant::Text(text.into())))
    }
}

fn leading_digits(text: &str, is_digit: fn(&char) -> bool) -> &str {
    &text[..text.find(|c| !is_digit(&c)).unwrap_or(text.len())]
}

fn push_utf8(c: char, content: &mut Vec<u8>) {
    content.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes());
}

/// Decodes the escape sequence at the start of `text`, and appends the result to `content`. `text`
/// begins after the backslash. Returns the rest of `text`, or `None` if the sequence is invalid.
fn decode_escape_sequence<'s>(
    text: &'s str,
    is_bytes: bool,
    content: &mut Vec<u8>,
) -> Option<&'s str> {
    let kind = text.chars().next()?;
    let after = &text[kind.len_utf8()..];
    let plain = match kind {
        'a' => 7,
        'b' => 8,
        'f' => 12,
        'n' => b'\n',
        'r' => b'\r',
        't' => b'\t',
        'v' => 11,
        '\\' | '\'' | '"' | '`' | '?' => kind as u8,
        'x' | 'X' => return decode_numeric_escape(after, 2, 16, is_bytes, content),
        'u' if !is_bytes => return decode_numeric_escape(after, 4, 16, false, content),
        'U' if !is_bytes => return decode_numeric_escape(after, 8, 16, false, content),
        '0'..='3' => return decode_numeric_escape(text, 3, 8, is_bytes, content),
        _ => return None,
    };
    content.push(plain);
    Some(after)
}

/// Decodes the `length` digits of a numeric escape such as `\x41`, and appends the character or
/// byte to `content`. Returns the rest of `text`, or `None` if the number is invalid.
fn decode_numeric_escape<'s>(
    text: &'s str,
    length: usize,
    radix: u32,
    is_byte: bool,
    content: &mut Vec<u8>,
) -> Option<&'s str> {
    let digits = text.get(..length).filter(|digits| digits.chars().all(|c| c.is_digit(radix)))?;
    let number = u32::from_str_radix(digits, radix).ok()?;
    if is_byte {
        content.push(u8::try_from(number).ok()?);
    } else {
        push_utf8(char::from_u32(number)?, content);
    }
    Some(&text[length..])
}
