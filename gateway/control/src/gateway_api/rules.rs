//! Translates the rules of routes: matches, time-outs, retries and session persistence.

use std::sync::Arc;
use std::time::Duration;

use http::StatusCode;
use serde_json::Value;
use skiff_api::gateway::short_hash;
use skiff_gateway::table::{
    Affinity, Condition, ConfigResult, Filter, Match, PathMatch, Pattern, Retry, Route,
    StreamRoute, Timeouts, ValueMatch,
};

use super::backends::{Builder, Caller};
use super::filters::parse;
use super::route::Rules;
use crate::json::Json as _;
use crate::kind::Kind;
use crate::translation::Scope;

const REGEX: &str = "RegularExpression";

pub(crate) fn plan(scope: Scope<'_>, caller: Caller<'_>, spec: &Value) -> Rules {
    let mut builder = Builder { scope, caller, rules: Rules::default() };
    let rules = spec["rules"].list().iter();
    let mut references = rules.clone().flat_map(|rule| rule["backendRefs"].list());
    builder.rules.has_foreign_backend =
        references.any(|to| to["namespace"].as_str().is_some_and(|it| *it != *scope.key.namespace));
    if matches!(scope.key.kind, Kind::HttpRoute | Kind::GrpcRoute) {
        for (index, rule) in rules.enumerate() {
            let mut errors = Vec::new();
            let route = http_rule(&mut builder, index, rule, &mut errors);
            if let Some(error) = errors.first() {
                drop_rule(&mut builder, route, format!("rules[{index}]: {error}"));
            } else {
                builder.rules.has_valid_rule = true;
                builder.rules.http.push(Arc::new(route));
            }
        }
    } else {
        let backends = rules.flat_map(|rule| builder.backends(rule)).collect();
        builder.rules.stream = Some(Arc::new(StreamRoute { source: scope.key.source(), backends }));
    }
    builder.rules
}

/// Puts a refusal in the place of an invalid rule. One that only forwards leaves its requests to
/// the other rules, and refuses just those that none of them takes.
fn drop_rule(builder: &mut Builder<'_>, mut route: Route, error: String) {
    builder.invalid(&error);
    let forwards = route.backends.iter().all(|it| it.upstream.is_ok() && it.filters.is_empty());
    let may_guard = !(forwards && route.policies.is_empty() && route.filters.is_empty())
        || route.backends.is_empty();
    route.filters = vec![Filter::Refuse(StatusCode::INTERNAL_SERVER_ERROR, error.clone())];
    route.backends.clear();
    route.policies.clear();
    if !may_guard {
        builder.rules.dropped.push(Arc::new(route.clone()));
        route.matches = vec![Match::default()];
        route.filters = vec![Filter::Refuse(StatusCode::NOT_FOUND, error)];
    }
    builder.rules.http.push(Arc::new(route));
}

/// With `errors`, the route matches at least the requests that the rule could have meant.
fn http_rule(
    builder: &mut Builder<'_>,
    index: usize,
    rule: &Value,
    errors: &mut Vec<String>,
) -> Route {
    let Scope { key, reader, policies, .. } = builder.scope;
    let specs = match rule["matches"].list() {
        [] => &[Value::Null],
        specs => specs,
    };
    let matches = specs.iter().map(|spec| request_match(key.kind, spec, errors)).collect();
    let affinity =
        rule.get("sessionPersistence").map(|spec| affinity(spec, &format!("{key}/{index}")));
    Route {
        source: key.source(),
        rule: rule["name"].as_str().map_or_else(|| index.to_string(), str::to_owned),
        matches,
        filters: builder.filters(&rule["filters"]),
        backends: builder.backends(rule),
        timeouts: Timeouts {
            request: duration(&rule["timeouts"]["request"]),
            backend_request: duration(&rule["timeouts"]["backendRequest"]),
            ..Timeouts::default()
        },
        retry: rule.get("retry").map(|retry| Retry {
            attempts: retry["attempts"].number().unwrap_or(1),
            codes: retry["codes"].list().iter().filter_map(Value::number).collect(),
            backoff: duration(&retry["backoff"]).unwrap_or_default(),
        }),
        affinity: affinity.and_then(|it| noting(it, errors)).map(Box::new),
        policies: policies.traffic_of(reader, key, rule["name"].text()),
        ..Route::default()
    }
}

fn noting<T>(result: Result<T, impl Into<String>>, errors: &mut Vec<String>) -> Option<T> {
    result.map_err(|error| errors.push(error.into())).ok()
}

fn request_match(kind: Kind, spec: &Value, errors: &mut Vec<String>) -> Match {
    let pattern = |text: &str, errors: &mut Vec<String>| {
        noting(Pattern::whole(text), errors).unwrap_or_else(|| Pattern::literal_prefix(text))
    };
    let value = |entry: &Value, errors: &mut Vec<String>| match entry["type"].text() {
        REGEX => ValueMatch::Regex(pattern(entry["value"].text(), errors)),
        _ => ValueMatch::Exact(entry["value"].text().to_owned()),
    };
    let mut conditions = Vec::new();
    for header in spec["headers"].list() {
        let Some(name) = noting(parse::<http::HeaderName>(&header["name"]), errors) else {
            continue;
        };
        // Of names that differ only in case, the first counts.
        if !conditions
            .iter()
            .any(|known| matches!(known, Condition::Header(known, _) if *known == name))
        {
            conditions.push(Condition::Header(name, value(header, errors)));
        }
    }
    for parameter in spec["queryParams"].list() {
        conditions
            .push(Condition::Query(parameter["name"].text().to_owned(), value(parameter, errors)));
    }
    if kind == Kind::GrpcRoute {
        let path = noting(grpc_path(&spec["method"]), errors).unwrap_or_else(|| {
            let service = spec["method"]["service"].text().trim_start_matches('^');
            let mut pattern = Pattern::literal_prefix(&format!("/{service}"));
            pattern.length += spec["method"]["method"].text().len() + "(?:)/(?:[^/]+)".len();
            PathMatch::Regex(pattern)
        });
        return Match { path, method: None, conditions };
    }
    let text = spec["path"]["value"].as_str().unwrap_or("/");
    let path = match spec["path"]["type"].text() {
        "Exact" => PathMatch::Exact(text.to_owned()),
        REGEX => PathMatch::Regex(pattern(text, errors)),
        _ => PathMatch::Prefix(text.to_owned()),
    };
    Match { path, method: spec.get("method").and_then(|it| noting(parse(it), errors)), conditions }
}

/// A gRPC call is a request for `/SERVICE/METHOD`.
fn grpc_path(spec: &Value) -> ConfigResult<PathMatch> {
    let part = |text: Option<&str>| {
        let text = text.unwrap_or("[^/]+").trim_start_matches('^').trim_end_matches('$');
        Pattern::whole(text).map(|_| format!("/(?:{text})"))
    };
    Ok(match (spec["type"] == REGEX, spec["service"].as_str(), spec["method"].as_str()) {
        (false, Some(service), Some(method)) => PathMatch::Exact(format!("/{service}/{method}")),
        (false, service, None) => PathMatch::Prefix(format!("/{}", service.unwrap_or_default())),
        (is_regex, service, method) => {
            let mut pattern = Pattern::whole(&(part(service)? + &part(method)?))?;
            if !is_regex {
                // A method alone ranks below every service, and above the prefix `/`.
                pattern.length = 2;
            }
            PathMatch::Regex(pattern)
        }
    })
}

fn affinity(spec: &Value, rule: &str) -> ConfigResult<Affinity> {
    let name = spec
        .get("sessionName")
        .cloned()
        .unwrap_or_else(|| format!("session-{}", short_hash(rule)).into());
    // Names of cookies and of headers have the same characters.
    let header = parse(&name)?;
    if spec["type"] == "Header" {
        return Ok(Affinity::Header(header));
    }
    let lifetime = duration(&spec["absoluteTimeout"])
        .filter(|_| spec["cookieConfig"]["lifetimeType"] == "Permanent");
    let max_age = lifetime.map(|time| format!("; Max-Age={}", time.as_secs())).unwrap_or_default();
    Ok(Affinity::Cookie {
        name: name.text().to_owned(),
        attributes: format!("Path=/{max_age}; HttpOnly"),
    })
}

/// Parses a duration such as `1m30s`, whose units may come in any order. Zero means no limit.
fn duration(value: &Value) -> Option<Duration> {
    let nanos = i64::try_from(skiff_duration::go_nanos(value.as_str()?)?).ok()?;
    (nanos > 0).then(|| Duration::from_nanos(nanos.unsigned_abs()))
}
