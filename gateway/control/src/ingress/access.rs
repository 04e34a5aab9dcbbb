//! Annotations for access control and limits.
//!
//! Access control fails closed: with an allow-list or an authentication that cannot be
//! enforced, every request gets a 503.

use std::sync::Arc;
use std::time::Duration;

use http::StatusCode;
use ipnet::IpNet;
use skiff_api::reasons;
use skiff_gateway::table::{
    ConfigError, ConfigResult, Filter, Policy, RateLimit, Route, Template, Within as _, invalid,
    parse_range,
};

use super::annotations::Annotations;
use super::authentication::Authentication;
use crate::kind::{Key, Kind};
use crate::problem::Problem;
use crate::translation::Scope;

/// Adds the limits, the address lists and the authentication to `route`.
pub(super) fn read_access_annotations(
    annotations: &mut Annotations<'_>,
    route: &mut Route,
) -> Option<Authentication> {
    let scope = annotations.scope;
    let mut policy = read_limits(annotations);
    let mut authentication = None;
    // A policy has one status for both kinds of limit.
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
        // Before the authentication, so that limits slow down password guessing.
        route.policies.insert(0, Arc::new(policy));
    }
    authentication
}

/// Makes `route` refuse every request, and returns the warning about that.
pub(super) fn reject_all_requests(route: &mut Route, error: ConfigError) -> Problem {
    route.filters.insert(0, Filter::Refuse(StatusCode::SERVICE_UNAVAILABLE, error.to_string()));
    Problem::for_rejected_requests(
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

/// Parses a size such as `8m`.
fn parse_size_bytes(text: &str) -> ConfigResult<u64> {
    let digits = text.trim_end_matches(char::is_alphabetic);
    let unit =
        ["", "k", "m", "g"].iter().position(|unit| text[digits.len()..].eq_ignore_ascii_case(unit));
    let bytes = unit.and_then(|unit| digits.parse::<u64>().ok()?.checked_mul(1 << (10 * unit)));
    bytes.ok_or_else(|| invalid!("{text:?} is not a size such as 512k or 8m"))
}

/// The allow-list. As in ingress-nginx, an empty one is invalid only under its newer name.
fn read_allowed_ranges(annotations: &mut Annotations<'_>) -> ConfigResult<Vec<IpNet>> {
    let [name, older_name] = ["allowlist-source-range", "whitelist-source-range"];
    if annotations.is_blank(name) && annotations.peek(older_name).is_none() {
        return Err(invalid!("annotation {name} is empty; list the clients, or remove it"));
    }
    read_address_ranges(annotations, [name, older_name])
}

/// The address ranges in the first of the annotations that is set.
fn read_address_ranges<const N: usize>(
    annotations: &mut Annotations<'_>,
    names: [&str; N],
) -> ConfigResult<Vec<IpNet>> {
    // All are read, since an unread guard closes the Ingress.
    let texts = names.map(|name| Some((name, annotations.text(name)?)));
    let Some((name, text)) = texts.into_iter().flatten().next() else {
        return Ok(Vec::new());
    };
    let range = |item: &str| parse_range(item).map_err(|error| invalid!("{item:?}: {error}"));
    let ranges: ConfigResult<_> =
        text.trim_end_matches(',').split(',').map(str::trim).map(range).collect();
    ranges.within(format_args!("annotation {name}"))
}

/// A Secret, as `NAME` or `NAMESPACE/NAME`, in the namespace of the Ingress.
pub(super) fn secret_in_same_namespace(scope: Scope<'_>, text: &str) -> ConfigResult<Key> {
    object_in_same_namespace(scope, Kind::Secret, text)
}

pub(super) fn object_in_same_namespace(
    scope: Scope<'_>,
    kind: Kind,
    text: &str,
) -> ConfigResult<Key> {
    let (namespace, name) = text.split_once('/').unwrap_or((&scope.key.namespace, text));
    if *namespace != *scope.key.namespace {
        return Err(invalid!(
            "{} {text} is in another namespace; copy it to {}",
            kind.name(),
            scope.key.namespace
        ));
    }
    Ok(Key::new(kind, namespace, name))
}
