//! Edits request and response headers according to nginx snippets, which are pieces of nginx
//! configuration that users supply.
//!
//! A snippet can contain `location` and `if` blocks. The directives in such a block apply only if
//! the request matched the block during routing.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use http::header::{CACHE_CONTROL, CONTENT_TYPE, EXPIRES, HOST, LOCATION, REFRESH, SET_COOKIE};
use http::{HeaderMap, HeaderName, StatusCode};

use crate::message::headers::is_editable;
use crate::message::{self, headers};
use crate::request::{NginxVariables, Request};
use crate::table::snippet::{
    HeaderAction, HeaderEdit, NginxBlockSettings, ReplacementRule, SearchPattern,
};

struct HeaderEditor<'a> {
    request: &'a mut Request,
    variables: &'a mut NginxVariables,
    lines: &'a [Arc<NginxBlockSettings>],
}

/// Sets the variables that `auth_request_set` directives define, from the response of the external
/// authentication service.
pub(crate) fn set_auth_variables(request: &mut Request, response: &HeaderMap) {
    with_header_editor(request, |HeaderEditor { request, variables, lines }| {
        for (name, text) in lines.iter().flat_map(|lines| &lines.from_auth) {
            let value = variables.render(request, text, Some(response));
            variables.set(name, value);
        }
    });
}

/// Edits the headers that the client sent. This runs before authentication reads the headers and
/// adds further ones.
pub(crate) fn edit_client_headers(request: &mut Request) {
    edit_request_headers(request, Stage::BeforeAuthentication);
}

/// Edits the request headers that are sent to the backend.
pub(crate) fn edit_backend_request_headers(request: &mut Request) {
    edit_request_headers(request, Stage::BeforeBackend);
}

/// Edits the backend's response as the nginx directives specify. Removes the headers that the
/// client must not see (`proxy_hide_header`), and rewrites redirects and cookies.
pub(crate) fn edit_backend_response_headers(request: &mut Request, headers: &mut HeaderMap) {
    with_header_editor(request, |mut editor| {
        let hidden = editor.lines.iter().flat_map(|lines| &lines.hidden);
        for name in hidden.filter(|name| is_editable(name.as_str())) {
            // Remove the header from the response, but save its value in the variable
            // `$upstream_http_NAME`, because another nginx directive may still read it.
            let variable = format!("upstream_http_{}", name.as_str().replace('-', "_"));
            if let Some(value) = headers.remove(name) {
                editor.variables.set(&variable, String::from_utf8_lossy(value.as_bytes()).into());
            }
        }
        for (name, value) in headers.iter_mut() {
            if let Some(text) =
                value.to_str().ok().and_then(|text| editor.rewritten_header(name, text))
            {
                *value = message::header_value_or_empty(text);
            }
        }
    });
}

/// Edits the headers of a response. This also applies to responses that the gateway generates
/// itself.
pub(crate) fn edit_response_headers(
    request: &mut Request,
    status: StatusCode,
    headers: &mut HeaderMap,
) {
    with_header_editor(request, |HeaderEditor { request, variables, lines }| {
        let all_edits = || {
            lines.iter().flat_map(|lines| lines.response.iter().map(|header| (lines.depth, header)))
        };
        let added = || all_edits().filter(|(_, header)| header.verb == HeaderAction::Add);
        let innermost = added().map(|(depth, _)| depth).max();
        // In nginx, the directives of the headers-more module run before `add_header`, so they come
        // first here too.
        let others = all_edits().filter(|(_, header)| header.verb != HeaderAction::Add);
        for (_, header) in others.chain(added().filter(|(depth, _)| Some(*depth) == innermost)) {
            if header.statuses.is_empty() || header.statuses.contains(&status.as_u16()) {
                let value = variables.render(request, &header.value, Some(headers));
                apply_header_edit(header, header.verb, value, headers);
            }
        }
    });
}

/// Calls `action` with a [`HeaderEditor`], which contains the nginx directives and variables that
/// apply to the request. Does nothing if no such directives or variables were prepared during
/// routing.
fn with_header_editor(request: &mut Request, action: impl FnOnce(HeaderEditor<'_>)) {
    if let Some(mut run) = request.snippets.take() {
        action(HeaderEditor { request, variables: &mut run.variables, lines: &run.lines });
        request.snippets = Some(run);
    }
}

/// The moment at which a request's headers are edited.
#[derive(Clone, Copy, PartialEq)]
enum Stage {
    BeforeAuthentication,
    BeforeBackend,
}

/// How a directive's plain text is compared with a part of a response header.
#[derive(Clone, Copy, PartialEq)]
enum Comparison {
    /// The part, such as a URL or a path, must start with the text.
    Prefix,
    /// The part, such as a domain or a cookie's name, must equal the text. Case and leading dots
    /// are ignored.
    Name,
}

fn edit_request_headers(request: &mut Request, stage: Stage) {
    let is_before_authentication = stage == Stage::BeforeAuthentication;
    with_header_editor(request, |HeaderEditor { request, variables, lines }| {
        for header in lines
            .iter()
            .flat_map(|block| if is_before_authentication { &block.input } else { &block.request })
        {
            let value = variables.render(request, &header.value, None);
            let client_value = message::joined_header_values(&variables.headers, &header.name);
            // The gateway or authentication may already have set this header, and backends trust
            // that value. A directive with a variable must not replace it with an empty value or
            // with the client's own value. In that case, append instead, so that the existing value
            // stays first, as in ingress-nginx.
            let keeps_trusted_value = header.name != HOST
                && !header.value.0.is_literal()
                && request.head.headers.contains_key(&header.name)
                && message::joined_header_values(&request.head.headers, &header.name)
                    != client_value
                && (value.is_empty() || client_value.is_some_and(|text| value.starts_with(&*text)));
            if header.name != HOST || !value.is_empty() {
                let verb = if keeps_trusted_value { HeaderAction::Append } else { header.verb };
                if is_before_authentication {
                    // nginx variables such as `$http_NAME` are read from a separate copy of the
                    // request headers. Edit that copy too, so that the variable matches the header.
                    // This matters especially in `auth-cache-key`.
                    apply_header_edit(header, header.verb, value.clone(), &mut variables.headers);
                }
                apply_header_edit(header, verb, value, &mut request.head.headers);
            }
        }
    });
}

fn apply_header_edit(
    header: &HeaderEdit,
    verb: HeaderAction,
    value: String,
    headers: &mut HeaderMap,
) {
    let media_type =
        message::header_text(headers, CONTENT_TYPE).and_then(|text| text.split(';').next());
    let matches_media_type =
        header.types.is_empty() || header.types.iter().any(|listed| Some(&**listed) == media_type);
    if !matches_media_type || !is_editable(header.name.as_str()) {
        return;
    }
    match (verb, header.name.as_str().strip_suffix('*')) {
        (HeaderAction::Expire(seconds), _) => return set_expiry_headers(seconds, headers),
        (HeaderAction::Set, Some(start)) => headers::remove_where(headers, |name| {
            name.replace('_', "-").starts_with(start) && name != "host" && is_editable(name)
        }),
        (HeaderAction::Set, None) => {
            headers::remove_header_and_underscore_variants(headers, &header.name)
        }
        _ if header.name == CONTENT_TYPE && !value.is_empty() => _ = headers.remove(CONTENT_TYPE),
        (HeaderAction::Add | HeaderAction::Append, _) => {}
    }
    if !value.is_empty() {
        let _ = headers.try_append(&header.name, message::header_value_or_empty(value));
    }
}

fn set_expiry_headers(seconds: i32, headers: &mut HeaderMap) {
    let lifetime = u64::try_from(seconds).ok();
    let end =
        lifetime.and_then(|seconds| SystemTime::now().checked_add(Duration::from_secs(seconds)));
    let control =
        lifetime.map_or_else(|| "no-cache".into(), |seconds| format!("max-age={seconds}"));
    let date = httpdate::fmt_http_date(end.unwrap_or(SystemTime::UNIX_EPOCH));
    headers.extend([
        (CACHE_CONTROL, message::header_value_or_empty(control)),
        (EXPIRES, message::header_value_or_empty(date)),
    ]);
}

impl HeaderEditor<'_> {
    /// Returns the new value of a `Location`, `Refresh` or `Set-Cookie` header, or `None` if the
    /// header is left as it is.
    fn rewritten_header(&mut self, name: &HeaderName, text: &str) -> Option<String> {
        if name == LOCATION {
            self.rewrite_by_first_matching_directive(
                |lines| &lines.redirects,
                text,
                Comparison::Prefix,
            )
        } else if name == REFRESH {
            let (delay, url) = text.split_at(text.to_ascii_lowercase().find("url=")? + 4);
            Some(format!(
                "{delay}{}",
                self.rewrite_by_first_matching_directive(
                    |lines| &lines.redirects,
                    url,
                    Comparison::Prefix
                )?
            ))
        } else {
            (name == SET_COOKIE).then(|| self.rewritten_cookie(text))
        }
    }

    fn rewritten_cookie(&mut self, text: &str) -> String {
        let mut parts = Vec::from_iter(text.split(';').map(str::to_owned));
        for part in parts.iter_mut().skip(1) {
            let Some((name, value)) = part.split_once('=') else { continue };
            let new = match &*name_of_pair(name).to_ascii_lowercase() {
                "path" => self.rewrite_by_first_matching_directive(
                    |lines| &lines.cookie_paths,
                    value.trim(),
                    Comparison::Prefix,
                ),
                "domain" => self.rewrite_by_first_matching_directive(
                    |lines| &lines.cookie_domains,
                    value.trim(),
                    Comparison::Name,
                ),
                _ => None,
            };
            if let Some(new) = new {
                *part = format!("{name}={new}");
            }
        }
        let mut rules = self.lines.iter().rev().flat_map(|lines| &lines.cookie_flags);
        let rule = rules.find(|(name, _)| {
            self.strip_matching_pattern(name, name_of_pair(text), Comparison::Name).is_some()
        });
        for flag in rule.into_iter().flat_map(|(_, flags)| flags) {
            match parts
                .iter_mut()
                .skip(1)
                .find(|part| name_of_pair(part).eq_ignore_ascii_case(name_of_pair(flag)))
            {
                Some(part) => *part = format!(" {flag}"),
                None => parts.push(format!(" {flag}")),
            }
        }
        parts.join(";")
    }

    /// Rewrites the URL of a redirect, or the path or domain of a cookie. `rules` selects the nginx
    /// directives to use, such as `proxy_redirect`. The first directive that matches `text` is
    /// applied, and directives in inner configuration blocks are tried first. Returns `None` if no
    /// directive matches.
    fn rewrite_by_first_matching_directive(
        &mut self,
        rules: fn(&NginxBlockSettings) -> &[ReplacementRule],
        text: &str,
        comparison: Comparison,
    ) -> Option<String> {
        let mut rules = self.lines.iter().rev().flat_map(|lines| rules(lines));
        let (to, rest) = rules.find_map(|rule| {
            Some((&rule.to, self.strip_matching_pattern(&rule.from, text, comparison)?))
        })?;
        let is_name = comparison == Comparison::Name;
        let dot = if is_name && text.starts_with('.') { "." } else { "" };
        Some([dot, &self.variables.render(self.request, to, None), rest].concat())
    }

    /// Matches `text` against the pattern `search`, and returns `None` if it does not match. If the
    /// pattern is a plain prefix, the result is the rest of `text` after that prefix.
    ///
    /// The result is the empty string if the pattern is a regular expression. It is also empty for
    /// `Comparison::Name`, because the whole text must match.
    fn strip_matching_pattern<'t>(
        &mut self,
        search: &SearchPattern,
        text: &'t str,
        comparison: Comparison,
    ) -> Option<&'t str> {
        match search {
            SearchPattern::Regex(expression) => {
                self.variables.match_and_capture(expression, text).ok()?.then_some("")
            }
            SearchPattern::Text(start) => {
                let start = self.variables.render(self.request, start, None);
                let [actual, wanted] = [text, &start].map(|name| name.trim_start_matches('.'));
                match comparison {
                    Comparison::Name => actual.eq_ignore_ascii_case(wanted).then_some(""),
                    Comparison::Prefix => text.strip_prefix(&start),
                }
            }
        }
    }
}

/// Returns `NAME` from a cookie or cookie attribute of the form `NAME=VALUE`.
fn name_of_pair(pair: &str) -> &str {
    pair.split('=').next().unwrap_or_default().trim()
}
