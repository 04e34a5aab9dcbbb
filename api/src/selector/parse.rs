//! Parser for the text form of label selectors.

use super::label::{LabelSelector, Operator, Requirement, SelectorError};

pub(super) fn parse_label_selector(text: &str) -> Result<LabelSelector, SelectorError> {
    Parser { tokens: tokenize(text), position: 0 }.parse_selector()
}

/// Splits a selector's text into tokens, which are words and operators. A word ends at the next
/// operator or white space.
fn tokenize(text: &str) -> Vec<&str> {
    let is_punctuation_char = |c: char| matches!(c, '=' | '!' | '(' | ')' | ',' | '<' | '>');
    let mut tokens = Vec::new();
    let mut rest = text.trim_start();
    while let Some(first) = rest.chars().next() {
        let len = if rest.starts_with("==") || rest.starts_with("!=") {
            2
        } else if is_punctuation_char(first) {
            1
        } else {
            rest.find(|c: char| is_punctuation_char(c) || c.is_whitespace()).unwrap_or(rest.len())
        };
        tokens.push(&rest[..len]);
        rest = rest[len..].trim_start();
    }
    tokens
}

struct Parser<'a> {
    tokens: Vec<&'a str>,
    position: usize,
}

impl<'a> Parser<'a> {
    fn parse_selector(mut self) -> Result<LabelSelector, SelectorError> {
        let mut requirements = Vec::new();
        if self.peek_token().is_none() {
            return Ok(LabelSelector::default());
        }
        loop {
            let requirement = self.parse_requirement()?;
            requirement.validate_key_and_values()?;
            requirements.push(requirement);
            match self.next_token() {
                Some(",") => {}
                None => return Ok(LabelSelector { requirements }),
                Some(other) => return Err(unexpected_token_error(other, "',' or 'end of string'")),
            }
        }
    }

    fn parse_requirement(&mut self) -> Result<Requirement, SelectorError> {
        let negated = self.peek_token() == Some("!");
        if negated {
            self.position += 1;
        }
        let key = self.expect_word("!, identifier, or ')'")?.to_owned();
        if negated {
            return Ok(Requirement { key, operator: Operator::DoesNotExist });
        }
        let operator = match self.peek_token() {
            None | Some(",") => return Ok(Requirement { key, operator: Operator::Exists }),
            Some(operator) => operator,
        };
        self.position += 1;
        let operator = match operator {
            "=" | "==" => Operator::In(vec![self.parse_value()]),
            "!=" => Operator::NotIn(vec![self.parse_value()]),
            "in" => Operator::In(self.parse_value_list()?),
            "notin" => Operator::NotIn(self.parse_value_list()?),
            ">" => Operator::GreaterThan(self.parse_integer_bound()?),
            "<" => Operator::LessThan(self.parse_integer_bound()?),
            other => return Err(unexpected_token_error(other, "in, notin, =, ==, !=, gt, lt")),
        };
        Ok(Requirement { key, operator })
    }

    /// Parses one label value. Returns an empty string if the next token is not a word, because a
    /// label value may be empty.
    fn parse_value(&mut self) -> String {
        match self.peek_token() {
            Some(word) if !is_punctuation(word) => {
                self.position += 1;
                word.to_owned()
            }
            _ => String::new(),
        }
    }

    fn parse_value_list(&mut self) -> Result<Vec<String>, SelectorError> {
        match self.next_token() {
            Some("(") => {}
            other => return Err(unexpected_token_error(other.unwrap_or_default(), "'('")),
        }
        let mut values = Vec::new();
        loop {
            values.push(self.parse_value());
            match self.next_token() {
                Some(",") => {}
                Some(")") => break,
                other => {
                    return Err(unexpected_token_error(other.unwrap_or_default(), "',' or ')'"));
                }
            }
        }
        values.sort_unstable();
        values.dedup();
        Ok(values)
    }

    fn parse_integer_bound(&mut self) -> Result<i64, SelectorError> {
        let word = self.expect_word("identifier")?;
        word.parse().map_err(|_| {
            SelectorError::new(format!(
                "values[0]: Invalid value: {word:?}: for 'Gt', 'Lt' operators, the value must be \
                 an integer"
            ))
        })
    }

    fn expect_word(&mut self, expected: &str) -> Result<&'a str, SelectorError> {
        match self.next_token() {
            Some(word) if !is_punctuation(word) => Ok(word),
            other => Err(unexpected_token_error(other.unwrap_or_default(), expected)),
        }
    }

    fn peek_token(&self) -> Option<&'a str> {
        self.tokens.get(self.position).copied()
    }

    fn next_token(&mut self) -> Option<&'a str> {
        let token = self.peek_token();
        self.position += 1;
        token
    }
}

fn is_punctuation(token: &str) -> bool {
    token.starts_with(['=', '!', '(', ')', ',', '<', '>'])
}

fn unexpected_token_error(token: &str, expected: &str) -> SelectorError {
    SelectorError::new(format!("found '{token}', expected: {expected}"))
}
