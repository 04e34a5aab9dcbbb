//! The index that finds a request's route by host and path.
//!
//! All matches of a listener lie in one array, sorted by a hash of host and path.
//! A lookup probes the path's prefixes, longest first, so its cost depends on the
//! depth of the path and hardly on the number of routes. Only the regular
//! expressions of a host are tried one by one.

use std::cmp::Reverse;
use std::hash::BuildHasher;
use std::ops::Range;
use std::sync::Arc;

use http::request::Parts;

use super::{Condition, Match, PathMatch, Route, ValueMatch, is_same};
use crate::message;

/// The HTTP routes of a listener.
#[derive(Default)]
pub struct Routes {
    entries: Vec<Entry>,
    /// For each range of hashes, the position of its first entry. A binary search would
    /// miss the CPU's cache in most of its steps.
    starts: Vec<u32>,
    /// The host patterns of all entries, end to end.
    hosts: String,
    /// Bounds the work for a long path.
    longest_prefix: usize,
    hasher: foldhash::fast::RandomState,
}

/// The route that takes a request.
#[derive(Clone, Copy)]
pub struct Found<'a> {
    /// The route.
    pub route: &'a Arc<Route>,
    /// The match that the request satisfies.
    pub matched: &'a Match,
    /// The position of that match in the route.
    pub position: usize,
}

struct Entry {
    hash: u64,
    host: Range<usize>,
    route: Arc<Route>,
    position: usize,
}

#[derive(Clone, Copy, Hash, PartialEq)]
enum Key<'a> {
    Exact(&'a str),
    Prefix(&'a str),
    Regex,
    Any,
}

impl Routes {
    /// Indexes routes by host: a name, `*.` and a domain, or empty. Of equal matches the first wins.
    pub fn new<'a>(routes: impl IntoIterator<Item = (&'a str, &'a Arc<Route>)>) -> Self {
        Self::index(&Vec::from_iter(routes))
    }

    /// Not generic, so it is compiled in this crate, which is built for speed.
    fn index(routes: &[(&str, &Arc<Route>)]) -> Self {
        let mut index = Self { entries: Vec::with_capacity(routes.len()), ..Self::default() };
        for &(host, route) in routes {
            let (host, start) = (host.trim_start_matches('*'), index.hosts.len());
            index.hosts.push_str(host);
            for (position, matched) in route.matches.iter().enumerate() {
                let key = key_of(matched);
                if let Key::Prefix(prefix) = key {
                    index.longest_prefix = index.longest_prefix.max(prefix.len());
                }
                let hash = index.hasher.hash_one((host, key));
                index.entries.push(Entry {
                    hash,
                    host: start..index.hosts.len(),
                    route: route.clone(),
                    position,
                });
            }
        }
        let rank = |entry: &Entry| Reverse(precedence(entry.found().matched));
        index.entries.sort_by(|a, b| a.hash.cmp(&b.hash).then_with(|| rank(a).cmp(&rank(b))));
        index.starts = Vec::with_capacity(index.entries.len());
        for (position, entry) in (0..).zip(&index.entries) {
            index.starts.resize(index.range_of(entry.hash) + 1, position);
        }
        index
    }

    /// Finds the route for a host in lower case and a normalized path.
    pub fn find(&self, host: &str, path: &str, request: &Parts) -> Option<Found<'_>> {
        host_patterns(host).find_map(|pattern| {
            let deep = !pattern.is_empty() && host[..host.len() - pattern.len()].contains('.');
            let probe = |key| {
                self.candidates(pattern, key).find(|found| {
                    !(deep && found.route.single_label_wildcard)
                        && holds(found.matched, path, request)
                })
            };
            let partial = || {
                let ends = (0..=path.len().min(self.longest_prefix)).rev();
                let mut ends =
                    ends.filter(|&end| path.as_bytes().get(end).is_none_or(|&byte| byte == b'/'));
                let prefix = ends.find_map(|end| probe(Key::Prefix(&path[..end])));
                probe(Key::Regex)
                    .into_iter()
                    .chain(prefix)
                    .max_by_key(|found| precedence(found.matched))
            };
            probe(Key::Exact(path)).or_else(partial).or_else(|| probe(Key::Any))
        })
    }

    /// Iterates over the routes, once for each host and match.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<Route>> {
        self.entries.iter().map(|entry| &entry.route)
    }

    fn candidates<'a>(&'a self, host: &str, key: Key<'_>) -> impl Iterator<Item = Found<'a>> {
        let hash = self.hasher.hash_one((host, key));
        let start = self.starts.get(self.range_of(hash));
        let rest = start.map_or(&[][..], |&start| &self.entries[start as usize..]);
        rest.iter()
            .skip_while(move |entry| entry.hash < hash)
            .take_while(move |entry| entry.hash == hash)
            .filter(move |entry| {
                is_same(&self.hosts[entry.host.clone()], host)
                    && key_of(entry.found().matched) == key
            })
            .map(Entry::found)
    }

    /// Divides the hashes into as many equal ranges as there are entries.
    fn range_of(&self, hash: u64) -> usize {
        (u128::from(hash).wrapping_mul(self.entries.len() as u128) >> 64) as usize
    }
}

/// Lists the patterns that cover a host, most specific first and without `*`: `a.test`, `.test`, and the empty one.
pub fn host_patterns(host: &str) -> impl Iterator<Item = &str> {
    let domains = host.match_indices('.').map(|(dot, _)| &host[dot..]);
    std::iter::once(host).chain(domains).chain([""])
}

impl Entry {
    fn found(&self) -> Found<'_> {
        Found {
            route: &self.route,
            matched: &self.route.matches[self.position],
            position: self.position,
        }
    }
}

impl Condition {
    /// Tests the condition against a request.
    pub fn holds(&self, request: &Parts) -> bool {
        let (value, expected) = match self {
            Self::Header(name, expected) => (message::joined(&request.headers, name), expected),
            Self::Query(name, expected) => (message::query_parameter(&request.uri, name), expected),
            Self::Cookie(name, expected) => {
                (message::cookie(&request.headers, name).map(Into::into), expected)
            }
        };
        value.is_some_and(|value| match expected {
            ValueMatch::Exact(text) => value == *text,
            ValueMatch::Regex(pattern) => pattern.is_match(&value),
        })
    }
}

fn key_of(matched: &Match) -> Key<'_> {
    match &matched.path {
        PathMatch::Exact(path) => Key::Exact(path),
        PathMatch::Prefix(prefix) => Key::Prefix(prefix.trim_end_matches('/')),
        PathMatch::Regex(_) => Key::Regex,
        PathMatch::Any => Key::Any,
    }
}

/// Gateway API's order: path length, method, number of headers, number of query parameters.
fn precedence(matched: &Match) -> (usize, bool, usize, usize) {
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

/// Tests the parts of a match that its key leaves open.
fn holds(matched: &Match, path: &str, request: &Parts) -> bool {
    matched.method.as_ref().is_none_or(|method| *method == request.method)
        && matched.conditions.iter().all(|condition| condition.holds(request))
        && !matches!(&matched.path, PathMatch::Regex(pattern) if !pattern.is_match(path))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::table::Pattern;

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
            ("a.test", route("query", prefix("/cart"), vec![query])),
            (
                "a.test",
                route("regex", PathMatch::Regex(Pattern::whole("/cart/[0-9]+").unwrap()), vec![]),
            ),
            ("a.test", route("exact", PathMatch::Exact("/cart/1".into()), vec![])),
        ];
        let index = Routes::new(routes.iter().map(|(host, route)| (*host, route)));
        for (host, target, expected) in [
            ("a.test", "/cart", "older"),
            ("a.test", "/cart/x/y", "older"),
            ("a.test", "/cart?v=2", "query"),
            ("a.test", "/cart/1", "exact"),
            ("a.test", "/cart/2", "regex"),
            ("a.test", "/carts", "default"),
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
            let index = Routes::new(routes.iter().map(|route| (&*route.rule, route)));
            for n in 0..size + 50 {
                let host = format!("{n}.test");
                let found = index.find(&host, "/", &request).map(|found| &found.route.rule);
                assert_eq!(found, (n < size).then_some(&host));
            }
        }
    }

    #[test]
    fn oversized_and_unbalanced_expressions_are_refused() {
        assert!(
            Pattern::start(r"/café/\w{1,64}/[^/]{1,100}/(\d+)").unwrap().is_match("/café/a/é/1")
        );
        for expression in ["[ab]*a[ab]{3000}", "((a{100}){100}){100}", "a)|(b"] {
            assert!(Pattern::whole(expression).is_err(), "{expression}");
        }
    }
}
