//! Compiles directives. It never fails: a line that is not understood closes its block if it
//! may be a guard, and is left out otherwise.

use std::collections::BTreeSet;
use std::sync::Arc;

use http::StatusCode;

use super::text::{is_early, is_late};
use super::{
    Context, Directive, Expression, Flag, Lines, Location, Rewrite, Snippet, Step, Test, Text,
};
use crate::message::digest;
use crate::table::{ConfigResult, Template, invalid};

/// Each may take a quarter of a megabyte.
const MAX_EXPRESSIONS: usize = 500;

/// Compiles the snippets of one Ingress, which share their variables.
#[derive(Default)]
pub struct Compiler {
    variables: BTreeSet<String>,
    expressions: usize,
    /// The lines that are not obeyed.
    pub notes: Vec<Note>,
}

/// A line that is not obeyed.
#[derive(Debug)]
#[non_exhaustive]
pub struct Note {
    /// The start of the line, and the cause.
    pub message: String,
    /// Requests that reach the line's block get a 503.
    pub closes: bool,
}

impl Compiler {
    /// Compiles the text of a snippet.
    pub fn compile_text(&mut self, text: &str, context: Context) -> Snippet {
        let directives = Directive::parse(text);
        let mut snippet = self.compile(directives.as_deref().unwrap_or_default(), context);
        if let Err(error) = directives {
            self.close(&mut snippet, error);
        }
        Snippet { id: Some(digest(text.as_bytes())), ..snippet }
    }

    /// Compiles directives.
    pub fn compile(&mut self, directives: &[Directive], context: Context) -> Snippet {
        self.declare_all(directives);
        self.block(directives, context as u8, true)
    }

    /// A variable may be used before the line that sets it.
    fn declare_all(&mut self, directives: &[Directive]) {
        for directive in directives {
            if let ["set" | "auth_request_set", name, _] = directive.words()[..] {
                let _ = self.declare(name);
            }
            self.declare_all(directive.block.as_deref().unwrap_or_default());
        }
    }

    fn block(&mut self, directives: &[Directive], depth: u8, is_top: bool) -> Snippet {
        let mut snippet = Snippet::default();
        let mut lines = Lines { depth, ..Lines::default() };
        let mut limits = Vec::new();
        for directive in directives.iter().filter(|one| !one.is_needless()) {
            let words = directive.words();
            let outcome = match (&words[..], &directive.block) {
                (["location", name], Some(_)) if name.starts_with('@') => {
                    self.ignore(&words, "nothing leads to a named location");
                    Ok(())
                }
                (["location", place @ ..], Some(inner)) if is_top => self
                    .location(place)
                    .map(|place| snippet.locations.push((place, self.content(inner, depth + 1)))),
                // It is no step in nginx, so no `break` skips it.
                (["limit_except", ..], Some(inner)) => {
                    self.branch(&words, inner, depth).map(|step| limits.extend(step))
                }
                (_, Some(inner)) => {
                    self.branch(&words, inner, depth).map(|s| snippet.steps.extend(s))
                }
                (["internal"], None) => {
                    snippet.steps.insert(0, Step::Return(StatusCode::NOT_FOUND, None));
                    Ok(())
                }
                (["set" | "rewrite" | "return" | "break", ..], None) => {
                    self.step(&words).map(|step| snippet.steps.push(step))
                }
                (_, None) => lines.add(self, &words),
            };
            match outcome {
                Err(error) if directive.may_guard() => {
                    self.close(&mut snippet, describe(&words, &error.message));
                }
                Err(error) => self.ignore(&words, &error.message),
                Ok(()) => {}
            }
        }
        limits.append(&mut snippet.steps);
        Snippet { steps: limits, lines: Arc::new(lines), ..snippet }
    }

    /// nginx looks for files in a location without a backend, so such a location hides a path.
    fn content(&mut self, directives: &[Directive], depth: u8) -> Snippet {
        let mut snippet = self.block(directives, depth, false);
        let meant_to_pass = ["proxy_", "grpc_", "allow", "limit_except"];
        if !directives.iter().any(|one| meant_to_pass.iter().any(|s| one.name().starts_with(s))) {
            let status = if snippet.lines.access.is_empty() {
                StatusCode::NOT_FOUND
            } else {
                StatusCode::FORBIDDEN
            };
            snippet.steps.push(Step::DeadEnd(status));
        }
        snippet
    }

    fn location(&mut self, words: &[&str]) -> ConfigResult<Location> {
        let (modifier, path) = match *words {
            [modifier, path] => (modifier, path),
            [word] => word.split_at(word.len() - word.trim_start_matches(['=', '~', '*']).len()),
            _ => ("", ""),
        };
        Ok(match modifier {
            "~" | "~*" => Location::Regex(self.expression(path, modifier == "~*")?),
            "=" => Location::Exact(path.to_owned()),
            "" | "^~" if path.starts_with('/') => {
                Location::Prefix { start: path.to_owned(), is_final: modifier == "^~" }
            }
            _ => return Err("the path is invalid".into()),
        })
    }

    /// Compiles `if` or `limit_except`.
    fn branch(
        &mut self,
        words: &[&str],
        inner: &[Directive],
        depth: u8,
    ) -> ConfigResult<Option<Step>> {
        let condition = match words {
            ["if", rest @ ..] => self.condition(&without_parentheses(rest).unwrap_or_default()),
            ["limit_except", methods @ ..] => {
                let methods = methods.join("|").to_uppercase().replace("GET", "GET|HEAD");
                let test = Test::IsAmong(methods.split('|').map(str::to_owned).collect());
                Ok((self.early("$request_method")?, test, true))
            }
            _ => return Err("Skiff does not understand it".into()),
        };
        match condition {
            Ok((value, test, negated)) => Ok(Some(Step::If {
                value,
                test,
                negated,
                then: self.block(inner, depth + 1, false),
            })),
            Err(error) if inner.iter().any(Directive::may_guard) => Err(error),
            Err(error) => {
                self.ignore(words, &error.message);
                Ok(None)
            }
        }
    }

    fn condition(&mut self, words: &[&str]) -> ConfigResult<(Text, Test, bool)> {
        let (value, operator, other) = match *words {
            [value] => (value, "", ""),
            [value, operator, other] => (value, operator, other),
            _ => ("", "", ""),
        };
        let test = match (value.starts_with('$'), operator) {
            (true, "") => Test::IsSet,
            (true, "=" | "!=") => Test::Equals(self.early(other)?),
            (true, "~" | "~*" | "!~" | "!~*") => {
                Test::Matches(self.expression(other, operator.ends_with('*'))?)
            }
            _ => return Err("the condition is not supported".into()),
        };
        Ok((self.early(value)?, test, operator.starts_with('!')))
    }

    fn step(&mut self, words: &[&str]) -> ConfigResult<Step> {
        Ok(match *words {
            ["set", name, value] => {
                if name.starts_with("$proxy_") && name.ends_with("upstream_name") {
                    self.ignore(words, "the rules of the Ingress choose the backend");
                }
                Step::Set(self.declare(name)?, self.early(value)?)
            }
            ["rewrite", from, to] => self.rewrite(from, to, "")?,
            ["rewrite", from, to, flag] => self.rewrite(from, to, flag)?,
            ["return", url] if is_url(url) => {
                Step::Return(StatusCode::FOUND, Some(self.early(url)?))
            }
            ["return", code] => Step::Return(status(code)?, None),
            ["return", code, text] => Step::Return(status(code)?, Some(self.early(text)?)),
            ["break"] => Step::Break,
            _ => return Err("the number of arguments is wrong".into()),
        })
    }

    fn rewrite(&mut self, from: &str, to: &str, flag: &str) -> ConfigResult<Step> {
        let flag = match flag {
            "permanent" => Some(Flag::Redirect(StatusCode::MOVED_PERMANENTLY)),
            _ if flag == "redirect" || is_url(to) => Some(Flag::Redirect(StatusCode::FOUND)),
            "last" => Some(Flag::Last),
            "break" => Some(Flag::Break),
            "" => None,
            _ => return Err(invalid!("{flag:?} is not last, break, redirect or permanent")),
        };
        let target = to.strip_suffix('?').unwrap_or(to);
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        Ok(Step::Rewrite(Rewrite {
            from: self.expression(from, false)?,
            path: self.early(path)?,
            query: self.early(query)?,
            keeps_query: target == to,
            flag,
        }))
    }

    pub(super) fn declare(&mut self, word: &str) -> ConfigResult<String> {
        let name = word.strip_prefix('$').ok_or("a variable starts with $")?.to_ascii_lowercase();
        self.variables.insert(name.clone());
        Ok(name)
    }

    pub(super) fn expression(
        &mut self,
        text: &str,
        ignores_case: bool,
    ) -> ConfigResult<Expression> {
        self.expressions += 1;
        if self.expressions > MAX_EXPRESSIONS {
            return Err(invalid!("more than {MAX_EXPRESSIONS} regular expressions"));
        }
        let expression = Expression::new(text, ignores_case)?;
        self.variables.extend(expression.names.iter().map(|(_, name)| name.clone()));
        Ok(expression)
    }

    /// Parses a template with the variables of steps. Its route needs a snippet for their values.
    pub fn template(&self, text: &str) -> Result<Template, String> {
        Ok(Template::with(text, &|name| self.is_known_early(name))?)
    }

    /// Parses the argument of a step.
    fn early(&self, text: &str) -> ConfigResult<Text> {
        Text::with(text, &|name| self.is_known_early(name))
    }

    fn is_known_early(&self, name: &str) -> bool {
        self.variables.contains(name) || is_early(name)
    }

    /// Parses the value of a header, which may span lines.
    pub fn value(&self, text: &str) -> Result<Text, String> {
        let is_known = |name: &str| self.is_known_early(name) || is_late(name);
        Ok(Text::with(&text.replace(['\r', '\n'], " "), &is_known)?)
    }

    /// A backend trusts the headers that a snippet sets, so the client's own never take their place.
    pub(super) fn value_or_nothing(&mut self, text: &str) -> Text {
        self.value(text).unwrap_or_else(|error| {
            self.ignore(&[text], &format!("{error}, so the header is removed"));
            Text::default()
        })
    }

    pub(super) fn ignore(&mut self, words: &[&str], why: &str) {
        self.notes.push(Note { message: describe(words, why), closes: false });
    }

    fn close(&mut self, snippet: &mut Snippet, message: String) {
        snippet.steps.insert(0, Step::Close(message.clone()));
        self.notes.push(Note { message, closes: true });
    }
}

fn describe(words: &[&str], why: &str) -> String {
    format!("`{:.60}`: {why}", words[..words.len().min(2)].join(" "))
}

/// Each parenthesis is a word of its own, or a part of its neighbour.
fn without_parentheses<'a>(words: &[&'a str]) -> Option<Vec<&'a str>> {
    let mut words = words.to_vec();
    match words.first().copied()?.strip_prefix('(')? {
        "" => _ = words.remove(0),
        rest => words[0] = rest,
    }
    let last = words.pop()?.strip_suffix(')')?;
    words.extend((!last.is_empty()).then_some(last));
    Some(words)
}

fn is_url(text: &str) -> bool {
    ["http://", "https://", "$scheme"].iter().any(|start| text.starts_with(start))
}

fn status(code: &str) -> ConfigResult<StatusCode> {
    // nginx closes the connection for 444.
    let status = if code == "444" { Some(StatusCode::FORBIDDEN) } else { code.parse().ok() };
    status.filter(|s| !s.is_informational()).ok_or_else(|| invalid!("{code:?} is not a status"))
}
