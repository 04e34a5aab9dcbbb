//! Evaluates the variables in templates and nginx snippets for one request.
//!
//! `Request` provides the values for templates. `NginxVariables` adds the state of the snippets
//! and the variables that only nginx has. Some variables exist in both syntaxes, but have another
//! meaning in nginx:
//!
//! | Variable | In a template | In a snippet |
//! |---|---|---|
//! | `$uri`, `$1` | percent-encoded | decoded, after the steps so far |
//! | `$args` | the query that was routed | the query after the steps so far |
//! | `$is_args` | `?` even for an empty query | empty for an empty query |
//! | `$request_uri` | normalized, except in redirects and rewrites | as the client sent it |
//! | `$http_NAME` | the first value, with the gateway's edits | all values that the client sent |
//! | `$arg_NAME` | decoded; the name is case-sensitive | not decoded; the name is case-insensitive |
//! | `$cookie_NAME` | the name is case-sensitive | the name is case-insensitive |

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use http::header::{HOST, SET_COOKIE};
use http::{HeaderMap, Uri};
use percent_encoding::{AsciiSet, utf8_percent_encode};

use super::snippet::{PATH, URL, percent_decoded};
use super::{Request, percent_encode_all};
use crate::message::{self, RequestRefusal};
use crate::table::snippet::{CapturingRegex, Text};
use crate::table::template::TemplateVariable;
use crate::table::{Route, Template, Variable};

/// The maximum total size of the variable values that one request may use. A limit is needed
/// because each `set $a $a$a` in a snippet doubles a value.
const MAX_BYTES: usize = 1 << 20;

type VariableReader = fn(&Request, &Variable) -> String;

#[derive(Clone)]
pub(crate) struct NginxVariables {
    pub(super) route: Arc<Route>,
    /// The value of nginx's `$uri`: the percent-decoded path after the rewrites that have run so
    /// far.
    pub(super) path: String,
    pub(super) query: String,
    /// The capture groups `$0` to `$9` of the regular expression that matched last.
    pub(super) groups: Vec<String>,
    sent_target: Uri,
    /// The normalized path and query before any rewrite.
    pub(super) original_target: Uri,
    /// The client's request headers. They include the edits of a snippet's input header directives,
    /// but not the headers that the gateway adds.
    pub(crate) headers: HeaderMap,
    assigned: HashMap<String, String>,
    used_bytes: usize,
}

impl Request {
    /// Returns a copy of the request's nginx variables, such as `$uri`. If the route has no nginx
    /// directives, the request has no such variables yet, and new ones are created.
    pub(crate) fn snippet_variables_or_new(&self, route: &Arc<Route>) -> NginxVariables {
        self.snippet_variables()
            .cloned()
            .unwrap_or_else(|| NginxVariables::new(self, route.clone()))
    }

    pub(crate) fn snippet_variables(&self) -> Option<&NginxVariables> {
        self.snippets.as_ref().map(|run| &run.variables)
    }

    pub(crate) fn render(&self, template: &Template) -> String {
        template.render_with_preceding_text(&mut |_, name| self.template_value(name))
    }

    pub(crate) fn render_url(&self, template: &Template) -> String {
        self.render_url_with(template, Self::variable_value)
    }

    /// Replaces the variables in a URL template with their values. `read` supplies the values of
    /// the standard template variables, such as the host or a header.
    ///
    /// Values with free text, such as headers, are percent-encoded. They then cannot add path
    /// segments or query parameters. A variable from the user's nginx directives may contain any
    /// part of a URL. So separators such as `/` and `?` are not encoded in such a variable.
    pub(crate) fn render_url_with(&self, template: &Template, read: VariableReader) -> String {
        template.render_with_preceding_text(&mut |before, name| {
            let value = self.evaluate_variable(name, read, self.snippet_variables(), None);
            let TemplateVariable::Common(variable) = name else {
                return utf8_percent_encode(&value, URL).to_string();
            };
            match variable {
                // A `+` that was captured from the path would mean a space in the query, so it is
                // encoded.
                Variable::Capture(_) if before.contains('?') => value.replace('+', "%2B"),
                Variable::Header(name) if name == HOST => value,
                Variable::Header(_)
                | Variable::Parameter(_)
                | Variable::Cookie(_)
                | Variable::Claim(_)
                | Variable::User
                | Variable::RequestId => percent_encode_all(&value),
                _ => value,
            }
        })
    }

    pub(crate) fn template_value(&self, name: &TemplateVariable) -> String {
        self.evaluate_variable(
            name,
            Self::normalized_variable_value,
            self.snippet_variables(),
            None,
        )
    }

    /// Returns the value of a variable that occurs in a template or in an nginx directive.
    ///
    /// A variable in an nginx directive gets the first of these values that exists:
    /// 1. The value that a directive such as `set` has assigned to it.
    /// 2. The value that nginx defines for it.
    /// 3. The value that it has in Skiff's templates.
    fn evaluate_variable(
        &self,
        name: &TemplateVariable,
        read: VariableReader,
        snippets: Option<&NginxVariables>,
        response: Option<&HeaderMap>,
    ) -> String {
        let value = match name {
            TemplateVariable::Common(variable) => return read(self, variable),
            TemplateVariable::Identity => self.peer.identity.as_deref().map(str::to_owned),
            TemplateVariable::OfSnippet(name, common) => snippets.and_then(|state| {
                state.assigned.get(name).cloned().or_else(|| match common {
                    Some(variable) => state.common_variable_value(self, name, variable),
                    None => state.value_of_builtin_nginx_variable(self, name, response),
                })
            }),
        };
        value.unwrap_or_default()
    }

    /// Returns the value of a variable, but uses the normalized form of the request's path.
    /// Policies and access rules need this form, because they must recognize `/%61dmin` as
    /// `/admin`.
    pub(crate) fn normalized_variable_value(&self, variable: &Variable) -> String {
        match variable {
            Variable::Target => self.original_target().to_string(),
            Variable::EscapedTarget => {
                percent_encode_all(message::request_target(self.original_target()))
            }
            _ => self.variable_value(variable),
        }
    }

    pub(crate) fn variable_value(&self, variable: &Variable) -> String {
        match variable {
            Variable::Capture(group) => self.captures.get(*group).cloned().unwrap_or_default(),
            Variable::Scheme => self.scheme().into(),
            Variable::Host => self.host.clone(),
            Variable::Method => self.head.method.to_string(),
            Variable::Path => self.target.path().into(),
            Variable::Query => self.target.query().unwrap_or_default().into(),
            Variable::QueryMark => self.target.query().map_or("", |_| "?").into(),
            Variable::Target => self.sent_target.to_string(),
            Variable::EscapedTarget => {
                percent_encode_all(message::request_target(&self.sent_target))
            }
            Variable::ClientAddress => self.client.to_string(),
            Variable::User => self.user.clone().unwrap_or_default(),
            Variable::RequestId => self.id.to_str().unwrap_or_default().into(),
            Variable::Header(name) if name == HOST => {
                self.authority.to_str().unwrap_or_default().into()
            }
            Variable::Header(name) => {
                message::header_text(&self.head.headers, name).unwrap_or_default().into()
            }
            Variable::Parameter(name) => {
                message::query_parameter(&self.target, name).unwrap_or_default().into()
            }
            Variable::Cookie(name) => {
                message::cookie(&self.head.headers, name).unwrap_or_default().into()
            }
            Variable::Claim(path) => {
                message::json_to_plain_text(message::json_value_at_path(&self.claims, path))
            }
            Variable::Body(_) => String::new(),
        }
    }
}

impl NginxVariables {
    pub(super) fn new(request: &Request, route: Arc<Route>) -> Self {
        Self {
            route,
            path: percent_decoded(request.target.path()),
            query: request.target.query().unwrap_or_default().to_owned(),
            groups: request.captures.iter().map(|group| percent_decoded(group)).collect(),
            sent_target: request.sent_target.clone(),
            original_target: request.target.clone(),
            headers: request.head.headers.clone(),
            assigned: HashMap::new(),
            used_bytes: 0,
        }
    }

    pub(crate) fn set(&mut self, name: &str, value: String) {
        match name {
            "args" => self.query = value,
            _ => _ = self.assigned.insert(name.to_owned(), value),
        }
    }

    /// Returns whether `text` matches the regular expression of an nginx directive. If it matches,
    /// the capture groups become the values of `$0` to `$9`, and each named group sets the variable
    /// with its name.
    pub(crate) fn match_and_capture(
        &mut self,
        expression: &CapturingRegex,
        text: &str,
    ) -> Result<bool, RequestRefusal> {
        let groups = match (expression.pattern.search_groups(text), text.strip_suffix('\n')) {
            // In nginx, the anchor `$` also matches before a line feed at the end of the text.
            (Ok(groups), Some(line)) if groups.is_empty() => expression.pattern.search_groups(line),
            (groups, _) => groups,
        };
        let groups = groups.map_err(|_| {
            RequestRefusal::internal(
                "a regular expression in an nginx snippet takes too long to match",
            )
        })?;
        if groups.is_empty() {
            return Ok(false);
        }
        for (group_number, name) in &expression.named_groups {
            let Some(value) = groups.get(*group_number) else { continue };
            self.used_bytes += value.len();
            self.set(name, value.clone());
        }
        self.groups = groups;
        Ok(true)
    }

    pub(super) fn check_size(&self) -> Result<(), RequestRefusal> {
        let fits = self.used_bytes < MAX_BYTES;
        fits.then_some(()).ok_or_else(|| {
            RequestRefusal::internal("the values of an nginx snippet's variables exceed 1 MiB")
        })
    }

    /// Replaces the variables in `text` with their values. `response` provides the headers for
    /// `$upstream_http_*`.
    pub(crate) fn render(
        &mut self,
        request: &Request,
        text: &Text,
        response: Option<&HeaderMap>,
    ) -> String {
        self.render_within_limit(text, &|variables, name| {
            variables.variable_value(request, name, response)
        })
    }

    /// Replaces the variables in a path and query with their percent-encoded values.
    pub(crate) fn render_path_and_query(&mut self, request: &Request, text: &Text) -> String {
        self.render_url(request, text, PATH)
    }

    /// Replaces the variables in a part of a URL with their percent-encoded values.
    ///
    /// `$uri` and the capture groups contain decoded text, so they need more encoding than other
    /// variables. `path_escapes` lists the characters to encode in them.
    pub(super) fn render_url(
        &mut self,
        request: &Request,
        text: &Text,
        path_escapes: &'static AsciiSet,
    ) -> String {
        self.render_within_limit(text, &|variables, name| {
            let escapes = match name {
                TemplateVariable::OfSnippet(_, Some(Variable::Path | Variable::Capture(_))) => {
                    path_escapes
                }
                _ => URL,
            };
            utf8_percent_encode(&variables.variable_value(request, name, None), escapes).to_string()
        })
    }

    /// Renders `text`, and counts the size of each inserted value. After the request has used
    /// `MAX_BYTES`, further values are left out.
    fn render_within_limit(
        &mut self,
        text: &Text,
        value: &dyn Fn(&Self, &TemplateVariable) -> String,
    ) -> String {
        text.0.render_with_preceding_text(&mut |_, name| {
            let value = if self.used_bytes < MAX_BYTES { value(self, name) } else { String::new() };
            self.used_bytes += value.len();
            value
        })
    }

    pub(crate) fn variable_value(
        &self,
        request: &Request,
        name: &TemplateVariable,
        response: Option<&HeaderMap>,
    ) -> String {
        request.evaluate_variable(name, Request::variable_value, Some(self), response)
    }

    /// Returns the value of a variable that exists both in nginx and in Skiff's templates. `name`
    /// is the name as the user wrote it.
    ///
    /// Headers, query parameters and cookies follow nginx's rules only if `name` starts with
    /// `http_`, `arg_` or `cookie_`. With another name, such as `$best_http_host` or
    /// `${http.host}`, they have the same value as in a template.
    fn common_variable_value(
        &self,
        request: &Request,
        name: &str,
        variable: &Variable,
    ) -> Option<String> {
        match variable {
            Variable::Path => Some(self.path.clone()),
            Variable::Query => Some(self.query.clone()),
            Variable::QueryMark => (!self.query.is_empty()).then(|| "?".to_owned()),
            Variable::Target => Some(message::request_target(&self.sent_target).to_owned()),
            Variable::Capture(group) => self.groups.get(*group).cloned(),
            Variable::Header(header) if name.starts_with("http_") => {
                message::joined_header_values(&self.headers, header).map(String::from)
            }
            Variable::Parameter(key) if name.starts_with("arg_") => {
                find_pair_value(&self.query, '&', key)
            }
            Variable::Cookie(key) if name.starts_with("cookie_") => {
                find_pair_value(&joined_header_value(&self.headers, "cookie")?, ';', key)
            }
            _ => Some(request.variable_value(variable)),
        }
    }

    /// Returns the value of a built-in variable that only nginx directives can use, such as
    /// `$server_port`. Skiff's own templates do not offer these variables.
    fn value_of_builtin_nginx_variable(
        &self,
        request: &Request,
        name: &str,
        response: Option<&HeaderMap>,
    ) -> Option<String> {
        // If the backend is a Service, the name of its upstream has the form `NAMESPACE/NAME:PORT`.
        let upstream = self.route.backends.first().and_then(|first| first.upstream.as_ref().ok());
        let upstream = upstream.map_or("", |upstream| &upstream.name);

        Some(match name {
            "document_uri" => self.path.clone(),
            "request" => {
                format!("{} {} {:?}", request.head.method, self.sent_target, request.head.version)
            }
            "server_protocol" => format!("{:?}", request.head.version),
            "server_port" | "pass_port" | "pass_server_port" => request.port.to_string(),
            "https" if request.tls => "on".to_owned(),
            "connection_upgrade" if self.headers.contains_key("upgrade") => "upgrade".to_owned(),
            "content_length" | "content_type" => joined_header_value(&self.headers, name)?,
            "the_real_ip" | "proxy_protocol_addr" => request.client.to_string(),
            "realip_remote_addr" => request.peer.address.to_string(),
            "proxy_add_x_forwarded_for" => {
                match joined_header_value(&self.headers, "x-forwarded-for") {
                    Some(claimed) => format!("{claimed}, {}", request.client),
                    None => request.client.to_string(),
                }
            }
            "namespace" => self.route.source.namespace.to_string(),
            "ingress_name" => self.route.source.name.to_string(),
            "service_name" => upstream.split(['/', ':', ' ']).nth(1)?.to_owned(),
            "service_port" => upstream.split_once(':')?.1.to_owned(),
            "proxy_upstream_name" | "proxy_host" => upstream.replace(['/', ':'], "-"),
            "literal_dollar" => "$".to_owned(),
            "msec" => {
                format!("{:.3}", SystemTime::now().duration_since(UNIX_EPOCH).ok()?.as_secs_f64())
            }
            _ if name.starts_with("ssl_client_") => super::certificate::ssl_client_variable(
                &self.route,
                request,
                &name["ssl_client_".len()..],
            )?,
            _ => response_variable_value(name, response?)?,
        })
    }
}

/// Returns the value of `$upstream_http_NAME`, `$sent_http_NAME` or `$upstream_cookie_NAME` from
/// the response's headers.
fn response_variable_value(name: &str, response: &HeaderMap) -> Option<String> {
    let mut cookies = response.get_all(SET_COOKIE).iter().filter_map(|value| value.to_str().ok());
    match name.strip_prefix("upstream_").or(name.strip_prefix("sent_"))?.split_once('_')? {
        ("cookie", name) => {
            cookies.find_map(|cookie| find_pair_value(cookie.split(';').next()?, ';', name))
        }
        (_, name) => joined_header_value(response, name),
    }
}

fn joined_header_value(headers: &HeaderMap, name: &str) -> Option<String> {
    message::joined_header_values(headers, &name.replace('_', "-").parse().ok()?).map(String::from)
}

/// Finds the value for `name` in a list of `NAME=VALUE` pairs. As in nginx, names are
/// case-insensitive, and nothing is percent-decoded.
fn find_pair_value(list: &str, separator: char, name: &str) -> Option<String> {
    let mut pairs = list.split(separator).filter_map(|pair| pair.trim().split_once('='));
    pairs.find(|(key, _)| key.eq_ignore_ascii_case(name)).map(|(_, value)| value.to_owned())
}
