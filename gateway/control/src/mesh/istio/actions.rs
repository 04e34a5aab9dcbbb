//! Translates the actions of a VirtualService's HTTP rule: changes of headers and paths, direct
//! responses, fault injection and retries.

use std::time::Duration;

use http::{HeaderValue, StatusCode};
use serde_json::{Value, json};
use skiff_gateway_dataplane::table::{
    ConfigResult, Cors, Filter, HeaderEdits, PathRewrite, Policy, Retry, Template, invalid,
};

use super::fields::{
    WarningCollector, compile_policy_spec, duration_as_millis_text, parse_duration, positive_number,
};
use super::matches::parse_header_name;
use crate::json::Json as _;

/// The names of gRPC's status codes. The position of a name, counted from 0, is its code.
const GRPC_STATUSES: &str = "OK CANCELLED UNKNOWN INVALID_ARGUMENT DEADLINE_EXCEEDED NOT_FOUND \
    ALREADY_EXISTS PERMISSION_DENIED RESOURCE_EXHAUSTED FAILED_PRECONDITION ABORTED OUT_OF_RANGE \
    UNIMPLEMENTED INTERNAL UNAVAILABLE DATA_LOSS UNAUTHENTICATED";

/// Builds the filters for one HTTP rule of a VirtualService: header changes, CORS, redirects and
/// rewrites. The filters are built for `matched`, which is one entry of the rule's `match` list.
/// The result omits the `mirror` filters, which copy requests to a second server.
pub(super) fn plan_rule_filters(rule: &Value, matched: &Value) -> ConfigResult<Vec<Filter>> {
    let mut filters = plan_header_filters(&rule["headers"])?;
    filters.extend(rule.get("corsPolicy").map(cors_filter));
    filters.extend(rule.get("redirect").map(redirect_filter).transpose()?);
    if let Some(host) = rule["rewrite"].get("authority") {
        filters.push(Filter::RewriteHost(parse_header_value(host)?));
    }
    if let Some(path) = rule["rewrite"]["uri"].as_str() {
        let template = match matched.get("uri") {
            Some(uri) if uri["prefix"].is_null() => escape_for_template(path),
            _ => format!("{}$1", escape_for_template(path)),
        };
        filters.push(Filter::RewritePath(PathRewrite::Template(Template::parse(&template)?)));
    }
    Ok(filters)
}

pub(super) fn plan_header_filters(spec: &Value) -> ConfigResult<Vec<Filter>> {
    let edits = |spec: &Value| -> ConfigResult<HeaderEdits> {
        let [set, add] = ["set", "add"].map(|field| -> ConfigResult<_> {
            let pairs = spec[field].entries();
            pairs
                .map(|(name, value)| Ok((parse_header_name(name)?, parse_header_value(value)?)))
                .collect()
        });
        let remove = spec["remove"].list().iter().map(|name| parse_header_name(name.text()));
        Ok(HeaderEdits { set: set?, add: add?, remove: remove.collect::<Result<_, _>>()? })
    };
    let request = spec.get("request").map(|side| edits(side).map(Filter::RequestHeaders));
    let response = spec.get("response").map(|side| edits(side).map(Filter::ResponseHeaders));
    request.into_iter().chain(response).collect()
}

/// Reports the header values that contain an Envoy variable such as `%REQ(x)%`, because the mesh
/// does not replace such variables.
pub(super) fn report_envoy_variables(rule: &Value, path: &str, report: &mut WarningCollector) {
    let sides =
        rule["route"].list().iter().chain([rule]).flat_map(|part| part["headers"].entries());
    let edits = sides.flat_map(|(_, side)| side.entries()).flat_map(|(_, edit)| edit.entries());
    for (name, _) in edits.filter(|(_, value)| value.text().matches('%').count() > 1) {
        let field = format!("{path}: a variable in the header {name}");
        report.add_unsupported_field(&field, "the value is sent as it is written");
    }
}

/// Iterates over the destinations that get copies of the requests, each with the percentage of
/// requests that it gets.
pub(super) fn mirror_destinations(rule: &Value) -> impl Iterator<Item = (&Value, f64)> {
    let shares =
        [&rule["mirrorPercentage"]["value"], &rule["mirrorPercent"], &rule["mirror_percent"]];
    let single = rule.get("mirror").map(|to| (to, shares.into_iter().find_map(Value::as_f64)));
    let listed = rule["mirrors"].list().iter();
    let listed =
        listed.map(|mirror| (&mirror["destination"], mirror["percentage"]["value"].as_f64()));
    single.into_iter().chain(listed).map(|(to, percent)| (to, percent.unwrap_or(100.)))
}

/// Some actions of a VirtualService's HTTP rule have no variant in `Filter`, such as fault
/// injection and direct responses. This function returns a `Policy` for these actions, or `None` if
/// the rule needs no policy.
pub(super) fn plan_fault_and_direct_response_policy(
    name: String,
    rule: &Value,
) -> ConfigResult<Option<Policy>> {
    if ["fault", "directResponse", "mirror", "mirrors"].iter().all(|field| rule[field].is_null()) {
        return Ok(None);
    }
    let response = rule.get("directResponse").map(|spec| {
        json!({"status": spec["status"], "text": spec["body"]["string"].as_str().map(escape_for_template)})
    });
    let fault = rule.get("fault").map(to_traffic_policy_fault_injection).transpose()?;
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
    spec: &Value,
    path: &str,
    report: &mut WarningCollector,
) -> Option<Retry> {
    let attempts = spec["attempts"].number().unwrap_or(0);
    let mut codes = Vec::new();
    let mut on_errors = spec["retryOn"].is_null() && !spec["perTryTimeout"].is_null();
    for condition in spec["retryOn"].text().split(',').map(str::trim) {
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
    let backoff = parse_duration(&spec["backoff"]).unwrap_or(Duration::from_millis(25));
    (attempts == 0 || on_errors || !codes.is_empty()).then_some(Retry { attempts, codes, backoff })
}

/// Converts Istio's `fault` into the `fault` of a TrafficPolicy. A fault without a percentage
/// affects no request.
fn to_traffic_policy_fault_injection(spec: &Value) -> ConfigResult<Value> {
    let percent = |spec: &Value| {
        spec["percentage"]["value"].as_f64().or(spec["percent"].as_f64()).unwrap_or(0.)
    };
    let delay = &spec["delay"];
    let abort = &spec["abort"];
    let grpc_status = abort["grpcStatus"].as_str().map(|name| {
        let code = GRPC_STATUSES.split(' ').position(|known| known == name);
        code.ok_or_else(|| {
            invalid!(
                "fault.abort.grpcStatus {name:?} is not the name of a gRPC status, such as \
                 UNAVAILABLE"
            )
        })
    });
    let status = positive_number(&abort["httpStatus"]);
    let grpc_status = grpc_status.transpose()?;
    let abort = (status.is_some() || grpc_status.is_some())
        .then(|| json!({"status": status, "grpcStatus": grpc_status, "percent": percent(abort)}));
    let delay = duration_as_millis_text(&delay["fixedDelay"])
        .map(|time| json!({"duration": time, "percent": percent(delay)}));
    Ok(json!({"delay": delay, "abort": abort}))
}

fn redirect_filter(spec: &Value) -> ConfigResult<Filter> {
    let status = StatusCode::from_u16(spec["redirectCode"].number().unwrap_or(301)).ok();
    let status = status.filter(StatusCode::is_redirection).ok_or("redirectCode must be 3xx")?;
    let part = |field: &str, default: &str| {
        spec[field].as_str().map_or(default.to_owned(), escape_for_template)
    };
    let authority = match positive_number(&spec["port"]) {
        Some(port) => format!("{}:{port}", part("authority", "${host}")),
        None => part("authority", "${http_host}"),
    };
    let mut target = part("uri", "$request_uri");
    if spec["uri"].is_string() && !target.contains('?') {
        target += "$is_args$args";
    }
    let url = format!("{}://{authority}{target}", part("scheme", "http"));
    Ok(Filter::RedirectTo(status, Template::parse(&url)?))
}

fn cors_filter(spec: &Value) -> Filter {
    let exact = spec["allowOrigins"].list().iter().filter_map(|origin| origin["exact"].as_str());
    Filter::Cors(Box::new(Cors {
        origins: exact.map(str::to_owned).chain(spec["allowOrigin"].texts()).collect(),
        max_age_seconds: parse_duration(&spec["maxAge"]).map_or(5, |age| age.as_secs() as u32),
        credentials: spec["allowCredentials"] == true,
        methods: spec["allowMethods"].texts(),
        headers: spec["allowHeaders"].texts(),
        expose: spec["exposeHeaders"].texts(),
    }))
}

fn parse_header_value(value: &Value) -> ConfigResult<HeaderValue> {
    HeaderValue::from_bytes(value.text().as_bytes())
        .map_err(|_| invalid!("{value} is not a valid header value"))
}

/// Escapes each `$` in `text`, so that the result is a template without variables.
fn escape_for_template(text: &str) -> String {
    text.replace('$', "$$")
}
