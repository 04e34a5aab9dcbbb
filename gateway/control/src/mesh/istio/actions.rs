//! Translates the actions of a VirtualService's HTTP rule: changes of headers and paths, direct
//! responses, fault injection and retries.

use std::time::Duration;

use http::{HeaderName, HeaderValue, StatusCode};
use serde_json::{Value, json};
use skiff_gateway_dataplane::table::{
    ConfigResult, Cors, Filter, HeaderEdits, PathRewrite, Policy, Retry, Template, invalid,
};

use super::fields::{
    WarningCollector, compile_policy_spec, duration_as_millis_text, parse_duration, positive_number,
};
use super::matches::parse_header_name;
use crate::resources::istio::virtual_service::{
    CorsPolicy, Destination, Fault, HeaderChanges, HeaderOperations, Redirect, Retries,
    RoutingRule, StringMatch,
};
use crate::resources::{StringMap, quoted};

/// The names of gRPC's status codes. The position of a name, counted from 0, is its code.
const GRPC_STATUSES: &str = "OK CANCELLED UNKNOWN INVALID_ARGUMENT DEADLINE_EXCEEDED NOT_FOUND \
    ALREADY_EXISTS PERMISSION_DENIED RESOURCE_EXHAUSTED FAILED_PRECONDITION ABORTED OUT_OF_RANGE \
    UNIMPLEMENTED INTERNAL UNAVAILABLE DATA_LOSS UNAUTHENTICATED";

/// Builds the filters for one HTTP rule of a VirtualService: header changes, CORS, redirects and
/// rewrites. The filters are built for one entry of the rule's `match` list, and `matched_uri` is
/// the `uri` of that entry. The result omits the `mirror` filters, which copy requests to a second
/// server.
pub(super) fn plan_rule_filters(
    rule: &RoutingRule,
    matched_uri: Option<&StringMatch>,
) -> ConfigResult<Vec<Filter>> {
    let mut filters = plan_header_filters(&rule.headers)?;
    filters.extend(rule.cors_policy.as_ref().map(cors_filter));
    filters.extend(rule.redirect.as_ref().map(redirect_filter).transpose()?);
    if let Some(host) = &rule.rewrite.authority {
        filters.push(Filter::RewriteHost(parse_header_value(host)?));
    }
    if let Some(path) = &rule.rewrite.uri {
        let template = match matched_uri {
            Some(uri) if uri.prefix.is_none() => escape_for_template(path),
            _ => format!("{}$1", escape_for_template(path)),
        };
        filters.push(Filter::RewritePath(PathRewrite::Template(Template::parse(&template)?)));
    }
    Ok(filters)
}

pub(super) fn plan_header_filters(spec: &HeaderChanges) -> ConfigResult<Vec<Filter>> {
    let mut filters = Vec::new();
    if let Some(request) = &spec.request {
        filters.push(Filter::RequestHeaders(parse_header_edits(request)?));
    }
    if let Some(response) = &spec.response {
        filters.push(Filter::ResponseHeaders(parse_header_edits(response)?));
    }
    Ok(filters)
}

/// Reports the header values that contain an Envoy variable such as `%REQ(x)%`, because the mesh
/// does not replace such variables.
pub(super) fn report_envoy_variables(
    rule: &RoutingRule,
    path: &str,
    report: &mut WarningCollector,
) {
    let changes = rule.route.iter().map(|route| &route.headers).chain([&rule.headers]);
    let sides = changes.flat_map(|change| change.request.iter().chain(&change.response));
    let edits = sides.flat_map(|side| side.add.iter().chain(&side.set));
    for (name, _) in edits.filter(|(_, value)| value.matches('%').count() > 1) {
        let field = format!("{path}: a variable in the header {name}");
        report.add_unsupported_field(&field, "the value is sent as it is written");
    }
}

/// Iterates over the destinations that get copies of the requests, each with the percentage of
/// requests that it gets.
pub(super) fn mirror_destinations(rule: &RoutingRule) -> impl Iterator<Item = (&Destination, f64)> {
    let share = rule.mirror_percentage.value.or(rule.mirror_percent).or(rule.old_mirror_percent);
    let single = rule.mirror.as_ref().map(|to| (to, share));
    let listed = rule.mirrors.iter().map(|mirror| (&mirror.destination, mirror.percentage.value));
    single.into_iter().chain(listed).map(|(to, percent)| (to, percent.unwrap_or(100.)))
}

/// Some actions of a VirtualService's HTTP rule have no variant in `Filter`, such as fault
/// injection and direct responses. This function returns a `Policy` for these actions, or `None` if
/// the rule needs no policy.
pub(super) fn plan_fault_and_direct_response_policy(
    name: String,
    rule: &RoutingRule,
) -> ConfigResult<Option<Policy>> {
    let has_mirror = rule.mirror.is_some() || !rule.mirrors.is_empty();
    if rule.fault.is_none() && rule.direct_response.is_none() && !has_mirror {
        return Ok(None);
    }
    let response = rule.direct_response.as_ref().map(|spec| {
        let text = spec.body.string.as_deref().map(escape_for_template);
        json!({"status": spec.status, "text": text})
    });
    let fault = rule.fault.as_ref().map(to_traffic_policy_fault_injection).transpose()?;
    let mut policy = compile_policy_spec(name, json!({"fault": fault, "fixedResponse": response}));
    policy.delivery.shadows_host = true;
    match policy.invalid.take() {
        Some(error) => Err(error),
        None => Ok(Some(policy)),
    }
}

/// Translates the `retries` of a rule. `None` means the default, which retries only the requests
/// that no endpoint has processed.
pub(super) fn plan_retries(
    spec: &Retries,
    path: &str,
    report: &mut WarningCollector,
) -> Option<Retry> {
    let attempts = spec.attempts;
    let mut codes = Vec::new();
    let mut on_errors = spec.retry_on.is_none() && spec.per_try_timeout.is_some();
    for condition in spec.retry_on.as_deref().unwrap_or_default().split(',').map(str::trim) {
        match condition {
            "5xx" => codes.extend(500..600),
            "gateway-error" => codes.extend(502..=504),
            "retriable-4xx" => codes.push(409),
            "reset" => on_errors = true,
            "connect-failure" | "refused-stream" | "reset-before-request" => {}
            "" | "retriable-status-codes" => {}
            other => match other.parse() {
                Ok(code) => codes.push(code),
                Err(_) => {
                    report.add_unsupported_field(
                        &format!("{path}.retries.retryOn {other}"),
                        "it is ignored",
                    );
                }
            },
        }
    }
    let backoff = parse_duration(&spec.backoff).unwrap_or(Duration::from_millis(25));
    (attempts == 0 || on_errors || !codes.is_empty()).then_some(Retry { attempts, codes, backoff })
}

/// Converts Istio's `fault` into the `fault` of a TrafficPolicy. A fault without a percentage
/// affects no request.
fn to_traffic_policy_fault_injection(spec: &Fault) -> ConfigResult<Value> {
    let delay = duration_as_millis_text(&spec.delay.fixed_delay).map(|time| {
        let percent = spec.delay.percentage.value.or(spec.delay.percent).unwrap_or(0.);
        json!({"duration": time, "percent": percent})
    });
    let Some(abort) = &spec.abort else { return Ok(json!({"delay": delay})) };
    let status = positive_number(abort.http_status);
    let grpc_status = abort.grpc_status.as_deref().map(grpc_status_code).transpose()?;
    let percent = abort.percentage.value.or(abort.percent).unwrap_or(0.);
    let abort = (status.is_some() || grpc_status.is_some())
        .then(|| json!({"status": status, "grpcStatus": grpc_status, "percent": percent}));
    Ok(json!({"delay": delay, "abort": abort}))
}

fn grpc_status_code(name: &str) -> ConfigResult<usize> {
    GRPC_STATUSES.split(' ').position(|known| known == name).ok_or_else(|| {
        invalid!(
            "fault.abort.grpcStatus {name:?} is not the name of a gRPC status, such as UNAVAILABLE"
        )
    })
}

fn redirect_filter(spec: &Redirect) -> ConfigResult<Filter> {
    let code = spec.redirect_code.and_then(|code| u16::try_from(code).ok()).unwrap_or(301);
    let status = StatusCode::from_u16(code).ok();
    let status = status.filter(StatusCode::is_redirection).ok_or("redirectCode must be 3xx")?;
    let part = |text: &Option<String>, default: &str| {
        text.as_deref().map_or(default.to_owned(), escape_for_template)
    };
    let authority = match positive_number(spec.port) {
        Some(port) => format!("{}:{port}", part(&spec.authority, "${host}")),
        None => part(&spec.authority, "${http_host}"),
    };
    let mut target = part(&spec.uri, "$request_uri");
    if spec.uri.is_some() && !target.contains('?') {
        target += "$is_args$args";
    }
    let url = format!("{}://{authority}{target}", part(&spec.scheme, "http"));
    Ok(Filter::RedirectTo(status, Template::parse(&url)?))
}

fn cors_filter(spec: &CorsPolicy) -> Filter {
    let exact = spec.allow_origins.iter().filter_map(|origin| origin.exact.as_ref());
    Filter::Cors(Box::new(Cors {
        origins: exact.chain(&spec.allow_origin).cloned().collect(),
        max_age_seconds: parse_duration(&spec.max_age).map_or(5, |age| age.as_secs() as u32),
        credentials: spec.allow_credentials,
        methods: spec.allow_methods.clone(),
        headers: spec.allow_headers.clone(),
        expose: spec.expose_headers.clone(),
    }))
}

fn parse_header_edits(spec: &HeaderOperations) -> ConfigResult<HeaderEdits> {
    let remove = spec.remove.iter().map(String::as_str).map(parse_header_name);
    Ok(HeaderEdits {
        set: parse_headers(&spec.set)?,
        add: parse_headers(&spec.add)?,
        remove: remove.collect::<ConfigResult<_>>()?,
    })
}

fn parse_headers(headers: &StringMap) -> ConfigResult<Vec<(HeaderName, HeaderValue)>> {
    let pairs = headers.iter();
    pairs.map(|(name, value)| Ok((parse_header_name(name)?, parse_header_value(value)?))).collect()
}

fn parse_header_value(text: &str) -> ConfigResult<HeaderValue> {
    HeaderValue::from_bytes(text.as_bytes())
        .map_err(|_| invalid!("{} is not a valid header value", quoted(text)))
}

/// Escapes each `$` in `text`, so that the result is a template without variables.
fn escape_for_template(text: &str) -> String {
    text.replace('$', "$$")
}
