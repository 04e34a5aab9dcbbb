//! Compiles the snippet directives whose position in their block does not matter: `allow` and
//! `deny` lists, and header edits.

use std::net::IpAddr;

use http::HeaderName;
use ipnet::IpNet;

use super::text::is_set_after_routing;
use super::{CapturingRegex, Compiler, Context, Text};
use crate::table::{ConfigResult, invalid, parse_range};

/// `expires` applies to responses with these statuses. So does `add_header` without `always`.
const ADD_HEADER_STATUSES: [u16; 10] = [200, 201, 204, 206, 301, 302, 303, 304, 307, 308];

/// The settings of one nginx `server`, `location` or `if` block, such as `allow` lists and header
/// edits. Nested `location` blocks, and directives that run in order, such as `rewrite`, are stored
/// in `Snippet` instead.
#[derive(Default)]
pub(crate) struct NginxBlockSettings {
    /// How deeply this block is nested in the nginx configuration. A snippet starts at 0 in the
    /// `http` block, at 1 in a `server` block, and at 2 in a `location` block. Each nested block
    /// within the snippet adds 1.
    pub(crate) depth: u8,
    /// The `allow` and `deny` directives. The first one whose range contains the client's address
    /// decides. `None` stands for `all`.
    pub(crate) access: Vec<(Option<IpNet>, AllowOrDeny)>,
    /// The variables that `auth_request_set` sets from the response of the external authentication
    /// service.
    pub(crate) from_auth: Vec<(String, Text)>,
    /// The edits of request headers that are applied before authentication.
    pub(crate) input: Vec<HeaderEdit>,
    pub(crate) request: Vec<HeaderEdit>,
    pub(crate) response: Vec<HeaderEdit>,
    pub(crate) hidden: Vec<HeaderName>,
    pub(crate) redirects: Vec<ReplacementRule>,
    pub(crate) cookie_domains: Vec<ReplacementRule>,
    pub(crate) cookie_paths: Vec<ReplacementRule>,
    /// The `proxy_cookie_flags` directives: a pattern for a cookie's name, and the attributes to
    /// set on matching cookies.
    pub(crate) cookie_flags: Vec<(SearchPattern, Vec<&'static str>)>,
    pub(crate) content_type: Option<String>,
}

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum AllowOrDeny {
    Allow,
    Deny,
}

pub(crate) struct HeaderEdit {
    pub(crate) verb: HeaderAction,
    pub(crate) name: HeaderName,
    pub(crate) value: Text,
    /// The header is changed only in responses with one of these status codes. An empty list means
    /// all status codes.
    pub(crate) statuses: Vec<u16>,
    /// The header is changed only in messages with one of these media types, such as `text/html`.
    /// An empty list means all types.
    pub(crate) types: Vec<String>,
}

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum HeaderAction {
    /// Replaces the header. An empty value removes the header. To remove several headers, the name
    /// may end with the wildcard `*`.
    Set,
    Append,
    /// Appends a value to the header, like nginx's `add_header`. The request may also reach a more
    /// deeply nested block with its own `add_header` directives. In that case, the value is not
    /// appended, as in nginx.
    Add,
    /// Sets `Expires` and `Cache-Control`, so that the response may be cached for this many
    /// seconds.
    Expire(i32),
}

pub(crate) struct ReplacementRule {
    pub(crate) from: SearchPattern,
    pub(crate) to: Text,
}

pub(crate) enum SearchPattern {
    Text(Text),
    Regex(CapturingRegex),
}

impl NginxBlockSettings {
    pub(super) fn add_directive(
        &mut self,
        compiler: &mut Compiler,
        words: &[&str],
    ) -> ConfigResult<()> {
        match *words {
            ["allow", clients] => {
                self.access.push((parse_range_or_all(clients)?, AllowOrDeny::Allow))
            }
            ["deny", clients] => {
                self.access.push((parse_range_or_all(clients)?, AllowOrDeny::Deny))
            }
            ["auth_request_set", name, value] => {
                self.from_auth.push((
                    compiler.declare_variable(name)?,
                    compiler.header_value_or_empty(value),
                ));
            }
            ["proxy_set_header" | "grpc_set_header", _, _] if self.is_outside_location_block() => {
                compiler.report_ignored_directive(
                    words,
                    "as in ingress-nginx, this directive works only in a location block",
                );
            }
            ["proxy_set_header" | "grpc_set_header", name, value] => {
                self.request.push(new_header_edit(
                    HeaderAction::Set,
                    name,
                    compiler.header_value_or_empty(value),
                )?);
            }
            ["more_set_input_headers" | "more_clear_input_headers", _, ..] => {
                let edits = parse_header_edit_directive(words, &mut |value| {
                    Ok(compiler.header_value_or_empty(value))
                })?;
                for edit in edits {
                    // Some variables, such as `$remote_user`, have no value before authentication.
                    // If the header's new value uses such a variable, change the header after
                    // authentication.
                    if edit.value.variable_names().any(is_set_after_routing) {
                        self.request.push(edit);
                    } else {
                        self.input.push(edit);
                    }
                }
            }
            ["more_set_headers" | "more_clear_headers", _, ..] => {
                self.response.extend(parse_header_edit_directive(words, &mut |value| {
                    compiler.value(value)
                })?);
            }
            ["add_header", name, value] | ["add_header", name, value, "always"] => {
                let statuses =
                    if words.len() == 3 { ADD_HEADER_STATUSES.to_vec() } else { Vec::new() };
                let added = new_header_edit(HeaderAction::Add, name, compiler.value(value)?)?;
                self.response.push(HeaderEdit { statuses, ..added });
            }
            ["expires", time] => {
                let seconds = parse_expires_seconds(time)
                    .ok_or("the time is invalid; use a value such as 30d or -1")?;
                let expires =
                    new_header_edit(HeaderAction::Expire(seconds), "expires", Text::default())?;
                self.response
                    .push(HeaderEdit { statuses: ADD_HEADER_STATUSES.to_vec(), ..expires });
            }
            ["proxy_hide_header" | "grpc_hide_header", name] => {
                self.hidden.push(parse_header_name(name)?)
            }
            ["proxy_redirect", from, to] => {
                self.redirects.push(parse_replacement(compiler, from, to)?)
            }
            ["proxy_cookie_path", from, to] => {
                self.cookie_paths.push(parse_replacement(compiler, from, to)?);
            }
            ["proxy_cookie_domain", from, to] => {
                let [from, to] = [from, to].map(|domain| domain.trim_start_matches('.'));
                self.cookie_domains.push(parse_replacement(compiler, from, to)?);
            }
            ["proxy_cookie_flags", name, ref flags @ ..] if !flags.is_empty() => {
                let flags =
                    flags.iter().copied().map(parse_cookie_flag).collect::<Result<_, _>>()?;
                self.cookie_flags.push((parse_search_pattern(compiler, name)?, flags));
            }
            ["default_type", name] => self.content_type = Some(name.to_owned()),
            _ => return Err("Skiff does not support this directive or its arguments".into()),
        }
        Ok(())
    }

    pub(super) fn is_outside_location_block(&self) -> bool {
        self.depth < Context::Location as u8
    }

    /// Checks a client's address against the block's `allow` and `deny` directives, or returns
    /// `None` if the block has none. A client that no directive matches is allowed.
    pub(crate) fn access_for_client(&self, client: IpAddr) -> Option<AllowOrDeny> {
        if self.access.is_empty() {
            return None;
        }
        let first_match =
            self.access.iter().find(|(range, _)| range.is_none_or(|range| range.contains(&client)));
        Some(first_match.map_or(AllowOrDeny::Allow, |(_, access)| *access))
    }
}

fn parse_range_or_all(text: &str) -> ConfigResult<Option<IpNet>> {
    let range = (text != "all").then(|| parse_range(text));
    range.transpose().map_err(|_| invalid!("{text:?} is not an address or CIDR range"))
}

fn parse_header_name(name: &str) -> ConfigResult<HeaderName> {
    name.parse().map_err(|_| invalid!("{name:?} is not the name of a header"))
}

fn new_header_edit(verb: HeaderAction, name: &str, value: Text) -> ConfigResult<HeaderEdit> {
    Ok(HeaderEdit {
        verb,
        name: parse_header_name(name)?,
        value,
        statuses: Vec::new(),
        types: Vec::new(),
    })
}

/// Parses a directive of nginx's headers-more module, such as
/// `more_set_headers -s '404 500' 'Name: value'`.
fn parse_header_edit_directive(
    words: &[&str],
    parse_value: &mut dyn FnMut(&str) -> ConfigResult<Text>,
) -> ConfigResult<Vec<HeaderEdit>> {
    let mut verb = HeaderAction::Set;
    let mut statuses = Vec::new();
    let mut types = Vec::new();
    let mut arguments = words.iter().copied().skip(1);
    let mut pairs = Vec::new();
    while let Some(word) = arguments.next() {
        let mut list = || arguments.next().unwrap_or_default().split_whitespace();
        match word {
            "-a" => verb = HeaderAction::Append,
            "-t" => types.extend(list().map(str::to_owned)),
            "-s" => statuses.extend(list().map(|status| status.parse::<u16>().unwrap_or(0))),
            "deny" | "return" | "internal" => {
                return Err("a semicolon is missing before the next directive".into());
            }
            _ if word.starts_with('-') => {
                return Err(invalid!("the option {word} is not supported"));
            }
            _ => pairs.push(word.split_once(':').unwrap_or((word, ""))),
        }
    }
    let is_set_directive = words[0].starts_with("more_set");
    let headers = pairs.into_iter().map(|(name, text)| {
        let header = new_header_edit(
            verb,
            name.trim(),
            parse_value(if is_set_directive { text.trim() } else { "" })?,
        )?;
        Ok(HeaderEdit { statuses: statuses.clone(), types: types.clone(), ..header })
    });
    headers.collect()
}

fn parse_search_pattern(compiler: &mut Compiler, text: &str) -> ConfigResult<SearchPattern> {
    Ok(match text.strip_prefix('~') {
        Some(rest) => SearchPattern::Regex(
            compiler.compile_regex(rest.trim_start_matches('*'), rest.starts_with('*'))?,
        ),
        None => SearchPattern::Text(compiler.value(text)?),
    })
}

fn parse_replacement(
    compiler: &mut Compiler,
    from: &str,
    to: &str,
) -> ConfigResult<ReplacementRule> {
    Ok(ReplacementRule { from: parse_search_pattern(compiler, from)?, to: compiler.value(to)? })
}

fn parse_cookie_flag(word: &str) -> ConfigResult<&'static str> {
    let flags = ["Secure", "HttpOnly", "SameSite=Strict", "SameSite=Lax", "SameSite=None"];
    let flag = flags.into_iter().find(|flag| flag.eq_ignore_ascii_case(word));
    flag.ok_or_else(|| invalid!("the cookie flag {word} is not supported"))
}

fn parse_expires_seconds(time: &str) -> Option<i32> {
    const DAY: i32 = 86_400;
    let number = time.trim_end_matches(char::is_alphabetic);
    let unit = match &time[number.len()..] {
        "epoch" => return Some(-1),
        "max" => return Some(3650 * DAY),
        "" | "s" => 1,
        "m" => 60,
        "h" => 3600,
        "d" => DAY,
        "w" => 7 * DAY,
        "M" => 30 * DAY,
        "y" => 365 * DAY,
        _ => return None,
    };
    number.parse::<i32>().ok()?.checked_mul(unit)
}
