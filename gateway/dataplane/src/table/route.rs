//! HTTP routes, and their conditions for matching requests.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use http::{HeaderName, Method};

use super::pattern::{Pattern, RegexEngine, decode_for_matching, offset_in_escaped_path};
use super::{Backend, Filter, Policy};
use crate::stats::Counters;

/// Identifies the Kubernetes object that defines a route. Metrics are recorded separately for each
/// such object.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Source {
    /// The object's kind, such as `Ingress` or `HTTPRoute`.
    pub kind: &'static str,
    /// The object's namespace.
    pub namespace: Arc<str>,
    /// The object's name.
    pub name: Arc<str>,
}

/// One rule of an HTTPRoute or GRPCRoute, or one path of an Ingress.
#[derive(Clone, Default)]
pub struct Route {
    /// The object that defines the route.
    pub source: Source,
    /// The name or position of the rule within its object. It is shown when a route is explained.
    pub rule: String,
    /// The route handles a request if the request satisfies at least one of these matches.
    pub matches: Vec<Match>,
    /// Whether the wildcard in the route's host matches exactly one DNS label, as in an Ingress.
    pub single_label_wildcard: bool,
    /// The route's filters. They are applied in this order.
    pub filters: Vec<Filter>,
    /// The backends. For each request, one of them is chosen by weight. If there are none, requests
    /// get status 500.
    pub backends: Vec<Backend>,
    /// Conditions that select a backend regardless of the weights, each with an index into
    /// `backends`. The first condition that the request satisfies is used.
    pub overrides: Vec<(Condition, usize)>,
    /// Whether a request is sent to the first backend if the chosen backend has no endpoints.
    pub falls_back: bool,
    /// The route's timeouts.
    pub timeouts: Timeouts,
    /// The settings for retrying a failed request. Failed connection attempts are retried even
    /// without them.
    pub retry: Option<Retry>,
    /// The session affinity, which sends all requests of a client to the same endpoint.
    pub affinity: Option<Box<Affinity>>,
    /// The route's policies. A request must pass all of them.
    pub policies: Vec<Arc<Policy>>,
    /// A shortcut to the metrics counters of the Kubernetes object that defines this route. The
    /// proxy sets the shortcut when the first request arrives.
    pub counters: Counters,
}

/// A set of conditions. A request must satisfy all of them. The default value matches every
/// request.
#[derive(Clone, Debug, Default)]
pub struct Match {
    /// The condition on the request's normalized path.
    pub path: PathMatch,
    /// The required HTTP method, or `None` for any method.
    pub method: Option<Method>,
    /// The conditions on headers, query parameters and cookies.
    pub conditions: Vec<Condition>,
}

/// A condition on the request's path. An exact match takes precedence. After that, the longest
/// prefix or regular expression wins.
#[derive(Clone, Debug, Default)]
pub enum PathMatch {
    /// Matches every path, but only if no other match applies. It is used for a default backend.
    #[default]
    Any,
    /// Matches only this exact path.
    Exact(String),
    /// Matches a prefix of whole path segments. A trailing slash in the prefix is ignored.
    Prefix(String),
    /// Matches a regular expression. Templates can use its capture groups as `$1` to `$9`.
    Regex(Pattern),
}

/// A condition on a header, a query parameter or a cookie of the request.
#[derive(Clone, Debug)]
pub enum Condition {
    /// Requires that the value of the request header with this name satisfies the `ValueMatch`.
    Header(HeaderName, ValueMatch),
    /// Checks the first query parameter with this name.
    Query(String, ValueMatch),
    /// Checks the cookie with this name.
    Cookie(String, ValueMatch),
}

/// A condition on the value of a header, a query parameter or a cookie.
#[derive(Clone, Debug)]
pub enum ValueMatch {
    /// The value equals the text.
    Exact(String),
    /// The value matches the expression.
    Regex(Pattern),
    /// The value is absent, or does not match the expression.
    NotRegex(Pattern),
}

impl Route {
    /// Returns whether the route has an access rule that can reject clients. Rate and size limits
    /// do not count as access rules.
    pub fn is_guarded(&self) -> bool {
        let can_reject =
            |filter: &Filter| matches!(filter, Filter::ExternalAuth(_) | Filter::Refuse(..));
        self.filters.iter().any(can_reject)
            || self.policies.iter().any(|policy| policy.restricts_access())
    }
}

impl PathMatch {
    /// Removes the matched path prefix from `path`, and returns the rest. If `self` is a regular
    /// expression that is more than a plain prefix, returns the whole path. `path` must satisfy
    /// `self`.
    pub(crate) fn path_after_prefix<'a>(&self, path: &'a str) -> &'a str {
        let prefix = decode_for_matching(self.required_prefix().trim_end_matches('/'));
        match self {
            Self::Regex(pattern) if !matches!(pattern.regex, RegexEngine::Prefix { .. }) => path,
            _ => path.get(offset_in_escaped_path(path, prefix.len())..).unwrap_or_default(),
        }
    }

    /// Returns whether nginx would treat this path as a regular expression, rather than as a plain
    /// prefix.
    pub(crate) fn is_regex_in_nginx(&self) -> bool {
        matches!(self, Self::Regex(pattern)
            if !matches!(pattern.regex, RegexEngine::Prefix { ignores_case: false, .. }))
    }

    /// Returns the literal text that every matching path starts with.
    pub(crate) fn required_prefix(&self) -> &str {
        match self {
            Self::Any => "",
            Self::Exact(path) | Self::Prefix(path) => path,
            Self::Regex(pattern) => &pattern.required_prefix,
        }
    }
}

/// The time limits for the requests of one route. If a request exceeds one of them, the client gets
/// status 504.
#[derive(Clone, Copy, Debug, Default)]
pub struct Timeouts {
    /// The timeout for the whole request, including all retries.
    pub request: Option<Duration>,
    /// The timeout for a single attempt to call the backend.
    pub backend_request: Option<Duration>,
    /// The timeout for connecting to the backend. The default is 5 seconds.
    pub connect: Option<Duration>,
    /// The idle timeout. It expires if the backend neither reads nor writes any data for this long.
    pub idle: Option<Duration>,
}

/// The settings for retrying a request after an error, a timeout, or a response with one of the
/// listed status codes.
#[derive(Clone, Debug, Default)]
pub struct Retry {
    /// The number of retries after the first attempt.
    pub attempts: u32,
    /// Status codes to retry.
    pub codes: Vec<u16>,
    /// The pause before each retry.
    pub backoff: Duration,
}

/// Session affinity, which keeps a client on one endpoint. The client stores a token that
/// identifies the endpoint. The token is a hash, so it is the same on all gateways.
#[derive(Clone, Debug)]
pub enum Affinity {
    /// The client stores a cookie with a hash that identifies its endpoint.
    Cookie {
        /// The cookie's name.
        name: String,
        /// The cookie's attributes, such as `Path=/; Max-Age=3600; HttpOnly`. `Secure` is added for
        /// HTTPS requests.
        attributes: String,
    },
    /// The gateway sends a hash that identifies the endpoint in this response header. The client
    /// returns the hash in the request header of the same name.
    Header(HeaderName),
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}/{}", self.kind, self.namespace, self.name)
    }
}
