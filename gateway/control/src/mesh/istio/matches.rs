//! Translates the matches of a VirtualService's HTTP rules.
//!
//! Istio uses the first rule that matches, but the routing table uses the match with the longest
//! path. So every path becomes a regular expression with an artificial length, and earlier rules
//! get greater lengths.

use http::header::HOST;
use http::{HeaderName, Method};
use regex::escape;
use skiff_gateway_dataplane::table::{
    Condition, ConfigResult, Match, PathMatch, Pattern, ValueMatch, invalid,
};

use crate::resources::istio::virtual_service::{RequestMatch, StringMatch};

/// The standard HTTP methods. A VirtualService may select methods by a prefix or a regular
/// expression. That pattern is then compared with each method in this list.
const METHODS: &str = "GET HEAD POST PUT PATCH DELETE OPTIONS TRACE CONNECT";

/// Translates one entry in the `match` list of a VirtualService's HTTP rule. It returns one `Match`
/// of the routing table for each HTTP method that the entry selects.
///
/// `uri` is the entry's own `uri`, or a default for it. If it has a `prefix`, the rest of a
/// request's path is captured as the group `$1`.
pub(super) fn plan_http_match(
    spec: &RequestMatch,
    uri: Option<&StringMatch>,
    position: usize,
) -> ConfigResult<Vec<Match>> {
    let mut path = match uri {
        Some(uri) if spec.ignore_uri_case && uri.regex.is_none() => {
            Pattern::whole(&format!("(?i){}", string_match_to_regex(uri)))?
        }
        Some(uri) => compile_string_match(uri)?,
        None => Pattern::literal_prefix(""),
    };
    path.length = usize::MAX.saturating_sub(position);
    let conditions = header_and_query_conditions(spec)?;
    let matched = |method| Match {
        path: PathMatch::Regex(path.clone()),
        method,
        conditions: conditions.clone(),
    };
    // Only the scheme `http` can match, because the mesh cannot read requests that the application
    // itself encrypts with TLS.
    if let Some(scheme) = &spec.scheme
        && !compile_string_match(scheme)?.is_match("http")
    {
        return Ok(Vec::new());
    }
    let Some(method) = &spec.method else { return Ok(vec![matched(None)]) };
    let wanted = compile_string_match(method)?;
    let names = method.exact.as_deref().unwrap_or(METHODS);
    let methods = names.split(' ').filter(|name| wanted.is_match(name));
    Ok(methods.filter_map(|name| name.parse::<Method>().ok()).map(Some).map(matched).collect())
}

pub(super) fn parse_header_name(name: &str) -> ConfigResult<HeaderName> {
    match name {
        ":authority" => Ok(HOST),
        _ => name.parse().map_err(|_| invalid!("{name:?} is not a valid header name")),
    }
}

fn header_and_query_conditions(spec: &RequestMatch) -> ConfigResult<Vec<Condition>> {
    let mut all = Vec::new();
    if let Some(authority) = &spec.authority {
        all.push(Condition::Header(HOST, to_value_match(authority)?));
    }
    for (name, text) in &spec.headers {
        all.push(Condition::Header(parse_header_name(name)?, to_value_match(text)?));
    }
    for (name, text) in &spec.without_headers {
        all.push(Condition::Header(
            parse_header_name(name)?,
            ValueMatch::NotRegex(compile_string_match(text)?),
        ));
    }
    for (name, text) in &spec.query_params {
        all.push(Condition::Query(name.clone(), to_value_match(text)?));
    }
    Ok(all)
}

fn to_value_match(text: &StringMatch) -> ConfigResult<ValueMatch> {
    match text.exact.as_deref() {
        Some(exact) => Ok(ValueMatch::Exact(exact.to_owned())),
        None => compile_string_match(text).map(ValueMatch::Regex),
    }
}

fn compile_string_match(text: &StringMatch) -> ConfigResult<Pattern> {
    Pattern::whole(&string_match_to_regex(text))
}

/// Converts Istio's `StringMatch` into a regular expression. An empty match and the expression `*`
/// accept any value, so they only require that the value is present.
fn string_match_to_regex(text: &StringMatch) -> String {
    match [text.exact.as_deref(), text.prefix.as_deref(), text.regex.as_deref()] {
        [Some(exact), ..] => escape(exact),
        [_, None, Some(regex)] if regex != "*" => regex.to_owned(),
        [_, prefix, _] => format!("{}(.*)", escape(prefix.unwrap_or_default())),
    }
}
