//! Compiles a snippet, which is a piece of nginx configuration in an Ingress annotation. Directives
//! such as `rewrite` become steps that run while a request is routed. The other directives become
//! settings.
//!
//! Compilation never fails. If an unsupported directive might restrict access, the gateway rejects
//! all requests that reach the `server`, `location` or `if` block with that directive. Any other
//! unsupported directive is ignored.

use std::collections::BTreeSet;
use std::sync::Arc;

use http::StatusCode;

use super::text::{is_set_after_routing, is_set_during_routing};
use super::{
    CapturingRegex, Context, Directive, IfCondition, LocationMatch, NginxBlockSettings,
    RewriteDirective, RewriteFlag, RoutingStep, Snippet, Text,
};
use crate::message::truncated_sha256;
use crate::table::{ConfigResult, Template, invalid};

/// The maximum number of regular expressions in the snippets of one Ingress. Each compiled
/// expression may use a quarter of a megabyte.
const MAX_EXPRESSIONS: usize = 500;

/// Compiles the snippets of one Ingress. These snippets share their variables.
#[derive(Default)]
pub struct Compiler {
    variables: BTreeSet<String>,
    expression_count: usize,
    /// One report for each nginx directive in the Ingress's annotations that Skiff cannot apply.
    pub notes: Vec<Note>,
}

/// A note for the user. It reports an nginx directive in an Ingress's annotations that Skiff cannot
/// apply.
#[derive(Debug)]
pub struct Note {
    /// The first words of the nginx directive that Skiff cannot apply, followed by the reason.
    pub message: String,
    /// Whether Skiff rejects requests with status 503 because it cannot apply the nginx directive.
    /// This affects the requests that reach the `server`, `location` or `if` block with that
    /// directive. If this is `false`, the directive is only ignored.
    pub closes: bool,
}

/// The place of a block in its snippet. Only the top level may contain `location` blocks.
#[derive(Clone, Copy, PartialEq)]
enum Nesting {
    Top,
    Inner,
}

impl Compiler {
    /// Parses and compiles a piece of nginx configuration from an Ingress annotation.
    pub fn compile_text(&mut self, text: &str, context: Context) -> Snippet {
        let directives = Directive::parse(text);
        let mut snippet = self.compile(directives.as_deref().unwrap_or_default(), context);
        if let Err(error) = directives {
            self.make_snippet_reject_requests(&mut snippet, error.message);
        }
        Snippet { id: Some(truncated_sha256(text.as_bytes())), ..snippet }
    }

    /// Compiles directives that are already parsed.
    pub fn compile(&mut self, directives: &[Directive], context: Context) -> Snippet {
        self.declare_all_variables(directives);
        self.compile_block(directives, context as u8, Nesting::Top)
    }

    /// Declares all variables that the directives set. This is done first, because a variable may
    /// be used before the directive that sets it.
    fn declare_all_variables(&mut self, directives: &[Directive]) {
        for directive in directives {
            if let ["set" | "auth_request_set", name, _] = directive.words()[..] {
                let _ = self.declare_variable(name);
            }
            self.declare_all_variables(directive.block.as_deref().unwrap_or_default());
        }
    }

    fn compile_block(&mut self, directives: &[Directive], depth: u8, nesting: Nesting) -> Snippet {
        let mut snippet = Snippet::default();
        let mut lines = NginxBlockSettings { depth, ..NginxBlockSettings::default() };
        let mut limit_except_steps = Vec::new();
        for directive in directives.iter().filter(|directive| !directive.can_be_ignored_silently())
        {
            let words = directive.words();
            let outcome = match (&words[..], &directive.block) {
                (["location", name], Some(_)) if name.starts_with('@') => {
                    self.report_ignored_directive(
                        &words,
                        "Skiff never routes requests to a named location",
                    );
                    Ok(())
                }
                (["location", place @ ..], Some(inner)) if nesting == Nesting::Top => {
                    self.parse_location_match(place).map(|place| {
                        let content = self.compile_location_content(inner, depth + 1);
                        snippet.locations.push((place, content));
                    })
                }
                // `limit_except` restricts the HTTP methods, and nginx applies it even after a
                // `break` directive. So collect it separately, and run it before the block's other
                // directives, where `break` cannot skip it.
                (["limit_except", ..], Some(inner)) => self
                    .compile_conditional_block(&words, inner, depth)
                    .map(|step| limit_except_steps.extend(step)),
                (_, Some(inner)) => self
                    .compile_conditional_block(&words, inner, depth)
                    .map(|step| snippet.steps.extend(step)),
                (["internal"], None) => {
                    snippet.steps.insert(0, RoutingStep::Return(StatusCode::NOT_FOUND, None));
                    Ok(())
                }
                (["set" | "rewrite" | "return" | "break", ..], None) => {
                    self.compile_step(&words).map(|step| snippet.steps.push(step))
                }
                (_, None) => lines.add_directive(self, &words),
            };
            match outcome {
                Err(error) if directive.may_guard() => {
                    let message = describe_problem(&words, &error.message);
                    self.make_snippet_reject_requests(&mut snippet, message);
                }
                Err(error) => self.report_ignored_directive(&words, &error.message),
                Ok(()) => {}
            }
        }
        limit_except_steps.append(&mut snippet.steps);
        Snippet { steps: limit_except_steps, lines: Arc::new(lines), ..snippet }
    }

    /// Compiles the content of an nginx `location` block.
    ///
    /// If the block does not forward requests to a backend, its requests get status 404 or 403.
    /// People use such blocks to hide a path, because nginx then looks for local files instead of
    /// calling the backend.
    fn compile_location_content(&mut self, directives: &[Directive], depth: u8) -> Snippet {
        let mut snippet = self.compile_block(directives, depth, Nesting::Inner);
        let proxying_prefixes = ["proxy_", "grpc_", "allow", "limit_except"];
        let is_meant_to_proxy = directives.iter().any(|directive| {
            proxying_prefixes.iter().any(|prefix| directive.name().starts_with(prefix))
        });
        if !is_meant_to_proxy {
            let status = if snippet.lines.access.is_empty() {
                StatusCode::NOT_FOUND
            } else {
                StatusCode::FORBIDDEN
            };
            snippet.steps.push(RoutingStep::DeadEnd(status));
        }
        snippet
    }

    fn parse_location_match(&mut self, words: &[&str]) -> ConfigResult<LocationMatch> {
        let (modifier, path) = match *words {
            [modifier, path] => (modifier, path),
            [word] => word.split_at(word.len() - word.trim_start_matches(['=', '~', '*']).len()),
            _ => ("", ""),
        };
        Ok(match modifier {
            "~" | "~*" => LocationMatch::Regex(self.compile_regex(path, modifier == "~*")?),
            "=" => LocationMatch::Exact(path.to_owned()),
            "" | "^~" if path.starts_with('/') => {
                LocationMatch::Prefix { start: path.to_owned(), is_final: modifier == "^~" }
            }
            _ => return Err("the location's path is invalid".into()),
        })
    }

    /// Compiles an `if` or `limit_except` block. Returns `None` if the block is ignored, because
    /// its condition is unsupported and it contains no access rule.
    fn compile_conditional_block(
        &mut self,
        words: &[&str],
        inner: &[Directive],
        depth: u8,
    ) -> ConfigResult<Option<RoutingStep>> {
        let condition = match words {
            ["if", rest @ ..] => {
                self.parse_condition(&without_parentheses(rest).unwrap_or_default())
            }
            ["limit_except", methods @ ..] => {
                let methods = methods.join("|").to_uppercase().replace("GET", "GET|HEAD");
                let test = IfCondition::IsAmong(methods.split('|').map(str::to_owned).collect());
                Ok((self.parse_routing_directive_argument("$request_method")?, test, true))
            }
            _ => return Err("Skiff does not support this directive or its arguments".into()),
        };
        match condition {
            Ok((value, test, negated)) => Ok(Some(RoutingStep::If {
                value,
                test,
                negated,
                then: self.compile_block(inner, depth + 1, Nesting::Inner),
            })),
            Err(error) if inner.iter().any(Directive::may_guard) => Err(error),
            Err(error) => {
                self.report_ignored_directive(words, &error.message);
                Ok(None)
            }
        }
    }

    /// Parses the condition of an `if`. Returns the tested value, the test, and whether the test is
    /// negated.
    fn parse_condition(&mut self, words: &[&str]) -> ConfigResult<(Text, IfCondition, bool)> {
        let (value, operator, other) = match *words {
            [value] => (value, "", ""),
            [value, operator, other] => (value, operator, other),
            _ => ("", "", ""),
        };
        let test = match (value.starts_with('$'), operator) {
            (true, "") => IfCondition::IsSet,
            (true, "=" | "!=") => {
                IfCondition::Equals(self.parse_routing_directive_argument(other)?)
            }
            (true, "~" | "~*" | "!~" | "!~*") => {
                IfCondition::Matches(self.compile_regex(other, operator.ends_with('*'))?)
            }
            _ => return Err("the condition is not supported".into()),
        };
        Ok((self.parse_routing_directive_argument(value)?, test, operator.starts_with('!')))
    }

    fn compile_step(&mut self, words: &[&str]) -> ConfigResult<RoutingStep> {
        Ok(match *words {
            ["set", name, value] => {
                if name.starts_with("$proxy_") && name.ends_with("upstream_name") {
                    self.report_ignored_directive(
                        words,
                        "this variable has no effect, because the rules of the Ingress choose \
                         the backend",
                    );
                }
                RoutingStep::Set(
                    self.declare_variable(name)?,
                    self.parse_routing_directive_argument(value)?,
                )
            }
            ["rewrite", from, to] => self.compile_rewrite(from, to, "")?,
            ["rewrite", from, to, flag] => self.compile_rewrite(from, to, flag)?,
            ["return", url] if is_url(url) => RoutingStep::Return(
                StatusCode::FOUND,
                Some(self.parse_routing_directive_argument(url)?),
            ),
            ["return", code] => RoutingStep::Return(parse_status(code)?, None),
            ["return", code, text] => RoutingStep::Return(
                parse_status(code)?,
                Some(self.parse_routing_directive_argument(text)?),
            ),
            ["break"] => RoutingStep::Break,
            _ => return Err("the number of arguments is wrong".into()),
        })
    }

    fn compile_rewrite(&mut self, from: &str, to: &str, flag: &str) -> ConfigResult<RoutingStep> {
        let flag = match flag {
            "permanent" => Some(RewriteFlag::Redirect(StatusCode::MOVED_PERMANENTLY)),
            _ if flag == "redirect" || is_url(to) => Some(RewriteFlag::Redirect(StatusCode::FOUND)),
            "last" => Some(RewriteFlag::Last),
            "break" => Some(RewriteFlag::Break),
            "" => None,
            _ => {
                return Err(invalid!(
                    "the rewrite flag {flag:?} is not last, break, redirect or permanent"
                ));
            }
        };
        let target = to.strip_suffix('?').unwrap_or(to);
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        Ok(RoutingStep::Rewrite(RewriteDirective {
            from: self.compile_regex(from, false)?,
            path: self.parse_routing_directive_argument(path)?,
            query: self.parse_routing_directive_argument(query)?,
            keeps_query: target == to,
            flag,
        }))
    }

    pub(super) fn declare_variable(&mut self, word: &str) -> ConfigResult<String> {
        let name = word
            .strip_prefix('$')
            .ok_or("a variable's name must start with $")?
            .to_ascii_lowercase();
        self.variables.insert(name.clone());
        Ok(name)
    }

    pub(super) fn compile_regex(
        &mut self,
        text: &str,
        ignores_case: bool,
    ) -> ConfigResult<CapturingRegex> {
        self.expression_count += 1;
        if self.expression_count > MAX_EXPRESSIONS {
            return Err(invalid!(
                "the snippets have more than {MAX_EXPRESSIONS} regular expressions"
            ));
        }
        let expression = CapturingRegex::new(text, ignores_case)?;
        self.variables.extend(expression.named_groups.iter().map(|(_, name)| name.clone()));
        Ok(expression)
    }

    /// Parses a template. Besides the usual variables, the template may use two more kinds:
    /// variables that the Ingress's nginx snippets set, and nginx's built-in variables about the
    /// request. These additional variables have values only if the template's route has a snippet.
    pub fn template(&self, text: &str) -> ConfigResult<Template> {
        Template::parse_with_variables(text, &|name| self.is_known_during_routing(name))
    }

    /// Parses an argument of an nginx directive that runs while the request is routed, such as
    /// `set`, `if` or `rewrite`. The argument may use only variables that already have a value at
    /// that time.
    fn parse_routing_directive_argument(&self, text: &str) -> ConfigResult<Text> {
        Text::parse_with_variables(text, &|name| self.is_known_during_routing(name))
    }

    fn is_known_during_routing(&self, name: &str) -> bool {
        self.variables.contains(name) || is_set_during_routing(name)
    }

    /// Parses the value of a header. Line breaks in the value are replaced by spaces.
    pub fn value(&self, text: &str) -> ConfigResult<Text> {
        let is_known =
            |name: &str| self.is_known_during_routing(name) || is_set_after_routing(name);
        Text::parse_with_variables(&text.replace(['\r', '\n'], " "), &is_known)
    }

    /// Parses the new value of a request header in an nginx directive. If the value is invalid,
    /// reports this and returns an empty value, which removes the header. Ignoring the directive
    /// would be unsafe, because the backend trusts this header and would receive the client's own
    /// value.
    pub(super) fn header_value_or_empty(&mut self, text: &str) -> Text {
        self.value(text).unwrap_or_else(|error| {
            self.report_ignored_directive(&[text], &format!("{error}, so the header is removed"));
            Text::default()
        })
    }

    pub(super) fn report_ignored_directive(&mut self, words: &[&str], why: &str) {
        self.notes.push(Note { message: describe_problem(words, why), closes: false });
    }

    fn make_snippet_reject_requests(&mut self, snippet: &mut Snippet, message: String) {
        snippet.steps.insert(0, RoutingStep::FailClosed(message.clone()));
        self.notes.push(Note { message, closes: true });
    }
}

fn describe_problem(words: &[&str], why: &str) -> String {
    format!("`{:.60}`: {why}", words[..words.len().min(2)].join(" "))
}

/// Removes the parentheses around the condition of an `if`, or returns `None` if one is missing.
/// Each parenthesis may be a separate word, or be attached to the neighbouring word.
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

fn parse_status(code: &str) -> ConfigResult<StatusCode> {
    // For the special code 444, nginx closes the connection. Skiff responds with 403 instead.
    let status = if code == "444" { Some(StatusCode::FORBIDDEN) } else { code.parse().ok() };
    status
        .filter(|status| !status.is_informational())
        .ok_or_else(|| invalid!("{code:?} is not a status code that a response can have"))
}
