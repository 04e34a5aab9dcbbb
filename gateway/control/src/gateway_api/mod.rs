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
use self::join::AttachedRoute;
use self::listener::AllowedNamespaces;
use self::route::ParentAttachment;
use crate::kind::{Key, Kind};
use crate::memo::{Memos, Pass};
use crate::policies::Policies;
use crate::services::Services;
use crate::translation::{Frontend, Scope, Warnings};

/// The Gateways of Skiff's classes, and their routes.
#[derive(Default)]
pub(super) struct GatewayApi {
    pub(super) gateways: Memos<Gateway>,
    pub(super) routes: Memos<Vec<ParentAttachment>>,
    /// The number of routes on each listener of a Gateway.
    pub(super) attached_route_counts: HashMap<Key, Vec<usize>>,
    /// The Gateways whose routes lead to the target of a BackendTLSPolicy.
    pub(super) backend_tls_ancestors: HashMap<Key, BTreeSet<Key>>,
    /// The ports without a valid listener. They serve nothing, but keep their hosts.
    pub(super) closed_frontends: Vec<Frontend>,
}

impl GatewayApi {
    pub(super) fn translate_changes(
        &mut self,
        pass: &mut Pass<'_>,
        services: &Services,
        policies: &Policies,
    ) {
        self.gateways.update(pass, &[Kind::Gateway], &|reader, _, object| {
            gateway::plan_gateway(Scope::new(reader, services, policies), object)
        });
        self.routes.update(pass, Kind::ROUTES, &|reader, _, object| {
            Some(route::plan_attachments(
                Scope::new(reader, services, policies),
                &self.gateways,
                object,
            ))
        });
    }

    pub(super) fn assemble_frontends(&mut self, warnings: &mut Warnings) -> Vec<Frontend> {
        self.attached_route_counts.clear();
        self.backend_tls_ancestors.clear();
        self.closed_frontends.clear();
        let mut by_listener: HashMap<(&Key, usize), Vec<AttachedRoute<'_>>> = HashMap::new();
        for (key, parents) in self.routes.oldest_first() {
            for ParentAttachment { gateway, listeners, rules, .. } in parents {
                for (listener, hosts) in listeners {
                    let attached = AttachedRoute { key, rules, hosts };
                    by_listener.entry((gateway, *listener)).or_default().push(attached);
                }
                for policy in &rules.tls_policies {
                    self.backend_tls_ancestors
                        .entry(policy.clone())
                        .or_default()
                        .insert(gateway.clone());
                }
            }
        }
        let mut frontends = Vec::new();
        for (key, gateway) in self.gateways.oldest_first() {
            let indexes = 0..gateway.listeners.len();
            let routes = Vec::from_iter(
                indexes.map(|index| by_listener.remove(&(key, index)).unwrap_or_default()),
            );
            let accepted_counts =
                routes.iter().zip(&gateway.listeners).map(|(attached, listener)| {
                    let allowed =
                        attached.iter().filter(|route| listener.kinds.contains(&route.key.kind));
                    allowed.filter(|route| route.rules.rejection_reason().is_none()).count()
                });
            self.attached_route_counts.insert(key.clone(), accepted_counts.collect());
            // With an unusable address all listeners are closed, and keep their hosts.
            let addresses = gateway.addresses.clone().unwrap_or_default();
            let [open, closed] = join::build_ports(gateway, &routes, warnings).map(|ports| {
                let oldest = key.clone();
                let key = key.clone();
                let addresses = addresses.clone();
                (!ports.is_empty()).then_some(Frontend { key, oldest, ports, addresses })
            });
            frontends.extend(open);
            self.closed_frontends.extend(closed);
        }
        frontends
    }

    /// Whether a Gateway's listeners for a host pattern admit only their own namespace, and so
    /// keep the host from `namespace` even without a route.
    pub(super) fn reserves_host_against(
        &self,
        gateway: &Key,
        pattern: &str,
        namespace: &str,
    ) -> bool {
        let Some(gateway) = self.gateways.get(gateway) else { return false };
        let mut listeners_for_host = gateway
            .listeners
            .iter()
            .filter(|listener| listener.hostname.trim_start_matches('*') == pattern);
        let excludes_namespace = |listener: &listener::Listener| {
            matches!(listener.namespaces, AllowedNamespaces::Same)
                && *listener.owner.namespace != *namespace
        };
        !pattern.is_empty() && listeners_for_host.all(excludes_namespace)
    }
}
