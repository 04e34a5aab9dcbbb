//! Templates: text with variables in nginx's notation, such as `$host`, `${http_x_tenant}` or `$1`.
//!
//! All such text is represented as a [`Template`], but there are two parsers. The parser in this
//! file reads policies and annotations, and `snippet::Text` reads the arguments of nginx
//! directives. The parser decides which kind of `TemplateVariable` each variable becomes, and
//! `request::variables` evaluates both kinds.

use http::HeaderName;

use super::{ConfigResult, invalid};

/// The maximum number of variables in a template. It limits the size of the rendered text.
const MAX_VARIABLES: usize = 16;

/// A parsed text with variables, such as `https://$host$request_uri`. `$$` stands for a literal
/// dollar sign.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Template {
    /// The template's variables, each paired with the literal text that comes before it.
    parts: Vec<(String, TemplateVariable)>,
    /// The text after the last variable.
    pub(crate) tail: String,
}

/// A variable in a template.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum TemplateVariable {
    Common(Variable),
    /// A variable that behaves as in nginx. It has a value only on routes that have a snippet
    /// (nginx configuration in an annotation).
    ///
    /// The first field is the variable's name. nginx's `set` directive can assign a value to this
    /// name. The second field is the built-in variable of the same name, if there is one.
    OfSnippet(String, Option<Variable>),
    /// `$client_identity`: the SPIFFE id of a client in the mesh.
    Identity,
}

/// A variable in a [`Template`]. It stands for a value from the request, such as the host, the path
/// or a header.
#[derive(Clone, Debug, PartialEq)]
pub enum Variable {
    /// `$1` to `$9`: a capture group of the regular expression that matched the path.
    Capture(usize),
    /// `$scheme`: `http` or `https`.
    Scheme,
    /// `$host`: the request's host name, without the port.
    Host,
    /// `$request_method`: the HTTP method.
    Method,
    /// `$uri`: the path.
    Path,
    /// `$args`: the query.
    Query,
    /// `$is_args`: a question mark if there is a query.
    QueryMark,
    /// `$request_uri`: path and query.
    Target,
    /// `$escaped_request_uri`: path and query, percent-encoded.
    EscapedTarget,
    /// `$remote_addr`: the client's IP address.
    ClientAddress,
    /// `$remote_user`: the name of the authenticated user, the name of the API key, or the subject
    /// of the token.
    User,
    /// `$request_id`: the id of the request.
    RequestId,
    /// `$http_NAME`: the value of a request header.
    Header(HeaderName),
    /// `$arg_NAME`: the value of a query parameter.
    Parameter(String),
    /// `$cookie_NAME`: the value of a cookie.
    Cookie(String),
    /// `${claim.PATH}`: a claim of the verified token.
    Claim(String),
    /// `$body` or `${body.PATH}`: the original body, or one of its fields. It is available only in
    /// body templates.
    Body(String),
}

impl Template {
    /// Parses a template. An unknown variable is an error.
    pub fn parse(text: &str) -> ConfigResult<Self> {
        Self::parse_with_variables(text, &|_| false)
    }

    /// Like [`Self::parse`], but also accepts a variable name if `is_known` returns `true` for it.
    /// These additional variables come from nginx configuration in an Ingress's annotations.
    pub(super) fn parse_with_variables(
        text: &str,
        is_known: &dyn Fn(&str) -> bool,
    ) -> ConfigResult<Self> {
        let template = Self::split_at_variables(text, &|name| {
            let snippet_name = Some(name.to_ascii_lowercase()).filter(|name| is_known(name));
            let snippet_variable =
                snippet_name.as_deref().map(TemplateVariable::from_nginx_variable_name);
            let identity = (name == "client_identity").then_some(TemplateVariable::Identity);
            variable_by_name(name).map(TemplateVariable::Common).or(snippet_variable).or(identity)
        })?;
        if template.parts.len() > MAX_VARIABLES {
            return Err(invalid!("a template may have at most {MAX_VARIABLES} variables"));
        }
        Ok(template)
    }

    /// Splits a text into literal parts and variables. Returns an error if `resolve` does not know
    /// the name of a variable.
    pub(super) fn split_at_variables(
        text: &str,
        resolve: &dyn Fn(&str) -> Option<TemplateVariable>,
    ) -> ConfigResult<Self> {
        let ends_name = |c: char| !c.is_ascii_alphanumeric() && c != '_';
        let mut parts = Vec::new();
        let mut tail = String::new();
        let mut rest = text;
        while let Some((literal, after)) = rest.split_once('$') {
            tail.push_str(literal);
            let name;
            (name, rest) = match after.as_bytes().first() {
                Some(b'{') => after[1..]
                    .split_once('}')
                    .ok_or_else(|| invalid!("{text:?} lacks a closing brace"))?,
                Some(b'$' | b'0'..=b'9') => after.split_at(1),
                _ => after.split_at(after.find(ends_name).unwrap_or(after.len())),
            };
            if matches!(name, "" | "$") {
                tail.push('$');
                continue;
            }
            let variable =
                resolve(name).ok_or_else(|| invalid!("unknown variable ${name} in {text:?}"))?;
            parts.push((std::mem::take(&mut tail), variable));
        }
        Ok(Self { parts, tail: tail + rest })
    }

    /// Replaces each variable by the result of `value`. The inserted values are never searched for
    /// further variables.
    pub fn render(&self, value: &dyn Fn(&Variable) -> String) -> String {
        self.render_with_preceding_text(&mut |_, name| {
            name.as_request_variable().map(value).unwrap_or_default()
        })
    }

    /// Like [`Self::render`], but `value` also gets the text that has been rendered so far. Some
    /// values depend on that text.
    pub(crate) fn render_with_preceding_text(
        &self,
        value: &mut dyn FnMut(&str, &TemplateVariable) -> String,
    ) -> String {
        let mut text = String::new();
        for (literal, variable) in &self.parts {
            text.push_str(literal);
            let next = value(&text, variable);
            text.push_str(&next);
        }
        text + &self.tail
    }

    /// Iterates over the variables.
    pub fn variables(&self) -> impl Iterator<Item = &Variable> {
        self.all_variables().filter_map(TemplateVariable::as_request_variable)
    }

    pub(crate) fn all_variables(&self) -> impl Iterator<Item = &TemplateVariable> {
        self.parts.iter().map(|(_, name)| name)
    }

    pub(crate) fn is_literal(&self) -> bool {
        self.parts.is_empty()
    }

    /// Returns the variable if the template consists of exactly one variable and no other text.
    pub(crate) fn only_variable(&self) -> Option<&Variable> {
        self.only_template_variable()?.as_request_variable()
    }

    pub(crate) fn only_template_variable(&self) -> Option<&TemplateVariable> {
        match self.parts.as_slice() {
            [(literal, name)] if literal.is_empty() && self.tail.is_empty() => Some(name),
            _ => None,
        }
    }
}

impl TemplateVariable {
    /// Creates the snippet variable with this name. `name` must be in lower case.
    pub(crate) fn from_nginx_variable_name(name: &str) -> Self {
        Self::OfSnippet(name.to_owned(), variable_by_name(name))
    }

    fn as_request_variable(&self) -> Option<&Variable> {
        match self {
            Self::Common(variable) => Some(variable),
            Self::OfSnippet(..) | Self::Identity => None,
        }
    }
}

pub(super) fn variable_by_name(name: &str) -> Option<Variable> {
    Some(match name {
        "scheme" | "pass_access_scheme" => Variable::Scheme,
        "host" | "server_name" => Variable::Host,
        "best_http_host" => Variable::Header(http::header::HOST),
        "request_method" => Variable::Method,
        "uri" => Variable::Path,
        "args" | "query_string" => Variable::Query,
        "is_args" => Variable::QueryMark,
        "request_uri" => Variable::Target,
        "escaped_request_uri" => Variable::EscapedTarget,
        "remote_addr" | "binary_remote_addr" => Variable::ClientAddress,
        "remote_user" => Variable::User,
        "request_id" | "req_id" => Variable::RequestId,
        "body" => Variable::Body(String::new()),
        _ => match name.split_once(['_', '.']) {
            Some(("http", header)) => Variable::Header(header.replace('_', "-").parse().ok()?),
            Some(("arg", name)) => Variable::Parameter(name.into()),
            Some(("cookie", name)) => Variable::Cookie(name.into()),
            Some(("claim", path)) => Variable::Claim(path.into()),
            Some(("body", path)) => Variable::Body(path.into()),
            _ => Variable::Capture(name.parse::<u8>().ok()?.into()),
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variables_are_found_in_text() {
        let render = |text| {
            Template::parse(text)
                .ok()
                .map(|template| template.render(&|variable| format!("<{variable:?}>")))
        };
        for (text, expected) in [
            ("/$12", Some("/<Capture(1)>2")),
            ("https://$host$request_uri", Some("https://<Host><Target>")),
            ("${claim.a.b_c}s", Some("<Claim(\"a.b_c\")>s")),
            ("$$host é$", Some("$host é$")),
            ("$nonsense", None),
            ("${host", None),
        ] {
            assert_eq!(render(text).as_deref(), expected, "{text}");
        }
    }
}
