//! Gateway API: translates Gateways and routes, and joins them into ports.

pub(super) mod gateway;
pub(super) mod listener;
pub(super) mod route;

pub(super) mod backends;
mod filters;
mod join;
pub(super) mod rules;

use std::collections::{BTreeSet, HashMap};

use self::gateway::Gateway;
use self::join::Attached;
use self::listener::Namespaces;
use self::route::Parent;
use crate::kind::{Key, Kind};
use crate::memo::{Memos, Pass};
use crate::policies::Policies;
use crate::services::Services;
use crate::translation::{Frontend, Scope, Warnings};

/// The Gateways of Skiff's classes, and their routes.
#[derive(Default)]
pub(super) struct GatewayApi {
    pub(super) gateways: Memos<Gateway>,
    pub(super) routes: Memos<Vec<Parent>>,
    /// The number of routes on each listener of a Gateway.
    pub(super) attached: HashMap<Key, Vec<usize>>,
    /// The Gateways whose routes lead to the target of a BackendTLSPolicy.
    pub(super) ancestors: HashMap<Key, BTreeSet<Key>>,
    /// The ports without a valid listener. They serve nothing, but keep their hosts.
    pub(super) closed: Vec<Frontend>,
}

impl GatewayApi {
    pub(super) fn update(&mut self, pass: &mut Pass<'_>, services: &Services, policies: &Policies) {
        self.gateways.update(pass, &[Kind::Gateway], &|reader, _, object| {
            gateway::plan(Scope::new(reader, services, policies), object)
        });
        self.routes.update(pass, Kind::ROUTES, &|reader, _, object| {
            Some(route::plan(Scope::new(reader, services, policies), &self.gateways, object))
        });
    }

    pub(super) fn assemble(&mut self, warnings: &mut Warnings) -> Vec<Frontend> {
        self.attached.clear();
        self.ancestors.clear();
        self.closed.clear();
        let mut by_listener: HashMap<(&Key, usize), Vec<Attached<'_>>> = HashMap::new();
        for (key, parents) in self.routes.oldest_first() {
            for Parent { gateway, listeners, rules, .. } in parents {
                for (listener, hosts) in listeners {
                    let attached = Attached { key, rules, hosts };
                    by_listener.entry((gateway, *listener)).or_default().push(attached);
                }
                for policy in &rules.tls_policies {
                    self.ancestors.entry(policy.clone()).or_default().insert(gateway.clone());
                }
            }
        }
        let mut frontends = Vec::new();
        for (key, gateway) in self.gateways.oldest_first() {
            let indexes = 0..gateway.listeners.len();
            let routes = Vec::from_iter(
                indexes.map(|index| by_listener.remove(&(key, index)).unwrap_or_default()),
            );
            let accepted = routes.iter().zip(&gateway.listeners).map(|(all, listener)| {
                let taken = all.iter().filter(|it| listener.kinds.contains(&it.key.kind));
                taken.filter(|it| it.rules.refusal().is_none()).count()
            });
            self.attached.insert(key.clone(), accepted.collect());
            // With an unusable address all listeners are closed, and keep their hosts.
            let addresses = gateway.addresses.clone().unwrap_or_default();
            let [open, closed] = join::ports(gateway, &routes, warnings).map(|ports| {
                let oldest = key.clone();
                let key = key.clone();
                let addresses = addresses.clone();
                (!ports.is_empty()).then_some(Frontend { key, oldest, ports, addresses })
            });
            frontends.extend(open);
            self.closed.extend(closed);
        }
        frontends
    }

    /// Whether a Gateway's listeners for a host pattern admit only their own namespace, and so
    /// keep the host from `namespace` even without a route.
    pub(super) fn reserves(&self, gateway: &Key, pattern: &str, namespace: &str) -> bool {
        let Some(gateway) = self.gateways.get(gateway) else { return false };
        let mut named =
            gateway.listeners.iter().filter(|it| it.hostname.trim_start_matches('*') == pattern);
        !pattern.is_empty()
            && named.all(|it| {
                matches!(it.namespaces, Namespaces::Same) && *it.owner.namespace != *namespace
            })
    }
}
