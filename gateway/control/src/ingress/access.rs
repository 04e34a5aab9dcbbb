//! Translates the Ingress annotations for access control and limits.
//!
//! Access control fails closed. If an allow-list or an authentication method cannot be enforced,
//! every request gets the status 503.

use std::sync::Arc;
use std::time::Duration;

use http::StatusCode;
use ipnet::IpNet;
use skiff_api::reasons;
use skiff_gateway_dataplane::table::{
    ConfigError, ConfigResult, Filter, Policy, RateLimit, Route, Template, Within as _, invalid,
    parse_range,
};

use super::annotations::Annotations;
use super::authentication::Authentication;
use crate::kind::{Kind, ObjectKey};
use crate::problem::Problem;
use crate::translation::TranslationContext;

/// Reads the annotations for limits, address lists and authentication, and adds their policies to
/// `route`. Returns the authentication settings, if the Ingress has any.
pub(super) fn read_access_annotations(
    annotations: &mut Annotations<'_>,
    route: &mut Route,
) -> Option<Authentication> {
    let scope = annotations.scope;
    let mut policy = read_limits(annotations);
    let mut authentication = None;
    // Choose the HTTP status code for requests that exceed a limit. ingress-nginx has one setting
    // for connection limits and another for rate limits, but a `Policy` has only one code. So use
    // the setting for rate limits if the Ingress has a rate limit.
    let status_setting = if policy.rate_limits.is_empty() {
        "limit-conn-status-code"
    } else {
        "limit-req-status-code"
    };
    let status =
        scope.settings.parsed::<StatusCode>(status_setting).filter(|code| code.as_u16() >= 400);
    policy.limit_status = status.or(policy.limit_status);
    let results = [
        read_allowed_ranges(annotations).map(|ranges| policy.allow = ranges),
        read_address_ranges(annotations, ["denylist-source-range"])
            .map(|ranges| policy.deny = ranges),
        Authentication::from_annotations(annotations, &mut policy, route)
            .map(|configured| authentication = configured),
    ];
    for error in results.into_iter().filter_map(Result::err) {
        annotations.warnings.push(reject_all_requests(route, error));
    }
    let has_lists =
        !(policy.allow.is_empty() && policy.deny.is_empty() && policy.rate_limits.is_empty());
    if has_lists || policy.max_body_bytes.is_some() || policy.max_concurrent_per_client.is_some() {
        policy.name = scope.key.to_string();
        // Put the limits before the authentication, so that they slow down password guessing.
        route.policies.insert(0, Arc::new(policy));
    }
    authentication
}

/// Makes `route` reject every request with the status 503. Returns the warning that reports this.
pub(super) fn reject_all_requests(route: &mut Route, error: ConfigError) -> Problem {
    route.filters.insert(0, Filter::Refuse(StatusCode::SERVICE_UNAVAILABLE, error.to_string()));
    Problem::causing_rejected_requests(
        reasons::INVALID_ANNOTATION,
        error.followed_by("requests get a 503"),
    )
}

fn read_limits(annotations: &mut Annotations<'_>) -> Policy {
    let mut count = |name| annotations.parsed::<u32>(name).filter(|count| *count > 0);
    let multiplier = count("limit-burst-multiplier").unwrap_or(5);
    let rates = [("limit-rps", 1), ("limit-rpm", 60)].into_iter().filter_map(|(name, seconds)| {
        let requests = count(name)?;
        let burst = Some(requests.saturating_mul(multiplier));
        Some(RateLimit {
            requests,
            per: Duration::from_secs(seconds),
            burst,
            key: Template::parse("$remote_addr").ok()?,
        })
    });
    Policy {
        rate_limits: rates.collect(),
        max_concurrent_per_client: count("limit-connections"),
        unlimited: read_address_ranges(annotations, ["limit-allowlist", "limit-whitelist"])
            .map_err(|error| annotations.ignore_invalid_value(error))
            .unwrap_or_default(),
        limit_status: Some(StatusCode::SERVICE_UNAVAILABLE),
        max_body_bytes: annotations
            .with("proxy-body-size", parse_size_bytes)
            .filter(|bytes| *bytes > 0),
        ..Policy::default()
    }
}

/// Parses a size in nginx's notation, such as `8m`, and returns the number of bytes.
fn parse_size_bytes(text: &str) -> ConfigResult<u64> {
    let digits = text.trim_end_matches(char::is_alphabetic);
    let unit =
        ["", "k", "m", "g"].iter().position(|unit| text[digits.len()..].eq_ignore_ascii_case(unit));
    let bytes = unit.and_then(|unit| digits.parse::<u64>().ok()?.checked_mul(1 << (10 * unit)));
    bytes.ok_or_else(|| invalid!("{text:?} is not a size such as 512k or 8m"))
}

/// Reads the allow-list of client addresses. As in ingress-nginx, an empty value is an error only
/// for `allowlist-source-range`, and not for the older name `whitelist-source-range`.
fn read_allowed_ranges(annotations: &mut Annotations<'_>) -> ConfigResult<Vec<IpNet>> {
    let [name, older_name] = ["allowlist-source-range", "whitelist-source-range"];
    if annotations.is_blank(name) && annotations.peek(older_name).is_none() {
        return Err(invalid!(
            "annotation {name} is empty; list the clients' address ranges, or remove the \
             annotation"
        ));
    }
    read_address_ranges(annotations, [name, older_name])
}

/// Parses the address ranges in the first annotation of `names` that is set.
fn read_address_ranges<const N: usize>(
    annotations: &mut Annotations<'_>,
    names: [&str; N],
) -> ConfigResult<Vec<IpNet>> {
    // Call `text` for all names, although only one value is used, because this call marks an
    // annotation as handled. An unhandled annotation that restricts access would make the Ingress
    // reject all requests.
    let texts = names.map(|name| Some((name, annotations.text(name)?)));
    let Some((name, text)) = texts.into_iter().flatten().next() else {
        return Ok(Vec::new());
    };
    let range = |item: &str| parse_range(item).map_err(|error| invalid!("{item:?}: {error}"));
    let ranges: ConfigResult<_> =
        text.trim_end_matches(',').split(',').map(str::trim).map(range).collect();
    ranges.within(format_args!("annotation {name}"))
}

/// Parses a reference to a Secret, which is `NAME` or `NAMESPACE/NAME`. Fails if the Secret is not
/// in the namespace of the Ingress.
pub(super) fn secret_in_same_namespace(
    scope: TranslationContext<'_>,
    text: &str,
) -> ConfigResult<ObjectKey> {
    object_in_same_namespace(scope, Kind::Secret, text)
}

pub(super) fn object_in_same_namespace(
    scope: TranslationContext<'_>,
    kind: Kind,
    text: &str,
) -> ConfigResult<ObjectKey> {
    let (namespace, name) = text.split_once('/').unwrap_or((&scope.key.namespace, text));
    if *namespace != *scope.key.namespace {
        return Err(invalid!(
            "{} {text} is in another namespace than the Ingress; copy it to {}, which is the \
             Ingress's namespace, and refer to the copy",
            kind.name(),
            scope.key.namespace
        ));
    }
    Ok(ObjectKey::new(kind, namespace, name))
}
