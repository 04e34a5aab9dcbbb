//! Translates the actions of a VirtualService's HTTP rule: edits, answers, faults and retries.

use std::time::Duration;

use http::{HeaderValue, StatusCode};
use serde_json::{Value, json};
use skiff_gateway::table::{
    ConfigResult, Cors, Filter, HeaderEdits, PathRewrite, Policy, Retry, Template, invalid,
};

use super::fields::{Report, duration, millis, native, positive};
use super::matches::header_name;
use crate::json::Json as _;

/// The names of gRPC's status codes, from 0.
const GRPC_STATUSES: &str = "OK CANCELLED UNKNOWN INVALID_ARGUMENT DEADLINE_EXCEEDED NOT_FOUND \
    ALREADY_EXISTS PERMISSION_DENIED RESOURCE_EXHAUSTED FAILED_PRECONDITION ABORTED OUT_OF_RANGE \
    UNIMPLEMENTED INTERNAL UNAVAILABLE DATA_LOSS UNAUTHENTICATED";

/// The filters for the requests that `matched` takes, without mirrors.
pub(super) fn filters(rule: &Value, matched: &Value) -> ConfigResult<Vec<Filter>> {
    let mut filters = header_edits(&rule["headers"])?;
    filters.extend(rule.get("corsPolicy").map(cors));
    filters.extend(rule.get("redirect").map(redirect).transpose()?);
    if let Some(host) = rule["rewrite"].get("authority") {
        filters.push(Filter::RewriteHost(header_value(host)?));
    }
    if let Some(path) = rule["rewrite"]["uri"].as_str() {
        let template = match matched.get("uri") {
            Some(uri) if uri["prefix"].is_null() => literal(path),
            _ => format!("{}$1", literal(path)),
        };
        filters.push(Filter::RewritePath(PathRewrite::Template(Template::parse(&template)?)));
    }
    Ok(filters)
}

pub(super) fn header_edits(spec: &Value) -> ConfigResult<Vec<Filter>> {
    let edits = |spec: &Value| -> ConfigResult<HeaderEdits> {
        let [set, add] = ["set", "add"].map(|field| -> ConfigResult<_> {
            let pairs = spec[field].entries();
            pairs.map(|(name, value)| Ok((header_name(name)?, header_value(value)?))).collect()
        });
        let remove = spec["remove"].list().iter().map(|name| header_name(name.text()));
        Ok(HeaderEdits { set: set?, add: add?, remove: remove.collect::<Result<_, _>>()? })
    };
    let request = spec.get("request").map(|it| edits(it).map(Filter::RequestHeaders));
    let response = spec.get("response").map(|it| edits(it).map(Filter::ResponseHeaders));
    request.into_iter().chain(response).collect()
}

/// Reports the headers in which Envoy would replace a variable such as `%REQ(x)%`.
pub(super) fn report_variables(rule: &Value, path: &str, report: &mut Report) {
    let sides = rule["route"].list().iter().chain([rule]).flat_map(|it| it["headers"].entries());
    let edits = sides.flat_map(|(_, side)| side.entries()).flat_map(|(_, edit)| edit.entries());
    for (name, _) in edits.filter(|(_, value)| value.text().matches('%').count() > 1) {
        let field = format!("{path}: a variable in the header {name}");
        report.unsupported(&field, "the value is sent as it is written");
    }
}

/// The destinations that get copies, each with its percentage.
pub(super) fn mirrors(rule: &Value) -> impl Iterator<Item = (&Value, f64)> {
    let shares =
        [&rule["mirrorPercentage"]["value"], &rule["mirrorPercent"], &rule["mirror_percent"]];
    let single = rule.get("mirror").map(|to| (to, shares.into_iter().find_map(Value::as_f64)));
    let listed = rule["mirrors"].list().iter();
    let listed = listed.map(|it| (&it["destination"], it["percentage"]["value"].as_f64()));
    single.into_iter().chain(listed).map(|(to, percent)| (to, percent.unwrap_or(100.)))
}

/// The policy for the actions that have no filter.
pub(super) fn policy(name: String, rule: &Value) -> ConfigResult<Option<Policy>> {
    if ["fault", "directResponse", "mirror", "mirrors"].iter().all(|it| rule[it].is_null()) {
        return Ok(None);
    }
    let response = rule.get("directResponse").map(|spec| {
        json!({"status": spec["status"], "text": spec["body"]["string"].as_str().map(literal)})
    });
    let fault = rule.get("fault").map(fault).transpose()?;
    let mut policy = native(name, json!({"fault": fault, "fixedResponse": response}));
    policy.traffic_mut().delivery.shadows_host = true;
    policy.invalid.take().map_or(Ok(Some(policy)), |error| Err(error.into()))
}

/// Without a result, only the requests that no endpoint has processed are sent again.
pub(super) fn retry(spec: &Value, path: &str, report: &mut Report) -> Option<Retry> {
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
                    report.unsupported(&format!("{path}.retries.retryOn {other}"), "it is ignored");
                }
            },
        }
    }
    let backoff = duration(&spec["backoff"]).unwrap_or(Duration::from_millis(25));
    (attempts == 0 || on_errors || !codes.is_empty()).then_some(Retry { attempts, codes, backoff })
}

/// A fault without a share hits no request.
fn fault(spec: &Value) -> ConfigResult<Value> {
    let percent = |spec: &Value| {
        spec["percentage"]["value"].as_f64().or(spec["percent"].as_f64()).unwrap_or(0.)
    };
    let delay = &spec["delay"];
    let abort = &spec["abort"];
    let grpc_status = abort["grpcStatus"].as_str().map(|name| {
        let code = GRPC_STATUSES.split(' ').position(|known| known == name);
        code.ok_or_else(|| invalid!("fault.abort.grpcStatus {name:?} is no name like UNAVAILABLE"))
    });
    let status = positive(&abort["httpStatus"]);
    let grpc_status = grpc_status.transpose()?;
    let abort = (status.is_some() || grpc_status.is_some())
        .then(|| json!({"status": status, "grpcStatus": grpc_status, "percent": percent(abort)}));
    let delay = millis(&delay["fixedDelay"])
        .map(|time| json!({"duration": time, "percent": percent(delay)}));
    Ok(json!({"delay": delay, "abort": abort}))
}

fn redirect(spec: &Value) -> ConfigResult<Filter> {
    let status = StatusCode::from_u16(spec["redirectCode"].number().unwrap_or(301)).ok();
    let status = status.filter(StatusCode::is_redirection).ok_or("redirectCode must be 3xx")?;
    let part = |field: &str, own: &str| spec[field].as_str().map_or(own.to_owned(), literal);
    let authority = match positive(&spec["port"]) {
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

fn cors(spec: &Value) -> Filter {
    let exact = spec["allowOrigins"].list().iter().filter_map(|it| it["exact"].as_str());
    Filter::Cors(Box::new(Cors {
        origins: exact.map(str::to_owned).chain(spec["allowOrigin"].texts()).collect(),
        max_age_seconds: duration(&spec["maxAge"]).map_or(5, |age| age.as_secs() as u32),
        credentials: spec["allowCredentials"] == true,
        methods: spec["allowMethods"].texts(),
        headers: spec["allowHeaders"].texts(),
        expose: spec["exposeHeaders"].texts(),
    }))
}

fn header_value(value: &Value) -> ConfigResult<HeaderValue> {
    value.text().parse().map_err(|_| invalid!("{value} is not the value of a header"))
}

/// A template without variables.
fn literal(text: &str) -> String {
    text.replace('$', "$$")
}
