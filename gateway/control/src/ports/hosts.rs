//! Decides who serves each host name on ports 80 and 443, which Gateways and Ingresses share.
//!
//! A *frontend* is one Gateway, or all Ingresses together. A frontend *claims* a host name if one
//! of its routes or listeners specifies that name. One of the claims wins, and its frontend is the
//! *holder* of the name on both ports. If several host patterns match a request, the most specific
//! pattern decides.
//!
//! The claim of a route wins over the claim of a listener. So a Gateway can be set up next to the
//! Ingresses without taking their host names before it has routes for them.
//!
//! A namespace may use a host name in two frontends. If it removes the name from one of them, the
//! name goes to its other frontend, and not to a different namespace.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use skiff_gateway_dataplane::table::{Listener, Serves, Share, Source, host_patterns};

use super::{Kept, PortAndHostAssignments, PortRequest};
use crate::gateway_api::GatewayApi;
use crate::kind::{Kind, ObjectKey};
use crate::objects::WatchedObjects;
use crate::problem::Problem;
use crate::translation::{Warnings, describe_host};

/// For each host pattern, the Ingresses, routes and listeners that want to serve it. The patterns
/// have the form of [`host_patterns`]. Each list has one item for each pair of a namespace and a
/// frontend. A frontend is a Gateway or the group of all Ingresses. The item that gets the pattern
/// comes first.
pub(super) struct HostClaims<'a>(BTreeMap<&'a str, Vec<CandidateForHostname<'a>>>);

struct CandidateForHostname<'a> {
    frontend: &'a ObjectKey,
    /// The Ingress or route that wants to serve the host name. If a listener specifies the name,
    /// this is the key of the listener's Gateway, or of the group of all Ingresses.
    object: ObjectKey,
    /// Whether the host pattern is a wildcard whose `*` stands for exactly one DNS label, as in an
    /// Ingress. Then `*.shop.test` matches `a.shop.test`, but not `a.b.shop.test`.
    is_single_label_wildcard: bool,
}

/// The host names of a pattern that a decision is about.
#[derive(Clone, Copy, PartialEq)]
enum Depth {
    /// The exact name, or the names where the wildcard stands for one DNS label.
    Near,
    /// The names where the wildcard stands for several DNS labels.
    Deep,
}

impl<'a> HostClaims<'a> {
    /// Collects the host patterns that the Gateways and Ingresses in `members` want to serve on
    /// ports 80 and 443. Then decides who gets each pattern.
    pub(super) fn assign_hostnames(
        objects: &WatchedObjects,
        gateways: &GatewayApi,
        members: &[PortRequest<'a>],
        holders: &mut PortAndHostAssignments,
    ) -> Self {
        let mut hosts = Self(BTreeMap::new());
        for member in members {
            member
                .port
                .listeners()
                .iter()
                .for_each(|listener| hosts.add_hostnames_of_listener(*member, listener));
        }
        let created = |key: &ObjectKey| objects.get(key).map(|object| object.created);
        for (pattern, claims) in &mut hosts.0 {
            let item = ["@", *pattern].concat();
            if let [only] = &claims[..] {
                holders.assign_port_or_host(only.frontend, &item, Kept::InMemory);
                continue;
            }
            let namespace_item = |object: &ObjectKey| format!("{item}/{}", object.namespace);
            let frontends = BTreeSet::from_iter(claims.iter().map(|claim| claim.frontend));
            let route_claims = claims.iter().filter(|claim| claim.is_route());
            let oldest_claim = route_claims.min_by_key(|claim| created(&claim.object));
            let oldest_route = oldest_claim.map(|claim| claim.object.clone());
            claims.sort_by_cached_key(|claim| {
                let CandidateForHostname { frontend, object, .. } = claim;
                let yields_to = |route: &ObjectKey| {
                    !gateways.forbids_host_to_namespace(frontend, pattern, &route.namespace)
                };
                let gateway = created(frontend).filter(|_| frontend.kind == Kind::Gateway);
                // Sort the candidates for the host name by this tuple, so that the winner comes
                // first. A route beats a listener, unless the listener's Gateway reserves the name.
                // After that, whoever already serves the name is preferred, and then the oldest
                // object.
                (
                    !claim.is_route() && oldest_route.as_ref().is_some_and(yields_to),
                    frontends
                        .iter()
                        .map(|candidate| {
                            holders.rank_for_port_or_host(candidate, &namespace_item(object))
                        })
                        .min(),
                    holders.rank_for_port_or_host(frontend, &item),
                    holders.rank_namespace(&describe_host(pattern), &object.namespace),
                    created(object).max(gateway),
                    object.clone(),
                )
            });
            let mut seen = HashSet::new();
            claims.retain(|claim| seen.insert((claim.frontend, claim.object.namespace.clone())));
            let holder = &claims[0];
            let is_contested = frontends.len() > 1;
            holders.assign_port_or_host(holder.frontend, &item, Kept::for_host(is_contested));
            if is_contested && holder.is_route() {
                let item = namespace_item(&holder.object);
                holders.assign_port_or_host(holder.frontend, &item, Kept::InRecord);
                if routes_waiting_for_hostname(claims)
                    .any(|claim| claim.object.kind == Kind::Ingress)
                {
                    holders.reserve_host_for_namespace(
                        &describe_host(pattern),
                        &holder.object.namespace,
                    );
                }
            }
        }
        hosts
    }

    /// Decides who receives the requests for each host pattern on one shared port: a Gateway, or
    /// the Ingresses. `members` lists the users of that port, and the result refers to them by
    /// index.
    pub(super) fn plan_dispatch_by_host_pattern(
        &self,
        members: &[PortRequest<'_>],
    ) -> Vec<(&'a str, Share)> {
        let share = |pattern: &str, holder: &CandidateForHostname<'_>| {
            let near = listening_member_index(members, holder.frontend, pattern)
                .or_else(|| self.find_index_serving_host_pattern(members, pattern, Depth::Near));
            let is_wildcard = pattern.starts_with('.');
            let deep = if is_wildcard {
                self.find_index_serving_host_pattern(members, pattern, Depth::Deep)
            } else {
                near
            };
            Share { near, deep }
        };
        self.0.iter().map(|(&pattern, claims)| (pattern, share(pattern, &claims[0]))).collect()
    }

    /// `frontend` is a Gateway or the group of all Ingresses. It may have a route for a host name
    /// that is assigned to someone else. In that case, this method returns the object that serves
    /// the name.
    pub(super) fn competing_holder(&self, frontend: &ObjectKey) -> Option<&ObjectKey> {
        let has_waiting_route = |claims: &&Vec<CandidateForHostname<'a>>| {
            routes_waiting_for_hostname(claims).any(|claim| claim.frontend == frontend)
        };
        let claims = self.0.values().find(has_waiting_route)?;
        Some(&claims[0].object)
    }

    /// Adds a warning if two Gateways want the same host name, or if a Gateway and the Ingresses
    /// do. Both the winning and the losing object get a warning.
    ///
    /// A host name also causes a warning if it matches someone else's wildcard from a different
    /// namespace.
    pub(super) fn warn_about_conflicts(&self, warnings: &mut Warnings) {
        let mut notify = |affected: &[&CandidateForHostname<'_>], message: String| {
            for claim in affected {
                let problem = Problem::new("HostConflict", &*message);
                warnings.entry(claim.object.clone()).or_default().push(problem);
            }
        };
        for (pattern, claims) in &self.0 {
            let holder = &claims[0];
            let describe_holder = || {
                let host = describe_host(pattern);
                format!("{} serves {host} on ports 80 and 443 of the nodes", holder.object)
            };
            for waiting in routes_waiting_for_hostname(claims) {
                let outcome = "takes over when the current holder gives up the host";
                notify(
                    &[holder, waiting],
                    format!("{}; {} {outcome}", describe_holder(), waiting.object),
                );
            }
            let wider = self
                .candidates_matching_host_pattern(pattern, Depth::Near)
                .find(|(wider, _)| wider != pattern);
            if let Some((wider, other)) = wider
                && (other.is_route() || !wider.is_empty())
                && other.frontend != holder.frontend
                && other.object.namespace != holder.object.namespace
            {
                let outcome = format!(
                    "{} for {} does not apply to this host",
                    other.object,
                    describe_host(wider)
                );
                // A rule without a host matches every host name. If the conflict is with such a
                // rule, warn only the object that contains the rule. Otherwise, this one rule would
                // cause an Event for every other host name.
                let affected = &[holder, other][usize::from(wider.is_empty())..];
                notify(affected, format!("{}; {outcome}", describe_holder()));
            }
        }
    }

    fn add_hostnames_of_listener(&mut self, member: PortRequest<'a>, listener: &'a Listener) {
        let listener_host = listener.hostname.trim_start_matches('*');
        let mut add = |host: &'a str, source: Option<&Source>, single_label: bool| {
            // One of the two host patterns covers the other, so the longer pattern is the more
            // specific.
            let pattern = if host.len() > listener_host.len() { host } else { listener_host };
            let object = source.and_then(key_of_source).unwrap_or_else(|| member.key.clone());
            let claims = self.0.entry(pattern).or_default();
            if claims.last().is_none_or(|last| last.frontend != member.key || last.object != object)
            {
                let is_shallow = single_label && pattern.starts_with('.');
                claims.push(CandidateForHostname {
                    frontend: member.key,
                    object,
                    is_single_label_wildcard: is_shallow,
                });
            }
        };
        match &listener.serves {
            Serves::Http(routes) => {
                for (host, route) in routes.hosts() {
                    add(host, Some(&route.source), route.single_label_wildcard);
                }
            }
            Serves::Streams(routes) => {
                for (host, route) in routes.iter().filter(|(_, route)| !route.is_placeholder()) {
                    add(host.trim_start_matches('*'), Some(&route.source), false);
                }
            }
        }
        if !(member.is_closed && listener_host.is_empty()) {
            add(listener_host, None, false);
        }
    }

    /// Decides which member receives the requests for the host pattern `pattern` on a shared port.
    /// Returns its index in `members`. Each member is a Gateway or the group of all Ingresses.
    ///
    /// The pattern's assigned member may have no listener for the pattern on this port. Another
    /// member may then serve the pattern, in three cases. The assigned member won only through the
    /// empty pattern, which matches every host. Or the substitute is in the same namespace as the
    /// assigned member. Or all routes of the substitute for the pattern are in the namespace of the
    /// winning object.
    fn find_index_serving_host_pattern(
        &self,
        members: &[PortRequest<'_>],
        pattern: &str,
        depth: Depth,
    ) -> Option<usize> {
        let (held, holder) = self.candidates_matching_host_pattern(pattern, depth).next()?;
        // A Gateway, or the group of all Ingresses, can have several host patterns that match.
        // Consider only its most specific pattern, because it would serve the request with that
        // pattern.
        let mut seen = HashSet::new();
        let is_in_holder_namespace =
            |claim: &CandidateForHostname<'_>| claim.object.namespace == holder.object.namespace;
        let mut substitutes =
            self.candidates_matching_host_pattern(pattern, depth).filter(|&(wider, claim)| {
                let mut frontend_claims =
                    self.0[wider].iter().filter(|other| other.frontend == claim.frontend);
                seen.insert(claim.frontend)
                    && (held.is_empty()
                        || claim.frontend.namespace == holder.frontend.namespace
                        || (is_in_holder_namespace(claim)
                            && frontend_claims
                                .all(|other| is_in_holder_namespace(other) || !other.is_route())))
            });
        substitutes.find_map(|(_, claim)| listening_member_index(members, claim.frontend, pattern))
    }

    /// Returns the Ingresses, routes and listeners whose host pattern equals or includes `pattern`.
    /// Each is returned with its own pattern, and the most specific pattern comes first.
    fn candidates_matching_host_pattern<'b>(
        &'b self,
        pattern: &'b str,
        depth: Depth,
    ) -> impl Iterator<Item = (&'b str, &'b CandidateForHostname<'a>)> {
        host_patterns(pattern).flat_map(move |wider| {
            let is_deep =
                depth == Depth::Deep || pattern[..pattern.len() - wider.len()].contains('.');
            let claims = self.0.get(wider).into_iter().flatten();
            claims
                .filter(move |claim| !(is_deep && claim.is_single_label_wildcard))
                .map(move |claim| (wider, claim))
        })
    }
}

impl CandidateForHostname<'_> {
    fn is_route(&self) -> bool {
        self.object != *self.frontend
    }
}

/// Finds the Gateway or Ingress group `frontend` among the users of a shared port, and returns its
/// index in `members`. Returns `None` if it has no listener for the host pattern on that port.
fn listening_member_index(
    members: &[PortRequest<'_>],
    frontend: &ObjectKey,
    pattern: &str,
) -> Option<usize> {
    members
        .iter()
        .position(|member| member.key == frontend && member.port.listener(pattern).is_some())
}

/// Takes the candidates for one host name, with the winner first. Returns the routes and Ingresses
/// that must wait, because the name is assigned to another Gateway or to the Ingresses.
fn routes_waiting_for_hostname<'b, 'a>(
    claims: &'b [CandidateForHostname<'a>],
) -> impl Iterator<Item = &'b CandidateForHostname<'a>> {
    claims.iter().filter(move |claim| claim.is_route() && claim.frontend != claims[0].frontend)
}

fn key_of_source(source: &Source) -> Option<ObjectKey> {
    let kind = *Kind::ALL.iter().find(|kind| kind.name() == source.kind)?;
    Some(ObjectKey { kind, namespace: source.namespace.clone(), name: source.name.clone() })
}
