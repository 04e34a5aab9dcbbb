//! Describes what a node has observed of one pod: its DNS queries and its TCP connections.
//!
//! A single lookup by a program causes several queries, because the resolver tries the name with
//! each search domain. In the namespace `shop`, a lookup of `example.com` first asks for
//! `example.com.shop.svc.cluster.local`, which fails. So most failed queries are harmless. This
//! module combines the queries into the lookups that the program has made.

use std::net::SocketAddr;

use serde::Deserialize;

/// The default of the cluster's DNS domain.
pub(super) const DEFAULT_DOMAIN: &str = "cluster.local";

/// The part of the response of an agent's `/podCalls` endpoint that describes one pod. It covers the
/// last five minutes.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PodObservations {
    cluster_domain: String,
    #[serde(rename = "lookups")]
    queries: Vec<DnsQuery>,
    /// The most recent attempt for each destination. It is `None` if the node cannot observe the
    /// pod's connections.
    pub(super) connections: Option<Vec<ConnectionAttempt>>,
}

/// The most recent DNS query of a pod for one name.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct DnsQuery {
    name: String,
    age_seconds: i64,
    /// The time between the first and the last failure, or `None` if the last query succeeded.
    failing_for_seconds: Option<i64>,
}

/// The most recent attempt of a pod to connect to one address and port.
#[derive(Debug, Clone, Copy, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ConnectionAttempt {
    pub(super) destination: SocketAddr,
    pub(super) outcome: Outcome,
    pub(super) age_seconds: i64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
pub(super) enum Outcome {
    Accepted,
    Refused,
    Unanswered,
    /// The result is not known yet.
    #[serde(other)]
    Pending,
}

/// A host name that a program has looked up.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Lookup {
    /// The name as the program has given it to the resolver.
    pub(super) host: String,
    pub(super) result: LookupResult,
    pub(super) age_seconds: i64,
    /// Whether the resolver has tried the search domains. Some programs, such as nginx with the
    /// setting `resolver`, do not use them.
    pub(super) used_search_domains: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LookupResult {
    FoundInCluster,
    FoundOutside,
    /// All lookups have failed, and this many seconds lie between the first and the last of them.
    FailingFor(i64),
}

impl ConnectionAttempt {
    /// Describes a failure in words that continue "its connections". Returns `None` if the attempt
    /// has not failed.
    pub(super) fn describe_failure(&self) -> Option<&'static str> {
        match self.outcome {
            Outcome::Refused => Some("are refused"),
            Outcome::Unanswered => Some("get no answer"),
            Outcome::Accepted | Outcome::Pending => None,
        }
    }
}

impl PodObservations {
    pub(super) fn cluster_domain(&self) -> &str {
        if self.cluster_domain.is_empty() { DEFAULT_DOMAIN } else { &self.cluster_domain }
    }

    /// Returns the lookups of a pod in `namespace`.
    pub(super) fn lookups(&self, namespace: &str) -> Vec<Lookup> {
        let domain = self.cluster_domain();
        let search_domains =
            [format!("{namespace}.svc.{domain}"), format!("svc.{domain}"), domain.to_owned()];

        // A resolver begins with the first search domain. So each query that ends in this domain
        // reveals a name that the program has looked up.
        let first_suffix = format!(".{}", search_domains[0]);
        let first_queries = Vec::from_iter(
            self.queries
                .iter()
                .filter_map(|query| Some((query.name.strip_suffix(&first_suffix)?, query))),
        );
        let is_looked_up = |name: &str| first_queries.iter().any(|(host, _)| *host == name);

        // After the cluster's search domains, the resolver tries those of the node, which are not
        // known here. Finally it tries the name itself.
        let is_query_for = |query: &DnsQuery, host: &str| {
            let suffix = query.name.strip_prefix(host).and_then(|rest| rest.strip_prefix('.'));
            query.name == host
                || suffix.is_some_and(|suffix| {
                    let is_domain_of_node = !suffix.ends_with(domain) && !is_looked_up(&query.name);
                    is_domain_of_node || search_domains.iter().any(|known| known == suffix)
                })
        };

        let mut lookups = Vec::new();
        for (host, first_query) in &first_queries {
            let mut queries = self.queries.iter().filter(|query| is_query_for(query, host));
            let success = queries.find(|query| query.failing_for_seconds.is_none());
            let lookup = self.lookup_decided_by(success.unwrap_or(first_query), host);
            lookups.push(Lookup { used_search_domains: true, ..lookup });
        }
        // The remaining queries were sent without search domains. But the node may also have
        // forgotten the first query of a lookup, and still know the later ones.
        let is_rest_of_lookup = |query: &DnsQuery| {
            let mut other_queries = self.queries.iter().filter(|other| other.name != query.name);
            query.failing_for_seconds.is_some()
                && query.name.ends_with(domain)
                && other_queries.any(|other| is_query_for(query, &other.name))
        };
        for query in &self.queries {
            let is_covered = first_queries.iter().any(|(host, _)| is_query_for(query, host));
            if !is_covered && !is_rest_of_lookup(query) {
                lookups.push(self.lookup_decided_by(query, &query.name));
            }
        }
        lookups
    }

    fn lookup_decided_by(&self, query: &DnsQuery, host: &str) -> Lookup {
        let result = match query.failing_for_seconds {
            Some(seconds) => LookupResult::FailingFor(seconds),
            None if query.name.ends_with(self.cluster_domain()) => LookupResult::FoundInCluster,
            None => LookupResult::FoundOutside,
        };
        let age_seconds = query.age_seconds;
        Lookup { host: host.to_owned(), result, age_seconds, used_search_domains: false }
    }
}

#[cfg(test)]
mod tests {
    use super::LookupResult::{FailingFor, FoundInCluster, FoundOutside};
    use super::*;

    #[test]
    fn the_queries_for_search_domains_form_one_lookup() {
        // A query that begins with `!` has failed, and `*` stands for `cluster.local`.
        let cases = [
            ("db.shop.svc.*", vec![("db", FoundInCluster)]),
            ("!db.data.shop.svc.* db.data.svc.*", vec![("db.data", FoundInCluster)]),
            ("!bd.shop.svc.* !bd.svc.* !bd.* !bd.lan !bd", vec![("bd", FailingFor(7))]),
            ("!nas.shop.svc.* !nas.svc.* !nas.* nas.lan", vec![("nas", FoundOutside)]),
            (
                "!api.shop.svc.* !api !api.example.com.shop.svc.* api.example.com",
                vec![("api", FailingFor(7)), ("api.example.com", FoundOutside)],
            ),
            ("db.data.svc.*", vec![("db.data.svc.cluster.local", FoundInCluster)]),
            ("!api.io.svc.* !api.io.* api.io", vec![("api.io", FoundOutside)]),
            ("!db", vec![("db", FailingFor(7))]),
        ];
        for (queries, expected) in cases {
            let parse = |text: &str| DnsQuery {
                name: text.trim_start_matches('!').replace('*', DEFAULT_DOMAIN),
                age_seconds: 0,
                failing_for_seconds: text.starts_with('!').then_some(7),
            };
            let observations = PodObservations {
                queries: queries.split(' ').map(parse).collect(),
                ..PodObservations::default()
            };
            let lookups = observations.lookups("shop");
            let results = Vec::from_iter(lookups.iter().map(|found| (&*found.host, found.result)));
            assert_eq!(results, expected, "{queries}");
        }
    }
}
