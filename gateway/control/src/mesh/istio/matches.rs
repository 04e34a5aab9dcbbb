//! Translates the matches of a VirtualService's HTTP rules.
//!
//! Istio takes the first rule that matches, the table the longest path. So every path becomes
//! an expression whose stated length falls with its position.

use http::header::HOST;
use http::{HeaderName, Method};
use regex::escape;
use serde_json::Value;
use skiff_gateway::table::{
    Condition, ConfigResult, Match, PathMatch, Pattern, ValueMatch, invalid,
};

use crate::json::Json as _;

/// The methods among which a prefix or an expression chooses.
const METHODS: &str = "GET HEAD POST PUT PATCH DELETE OPTIONS TRACE CONNECT";

/// Returns one match for each method. The rest of a path after its `prefix` is the group `$1`.
pub(super) fn plan(spec: &Value, position: usize) -> ConfigResult<Vec<Match>> {
    let mut path = match spec.get("uri") {
        Some(uri) if spec["ignoreUriCase"] == true && uri["regex"].is_null() => {
            Pattern::whole(&format!("(?i){}", expression(uri)))?
        }
        Some(uri) => pattern(uri)?,
        None => Pattern::literal_prefix(""),
    };
    path.length = usize::MAX.saturating_sub(position);
    let conditions = conditions(spec)?;
    let matched = |method| Match {
        path: PathMatch::Regex(path.clone()),
        method,
        conditions: conditions.clone(),
    };
    // The mesh cannot read an application's own TLS.
    if let Some(scheme) = spec.get("scheme")
        && !pattern(scheme)?.is_match("http")
    {
        return Ok(Vec::new());
    }
    let Some(method) = spec.get("method") else { return Ok(vec![matched(None)]) };
    let wanted = pattern(method)?;
    let names = method["exact"].as_str().unwrap_or(METHODS);
    let methods = names.split(' ').filter(|name| wanted.is_match(name));
    Ok(methods.filter_map(|name| name.parse::<Method>().ok()).map(Some).map(matched).collect())
}

pub(super) fn header_name(name: &str) -> ConfigResult<HeaderName> {
    match name {
        ":authority" => Ok(HOST),
        _ => name.parse().map_err(|_| invalid!("{name:?} is not the name of a header")),
    }
}

fn conditions(spec: &Value) -> ConfigResult<Vec<Condition>> {
    let mut all = Vec::new();
    if let Some(authority) = spec.get("authority") {
        all.push(Condition::Header(HOST, value(authority)?));
    }
    for (name, text) in spec["headers"].entries() {
        all.push(Condition::Header(header_name(name)?, value(text)?));
    }
    for (name, text) in spec["withoutHeaders"].entries() {
        all.push(Condition::Header(header_name(name)?, ValueMatch::unless(pattern(text)?)));
    }
    for (name, text) in spec["queryParams"].entries() {
        all.push(Condition::Query(name.clone(), value(text)?));
    }
    Ok(all)
}

fn value(text: &Value) -> ConfigResult<ValueMatch> {
    match text["exact"].as_str() {
        Some(exact) => Ok(ValueMatch::Exact(exact.to_owned())),
        None => pattern(text).map(ValueMatch::Regex),
    }
}

fn pattern(text: &Value) -> ConfigResult<Pattern> {
    Ok(Pattern::whole(&expression(text))?)
}

/// An empty match, or the expression `*`, asks only for presence.
fn expression(text: &Value) -> String {
    match ["exact", "prefix", "regex"].map(|form| text[form].as_str()) {
        [Some(exact), ..] => escape(exact),
        [_, None, Some(regex)] if regex != "*" => regex.to_owned(),
        [_, prefix, _] => format!("{}(.*)", escape(prefix.unwrap_or_default())),
    }
}
