//! Parses the syntax of nginx's configuration language: words, quotes, comments and blocks.

use std::iter::Peekable;
use std::str::Chars;

use crate::table::{ConfigResult, invalid};

const MAX_SNIPPET_BYTES: usize = 64 << 10;
const MAX_DEPTH: usize = 8;

/// One directive of nginx's configuration: a name, its arguments, and optionally a block of nested
/// directives.
#[derive(Clone, Debug, PartialEq)]
pub struct Directive {
    pub(super) words: Vec<String>,
    pub(super) block: Option<Vec<Directive>>,
}

type PeekableChars<'a> = Peekable<Chars<'a>>;

impl Directive {
    /// Builds a directive from its name and its arguments. The words are used as they are, so they
    /// need no quotes.
    pub fn new(words: &[&str]) -> Self {
        Self { words: words.iter().map(|word| (*word).to_owned()).collect(), block: None }
    }

    /// Returns this directive with a block of nested directives.
    pub fn with(self, block: Vec<Self>) -> Self {
        Self { block: Some(block), ..self }
    }

    /// Parses a list of directives. The semicolon after the last directive is optional.
    pub fn parse(text: &str) -> ConfigResult<Vec<Self>> {
        if text.len() > MAX_SNIPPET_BYTES {
            return Err(invalid!(
                "cannot parse the nginx configuration: the snippet is longer than \
                 {MAX_SNIPPET_BYTES} bytes"
            ));
        }
        parse_block(&mut text.chars().peekable(), 0)
    }

    /// Returns the name and the arguments.
    pub fn words(&self) -> Vec<&str> {
        self.words.iter().map(String::as_str).collect()
    }

    pub(super) fn name(&self) -> &str {
        self.words.first().map_or("", String::as_str)
    }
}

fn parse_block(input: &mut PeekableChars<'_>, depth: usize) -> ConfigResult<Vec<Directive>> {
    let mut directives = Vec::new();
    let mut words = Vec::<String>::new();
    while let Some(next) = input.next() {
        match next {
            '#' => _ = input.find(|c| *c == '\n'),
            ';' if words.is_empty() => {}
            ';' => directives.push(Directive { words: std::mem::take(&mut words), block: None }),
            '{' if words.first().is_some_and(|name| name.ends_with("_by_lua_block")) => {
                words.extend(read_lua_identifiers(input)?);
                directives.push(Directive { words: std::mem::take(&mut words), block: None });
            }
            '{' if !words.is_empty() && depth < MAX_DEPTH => {
                let block = Some(parse_block(input, depth + 1)?);
                directives.push(Directive { words: std::mem::take(&mut words), block });
            }
            '}' if words.is_empty() && depth > 0 => return Ok(directives),
            '{' | '}' => return Err(invalid!("unexpected {next:?}")),
            _ if next.is_ascii_whitespace() => {}
            _ => words.push(parse_word(next, input)?),
        }
    }
    if depth > 0 {
        return Err("a block lacks its closing brace".into());
    }
    directives.extend((!words.is_empty()).then_some(Directive { words, block: None }));
    Ok(directives)
}

/// Skips a block of Lua code, and returns the identifiers and keywords in it.
fn read_lua_identifiers(input: &mut PeekableChars<'_>) -> ConfigResult<Vec<String>> {
    let mut code = String::new();
    let mut depth = 1_usize;
    while depth > 0 {
        let next = input.next().ok_or("a block of Lua lacks its closing brace")?;
        match next {
            '{' => depth += 1,
            '}' => depth -= 1,
            '"' | '\'' => _ = parse_word(next, input)?,
            '-' if input.peek() == Some(&'-') => _ = input.find(|c| matches!(c, '\n' | '[')),
            _ => {}
        }
        code.push(if next.is_alphanumeric() || next == '_' { next } else { ' ' });
    }
    Ok(code.split_whitespace().map(str::to_owned).collect())
}

fn parse_word(first: char, input: &mut PeekableChars<'_>) -> ConfigResult<String> {
    let quote = matches!(first, '"' | '\'').then_some(first);
    let mut word = String::new();
    let mut pending = quote.is_none().then_some(first);
    loop {
        // An opening brace normally ends a word, but the brace in `${name}` is part of the word.
        let ends_word =
            |c: char| c.is_ascii_whitespace() || c == ';' || c == '{' && !word.ends_with('$');
        let next = pending.take().or_else(|| input.next_if(|c| quote.is_some() || !ends_word(*c)));
        match next {
            _ if next == quote => return Ok(word),
            None => return Err("a string lacks its closing quote".into()),
            Some('\\') => match input.next() {
                Some(c @ ('"' | '\'' | '\\')) => word.push(c),
                Some('n') => word.push('\n'),
                Some('r') => word.push('\r'),
                Some('t') => word.push('\t'),
                other => word.extend(std::iter::once('\\').chain(other)),
            },
            Some(c) => word.push(c),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_end_where_nginx_ends_them() {
        for (text, expected) in [
            ("a 'b; c' \"\"; # d;\n e", Some("a|b; c| e")),
            (r#"a \.b "\"\\" ${c}d e#f;"#, Some(r#"a|\.b|"\|${c}d|e#f"#)),
            ("if ($a = \"b\"){ c; }", Some("if|($a|=|b|)")),
            ("a { b }", None),
            ("a; } b {", None),
            ("a { b;", None),
            ("a 'b;", None),
        ] {
            let parsed = Directive::parse(text).ok();
            let parsed = parsed.map(|directives| {
                Vec::from_iter(directives.iter().map(|directive| directive.words.join("|")))
            });
            assert_eq!(
                parsed.map(|directives| directives.join(" ")).as_deref(),
                expected,
                "{text}"
            );
        }
    }
}
