//! Translates the Gateways and routes of the Gateway API into ports of the routing table.
//!
//! Each object is first translated separately. Then each route is combined with its listeners.

pub(super) mod gateway;
pub(super) mod listener;
pub(super) mod route;

pub(super) mod backends;
mod closed;
mod filters;
mod join;
pub(super) mod rules;

use std::collections::{BTreeSet, HashMap};

use self::gateway::Gateway;
use self::join::AttachedRoute;
use self::listener::AllowedNamespaces;
use self::route::ParentAttachment;
use crate::kind::{Kind, ObjectKey};
use crate::memo::{ConfigUpdate, PerObjectConfigCache};
use crate::policies::Policies;
use crate::services::Services;
use crate::translation::{
    FrontendPortGroup, HostOwners, RefusedHosts, TranslationContext, Warnings,
};

/// The translated Gateways whose GatewayClass belongs to Skiff, and their routes.
#[derive(Default)]
pub(super) struct GatewayApi {
    pub(super) gateways: PerObjectConfigCache<Gateway>,
    pub(super) routes: PerObjectConfigCache<Vec<ParentAttachment>>,
    /// For each Gateway, the number of accepted routes on each of its listeners.
    pub(super) attached_route_counts: HashMap<ObjectKey, Vec<usize>>,
    /// For each BackendTLSPolicy, the Gateways that have a route to the policy's target.
    pub(super) backend_tls_ancestors: HashMap<ObjectKey, BTreeSet<ObjectKey>>,
    /// For each Gateway, the ports that have no valid listener. These ports reject all requests.
    /// Their host names remain reserved, so that no other Gateway or Ingress receives these
    /// requests.
    pub(super) closed_frontends: Vec<FrontendPortGroup>,
}

impl GatewayApi {
    pub(super) fn update_config_from_changed_objects(
        &mut self,
        pass: &mut ConfigUpdate<'_>,
        services: &Services,
        policies: &Policies,
    ) {
        self.gateways.update(pass, &[Kind::Gateway], &|reader, _, object| {
            gateway::plan_gateway(
                TranslationContext::new(reader, services, policies),
                &object.decode(),
            )
        });
        self.routes.update(pass, Kind::ROUTES, &|reader, _, object| {
            Some(route::plan_attachments(
                TranslationContext::new(reader, services, policies),
                &self.gateways,
                &object.decode(),
            ))
        });
    }

    /// Combines each Gateway with its attached routes. Returns one group of ports for each Gateway
    /// that has a valid listener.
    pub(super) fn assemble_frontends(
        &mut self,
        owners: &HostOwners,
        refused: &RefusedHosts,
        warnings: &mut Warnings,
    ) -> Vec<FrontendPortGroup> {
        self.warn_of_unenforceable_restrictions(warnings);
        self.attached_route_counts.clear();
        self.backend_tls_ancestors.clear();
        self.closed_frontends.clear();
        let mut by_listener: HashMap<(&ObjectKey, usize), Vec<AttachedRoute<'_>>> = HashMap::new();
        for (key, parents) in self.routes.oldest_first() {
            for ParentAttachment { gateway, listeners, rules, .. } in parents {
                for (listener, hosts) in listeners {
                    let attached = AttachedRoute { key, rules, hosts: hosts.into() };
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
            let mut routes = Vec::from_iter(
                indexes.map(|index| by_listener.remove(&(key, index)).unwrap_or_default()),
            );
            join::remove_refused_hosts((key, gateway), refused, &mut routes);
            let accepted_counts =
                routes.iter().zip(&gateway.listeners).map(|(attached, listener)| {
                    let allowed =
                        attached.iter().filter(|route| listener.kinds.contains(&route.key.kind));
                    allowed.filter(|route| route.rules.rejection_reason().is_none()).count()
                });
            self.attached_route_counts.insert(key.clone(), accepted_counts.collect());
            // If the Gateway requests an unusable address, all its listeners reject requests. Their
            // host names remain reserved, so that no other Gateway or Ingress receives these
            // requests.
            let addresses = gateway.addresses.clone().unwrap_or_default();
            let ports = join::build_ports((key, gateway), &routes, owners, warnings);
            let [open, closed] = ports.map(|ports| {
                let oldest = key.clone();
                let key = key.clone();
                let addresses = addresses.clone();
                (!ports.is_empty()).then_some(FrontendPortGroup { key, oldest, ports, addresses })
            });
            frontends.extend(open);
            self.closed_frontends.extend(closed);
        }
        frontends
    }

    /// Returns whether `gateway` forbids `namespace` to use the host name `pattern`, even if the
    /// Gateway has no route for that host.
    ///
    /// The Gateway forbids this if every listener for that host belongs to another namespace and
    /// allows only routes from its own namespace.
    pub(super) fn forbids_host_to_namespace(
        &self,
        gateway: &ObjectKey,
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
