//! Joins the listeners of a Gateway and their routes into ports.
//!
//! An invalid listener or rule keeps its place and refuses. Left out, it would hand its requests
//! to a wider one, which may lack its guards or belong to another namespace.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use skiff_gateway::table::{self, Policy, Port, Protocol, Routes, Serves};

use super::gateway::Gateway;
use super::listener::{Family, Listener};
use super::route::{Rules, covers};
use crate::kind::{Key, Kind};
use crate::problem::Problem;
use crate::translation::{Warnings, describe_host};

/// A route on a listener.
pub(super) struct Attached<'a> {
    pub(super) key: &'a Key,
    pub(super) rules: &'a Rules,
    /// The route's host names that fit the listener.
    pub(super) hosts: &'a [String],
}

/// The oldest route of each namespace on a host, oldest first.
type Tenants<'a> = BTreeMap<&'a str, Vec<&'a Key>>;

/// Returns the ports with a valid listener, and those without one.
pub(super) fn ports(
    gateway: &Gateway,
    routes: &[Vec<Attached<'_>>],
    warnings: &mut Warnings,
) -> [Vec<Arc<Port>>; 2] {
    let mut protocols = BTreeMap::new();
    let mut open = HashSet::new();
    let mut all = Vec::from_iter(gateway.listeners.iter().zip(routes));
    // Of listeners with the same host name the first counts.
    all.sort_by_key(|(listener, _)| listener.problem().is_some());
    for (listener, routes) in all {
        let Some(family) = listener.family.or_else(|| likely_family(gateway, listener.port)) else {
            continue;
        };
        let problem =
            listener.problem().or(gateway.refused.as_ref()).or(gateway.addresses.as_ref().err());
        if problem.is_none() {
            open.insert((listener.port, family));
        }
        let tenants = tenants(listener, routes, warnings);
        // Nothing tells the connections of two routes apart, so the oldest gets them all.
        let oldest = || routes.iter().find_map(|it| it.rules.stream.clone()).unwrap_or_default();
        let protocol = protocols.entry((listener.port, family)).or_insert_with(|| match family {
            Family::Http => Protocol::Http(Vec::new()),
            Family::Tls => Protocol::Tls(Vec::new()),
            Family::Tcp => Protocol::Tcp(oldest().guarded(&listener.policies)),
            Family::Udp => Protocol::Udp(oldest().guarded(&listener.policies)),
        });
        let (Protocol::Http(listeners) | Protocol::Tls(listeners)) = protocol else { continue };
        let name = format!("{}, listener {}", listener.owner, listener.name);
        let closing = problem.map(|problem| {
            let invalid = Some(problem.message.clone());
            vec![Arc::new(Policy { name: name.clone(), invalid, ..Policy::default() })]
        });
        listeners.push(table::Listener {
            name,
            hostname: listener.hostname.clone(),
            tls: listener.tls.clone().filter(|_| problem.is_none()),
            serves: serves(listener, routes, &tenants),
            policies: closing.unwrap_or_else(|| listener.policies.clone()),
        });
    }
    let mut ports = [Vec::new(), Vec::new()];
    for (key @ (number, _), protocol) in protocols {
        ports[usize::from(!open.contains(&key))].push(Arc::new(Port { number, protocol }));
    }
    ports
}

/// The family in which a listener with an unknown protocol closes its hosts.
fn likely_family(gateway: &Gateway, port: u16) -> Option<Family> {
    let neighbour = gateway.listeners.iter().filter(|it| it.port == port).find_map(|it| it.family);
    neighbour.or(match port {
        80 => Some(Family::Http),
        443 => Some(Family::Tls),
        _ => None,
    })
}

fn serves(listener: &Listener, routes: &[Attached<'_>], tenants: &Tenants<'_>) -> Serves {
    let by_host = routes.iter().flat_map(|it| it.hosts.iter().map(|host| (host, it.rules)));
    if listener.kinds.contains(&Kind::TlsRoute) {
        let all = by_host.filter_map(|(host, rules)| Some((host.clone(), rules.stream.clone()?)));
        return Serves::Streams(all.collect());
    }
    let all = by_host.flat_map(|(host, rules)| {
        // The requests of a dropped rule may go to its neighbours, but not to another namespace.
        let dropped = rules.dropped.iter().filter(move |_| {
            tenants.get(narrowed(host, listener)).is_some_and(|all| all.len() > 1)
                || routes.iter().any(|it| it.rules.has_foreign_backend && it.hosts.contains(host))
        });
        dropped.chain(&rules.http).map(move |route| (host.as_str(), route))
    });
    // Every route for the listener's own host name has it by right, not as a fallback.
    let owned = tenants.iter().filter(|(host, _)| **host != listener.hostname);
    let owned =
        owned.map(|(host, all)| (*host, all.iter().map(|it| it.namespace.clone()).collect()));
    Serves::Http(Arc::new(Routes::new(all).owned(owned)))
}

/// Finds the namespaces on each host, and tells those that meet.
fn tenants<'a>(
    listener: &'a Listener,
    routes: &[Attached<'a>],
    warnings: &mut Warnings,
) -> Tenants<'a> {
    let mut tenants = Tenants::new();
    if routes.iter().all(|route| route.key.namespace == routes[0].key.namespace) {
        return tenants;
    }
    for route in routes {
        for host in route.hosts.iter().map(|host| narrowed(host, listener)) {
            let known = tenants.entry(host).or_default();
            if known.iter().any(|key| key.namespace == route.key.namespace) {
                continue;
            }
            if let Some(&first) = known.first() {
                let message = format!(
                    "{first} and {} share {} on {}: the more specific match wins, then the older; a listener's allowedRoutes reserve a host",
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
    tenants
}

fn narrowed<'a>(host: &'a str, listener: &'a Listener) -> &'a str {
    if covers(host, &listener.hostname) { &listener.hostname } else { host }
}
