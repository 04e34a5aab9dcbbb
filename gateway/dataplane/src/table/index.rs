//! The index that finds a request's route by host and path.
//!
//! All matches of a listener lie in one array, sorted by a hash of host and path.
//! A lookup probes the path's prefixes, longest first, so its cost depends on the
//! depth of the path and hardly on the number of routes. Only the regular
//! expressions of a host are tried one by one.
//!
//! In a large table, most of a lookup's time goes to cache misses. So an entry holds
//! enough to decide the common case without reading its route.

use std::cmp::Reverse;
use std::hash::BuildHasher;
use std::sync::Arc;

use http::request::Parts;

use super::{Condition, Match, PathMatch, Pattern, Route, ValueMatch};
use crate::message;

/// The HTTP routes of a listener.
#[derive(Default)]
pub struct Routes {
    entries: Vec<Entry>,
    /// The host pattern and the path of all entries, end to end.
    text: String,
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
    /// The match's regular expression for the path.
    pub pattern: Option<&'a Pattern>,
}

struct Entry {
    hash: u64,
    route: Arc<Route>,
    position: u32,
    /// The place of host and path in `Routes::text`.
    start: u32,
    host_bytes: u16,
    path_bytes: u32,
    kind: Kind,
    /// The match tests more than its key.
    is_conditional: bool,
}

#[derive(Clone, Copy, Hash, PartialEq)]
enum Kind {
    Exact,
    Prefix,
    Regex,
    Any,
}

/// The indexed part of a match. Only `Exact` and `Prefix` have a path.
type Key<'a> = (Kind, &'a str);

impl Routes {
    /// Indexes routes by host: a name, `*.` and a domain, or empty. Of equal matches the first wins.
    pub fn new<'a>(routes: impl IntoIterator<Item = (&'a str, &'a Arc<Route>)>) -> Self {
        Self::index(&Vec::from_iter(routes))
    }

    /// Not generic, so it is compiled in this crate, which is built for speed.
    fn index(routes: &[(&str, &Arc<Route>)]) -> Self {
        let mut index = Self { entries: Vec::with_capacity(routes.len()), ..Self::default() };
        for &(host, route) in routes {
            for (position, matched) in (0..).zip(&route.matches) {
                index.add(host.trim_start_matches('*'), route, position, matched);
            }
        }
        index.text.shrink_to_fit();
        let rank = |entry: &Entry| Reverse(precedence(entry.matched()));
        index.entries.sort_by(|a, b| a.hash.cmp(&b.hash).then_with(|| rank(a).cmp(&rank(b))));
        index
    }

    fn add(&mut self, host: &str, route: &Arc<Route>, position: u32, matched: &Match) {
        let key @ (kind, path) = key_of(matched);
        if kind == Kind::Prefix {
            self.longest_prefix = self.longest_prefix.max(path.len());
        }
        self.entries.push(Entry {
            hash: self.hasher.hash_one((host, key)),
            route: route.clone(),
            position,
            start: self.text.len() as u32,
            host_bytes: host.len() as u16,
            path_bytes: path.len() as u32,
            kind,
            is_conditional: kind == Kind::Regex
                || matched.method.is_some()
                || !matched.conditions.is_empty(),
        });
        self.text.extend([host, path]);
    }

    /// Finds the route for a host in lower case and a normalized path.
    pub fn find(&self, host: &str, path: &str, request: &Parts) -> Option<Found<'_>> {
        let entry = host_patterns(host).find_map(|pattern| {
            let deep = !pattern.is_empty() && host[..host.len() - pattern.len()].contains('.');
            let probe = |key| {
                self.candidates(pattern, key).find(|entry| {
                    !(deep && entry.route.single_label_wildcard)
                        && (!entry.is_conditional || holds(entry.matched(), path, request))
                })
            };
            let partial = || {
                let ends = (0..=path.len().min(self.longest_prefix)).rev();
                let mut ends =
                    ends.filter(|&end| path.as_bytes().get(end).is_none_or(|&byte| byte == b'/'));
                let prefix = ends.find_map(|end| probe((Kind::Prefix, &path[..end])));
                let both = probe((Kind::Regex, "")).into_iter().chain(prefix);
                both.max_by(|a, b| precedence(a.matched()).cmp(&precedence(b.matched())))
            };
            probe((Kind::Exact, path)).or_else(partial).or_else(|| probe((Kind::Any, "")))
        });
        entry.map(Entry::found)
    }

    /// Iterates over the routes, once for each host and match.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<Route>> {
        self.entries.iter().map(|entry| &entry.route)
    }

    fn candidates(&self, host: &str, key: Key<'_>) -> impl Iterator<Item = &Entry> {
        let (kind, path) = key;
        let hash = self.hasher.hash_one((host, key));
        let start = self.entries.partition_point(|entry| entry.hash < hash);
        self.entries[start..].iter().take_while(move |entry| entry.hash == hash).filter(
            move |entry| {
                let (own_host, rest) =
                    self.text[entry.start as usize..].split_at(entry.host_bytes.into());
                entry.kind == kind && own_host == host && &rest[..entry.path_bytes as usize] == path
            },
        )
    }
}

/// Lists the patterns that cover a host, most specific first and without `*`: `a.test`, `.test`, and the empty one.
pub fn host_patterns(host: &str) -> impl Iterator<Item = &str> {
    let domains = host.match_indices('.').map(|(dot, _)| &host[dot..]);
    std::iter::once(host).chain(domains).chain([""])
}

impl Entry {
    fn matched(&self) -> &Match {
        &self.route.matches[self.position as usize]
    }

    fn found(&self) -> Found<'_> {
        let matched = self.matched();
        let pattern = match self.is_conditional.then_some(&matched.path) {
            Some(PathMatch::Regex(pattern)) => Some(pattern),
            _ => None,
        };
        Found { route: &self.route, matched, position: self.position as usize, pattern }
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
        PathMatch::Exact(path) => (Kind::Exact, path),
        PathMatch::Prefix(prefix) => (Kind::Prefix, prefix.trim_end_matches('/')),
        PathMatch::Regex(_) => (Kind::Regex, ""),
        PathMatch::Any => (Kind::Any, ""),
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
