//! HTTP routes and their matches.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use http::{HeaderName, Method};

use super::pattern::{Pattern, RegexEngine, decode_for_matching, offset_in_escaped_path};
use super::{Backend, Filter, Policy};
use crate::stats::Counters;

/// The object that defines a route. Metrics are kept for each source.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Source {
    /// `Ingress`, `HTTPRoute` and so on.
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
    /// The rule's name or position, for explanations.
    pub rule: String,
    /// The route takes a request that satisfies any of these.
    pub matches: Vec<Match>,
    /// A wildcard host covers exactly one label, as in an Ingress.
    pub single_label_wildcard: bool,
    /// Applied in order.
    pub filters: Vec<Filter>,
    /// Chosen by weight. Without any, the answer is 500.
    pub backends: Vec<Backend>,
    /// The first condition that holds selects the backend at its index, regardless of weights.
    pub overrides: Vec<(Condition, usize)>,
    /// The first backend takes the requests of one without endpoints.
    pub falls_back: bool,
    /// Time limits.
    pub timeouts: Timeouts,
    /// Retries after a failed request. Failed connection attempts are always retried.
    pub retry: Option<Retry>,
    /// Keeps a client on one endpoint.
    pub affinity: Option<Box<Affinity>>,
    /// A request must pass all of these.
    pub policies: Vec<Arc<Policy>>,
    /// The proxy sets this with the first request.
    pub counters: Counters,
}

/// Conditions that must all hold. The default matches every request.
#[derive(Clone, Debug, Default)]
pub struct Match {
    /// The normalized path.
    pub path: PathMatch,
    /// The method.
    pub method: Option<Method>,
    /// Headers, query parameters and cookies.
    pub conditions: Vec<Condition>,
}

/// A condition on the path. Exact paths go first, then the longest prefix or expression.
#[derive(Clone, Debug, Default)]
pub enum PathMatch {
    /// Every path, after all other matches: a default backend.
    #[default]
    Any,
    /// The whole path.
    Exact(String),
    /// Whole segments. A trailing slash is ignored.
    Prefix(String),
    /// A regular expression, whose groups are `$1` to `$9` in templates.
    Regex(Pattern),
}

/// A condition on a named part of the request.
#[derive(Clone, Debug)]
pub enum Condition {
    /// A header.
    Header(HeaderName, ValueMatch),
    /// The first query parameter of that name.
    Query(String, ValueMatch),
    /// A cookie.
    Cookie(String, ValueMatch),
}

/// A condition on a value.
#[derive(Clone, Debug)]
pub enum ValueMatch {
    /// The value equals the text.
    Exact(String),
    /// The value matches the expression.
    Regex(Pattern),
}

impl ValueMatch {
    /// The value is absent, or does not match the expression.
    pub fn unless(pattern: Pattern) -> Self {
        Self::Regex(Pattern { is_negated: true, ..pattern })
    }
}

impl Route {
    /// Tests whether the route refuses some clients. Limits do not count.
    pub fn is_guarded(&self) -> bool {
        let can_reject =
            |filter: &Filter| matches!(filter, Filter::ExternalAuth(_) | Filter::Refuse(..));
        self.filters.iter().any(can_reject)
            || self.policies.iter().any(|policy| policy.restricts_access())
    }
}

impl PathMatch {
    /// Returns the part of a matching path after the literal prefix.
    pub(crate) fn path_after_prefix<'a>(&self, path: &'a str) -> &'a str {
        let prefix = decode_for_matching(self.required_prefix().trim_end_matches('/'));
        match self {
            Self::Regex(pattern) if !matches!(pattern.regex, RegexEngine::Prefix { .. }) => path,
            _ => path.get(offset_in_escaped_path(path, prefix.len())..).unwrap_or_default(),
        }
    }

    /// Tests whether nginx would have the path as a regular expression.
    pub(crate) fn is_regex_in_nginx(&self) -> bool {
        matches!(self, Self::Regex(pattern)
            if !matches!(pattern.regex, RegexEngine::Prefix { ignores_case: false, .. }))
    }

    /// The text with which the matching paths start.
    pub(crate) fn required_prefix(&self) -> &str {
        match self {
            Self::Any => "",
            Self::Exact(path) | Self::Prefix(path) => path,
            Self::Regex(pattern) => &pattern.required_prefix,
        }
    }
}

/// Time limits of a route. An exceeded limit is a 504.
#[derive(Clone, Copy, Debug, Default)]
pub struct Timeouts {
    /// For the whole exchange, with all retries.
    pub request: Option<Duration>,
    /// For one attempt.
    pub backend_request: Option<Duration>,
    /// For connecting; 5 s by default.
    pub connect: Option<Duration>,
    /// For a backend that neither reads nor writes.
    pub idle: Option<Duration>,
}

/// Retries after errors, time-outs and the listed status codes.
#[derive(Clone, Debug, Default)]
pub struct Retry {
    /// The number of retries after the first attempt.
    pub attempts: u32,
    /// Status codes to retry.
    pub codes: Vec<u16>,
    /// The pause before each retry.
    pub backoff: Duration,
}

/// Session affinity. The token is a hash of the endpoint, so all gateways agree on it.
#[derive(Clone, Debug)]
pub enum Affinity {
    /// The token is in a cookie.
    Cookie {
        /// The cookie's name.
        name: String,
        /// For example `Path=/; Max-Age=3600; HttpOnly`. HTTPS adds `Secure`.
        attributes: String,
    },
    /// The token is in a header of responses and requests.
    Header(HeaderName),
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}/{}", self.kind, self.namespace, self.name)
    }
}
