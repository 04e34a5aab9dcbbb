//! HTTP routes and their matches.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use http::{HeaderName, Method};
use regex::bytes::{Regex, RegexBuilder};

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

/// A regular expression of bounded size, which matches in linear time.
#[derive(Clone, Debug)]
pub struct Pattern {
    pub(crate) regex: Regex,
    /// The length as the user wrote it, which decides precedence.
    pub length: usize,
}

impl Pattern {
    /// Matches the whole text, as in Gateway API.
    pub fn whole(expression: &str) -> Result<Self, String> {
        Self::compile("^", expression, "$")
    }

    /// Matches the start of the text in either case, as paths do in ingress-nginx.
    pub fn start(expression: &str) -> Result<Self, String> {
        Self::compile("(?i)^", expression, "")
    }

    /// Matches any part of the text.
    pub fn anywhere(expression: &str) -> Result<Self, String> {
        Self::compile("", expression, "")
    }

    pub(crate) fn is_match(&self, text: &str) -> bool {
        self.regex.is_match(text.as_bytes())
    }

    /// Returns the whole match and each group; a group that took no part is empty.
    pub(crate) fn groups(&self, text: &str) -> Vec<String> {
        let captures = self.regex.captures(text.as_bytes());
        let groups = captures.iter().flat_map(|captures| captures.iter());
        groups
            .map(|group| String::from_utf8_lossy(group.map_or(&[], |g| g.as_bytes())).into())
            .collect()
    }

    fn compile(before: &str, expression: &str, after: &str) -> Result<Self, String> {
        // Matching takes time in proportion to the compiled size. Classes are ASCII, as in
        // PCRE and RE2: a single Unicode `\w` would exceed the limit.
        const MAX_BYTES: usize = 32 << 10;
        let build = |text: &str| {
            RegexBuilder::new(text)
                .unicode(false)
                .size_limit(MAX_BYTES)
                .dfa_size_limit(4 * MAX_BYTES)
                .build()
        };
        // Compiled alone first, because `a)|(b` would escape the anchors.
        match build(expression).and_then(|_| build(&format!("{before}(?:{expression}){after}"))) {
            Ok(regex) if regex.captures_len() > 33 => {
                Err(format!("{expression:?} has more than 32 groups; use (?:...)"))
            }
            Ok(regex) => Ok(Self { regex, length: expression.len() }),
            Err(err) => {
                let text = err.to_string();
                let cause = text.lines().last().unwrap_or_default().trim_start_matches("error: ");
                Err(format!("invalid regular expression {expression:?}: {cause}"))
            }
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
