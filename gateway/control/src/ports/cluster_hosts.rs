//! Recognizes the hosts under which clients reach the cluster itself. This module does no I/O.
//!
//! People open a site without a host name at an IP address, at `localhost`, or at a machine's name.
//! A rule for such a host would take the site's requests and cookies, so no account may have one.
//!
//! The gateway does not know the DNS domains of the machines. So a machine's name counts in every
//! domain: the node `server` stands for `server.school.lan` and for `server.local`.
//!
//! Left out: other DNS names that point to the cluster. They look like the host of any exercise.

use std::collections::HashSet;

use skiff_api::gateway::{INGRESS_SERVICE, service_name};
use skiff_gateway_dataplane::table::host_patterns;

use crate::kind::Kind;
use crate::objects::WatchedObjects;

/// The domains that are reserved for tests and examples. An account may use `shop.test` even if a
/// node has the name `shop`.
const EXERCISE_DOMAINS: [&str; 5] =
    [".test", ".example", ".example.com", ".example.net", ".example.org"];

/// The names of the nodes and of the gateway's Services, each with and without its domain.
pub(super) struct ClusterHosts(HashSet<String>);

impl ClusterHosts {
    pub(super) fn new(objects: &WatchedObjects) -> Self {
        let mut names = HashSet::from(["localhost".to_owned(), INGRESS_SERVICE.to_owned()]);
        for gateway in objects.keys(Kind::Gateway) {
            names.insert(service_name(&gateway.name));
        }
        for node in objects.keys(Kind::Node) {
            names.insert(node.name.to_string());
            names.insert(first_label(&node.name).to_owned());
        }
        Self(names)
    }

    /// Returns whether `host` is an IP address, or a name of the cluster itself.
    pub(super) fn contains(&self, host: &str) -> bool {
        // The syntax of hosts already excludes IPv6 addresses. The test for letters also covers
        // `_`, which is the host of a request without a `Host` header.
        let is_address = !host.is_empty() && !host.bytes().any(|byte| byte.is_ascii_alphabetic());
        if is_address || self.0.contains(host) {
            return true;
        }
        let is_for_exercise = host_patterns(host).any(|domain| EXERCISE_DOMAINS.contains(&domain));
        !is_for_exercise && self.0.contains(first_label(host))
    }
}

fn first_label(host: &str) -> &str {
    host.split_once('.').map_or(host, |(label, _)| label)
}
