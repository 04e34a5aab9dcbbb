//! Divides the hosts of ports 80 and 443 among frontends.
//!
//! A frontend claims the hosts of its routes and listeners. A host has one holder for both
//! ports, and the most specific pattern decides. A listener's claim yields to a route's, so a
//! Gateway can be set up beside the Ingresses before any host moves. A host that a namespace
//! gives up in one frontend goes to that namespace in another, not to a guest.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use skiff_gateway::table::{Listener, Serves, Share, Source, host_patterns};

use super::{Holders, Member};
use crate::gateway_api::GatewayApi;
use crate::kind::{Key, Kind};
use crate::objects::Objects;
use crate::problem::Problem;
use crate::translation::{Warnings, describe_host};

/// The claims to each pattern of [`host_patterns`] by frontend and namespace, the holder's first.
pub(super) struct Hosts<'a>(BTreeMap<&'a str, Vec<Claim<'a>>>);

struct Claim<'a> {
    frontend: &'a Key,
    /// The Ingress or route; for a listener, the frontend.
    object: Key,
    /// A wildcard that covers one label.
    is_shallow: bool,
}

impl<'a> Hosts<'a> {
    pub(super) fn elect(
        objects: &Objects,
        gateways: &GatewayApi,
        members: &[Member<'a>],
        holders: &mut Holders,
    ) -> Self {
        let mut hosts = Self(BTreeMap::new());
        for member in members {
            member.port.listeners().iter().for_each(|listener| hosts.claim(*member, listener));
        }
        let created = |key: &Key| objects.get(key).map(|object| object.created);
        for (pattern, claims) in &mut hosts.0 {
            let item = ["@", *pattern].concat();
            if let [only] = &claims[..] {
                holders.grant(only.frontend, &item, false);
                continue;
            }
            let tenant = |object: &Key| format!("{item}/{}", object.namespace);
            let frontends = BTreeSet::from_iter(claims.iter().map(|claim| claim.frontend));
            let route = claims.iter().filter(|claim| claim.is_route());
            let route = route.min_by_key(|it| created(&it.object)).map(|it| it.object.clone());
            claims.sort_by_cached_key(|claim| {
                let Claim { frontend, object, .. } = claim;
                let yields = |to: &Key| !gateways.reserves(frontend, pattern, &to.namespace);
                let gateway = created(frontend).filter(|_| frontend.kind == Kind::Gateway);
                (
                    !claim.is_route() && route.as_ref().is_some_and(yields),
                    frontends.iter().map(|any| holders.rank(any, &tenant(object))).min(),
                    holders.rank(frontend, &item),
                    holders.rank_namespace(&describe_host(pattern), &object.namespace),
                    created(object).max(gateway),
                    object.clone(),
                )
            });
            let mut seen = HashSet::new();
            claims.retain(|claim| seen.insert((claim.frontend, claim.object.namespace.clone())));
            let holder = &claims[0];
            let is_contested = frontends.len() > 1;
            holders.grant(holder.frontend, &item, is_contested);
            if is_contested && holder.is_route() {
                holders.grant(holder.frontend, &tenant(&holder.object), true);
                if waiting(claims).any(|claim| claim.object.kind == Kind::Ingress) {
                    holders.reserve(&describe_host(pattern), &holder.object.namespace);
                }
            }
        }
        hosts
    }

    /// The receivers of all patterns among the members of one port.
    pub(super) fn shares(&self, members: &[Member<'_>]) -> Vec<(&'a str, Share)> {
        let share = |pattern: &str, holder: &Claim<'_>| {
            let near = position(members, holder.frontend, pattern)
                .or_else(|| self.receiver(members, pattern, false));
            let is_wildcard = pattern.starts_with('.');
            Share::new(near, if is_wildcard { self.receiver(members, pattern, true) } else { near })
        };
        self.0.iter().map(|(&pattern, claims)| (pattern, share(pattern, &claims[0]))).collect()
    }

    /// The holder of a host for which `frontend` has a route in vain.
    pub(super) fn rival(&self, frontend: &Key) -> Option<&Key> {
        Some(&self.0.values().find(|all| waiting(all).any(|it| it.frontend == frontend))?[0].object)
    }

    /// Tells both sides of a contested host, and of a host within another namespace's wildcard.
    pub(super) fn warn(&self, warnings: &mut Warnings) {
        let mut notify = |affected: &[&Claim<'_>], message: String| {
            for claim in affected {
                let problem = Problem::new("HostConflict", &*message);
                warnings.entry(claim.object.clone()).or_default().push(problem);
            }
        };
        for (pattern, claims) in &self.0 {
            let holder = &claims[0];
            let serves = || {
                let host = describe_host(pattern);
                format!("{} has {host} on ports 80 and 443 of the nodes", holder.object)
            };
            for waiting in waiting(claims) {
                let rest = "takes over when the holder gives it up";
                notify(&[holder, waiting], format!("{}; {} {rest}", serves(), waiting.object));
            }
            let wider = self.covering(pattern, false).find(|(wider, _)| wider != pattern);
            if let Some((wider, other)) = wider
                && (other.is_route() || !wider.is_empty())
                && other.frontend != holder.frontend
                && other.object.namespace != holder.object.namespace
            {
                let rest = format!("{} for {} does not apply", other.object, describe_host(wider));
                // One rule without a host must not bring an Event to every site.
                let affected = &[holder, other][usize::from(wider.is_empty())..];
                notify(affected, format!("{}; {rest}", serves()));
            }
        }
    }

    fn claim(&mut self, member: Member<'a>, listener: &'a Listener) {
        let own = listener.hostname.trim_start_matches('*');
        let mut add = |host: &'a str, source: Option<&Source>, single_label: bool| {
            // One of the two covers the other.
            let pattern = if host.len() > own.len() { host } else { own };
            let object = source.and_then(key_of).unwrap_or_else(|| member.key.clone());
            let claims = self.0.entry(pattern).or_default();
            if claims.last().is_none_or(|it| it.frontend != member.key || it.object != object) {
                let is_shallow = single_label && pattern.starts_with('.');
                claims.push(Claim { frontend: member.key, object, is_shallow });
            }
        };
        match &listener.serves {
            Serves::Http(routes) => {
                for (host, route) in routes.hosts() {
                    add(host, Some(&route.source), route.single_label_wildcard);
                }
            }
            Serves::Streams(routes) => {
                for (host, route) in routes {
                    add(host.trim_start_matches('*'), Some(&route.source), false);
                }
            }
        }
        if !(member.is_closed && own.is_empty()) {
            add(own, None, false);
        }
    }

    /// The member that serves a pattern. If the holder does not listen for it on this port, only
    /// a frontend of its namespace, or one with only that namespace's routes, may stand in.
    fn receiver(&self, members: &[Member<'_>], pattern: &str, is_deep: bool) -> Option<usize> {
        let (held, holder) = self.covering(pattern, is_deep).next()?;
        // A frontend would serve it by its most specific claim.
        let mut seen = HashSet::new();
        let is_kin = |claim: &Claim<'_>| claim.object.namespace == holder.object.namespace;
        let mut stand_ins = self.covering(pattern, is_deep).filter(|&(wider, claim)| {
            let mut own = self.0[wider].iter().filter(|it| it.frontend == claim.frontend);
            seen.insert(claim.frontend)
                && (held.is_empty()
                    || claim.frontend.namespace == holder.frontend.namespace
                    || (is_kin(claim) && own.all(|it| is_kin(it) || !it.is_route())))
        });
        stand_ins.find_map(|(_, claim)| position(members, claim.frontend, pattern))
    }

    /// The claims that cover the hosts of a pattern, the most specific first.
    fn covering<'b>(
        &'b self,
        pattern: &'b str,
        is_deep: bool,
    ) -> impl Iterator<Item = (&'b str, &'b Claim<'a>)> {
        host_patterns(pattern).flat_map(move |wider| {
            let is_deep = is_deep || pattern[..pattern.len() - wider.len()].contains('.');
            let claims = self.0.get(wider).into_iter().flatten();
            claims.filter(move |it| !(is_deep && it.is_shallow)).map(move |claim| (wider, claim))
        })
    }
}

impl Claim<'_> {
    fn is_route(&self) -> bool {
        self.object != *self.frontend
    }
}

/// The member of a frontend, if it listens for the pattern.
fn position(members: &[Member<'_>], frontend: &Key, pattern: &str) -> Option<usize> {
    members.iter().position(|it| it.key == frontend && it.port.listener(pattern).is_some())
}

/// The routes of other frontends than the holder.
fn waiting<'b, 'a>(claims: &'b [Claim<'a>]) -> impl Iterator<Item = &'b Claim<'a>> {
    claims.iter().filter(move |claim| claim.is_route() && claim.frontend != claims[0].frontend)
}

fn key_of(source: &Source) -> Option<Key> {
    let kind = *Kind::ALL.iter().find(|kind| kind.name() == source.kind)?;
    Some(Key { kind, namespace: source.namespace.clone(), name: source.name.clone() })
}
