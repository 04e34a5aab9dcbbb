//! Combines the listeners of a Gateway and their routes into ports of the routing table.
//!
//! An invalid listener or rule stays in the table and rejects its requests. Otherwise, its requests
//! would go to a less specific listener or rule. That listener or rule might lack the access rules
//! or belong to another namespace.

use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use skiff_gateway_dataplane::table::{self, Policy, Port, Protocol, Routes, Serves, StreamRoute};

use super::GatewayApi;
use super::gateway::Gateway;
use super::listener::{Listener, ProtocolFamily};
use super::route::{ParentAttachment, RouteRules, pattern_covers_host};
use crate::kind::{Kind, ObjectKey};
use crate::problem::Problem;
use crate::translation::{
    HostOwners, HostRequest, RefusedHosts, Subdomains, Warnings, describe_host,
};

/// A route that is attached to a listener.
pub(super) struct AttachedRoute<'a> {
    pub(super) key: &'a ObjectKey,
    pub(super) rules: &'a RouteRules,
    /// The route's host names that match the listener's host name.
    pub(super) hosts: Cow<'a, [String]>,
}

/// For each host, the oldest route of each namespace that uses the host. Older routes come first.
type NamespacesByHost<'a> = BTreeMap<&'a str, Vec<&'a ObjectKey>>;

/// The hosts that have no route at a listener, but at other listeners, Gateways or Ingresses. Each
/// host is paired with the only namespace whose less specific routes may serve it.
type ReservedHosts<'a> = Vec<(&'a str, Arc<str>)>;

impl GatewayApi {
    /// Lists the hosts that the routes want to serve at each of their listeners.
    pub(crate) fn host_requests(&self) -> Vec<HostRequest<'_>> {
        let mut requests = Vec::new();
        for (object, parents) in self.routes.oldest_first() {
            for parent in parents {
                // A Gateway often redirects its whole domain from HTTP to HTTPS. That must not keep
                // accounts out of the domain.
                let redirects_for_gateway =
                    object.namespace == parent.gateway.namespace && only_redirects(&parent.rules);
                for (listener, host) in self.listeners_and_hosts(parent) {
                    let name = requested_host(host, listener);
                    let reserves = name == host && !redirects_for_gateway;
                    let subdomains = if reserves { Subdomains::All } else { Subdomains::None };
                    let frontend = &parent.gateway;
                    requests.push(HostRequest {
                        frontend,
                        object,
                        host: name,
                        subdomains,
                        is_canary: false,
                    });
                }
            }
        }
        requests
    }

    /// Returns the reason why the route `key` gets none of its hosts at this parent, if that is so.
    pub(crate) fn refusal_of_all_hosts<'a>(
        &self,
        refused: &'a RefusedHosts,
        key: &ObjectKey,
        parent: &ParentAttachment,
    ) -> Option<&'a Problem> {
        let reasons = self.listeners_and_hosts(parent).map(|(listener, host)| {
            refused.reason(&parent.gateway, key, &requested_host(host, listener))
        });
        reasons.collect::<Option<Vec<_>>>()?.pop()
    }

    fn listeners_and_hosts<'a>(
        &'a self,
        parent: &'a ParentAttachment,
    ) -> impl Iterator<Item = (&'a Listener, &'a str)> {
        let gateway = self.gateways.get(&parent.gateway);
        let listeners = parent.listeners.iter();
        let listeners = listeners
            .filter_map(move |(index, hosts)| Some((gateway?.listeners.get(*index)?, hosts)));
        listeners.flat_map(|(listener, hosts)| hosts.iter().map(move |host| (listener, &**host)))
    }
}

/// Removes the refused hosts from the routes of the Gateway `key`, and removes the routes that have
/// no host left. `routes` contains the attached routes of each listener.
pub(super) fn remove_refused_hosts(
    (key, gateway): (&ObjectKey, &Gateway),
    refused: &RefusedHosts,
    routes: &mut [Vec<AttachedRoute<'_>>],
) {
    for (listener, routes) in gateway.listeners.iter().zip(routes) {
        for route in routes.iter_mut().filter(|route| refused.affects(route.key)) {
            let reason =
                |host: &str| refused.reason(key, route.key, &requested_host(host, listener));
            route.hosts.to_mut().retain(|host| reason(host).is_none());
        }
        routes.retain(|route| !route.hosts.is_empty());
    }
}

/// Returns whether a route is a valid HTTP route without a backend.
fn only_redirects(rules: &RouteRules) -> bool {
    rules.has_valid_rule
        && rules.invalid.is_none()
        && rules.http.iter().all(|rule| rule.backends.is_empty())
}

/// Returns what a route with this `host` serves at `listener`, in the form of a [`HostRequest`].
fn requested_host(host: &str, listener: &Listener) -> String {
    match listener.family {
        Some(ProtocolFamily::Tcp) => format!(":tcp/{}", listener.port),
        Some(ProtocolFamily::Udp) => format!(":udp/{}", listener.port),
        _ => more_specific_host(host, listener).to_owned(),
    }
}

/// Builds the ports of a Gateway. Returns two lists: the ports that have a valid listener, and the
/// ports that have none. `routes` contains the attached routes of each listener.
pub(super) fn build_ports(
    (gateway_key, gateway): (&ObjectKey, &Gateway),
    routes: &[Vec<AttachedRoute<'_>>],
    owners: &HostOwners,
    warnings: &mut Warnings,
) -> [Vec<Arc<Port>>; 2] {
    let mut protocols = BTreeMap::new();
    let mut ports_with_valid_listener = HashSet::new();
    let mut listeners_with_routes = Vec::from_iter(gateway.listeners.iter().zip(routes));
    // Put the valid listeners first, because only the first listener with a given host name is
    // used.
    listeners_with_routes.sort_by_key(|(listener, _)| listener.blocking_problem().is_some());
    for (listener, routes) in listeners_with_routes {
        let Some(family) =
            listener.family.or_else(|| guess_protocol_family(gateway, listener.port))
        else {
            continue;
        };
        let problem = listener
            .blocking_problem()
            .or(gateway.refused.as_ref())
            .or(gateway.addresses.as_ref().err());
        if problem.is_none() {
            ports_with_valid_listener.insert((listener.port, family));
        }
        let namespaces_by_host = find_namespaces_by_host(listener, routes, warnings);
        // A TCP or UDP port cannot tell which route a connection is meant for, so the oldest route
        // gets all connections.
        let oldest_route = || {
            let oldest = routes.iter().find_map(|route| route.rules.stream.as_deref());
            let route = oldest.cloned().unwrap_or_default();
            Arc::new(StreamRoute { policies: listener.policies.clone(), ..route })
        };
        let protocol = protocols.entry((listener.port, family)).or_insert_with(|| match family {
            ProtocolFamily::Http => Protocol::Http(Vec::new()),
            ProtocolFamily::Tls => Protocol::Tls(Vec::new()),
            ProtocolFamily::Tcp => Protocol::Tcp(oldest_route()),
            ProtocolFamily::Udp => Protocol::Udp(oldest_route()),
        });
        let (Protocol::Http(listeners) | Protocol::Tls(listeners)) = protocol else { continue };
        let name = format!("{}, listener {}", listener.owner, listener.name);
        let rejecting_policies = problem.map(|problem| {
            let invalid = Some(problem.message.clone().into());
            vec![Arc::new(Policy { name: name.clone(), invalid, ..Policy::default() })]
        });
        let mut reserved = reserve_hosts(gateway_key, listener, routes, owners);
        reserved.retain(|(host, _)| !namespaces_by_host.contains_key(host));
        listeners.push(table::Listener {
            name,
            hostname: listener.hostname.clone(),
            tls: listener.tls.clone().filter(|_| problem.is_none()),
            serves: build_listener_routes(listener, routes, &namespaces_by_host, reserved),
            policies: rejecting_policies.unwrap_or_else(|| listener.policies.clone()),
        });
    }
    let mut open_ports = Vec::new();
    let mut closed_ports = Vec::new();
    for (key @ (number, _), protocol) in protocols {
        let port = Arc::new(Port::new(number, protocol));
        if ports_with_valid_listener.contains(&key) {
            open_ports.push(port);
        } else {
            closed_ports.push(port);
        }
    }
    [open_ports, closed_ports]
}

/// Guesses whether to treat a listener with an unknown protocol as HTTP, TLS, TCP or UDP. The guess
/// comes from another listener on the same port, or else from the port number.
///
/// Such a listener is invalid, but it still needs a protocol in order to reject the requests for
/// its hosts.
fn guess_protocol_family(gateway: &Gateway, port: u16) -> Option<ProtocolFamily> {
    let mut on_same_port = gateway.listeners.iter().filter(|listener| listener.port == port);
    let known_family = on_same_port.find_map(|listener| listener.family);
    known_family.or(match port {
        80 => Some(ProtocolFamily::Http),
        443 => Some(ProtocolFamily::Tls),
        _ => None,
    })
}

fn build_listener_routes(
    listener: &Listener,
    routes: &[AttachedRoute<'_>],
    namespaces_by_host: &NamespacesByHost<'_>,
    reserved: ReservedHosts<'_>,
) -> Serves {
    let by_host =
        routes.iter().flat_map(|route| route.hosts.iter().map(|host| (host, route.rules)));
    if listener.kinds.contains(&Kind::TlsRoute) {
        let streams =
            by_host.filter_map(|(host, rules)| Some((host.clone(), rules.stream.clone()?)));
        let mut streams = Vec::from_iter(streams);
        // The default route is a placeholder that closes every connection.
        let closed_hosts = find_closed_hosts(&streams, &reserved);
        streams.extend(closed_hosts.into_iter().map(|host| (host, Arc::default())));
        return Serves::Streams(streams);
    }
    let http_routes = by_host.flat_map(|(host, rules)| {
        // An invalid rule that only forwards requests is left out, so other rules of the same
        // namespace may get its requests. If the requests could reach another namespace, add a
        // route that rejects them instead.
        let dropped = rules.dropped.iter().filter(move |_| {
            namespaces_by_host
                .get(more_specific_host(host, listener))
                .is_some_and(|namespaces| namespaces.len() > 1)
                || routes
                    .iter()
                    .any(|route| route.rules.has_foreign_backend && route.hosts.contains(host))
        });
        dropped.chain(&rules.http).map(move |route| (host.as_str(), route))
    });
    // For each host, tell the routing table which namespaces have routes for it. This limits which
    // less specific routes may serve the host as a fallback. Skip the listener's own host name,
    // because all routes of the listener serve that name directly.
    let owned_hosts = namespaces_by_host.iter().filter(|(host, _)| **host != listener.hostname);
    let owners = owned_hosts
        .map(|(host, keys)| (*host, keys.iter().map(|key| key.namespace.clone()).collect()));
    let reserved = reserved.into_iter().map(|(host, namespace)| (host, vec![namespace]));
    Serves::Http(Arc::new(Routes::new(http_routes, []).owned(owners).owned(reserved)))
}

/// Returns the `reserved` hosts whose connections would reach a TLS route of the wrong namespace.
fn find_closed_hosts(
    streams: &[(String, Arc<StreamRoute>)],
    reserved: &[(&str, Arc<str>)],
) -> Vec<String> {
    let mut closed_hosts = Vec::new();
    for (host, namespace) in reserved {
        let covering = streams.iter().filter(|(pattern, _)| pattern_covers_host(pattern, host));
        let most_specific = covering.min_by_key(|(pattern, _)| Reverse(pattern.len()));
        if most_specific.is_some_and(|(_, route)| route.source.namespace != *namespace) {
            closed_hosts.push((*host).to_owned());
        }
    }
    closed_hosts
}

/// Finds the hosts whose requests would reach a wildcard or hostless route at `listener`, although
/// that route must be kept apart from the host's owner. `routes` are the routes of `listener`.
///
/// The Gateway's own namespace may still serve such a host, unless that namespace is an account. It
/// controls the listener anyway, and often redirects all hosts from HTTP to HTTPS.
fn reserve_hosts<'a>(
    gateway: &ObjectKey,
    listener: &Listener,
    routes: &[AttachedRoute<'_>],
    owners: &'a HostOwners,
) -> ReservedHosts<'a> {
    let mut wide_routes = Vec::new();
    for route in routes {
        let patterns = route.hosts.iter().filter(|host| host.is_empty() || host.starts_with('*'));
        wide_routes.extend(patterns.map(|pattern| (pattern.as_str(), route)));
    }
    let mut reserved = ReservedHosts::new();
    for (host, owner) in &owners.by_host {
        if *host == listener.hostname || !pattern_covers_host(&listener.hostname, host) {
            continue;
        }
        let covering = wide_routes.iter().filter(|(pattern, _)| pattern_covers_host(pattern, host));
        let covering = Vec::from_iter(covering.map(|(_, route)| *route));
        if !covering.iter().any(|route| owners.are_kept_apart(route.key, owner)) {
            continue;
        }
        let owner_has_route = covering.iter().any(|route| route.key.namespace == owner.namespace);
        let fallback = if owner_has_route || owners.is_account(gateway) { owner } else { gateway };
        reserved.push((host.as_str(), fallback.namespace.clone()));
    }
    reserved
}

/// For each host of a listener, finds the namespaces that have routes for this host. If several
/// namespaces share a host, their routes get a warning. The result is empty if all routes are in
/// one namespace.
fn find_namespaces_by_host<'a>(
    listener: &'a Listener,
    routes: &'a [AttachedRoute<'a>],
    warnings: &mut Warnings,
) -> NamespacesByHost<'a> {
    let mut namespaces_by_host = NamespacesByHost::new();
    if routes.iter().all(|route| route.key.namespace == routes[0].key.namespace) {
        return namespaces_by_host;
    }
    for route in routes {
        for host in route.hosts.iter().map(|host| more_specific_host(host, listener)) {
            let known = namespaces_by_host.entry(host).or_default();
            if known.iter().any(|key| key.namespace == route.key.namespace) {
                continue;
            }
            if let Some(&first) = known.first() {
                let message = format!(
                    "{first} and {} share {} on {}: the more specific match wins, and then the \
                     older route; to reserve a host for one namespace, set allowedRoutes on a \
                     listener for that host",
                    route.key,
                    describe_host(host),
                    listener.owner,
                );
                for key in [first, route.key] {
                    let problem = Problem::new("HostShared", &*message);
                    warnings.entry(key.clone()).or_default().push(problem);
                }
            }
            known.push(route.key);
        }
    }
    namespaces_by_host
}

/// If the pattern `host` covers the listener's host name, returns that name. Otherwise returns
/// `host`.
fn more_specific_host<'a>(host: &'a str, listener: &'a Listener) -> &'a str {
    if pattern_covers_host(host, &listener.hostname) { &listener.hostname } else { host }
}
