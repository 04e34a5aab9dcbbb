//! Splits a template into text and tokens.

use anyhow::{Context, bail};
use serde_json::{Number, Value};

#[derive(Debug, Clone, PartialEq)]
pub(super) enum Token {
    Word(String),
    /// A field access such as `.name`. The flag is `true` if the field follows a space or begins
    /// the action. Such a field starts a new operand instead of continuing the previous operand.
    Field(String, bool),
    Dot,
    Variable(String),
    Literal(Value),
    Sign(&'static str),
}

/// One part of a template: either literal text, or the tokens of an action between `{{` and `}}`.
pub(super) enum TemplatePiece {
    Text(String),
    Action(Vec<Token>),
}

/// Splits a template into literal text and actions. Removes the whitespace beside the trim markers
/// `{{-` and `-}}`.
pub(super) fn split_into_pieces(text: &str) -> anyhow::Result<Vec<TemplatePiece>> {
    let mut pieces = Vec::new();
    let mut rest = text;
    let mut trim_next_text = false;
    loop {
        let (before, after) = match rest.split_once("{{") {
            Some((before, after)) => (before, Some(after)),
            None => (rest, None),
        };
        let before = if trim_next_text { before.trim_start() } else { before };
        let Some(mut inside) = after else {
            pieces.push(TemplatePiece::Text(before.to_owned()));
            return Ok(pieces);
        };
        let mut before = before;
        if let Some(trimmed) =
            inside.strip_prefix('-').filter(|rest| rest.starts_with(char::is_whitespace))
        {
            before = before.trim_end();
            inside = trimmed;
        }
        pieces.push(TemplatePiece::Text(before.to_owned()));
        if inside.trim_start().starts_with("/*") {
            let (_, after) = inside.split_once("*/").context("template: unclosed comment")?;
            let (marker, after) = after.split_once("}}").context("template: unclosed comment")?;
            rest = after;
            trim_next_text = marker.contains('-');
            continue;
        }
        let (tokens, after, has_trim_marker) = tokenize_until_closing_braces(inside)?;
        pieces.push(TemplatePiece::Action(tokens));
        rest = after;
        trim_next_text = has_trim_marker;
    }
}

/// Splits the action at the start of `text` into tokens. Returns the tokens, the text after the
/// action, and `true` if the action ends with the trim marker `-}}`.
fn tokenize_until_closing_braces(text: &str) -> anyhow::Result<(Vec<Token>, &str, bool)> {
    const SIGNS: [&str; 6] = [":=", "=", "|", "(", ")", ","];
    let mut tokens = Vec::new();
    let mut rest = text;
    loop {
        let follows_space = rest.starts_with(char::is_whitespace);
        rest = rest.trim_start();
        if let Some(after) = rest.strip_prefix("}}") {
            return Ok((tokens, after, false));
        }
        if follows_space && let Some(after) = rest.strip_prefix("-}}") {
            return Ok((tokens, after, true));
        }
        if let Some(sign) = SIGNS.into_iter().find(|sign| rest.starts_with(sign)) {
            tokens.push(Token::Sign(sign));
            rest = &rest[sign.len()..];
            continue;
        }
        let name_length = |text: &str| {
            text.find(|c: char| !c.is_alphanumeric() && c != '_').unwrap_or(text.len())
        };
        let Some(first) = rest.chars().next() else { bail!("template: unclosed action") };
        match first {
            '.' if rest[1..].starts_with(|c: char| c.is_alphabetic() || c == '_') => {
                let end = 1 + name_length(&rest[1..]);
                tokens.push(Token::Field(
                    rest[1..end].to_owned(),
                    follows_space || tokens.is_empty(),
                ));
                rest = &rest[end..];
            }
            '.' => {
                tokens.push(Token::Dot);
                rest = &rest[1..];
            }
            '$' => {
                let end = 1 + name_length(&rest[1..]);
                tokens.push(Token::Variable(rest[1..end].to_owned()));
                rest = &rest[end..];
            }
            '`' => {
                let (raw, after) = rest[1..].split_once('`').context("template: unclosed `")?;
                tokens.push(Token::Literal(raw.into()));
                rest = after;
            }
            '"' => {
                let mut characters = serde_json::Deserializer::from_str(rest).into_iter::<String>();
                let text = characters.next().context("template: unclosed \"")?;
                tokens
                    .push(Token::Literal(text.context("template: invalid quoted string")?.into()));
                rest = &rest[characters.byte_offset()..];
            }
            c if c.is_ascii_digit() || c == '-' || c == '+' => {
                let end = rest[1..]
                    .find(|c: char| !c.is_ascii_alphanumeric() && c != '.')
                    .map_or(rest.len(), |end| end + 1);
                let number: Number = rest[..end]
                    .trim_start_matches('+')
                    .parse()
                    .with_context(|| format!("template: bad number {:?}", &rest[..end]))?;
                tokens.push(Token::Literal(number.into()));
                rest = &rest[end..];
            }
            c if c.is_alphabetic() || c == '_' => {
                let end = name_length(rest);
                tokens.push(match &rest[..end] {
                    "true" => Token::Literal(true.into()),
                    "false" => Token::Literal(false.into()),
                    "nil" => Token::Literal(Value::Null),
                    word => Token::Word(word.to_owned()),
                });
                rest = &rest[end..];
            }
            other => bail!("template: unexpected {other:?} in an action"),
        }
    }
}
