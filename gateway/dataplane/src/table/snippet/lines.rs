//! The directives whose place in their block does not matter: address lists and headers.

use std::net::IpAddr;

use http::HeaderName;
use ipnet::IpNet;

use super::text::is_late;
use super::{Compiler, Context, Expression, Text};
use crate::table::{ConfigResult, invalid, parse_range};

/// `add_header` without `always`, and `expires`, apply to these.
const SUCCESSES: [u16; 10] = [200, 201, 204, 206, 301, 302, 303, 304, 307, 308];

#[derive(Default)]
pub(crate) struct Lines {
    /// The number of the `Context`, plus one for each block within it.
    pub(crate) depth: u8,
    /// The first range that has the client decides. `None` has everybody.
    pub(crate) access: Vec<(Option<IpNet>, Access)>,
    /// Variables from the response of external authentication.
    pub(crate) from_auth: Vec<(String, Text)>,
    /// Edits of the request before authentication.
    pub(crate) input: Vec<Header>,
    pub(crate) request: Vec<Header>,
    pub(crate) response: Vec<Header>,
    pub(crate) hidden: Vec<HeaderName>,
    pub(crate) redirects: Vec<Replacement>,
    pub(crate) cookie_domains: Vec<Replacement>,
    pub(crate) cookie_paths: Vec<Replacement>,
    /// Attributes for the cookies of a name.
    pub(crate) cookie_flags: Vec<(Search, Vec<&'static str>)>,
    pub(crate) content_type: Option<String>,
}

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Access {
    Allow,
    Deny,
}

pub(crate) struct Header {
    pub(crate) verb: Verb,
    pub(crate) name: HeaderName,
    pub(crate) value: Text,
    /// Empty for all.
    pub(crate) statuses: Vec<u16>,
    /// Media types; empty for all.
    pub(crate) types: Vec<String>,
}

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Verb {
    /// An empty value removes the header, whose name may then end with `*`.
    Set,
    Append,
    /// Appends, unless an inner block adds headers, too.
    Add,
    /// Sets `Expires` and `Cache-Control` for this many seconds.
    Expire(i32),
}

pub(crate) struct Replacement {
    pub(crate) from: Search,
    pub(crate) to: Text,
}

pub(crate) enum Search {
    Text(Text),
    Regex(Expression),
}

impl Lines {
    pub(super) fn add(&mut self, compiler: &mut Compiler, words: &[&str]) -> ConfigResult<()> {
        match *words {
            ["allow", clients] => self.access.push((range(clients)?, Access::Allow)),
            ["deny", clients] => self.access.push((range(clients)?, Access::Deny)),
            ["auth_request_set", name, value] => {
                self.from_auth.push((compiler.declare(name)?, compiler.value_or_nothing(value)));
            }
            ["proxy_set_header" | "grpc_set_header", _, _] if self.is_server() => {
                compiler.ignore(words, "as in ingress-nginx, it works only in a location");
            }
            ["proxy_set_header" | "grpc_set_header", name, value] => {
                self.request.push(header(Verb::Set, name, compiler.value_or_nothing(value))?);
            }
            ["more_set_input_headers" | "more_clear_input_headers", _, ..] => {
                for one in more(words, &mut |value| Ok(compiler.value_or_nothing(value)))? {
                    let waits = one.value.names().any(is_late);
                    if waits { self.request.push(one) } else { self.input.push(one) }
                }
            }
            ["more_set_headers" | "more_clear_headers", _, ..] => {
                self.response.extend(more(words, &mut |value| Ok(compiler.value(value)?))?);
            }
            ["add_header", name, value] | ["add_header", name, value, "always"] => {
                let statuses = if words.len() == 3 { SUCCESSES.to_vec() } else { Vec::new() };
                let added = header(Verb::Add, name, compiler.value(value)?)?;
                self.response.push(Header { statuses, ..added });
            }
            ["expires", time] => {
                let seconds = seconds(time).ok_or("the time is not such as 30d or -1")?;
                let expires = header(Verb::Expire(seconds), "expires", Text::default())?;
                self.response.push(Header { statuses: SUCCESSES.to_vec(), ..expires });
            }
            ["proxy_hide_header" | "grpc_hide_header", name] => {
                self.hidden.push(header_name(name)?)
            }
            ["proxy_redirect", from, to] => self.redirects.push(replacement(compiler, from, to)?),
            ["proxy_cookie_path", from, to] => {
                self.cookie_paths.push(replacement(compiler, from, to)?);
            }
            ["proxy_cookie_domain", from, to] => {
                let [from, to] = [from, to].map(|domain| domain.trim_start_matches('.'));
                self.cookie_domains.push(replacement(compiler, from, to)?);
            }
            ["proxy_cookie_flags", name, ref flags @ ..] if !flags.is_empty() => {
                let flags = flags.iter().copied().map(cookie_flag).collect::<Result<_, _>>()?;
                self.cookie_flags.push((search(compiler, name)?, flags));
            }
            ["default_type", name] => self.content_type = Some(name.to_owned()),
            _ => return Err("Skiff does not understand it".into()),
        }
        Ok(())
    }

    pub(super) fn is_server(&self) -> bool {
        self.depth < Context::Location as u8
    }

    /// Applies the address list, if the block has one. A client that it does not list may pass.
    pub(crate) fn access_of(&self, client: IpAddr) -> Option<Access> {
        let first = self.access.iter().find(|(range, _)| range.is_none_or(|r| r.contains(&client)));
        (!self.access.is_empty()).then(|| first.map_or(Access::Allow, |(_, access)| *access))
    }
}

fn range(text: &str) -> ConfigResult<Option<IpNet>> {
    let range = (text != "all").then(|| parse_range(text));
    range.transpose().map_err(|_| invalid!("{text:?} is not an address"))
}

fn header_name(name: &str) -> ConfigResult<HeaderName> {
    name.parse().map_err(|_| invalid!("{name:?} is not the name of a header"))
}

fn header(verb: Verb, name: &str, value: Text) -> ConfigResult<Header> {
    Ok(Header { verb, name: header_name(name)?, value, statuses: Vec::new(), types: Vec::new() })
}

/// Reads a directive of the module headers-more: `more_set_headers -s '404 500' 'Name: value'`.
fn more(
    words: &[&str],
    value: &mut dyn FnMut(&str) -> ConfigResult<Text>,
) -> ConfigResult<Vec<Header>> {
    let mut verb = Verb::Set;
    let mut statuses = Vec::new();
    let mut types = Vec::new();
    let mut rest = words.iter().copied().skip(1);
    let mut pairs = Vec::new();
    while let Some(word) = rest.next() {
        let mut list = || rest.next().unwrap_or_default().split_whitespace();
        match word {
            "-a" => verb = Verb::Append,
            "-t" => types.extend(list().map(str::to_owned)),
            "-s" => statuses.extend(list().map(|status| status.parse::<u16>().unwrap_or(0))),
            "deny" | "return" | "internal" => return Err("a semicolon is missing".into()),
            _ if word.starts_with('-') => return Err(invalid!("{word} is not supported")),
            _ => pairs.push(word.split_once(':').unwrap_or((word, ""))),
        }
    }
    let sets = words[0].starts_with("more_set");
    let headers = pairs.into_iter().map(|(name, text)| {
        let header = header(verb, name.trim(), value(if sets { text.trim() } else { "" })?)?;
        Ok(Header { statuses: statuses.clone(), types: types.clone(), ..header })
    });
    headers.collect()
}

fn search(compiler: &mut Compiler, text: &str) -> ConfigResult<Search> {
    Ok(match text.strip_prefix('~') {
        Some(rest) => {
            Search::Regex(compiler.expression(rest.trim_start_matches('*'), rest.starts_with('*'))?)
        }
        None => Search::Text(compiler.value(text)?),
    })
}

fn replacement(compiler: &mut Compiler, from: &str, to: &str) -> ConfigResult<Replacement> {
    Ok(Replacement { from: search(compiler, from)?, to: compiler.value(to)? })
}

fn cookie_flag(word: &str) -> ConfigResult<&'static str> {
    let flags = ["Secure", "HttpOnly", "SameSite=Strict", "SameSite=Lax", "SameSite=None"];
    let flag = flags.into_iter().find(|flag| flag.eq_ignore_ascii_case(word));
    flag.ok_or_else(|| invalid!("{word} is not supported"))
}

fn seconds(time: &str) -> Option<i32> {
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
