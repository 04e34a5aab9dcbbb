//! Translates the rules of routes: matches, time-outs, retries and session persistence.

use std::sync::Arc;
use std::time::Duration;

use http::StatusCode;
use skiff_api::gateway::short_hash;
use skiff_gateway_dataplane::table::{
    Affinity, Condition, ConfigError, ConfigResult, Filter, Match, PathMatch, Pattern, Retry,
    Route, StreamRoute, Timeouts, ValueMatch,
};

use super::backends::{BackendClient, RulesBuilder};
use super::filters::parse_text;
use super::route::RouteRules;
use crate::kind::Kind;
use crate::resources::route::{
    GrpcMethod, MatchSpec, MethodMatch, RetrySpec, RouteObject, RuleSpec, SessionPersistence,
    ValueMatchSpec,
};
use crate::shapes::UnknownFields;
use crate::translation::TranslationContext;

const REGEX_MATCH_TYPE: &str = "RegularExpression";

pub(crate) fn plan_rules(
    scope: TranslationContext<'_>,
    caller: BackendClient<'_>,
    object: &RouteObject,
) -> RouteRules {
    let mut builder = RulesBuilder { scope, caller, rules: RouteRules::default() };
    let rules = object.spec.rules.iter();
    let mut references = rules.clone().flat_map(|rule| &rule.backend_refs);
    builder.rules.has_foreign_backend = references.any(|reference| {
        reference.namespace.as_deref().is_some_and(|namespace| *namespace != *scope.key.namespace)
    });
    let unknown_fields = UnknownFields::in_object(scope.key.kind, object);
    builder.rules.unknown_field = unknown_fields.anywhere();
    if matches!(scope.key.kind, Kind::HttpRoute | Kind::GrpcRoute) {
        for (index, rule) in rules.enumerate() {
            let mut errors = Vec::new();
            let route = translate_http_rule(&mut builder, index, rule, &mut errors);
            if let Some(problem) = unknown_fields.affecting("rules", index) {
                builder.record_invalid_rule(&problem.message);
                builder.rules.http.push(Arc::new(rejecting(route, problem.message)));
            } else if let Some(error) = errors.first() {
                replace_invalid_rule(&mut builder, route, format!("rules[{index}]: {error}"));
            } else {
                builder.rules.has_valid_rule = true;
                builder.rules.http.push(Arc::new(route));
            }
        }
    } else {
        let mut backends = Vec::from_iter(rules.flat_map(|rule| builder.resolve_backends(rule)));
        // A route without backends closes every connection.
        if let Some(problem) = unknown_fields.anywhere() {
            builder.record_invalid_rule(&problem.message);
            backends.clear();
        }
        builder.rules.stream = Some(Arc::new(StreamRoute {
            source: scope.key.to_route_source(),
            backends,
            policies: Vec::new(),
        }));
    }
    builder.rules
}

/// Replaces an invalid rule by a route that rejects the rule's requests.
///
/// A rule with filters or policies may restrict access, so its requests must not fall through to
/// other rules. But if the rule only forwards requests, other rules may safely serve them. In that
/// case, the replacement rejects only the requests that no other rule matches.
fn replace_invalid_rule(builder: &mut RulesBuilder<'_>, route: Route, error: String) {
    builder.record_invalid_rule(&error);
    let has_only_plain_backends = !route.backends.is_empty()
        && route
            .backends
            .iter()
            .all(|backend| backend.upstream.is_ok() && backend.filters.is_empty());
    let only_forwards =
        has_only_plain_backends && route.policies.is_empty() && route.filters.is_empty();
    let mut route = rejecting(route, error.clone());
    if only_forwards {
        builder.rules.dropped.push(Arc::new(route.clone()));
        route.matches = vec![Match::default()];
        route.filters = vec![Filter::Refuse(StatusCode::NOT_FOUND, error)];
    }
    builder.rules.http.push(Arc::new(route));
}

/// Returns a route that matches the same requests as `route`, and answers them with 500.
fn rejecting(route: Route, error: String) -> Route {
    let filters = vec![Filter::Refuse(StatusCode::INTERNAL_SERVER_ERROR, error)];
    Route { filters, backends: Vec::new(), policies: Vec::new(), ..route }
}

/// Translates a rule of an HTTPRoute or GRPCRoute into a `Route`, and appends the rule's errors to
/// `errors`. An invalid match condition is left out or replaced by a wider condition. So the result
/// still matches every request that the rule was written for.
fn translate_http_rule(
    builder: &mut RulesBuilder<'_>,
    index: usize,
    rule: &RuleSpec,
    errors: &mut Vec<ConfigError>,
) -> Route {
    let TranslationContext { key, reader, policies, .. } = builder.scope;
    let match_all = [MatchSpec::default()];
    let specs = if rule.matches.is_empty() { &match_all[..] } else { &rule.matches[..] };
    let matches = specs.iter().map(|spec| translate_match(key.kind, spec, errors)).collect();
    let affinity = rule
        .session_persistence
        .as_ref()
        .map(|spec| parse_session_persistence(spec, &format!("{key}/{index}")));
    Route {
        source: key.to_route_source(),
        rule: rule.name.clone().unwrap_or_else(|| index.to_string()),
        matches,
        filters: builder.translate_filters(&rule.filters),
        backends: builder.resolve_backends(rule),
        timeouts: Timeouts {
            request: parse_duration(&rule.timeouts.request),
            backend_request: parse_duration(&rule.timeouts.backend_request),
            ..Timeouts::default()
        },
        retry: rule.retry.as_ref().map(translate_retry),
        affinity: affinity.and_then(|result| ok_or_record_error(result, errors)).map(Box::new),
        policies: policies.traffic_policies_for(
            reader,
            key,
            rule.name.as_deref().unwrap_or_default(),
        ),
        ..Route::default()
    }
}

fn translate_retry(spec: &RetrySpec) -> Retry {
    Retry {
        attempts: spec.attempts.and_then(|count| u32::try_from(count).ok()).unwrap_or(1),
        codes: spec.codes.iter().filter_map(|code| u16::try_from(*code).ok()).collect(),
        backoff: parse_duration(&spec.backoff).unwrap_or_default(),
    }
}

fn ok_or_record_error<T>(result: ConfigResult<T>, errors: &mut Vec<ConfigError>) -> Option<T> {
    result.map_err(|error| errors.push(error)).ok()
}

fn translate_match(kind: Kind, spec: &MatchSpec, errors: &mut Vec<ConfigError>) -> Match {
    let pattern = |text: &str, errors: &mut Vec<ConfigError>| {
        ok_or_record_error(Pattern::whole(text), errors)
            .unwrap_or_else(|| Pattern::literal_prefix(text))
    };
    let value = |entry: &ValueMatchSpec, errors: &mut Vec<ConfigError>| match entry.type_.as_str() {
        REGEX_MATCH_TYPE => ValueMatch::Regex(pattern(&entry.value, errors)),
        _ => ValueMatch::Exact(entry.value.clone()),
    };
    let mut conditions = Vec::new();
    for header in &spec.headers {
        let Some(name) = ok_or_record_error(parse_text::<http::HeaderName>(&header.name), errors)
        else {
            continue;
        };
        // If several header names differ only in case, only the first is used.
        let is_duplicate = conditions
            .iter()
            .any(|condition| matches!(condition, Condition::Header(known, _) if *known == name));
        if !is_duplicate {
            conditions.push(Condition::Header(name, value(header, errors)));
        }
    }
    for parameter in &spec.query_params {
        conditions.push(Condition::Query(parameter.name.clone(), value(parameter, errors)));
    }
    let mut method = None;
    match (kind == Kind::GrpcRoute, &spec.method) {
        (_, None) => {}
        (false, Some(MethodMatch::Http(name))) => {
            method = ok_or_record_error(parse_text(name), errors);
        }
        (true, Some(MethodMatch::Grpc(call))) => {
            let path = ok_or_record_error(grpc_path_match(call), errors)
                .unwrap_or_else(|| widened_grpc_path_match(call));
            return Match { path, method: None, conditions };
        }
        (_, Some(_)) => errors.push("the method of a match has the wrong type".into()),
    }
    let text = spec.path.value.as_deref().unwrap_or("/");
    let path = match spec.path.type_.as_str() {
        _ if kind == Kind::GrpcRoute => PathMatch::Prefix("/".to_owned()),
        "Exact" => PathMatch::Exact(text.to_owned()),
        REGEX_MATCH_TYPE => PathMatch::Regex(pattern(text, errors)),
        _ => PathMatch::Prefix(text.to_owned()),
    };
    Match { path, method, conditions }
}

/// Returns a path match for an invalid gRPC method match. It matches at least the intended calls.
fn widened_grpc_path_match(spec: &GrpcMethod) -> PathMatch {
    let service = spec.service.as_deref().unwrap_or_default().trim_start_matches('^');
    let method = spec.method.as_deref().unwrap_or_default();
    let mut pattern = Pattern::literal_prefix(&format!("/{service}"));
    pattern.length += method.len() + "(?:)/(?:[^/]+)".len();
    PathMatch::Regex(pattern)
}

/// Converts a gRPC method match into a path match. A gRPC call is an HTTP request for the path
/// `/SERVICE/METHOD`.
fn grpc_path_match(spec: &GrpcMethod) -> ConfigResult<PathMatch> {
    let segment_regex = |text: Option<&str>| {
        let text = text.unwrap_or("[^/]+").trim_start_matches('^').trim_end_matches('$');
        Pattern::whole(text).map(|_| format!("/(?:{text})"))
    };
    Ok(match (spec.type_ == REGEX_MATCH_TYPE, spec.service.as_deref(), spec.method.as_deref()) {
        (false, Some(service), Some(method)) => PathMatch::Exact(format!("/{service}/{method}")),
        (false, service, None) => PathMatch::Prefix(format!("/{}", service.unwrap_or_default())),
        (is_regex, service, method) => {
            let mut pattern = Pattern::whole(&(segment_regex(service)? + &segment_regex(method)?))?;
            if !is_regex {
                // The rule names a gRPC method, but no service. Longer path patterns take
                // precedence, so set an artificial length. It ranks this rule below every rule
                // that names a service, and above the prefix `/`.
                pattern.length = 2;
            }
            PathMatch::Regex(pattern)
        }
    })
}

fn parse_session_persistence(spec: &SessionPersistence, rule: &str) -> ConfigResult<Affinity> {
    let name = spec.session_name.clone().unwrap_or_else(|| format!("session-{}", short_hash(rule)));
    // Cookie names and header names allow the same characters, so this check is valid for both.
    let header = parse_text(&name)?;
    if spec.type_ == "Header" {
        return Ok(Affinity::Header(header));
    }
    let lifetime = parse_duration(&spec.absolute_timeout)
        .filter(|_| spec.cookie_config.lifetime_type == "Permanent");
    let max_age = lifetime.map(|time| format!("; Max-Age={}", time.as_secs())).unwrap_or_default();
    Ok(Affinity::Cookie { name, attributes: format!("Path=/{max_age}; HttpOnly") })
}

/// Parses a duration such as `1m30s`, whose units may come in any order. Returns `None` if the
/// text is empty or invalid, or if it is zero, which means no limit.
fn parse_duration(text: &str) -> Option<Duration> {
    let nanos = i64::try_from(skiff_text::duration::go_nanos(text)?).ok()?;
    (nanos > 0).then(|| Duration::from_nanos(nanos.unsigned_abs()))
}
