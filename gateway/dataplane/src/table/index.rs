//! The index that finds a request's route by host and path.
//!
//! All matches of a listener are stored in one array, which is sorted by a hash of host and path. A
//! lookup tries the prefixes of the request's path, longest first. So its cost depends on the depth
//! of the path, and hardly on the number of routes. Only the regular expressions of a host are
//! tried one by one.
//!
//! A host can belong to one or more namespaces, which are called its *owners*. This protects their
//! routes in two ways:
//!
//! - If no route of the host matches a request, the lookup continues with wildcard hosts. But it
//!   skips the wildcard routes of other namespaces.
//! - If several namespaces own the host, a newer one cannot use a regular expression to capture the
//!   paths of an older one.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::hash::BuildHasher;
use std::sync::{Arc, OnceLock};

use foldhash::fast::RandomState;
use http::StatusCode;
use http::request::Parts;

use super::pattern::{RegexEngine, decode_for_matching};
use super::{Condition, Filter, Match, PathMatch, Pattern, Route, ValueMatch};
use crate::message;

/// The HTTP routes of a listener.
#[derive(Default)]
pub struct Routes {
    pub(super) issuers: super::tls::ClientAuthoritiesByHost,
    entries: Vec<IndexEntry>,
    /// The host pattern and the percent-decoded path of each element of `entries`, all concatenated
    /// in one buffer.
    key_bytes: Vec<u8>,
    /// The lengths of all path prefixes that the routes use, in sorted order. Each length is paired
    /// with the prefix's kind of match. A lookup tries only those prefixes of the request's path
    /// that have one of these lengths.
    prefixes: Vec<(usize, PathKind)>,
    /// For each host pattern, the namespaces that own it, oldest first.
    owners: HashMap<Box<str>, Vec<Arc<str>>, RandomState>,
    /// Whether the routes come from Ingresses, where a wildcard matches only one DNS label. If so,
    /// a namespace that owns `*.shop.test` owns `a.shop.test`, but not `a.b.shop.test`.
    has_single_labels: bool,
    /// The route that rejects a request if matching a regular expression exceeded the backtracking
    /// limits. It is created on first use.
    rejecting_route: OnceLock<Arc<Route>>,
    hasher: RandomState,
}

/// The result of a route lookup: the route for a request, and the match that selected the route.
#[derive(Clone, Copy)]
pub struct Found<'a> {
    /// The route that handles the request.
    pub route: &'a Arc<Route>,
    /// The element of `route.matches` whose conditions, such as path and headers, the request
    /// satisfies.
    pub matched: &'a Match,
    /// The index in `route.matches` of the set of conditions that the request satisfies.
    pub position: usize,
    /// The regular expression that matched the path, if the match has one.
    pub pattern: Option<&'a Pattern>,
}

/// One element of the route index. It stands for one host and one `Match` (a set of conditions on
/// requests) of a route.
///
/// Most lookups need only these fields, and do not read the route itself. This is faster, because
/// in a large table the route is usually not in the CPU cache.
struct IndexEntry {
    hash: u64,
    route: Arc<Route>,
    position: u32,
    /// The offset of this `IndexEntry`'s host in the buffer `Routes::key_bytes`. The entry's path
    /// follows directly after the host.
    start: u32,
    host_bytes: u16,
    path_bytes: u32,
    kind: PathKind,
    /// Whether the match has conditions besides host and path prefix: a regular expression, a
    /// method, headers, query parameters or cookies.
    is_conditional: bool,
    /// Whether the route is only a fallback. A fallback route belongs to a wildcard host. It gets a
    /// request only if a more specific host of the same namespace has no matching route. See
    /// [`Routes::new`].
    is_reserve: bool,
}

#[derive(Clone, Copy, Hash, PartialEq, Eq, PartialOrd, Ord)]
enum PathKind {
    Exact,
    /// A path prefix that may end in the middle of a segment, so that `/doc` matches `/docs`.
    TextPrefix,
    Prefix,
    Regex,
    Any,
}

/// The key for a path in the route index. The first part says how the path is compared, such as
/// exactly or as a prefix. The second part is the path's bytes, which are empty for
/// `PathKind::Regex` and `PathKind::Any`.
type PathKey<'a> = (PathKind, &'a [u8]);

/// The parameters for looking up a request among the routes of one host pattern.
#[derive(Clone, Copy)]
struct RouteSearch<'a> {
    host: &'a str,
    /// Whether the request's host is more than one DNS label below the wildcard that is being
    /// searched. For example, this is `true` for `a.b.shop.test` and `*.shop.test`.
    is_deep: bool,
    /// The namespaces whose routes may match. An empty list allows all namespaces.
    namespaces: &'a [Arc<str>],
    /// Whether fallback routes may match too. This is `true` if the lookup has already found no
    /// matching route on a more specific host that belongs to a namespace.
    takes_reserves: bool,
    path: &'a str,
    decoded: &'a [u8],
    request: &'a Parts,
}

impl Routes {
    /// Builds the index from pairs of host and route. A host is an exact name, a wildcard such as
    /// `*.shop.test`, or empty for every host. If two matches are equal, the earlier route wins.
    ///
    /// `reserves` are fallback routes for wildcard hosts. A fallback route gets a request only if
    /// two conditions are met:
    ///
    /// - The route's namespace [owns](Self::owned) a more specific host that matches the request.
    /// - No route of that more specific host matches the request.
    pub fn new<'a>(
        routes: impl IntoIterator<Item = (&'a str, &'a Arc<Route>)>,
        reserves: impl IntoIterator<Item = (&'a str, &'a Arc<Route>)>,
    ) -> Self {
        let mut all_routes = Vec::from_iter(routes);
        let first_reserve = all_routes.len();
        all_routes.extend(reserves);
        Self::build_index(&all_routes, first_reserve)
    }

    /// Sets the namespaces that own each host, oldest first.
    ///
    /// If no route of a host matches a request, the lookup continues with wildcard hosts, such as
    /// `*.shop.test` for `a.shop.test`. If the first host has owners, only the wildcard routes of
    /// its oldest owner may then match.
    #[must_use]
    pub fn owned<'a>(mut self, hosts: impl IntoIterator<Item = (&'a str, Vec<Arc<str>>)>) -> Self {
        for (host, namespaces) in hosts {
            self.owners.insert(host.trim_start_matches('*').into(), namespaces);
        }
        self
    }

    /// Builds the index. This function is not generic, so that it is compiled as part of this
    /// crate, which is optimized for speed.
    fn build_index(routes: &[(&str, &Arc<Route>)], first_fallback_index: usize) -> Self {
        let mut index = Self { entries: Vec::with_capacity(routes.len()), ..Self::default() };
        for (nth, &(host, route)) in routes.iter().enumerate() {
            index.has_single_labels |= route.single_label_wildcard;
            for (position, matched) in (0..).zip(&route.matches) {
                index.add_entry(
                    host.trim_start_matches('*'),
                    route,
                    position,
                    matched,
                    nth >= first_fallback_index,
                );
            }
        }
        index.key_bytes.shrink_to_fit();
        index.issuers = super::tls::ClientAuthoritiesByHost::from_routes(routes);
        let rank = |entry: &IndexEntry| Reverse(match_precedence(entry.route_match()));
        index.entries.sort_by(|a, b| a.hash.cmp(&b.hash).then_with(|| rank(a).cmp(&rank(b))));
        index
    }

    fn add_entry(
        &mut self,
        host: &str,
        route: &Arc<Route>,
        position: u32,
        matched: &Match,
        is_reserve: bool,
    ) {
        let (kind, path) = path_kind_and_text(matched);
        let path = &*decode_for_matching(path);
        let key: PathKey<'_> = (kind, path);
        if let (PathKind::Prefix | PathKind::TextPrefix, Err(place)) =
            (kind, self.prefixes.binary_search(&(path.len(), kind)))
        {
            self.prefixes.insert(place, (path.len(), kind));
        }
        self.entries.push(IndexEntry {
            hash: self.hasher.hash_one((host, key)),
            route: route.clone(),
            position,
            start: self.key_bytes.len() as u32,
            host_bytes: host.len() as u16,
            path_bytes: path.len() as u32,
            kind,
            is_reserve,
            is_conditional: kind == PathKind::Regex
                || matched.method.is_some()
                || !matched.conditions.is_empty(),
        });
        self.key_bytes.extend(host.as_bytes().iter().chain(path));
    }

    /// Finds the route for a request. `host` must be in lower case, and `path` must be normalized.
    pub fn find(&self, host: &str, path: &str, request: &Parts) -> Option<Found<'_>> {
        let decoded = &*decode_for_matching(path);
        let mut search = RouteSearch {
            host,
            is_deep: false,
            namespaces: &[],
            takes_reserves: false,
            path,
            decoded,
            request,
        };
        for pattern in host_patterns(host) {
            search.host = pattern;
            search.takes_reserves = !search.namespaces.is_empty();
            search.is_deep =
                !pattern.is_empty() && host[..host.len() - pattern.len()].contains('.');
            match self.find_best_route_entry(search) {
                Some(entry) if entry.kind == PathKind::Regex => {
                    return Some(self.choose_route_after_regex_match(entry, search));
                }
                Some(entry) => return Some(entry.to_found()),
                None if search.namespaces.is_empty() => {
                    search.namespaces = self.oldest_namespace_owning_host(search)
                }
                None => {}
            }
        }
        None
    }

    /// Searches the routes of the host pattern `search.host`. If several index entries match the
    /// request, returns the one with the highest precedence.
    fn find_best_route_entry(&self, search: RouteSearch<'_>) -> Option<&IndexEntry> {
        let path = search.decoded;
        let probe = |kind, end: usize| {
            self.entries_with_key(search.host, (kind, &path[..end]))
                .find(|entry| search.entry_matches_request(entry))
        };
        let best_prefix_or_regex = || {
            let fitting = self.prefixes.partition_point(|(end, _)| *end <= path.len());
            let prefix = self.prefixes[..fitting].iter().rev().find_map(|&(end, kind)| {
                let ends_segment = path.get(end).is_none_or(|&byte| byte == b'/');
                if ends_segment || kind == PathKind::TextPrefix { probe(kind, end) } else { None }
            });
            let regex_and_prefix = probe(PathKind::Regex, 0).into_iter().chain(prefix);
            regex_and_prefix.max_by(|a, b| {
                match_precedence(a.route_match()).cmp(&match_precedence(b.route_match()))
            })
        };
        probe(PathKind::Exact, path.len())
            .or_else(best_prefix_or_regex)
            .or_else(|| probe(PathKind::Any, 0))
    }

    /// Returns the oldest namespace that owns the host pattern `search.host`, as a slice of one
    /// element. The slice is empty if the pattern belongs to no namespace.
    fn oldest_namespace_owning_host(&self, search: RouteSearch<'_>) -> &[Arc<str>] {
        // In an Ingress, a wildcard matches only one DNS label. So the namespace that owns
        // `*.shop.test` does not own `a.b.shop.test`.
        if search.is_deep && self.has_single_labels {
            return &[];
        }
        self.owners.get(search.host).and_then(|namespaces| namespaces.get(..1)).unwrap_or(&[])
    }

    /// The lookup chose a regular expression, because that expression is the longest matching path.
    /// This method decides which route really gets the request.
    ///
    /// Another namespace may have owned the host for longer. If the expression would capture that
    /// namespace's paths, returns that namespace's route. If matching exceeds the backtracking
    /// limits, returns a route that rejects the request. Otherwise returns the route of `entry`.
    fn choose_route_after_regex_match<'a>(
        &'a self,
        entry: &'a IndexEntry,
        search: RouteSearch<'_>,
    ) -> Found<'a> {
        let found = entry.to_found();
        let Some(pattern) = found.pattern else { return found };
        let owners = self.owners.get(search.host).map(Vec::as_slice).unwrap_or_default();
        // Normally the longest matching path wins. So a newer namespace could add `/.*` to capture
        // all requests for an older namespace's `/`. In such a case, prefer the older namespace's
        // route.
        if let Some(rank @ 1..) =
            owners.iter().position(|owner| *owner == entry.route.source.namespace)
            && search.namespaces.is_empty()
            && let Some(older) =
                self.find_best_route_entry(RouteSearch { namespaces: &owners[..rank], ..search })
            && older.kind != PathKind::Any
            && regex_covers_path_prefix(pattern, older.route_match().path.required_prefix())
        {
            return self.choose_route_after_regex_match(older, search);
        }
        if pattern.uses_backtracking()
            && pattern.try_match_path(search.path, search.decoded).is_err()
        {
            let route = self.rejecting_route.get_or_init(|| {
                let reason = "cannot match the path: it exceeds the backtracking limits of a regular \
                     expression with look-around";
                let filters = vec![Filter::Refuse(StatusCode::BAD_REQUEST, reason.to_owned())];
                Arc::new(Route { matches: vec![Match::default()], filters, ..Route::default() })
            });
            return Found { route, matched: &route.matches[0], position: 0, pattern: None };
        }
        found
    }

    /// Iterates over the routes. A route appears once for each of its hosts and matches.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<Route>> {
        self.entries.iter().map(|entry| &entry.route)
    }

    /// Iterates over the routes, each together with its host pattern in the form that
    /// [`host_patterns`] uses. Skips the fallback routes.
    pub fn hosts(&self) -> impl Iterator<Item = (&str, &Arc<Route>)> {
        self.entries.iter().filter(|entry| !entry.is_reserve).map(|entry| {
            let host = &self.key_bytes[entry.start as usize..][..usize::from(entry.host_bytes)];
            (std::str::from_utf8(host).unwrap_or_default(), &entry.route)
        })
    }

    fn entries_with_key(&self, host: &str, key: PathKey<'_>) -> impl Iterator<Item = &IndexEntry> {
        let (kind, path) = key;
        let hash = self.hasher.hash_one((host, key));
        let start = self.entries.partition_point(|entry| entry.hash < hash);
        let has_key = move |entry: &&IndexEntry| {
            let (entry_host, after_host) =
                self.key_bytes[entry.start as usize..].split_at(entry.host_bytes.into());
            entry.kind == kind
                && entry_host == host.as_bytes()
                && &after_host[..entry.path_bytes as usize] == path
        };
        // Different keys can have the same hash, so the keys are compared as well.
        self.entries[start..].iter().take_while(move |entry| entry.hash == hash).filter(has_key)
    }
}

/// Lists the host patterns that match `host`, the most specific first. Wildcards are written
/// without `*`. For `a.test`, the patterns are `a.test`, `.test` and the empty string.
pub fn host_patterns(host: &str) -> impl Iterator<Item = &str> {
    let domains = host.match_indices('.').map(|(dot, _)| &host[dot..]);
    std::iter::once(host).chain(domains).chain([""])
}

impl RouteSearch<'_> {
    fn entry_matches_request(&self, entry: &IndexEntry) -> bool {
        !(self.is_deep && entry.route.single_label_wildcard)
            && (self.namespaces.is_empty()
                || self.namespaces.contains(&entry.route.source.namespace))
            && (self.takes_reserves || !entry.is_reserve)
            && (!entry.is_conditional || self.satisfies_conditions(entry.route_match()))
    }

    /// Returns whether the request has the method, headers, query parameters and cookies that
    /// `matched` requires. If the path in `matched` is a regular expression, checks that too. The
    /// index lookup has already checked the host and any literal path.
    fn satisfies_conditions(&self, matched: &Match) -> bool {
        let fails =
            |pattern: &Pattern| pattern.try_match_path(self.path, self.decoded) == Ok(false);
        matched.method.as_ref().is_none_or(|method| *method == self.request.method)
            && matched.conditions.iter().all(|condition| condition.holds(self.request))
            && !matches!(&matched.path, PathMatch::Regex(pattern) if fails(pattern))
    }
}

impl IndexEntry {
    fn route_match(&self) -> &Match {
        &self.route.matches[self.position as usize]
    }

    fn to_found(&self) -> Found<'_> {
        let matched = self.route_match();
        let pattern = match self.is_conditional.then_some(&matched.path) {
            Some(PathMatch::Regex(pattern)) => Some(pattern),
            _ => None,
        };
        Found { route: &self.route, matched, position: self.position as usize, pattern }
    }
}

impl Condition {
    /// Returns whether the request satisfies this condition.
    pub fn holds(&self, request: &Parts) -> bool {
        let (value, expected) = match self {
            Self::Header(name, expected) => {
                (message::joined_header_values(&request.headers, name), expected)
            }
            Self::Query(name, expected) => (message::query_parameter(&request.uri, name), expected),
            Self::Cookie(name, expected) => {
                (message::cookie(&request.headers, name).map(Into::into), expected)
            }
        };
        match expected {
            ValueMatch::Exact(text) => value.is_some_and(|value| value == *text),
            ValueMatch::Regex(pattern) => value.is_some_and(|value| pattern.is_match(&value)),
            ValueMatch::NotRegex(pattern) => value.is_none_or(|value| !pattern.is_match(&value)),
        }
    }
}

fn path_kind_and_text(matched: &Match) -> (PathKind, &str) {
    match &matched.path {
        PathMatch::Exact(path) => (PathKind::Exact, path),
        PathMatch::Prefix(prefix) => (PathKind::Prefix, prefix.trim_end_matches('/')),
        PathMatch::Regex(pattern) => match &pattern.regex {
            RegexEngine::Prefix { text, ignores_case: false } => (PathKind::TextPrefix, text),
            _ => (PathKind::Regex, ""),
        },
        PathMatch::Any => (PathKind::Any, ""),
    }
}

/// A request may satisfy several `Match`es. This function returns the sort key for choosing among
/// them, and the greatest key wins. As the Gateway API specifies, the key has four parts: the
/// path's length, whether a method is required, the number of headers, and the number of query
/// parameters.
fn match_precedence(matched: &Match) -> (usize, bool, usize, usize) {
    let length = match &matched.path {
        PathMatch::Exact(path) | PathMatch::Prefix(path) => path.trim_end_matches('/').len().max(1),
        PathMatch::Regex(pattern) => pattern.length,
        PathMatch::Any => 0,
    };
    let queries = matched
        .conditions
        .iter()
        .filter(|condition| matches!(condition, Condition::Query(..)))
        .count();
    (length, matched.method.is_some(), matched.conditions.len() - queries, queries)
}

/// Guesses whether a regular expression matches all paths that start with `prefix`. It tests two
/// paths: the prefix itself, and the prefix followed by `/~`. Nobody would list the second path on
/// purpose, so an expression that matches it is probably a catch-all.
fn regex_covers_path_prefix(pattern: &Pattern, prefix: &str) -> bool {
    pattern.is_match(prefix) || pattern.is_match(&format!("{}/~", prefix.trim_end_matches('/')))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_most_specific_match_wins() {
        let route = |rule: &str, path, conditions| {
            let matches = vec![Match { path, conditions, method: None }];
            Arc::new(Route {
                rule: rule.into(),
                matches,
                single_label_wildcard: rule == "label",
                ..Route::default()
            })
        };
        let prefix = |path: &str| PathMatch::Prefix(path.into());
        let query = Condition::Query("v".into(), ValueMatch::Exact("2".into()));
        let routes = [
            ("", route("default", PathMatch::Any, vec![])),
            ("*.test", route("wildcard", prefix("/w"), vec![])),
            ("*.test", route("label", prefix("/l"), vec![])),
            ("a.test", route("older", prefix("/cart"), vec![])),
            ("a.test", route("newer", prefix("/cart/"), vec![])),
            ("a.test", route("accent", prefix("/café"), vec![])),
            ("a.test", route("space", PathMatch::Exact("/a%20b".into()), vec![])),
            ("a.test", route("text", PathMatch::Regex(Pattern::prefix("/doc")), vec![])),
            ("a.test", route("query", prefix("/cart"), vec![query])),
            (
                "a.test",
                route("regex", PathMatch::Regex(Pattern::whole("/cart/[0-9]+").unwrap()), vec![]),
            ),
            ("a.test", route("exact", PathMatch::Exact("/cart/1".into()), vec![])),
        ];
        let index = Routes::new(routes.iter().map(|(host, route)| (*host, route)), []);
        for (host, target, expected) in [
            ("a.test", "/cart", "older"),
            ("a.test", "/cart/x/y", "older"),
            ("a.test", "/cart?v=2", "query"),
            ("a.test", "/cart/1", "exact"),
            ("a.test", "/cart/2", "regex"),
            ("a.test", "/carts", "default"),
            ("a.test", "/caf%c3%A9/%FF", "accent"),
            ("a.test", "/a%20b", "space"),
            ("a.test", "/cart%2Fx", "default"),
            ("a.test", "/docs", "text"),
            ("a.test", "/Docs", "default"),
            ("a.test", "/l", "label"),
            ("b.a.test", "/l", "default"),
            ("b.a.test", "/w", "wildcard"),
            ("test", "/w", "default"),
        ] {
            let (request, ()) = http::Request::get(target).body(()).unwrap().into_parts();
            assert_eq!(
                index.find(host, request.uri.path(), &request).unwrap().route.rule,
                expected,
                "{host}{target}"
            );
        }
    }

    #[test]
    fn every_route_is_found_in_tables_of_all_sizes() {
        let (request, ()) = http::Request::get("/").body(()).unwrap().into_parts();
        for size in [0, 1, 2, 3, 500] {
            let route = |n: u32| {
                let matches =
                    vec![Match { path: PathMatch::Any, conditions: vec![], method: None }];
                Arc::new(Route { rule: format!("{n}.test"), matches, ..Route::default() })
            };
            let routes: Vec<_> = (0..size).map(route).collect();
            let index = Routes::new(routes.iter().map(|route| (&*route.rule, route)), []);
            for n in 0..size + 50 {
                let host = format!("{n}.test");
                let found = index.find(&host, "/", &request).map(|found| &found.route.rule);
                assert_eq!(found, (n < size).then_some(&host));
            }
        }
    }

    #[test]
    fn an_undecided_expression_refuses() {
        let (request, ()) = http::Request::get("/").body(()).unwrap().into_parts();
        let slow = PathMatch::Regex(Pattern::start("/x(a|aa|(?=b)b)*(?=c)").unwrap());
        let routes = [slow, PathMatch::Any].map(|path| {
            Arc::new(Route {
                matches: vec![Match { path, ..Match::default() }],
                ..Route::default()
            })
        });
        let index = Routes::new(routes.iter().map(|route| ("", route)), []);
        for (start, count, refusals) in [("x", 3, 0), ("x", 60, 1), ("xc", 3000, 1), ("y", 3000, 0)]
        {
            let found = index.find("a.test", &format!("/{start}{}", "a".repeat(count)), &request);
            assert_eq!(found.unwrap().route.filters.len(), refusals, "{start} {count}");
        }
    }
}
