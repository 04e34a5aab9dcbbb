//! Finds the routes with a wildcard, or without a host, that lose requests because an account's
//! host is reserved at all listeners of a Gateway. This module does no I/O.
//!
//! It looks up sample requests in two routing tables, of which only one separates the accounts.
//!
//! Left out: rules that match only by a regular expression, a method, a header or a parameter.

use std::collections::BTreeSet;

use skiff_gateway_control::FrontendPortGroup;
use skiff_gateway_dataplane::table::{PathMatch, Port, Routes, Serves, Source};

use crate::skiff::commands::check::finding::Finding;

/// Compares the ports with shared hosts (`before`) with the ports that separate accounts (`after`).
pub(super) fn reserved_hosts(
    before: &[FrontendPortGroup],
    after: &[FrontendPortGroup],
) -> Vec<Finding> {
    let mut findings = Vec::new();
    for new in after {
        let Some(old) = before.iter().find(|old| old.key == new.key) else { continue };
        let hosts = host_patterns_of(new);
        for new_port in &new.ports {
            let old_port = old.ports.iter().find(|port| port.number == new_port.number);
            let Some(old_port) = old_port else { continue };
            for host in &hosts {
                for source in routes_that_lose_host(old_port, new_port, host) {
                    let problem = format!(
                        "gets no requests for {host} at port {}, because an account shares no \
                         host with another namespace",
                        new_port.number
                    );
                    let fix = "attach the route of that host to this port's listener too";
                    findings.push(Finding::warning(source.to_string(), problem, fix));
                }
            }
        }
    }
    findings
}

/// Returns the host names and wildcards of a Gateway's listeners and routes. The hosts of
/// Ingresses are left out, because all ports of the Ingresses have the same routes.
fn host_patterns_of(frontend: &FrontendPortGroup) -> BTreeSet<String> {
    let mut hosts = BTreeSet::new();
    for listener in frontend.ports.iter().flat_map(|port| port.listeners()) {
        hosts.insert(listener.hostname.clone());
        let Serves::Http(routes) = &listener.serves else { continue };
        for (host, _) in routes.hosts().filter(|(_, route)| route.source.kind != "Ingress") {
            let star = if host.starts_with('.') { "*" } else { "" };
            hosts.insert(format!("{star}{host}"));
        }
    }
    hosts.remove("");
    hosts
}

/// `host` may be a wildcard, because a lookup treats the `*` like any other label.
fn routes_that_lose_host(old_port: &Port, new_port: &Port, host: &str) -> BTreeSet<Source> {
    let mut sources = BTreeSet::new();
    let Some(old) = routes_for(old_port, host) else { return sources };
    let Some(new) = routes_for(new_port, host) else { return sources };
    let (request, ()) = http::Request::new(()).into_parts();
    let wide = new.hosts().filter(|(pattern, _)| pattern.is_empty() || pattern.starts_with('.'));
    for (_, route) in wide {
        for matched in &route.matches {
            let path = match &matched.path {
                PathMatch::Exact(path) | PathMatch::Prefix(path) => path.as_str(),
                PathMatch::Any | PathMatch::Regex(_) => "/",
            };
            let reaches_route = |routes: &Routes| {
                let found = routes.find(host, path, &request);
                found.is_some_and(|found| found.route.source == route.source)
            };
            if reaches_route(old) && !reaches_route(new) {
                sources.insert(route.source.clone());
            }
        }
    }
    sources
}

fn routes_for<'a>(port: &'a Port, host: &str) -> Option<&'a Routes> {
    match &port.listener(host)?.serves {
        Serves::Http(routes) => Some(routes.as_ref()),
        Serves::Streams(_) => None,
    }
}
