//! Decides which frontends get the ports of the nodes. Here, a frontend is a Gateway, or all
//! Ingresses together. This module does no I/O.
//!
//! Each port is assigned to one frontend, which is called its *holder*. On ports 80 and 443, the
//! holder only determines the protocol. All frontends with that protocol share the port, and the
//! module `hosts` assigns each host to one of them.
//!
//! A holder keeps its port or host as long as it requests it, which the module `holders` ensures. A
//! free port or host goes to the oldest object that requests it.
//!
//! With the setting `share-ingress-address`, the Service of the Ingresses also forwards to the
//! shared ports.

mod holders;
mod hosts;
#[cfg(test)]
pub(crate) mod tests;

use std::collections::{BTreeMap, HashMap};
use std::mem::discriminant;
use std::sync::Arc;

use skiff_gateway::table::{Port, Protocol};

pub(crate) use self::holders::{HOLDS, PortAndHostAssignments};
use self::hosts::HostClaims;
use crate::gateway_api::GatewayApi;
use crate::kind::{Key, Kind};
use crate::objects::Objects;
use crate::translation::{Frontend, Warnings};

/// The reason why a Gateway does not listen on a shared port of the nodes if the load balancer of
/// the Ingresses serves that port. This reason causes no warning. The leader recognizes it by its
/// text, which it reads from the annotations of other gateway pods' EndpointSlices.
pub(crate) const BALANCED: &str = "the load balancer of the Ingresses serves it";

/// The reason why a frontend does not get a port of the node.
#[derive(Debug, Clone, thiserror::Error)]
pub(crate) enum PortUnavailable {
    #[error("this port of the node was not requested")]
    NotAsked,
    #[error("the frontend has addresses of its own, so it does not use the node's ports")]
    OwnAddresses,
    #[error("{}", BALANCED)]
    Balanced,
    #[error("the port is reserved for the machine's own services")]
    Reserved,
    #[error("it is a hostPort of the pod {0}")]
    HostPort(String),
    #[error("{0} already uses this port")]
    HeldByGateway(Key),
    #[error("the Ingresses already use this port")]
    HeldByIngresses,
    #[error("{0} already serves the requested hosts on this port")]
    HostsHeld(Key),
}

/// The assignment of the nodes' ports to frontends. Every node opens these ports, unless it needs a
/// port for another purpose.
#[derive(Default)]
pub(crate) struct NodePortAssignments {
    pub(crate) holders: PortAndHostAssignments,
    /// For each frontend and port name, the port that the nodes open for the frontend, or the
    /// reason why the frontend does not get that port.
    outcomes: HashMap<(Key, String), Result<Arc<Port>, PortUnavailable>>,
}

/// A frontend's request for one port of the nodes.
#[derive(Clone, Copy)]
struct PortRequest<'a> {
    key: &'a Key,
    port: &'a Arc<Port>,
    /// Whether the port has no valid listener. Such a port serves nothing, but prevents other
    /// frontends from receiving its requests.
    is_closed: bool,
    /// Whether the frontend's Service has the type ClusterIP. Such a frontend is internal, so it is
    /// not published on a port that another frontend holds.
    is_internal: bool,
    /// Whether the frontend's Service also forwards to the other frontends that share the port.
    is_shared_address: bool,
}

impl NodePortAssignments {
    /// Returns the port that the nodes open for a port of a frontend, or the reason why the
    /// frontend does not get it.
    pub(crate) fn assigned_port(
        &self,
        frontend: &Key,
        port: &Port,
    ) -> Result<Arc<Port>, PortUnavailable> {
        let outcome = self.outcomes.get(&(frontend.clone(), port_name(port))).cloned();
        outcome.unwrap_or(Err(PortUnavailable::NotAsked))
    }

    /// Returns the shared port that has the same number as `port`, if the Service of the Ingresses
    /// forwards to the shared ports.
    pub(crate) fn shared_port_for_ingress_service(
        &self,
        objects: &Objects,
        port: &Port,
    ) -> Option<Arc<Port>> {
        self.assigned_port(&Frontend::ingress_key(), port)
            .ok()
            .filter(|_| is_ingress_address_shared(objects))
    }

    /// Assigns the nodes' ports and their hosts to `frontends`, which must be sorted from oldest to
    /// newest.
    pub(crate) fn assign_ports(
        &mut self,
        objects: &Objects,
        frontends: &[Frontend],
        gateways: &GatewayApi,
        warnings: &mut Warnings,
    ) {
        self.outcomes.clear();
        let mut by_port: BTreeMap<String, Vec<PortRequest<'_>>> = BTreeMap::new();
        for (list, is_closed) in [(frontends, false), (&gateways.closed_frontends[..], true)] {
            for frontend in list {
                let key = &frontend.key;
                let has_shared_address = is_ingress_address_shared(objects);
                let is_shared_address = has_shared_address && key.kind != Kind::Gateway;
                let is_internal =
                    !is_shared_address && frontend.service_type(objects) == "ClusterIP";
                let wants_ports = is_shared_address || frontend.wants_node_ports(objects);
                let is_hidden = |port: &Port| {
                    has_shared_address && is_internal && is_shareable_port_80_or_443(port)
                };
                for port in frontend.ports.iter().filter(|port| wants_ports && !is_hidden(port)) {
                    let member =
                        PortRequest { key, port, is_closed, is_internal, is_shared_address };
                    by_port.entry(port_name(port)).or_default().push(member);
                }
            }
        }
        let shared = Vec::from_iter(
            by_port.iter().map(|(name, requests)| self.elect_port_holder(name, requests)),
        );
        let members = shared.concat();
        let first = members.first().map(|member| member.key);
        let only_frontend = first.filter(|first| members.iter().all(|member| member.key == *first));
        if only_frontend.is_none() {
            let hosts =
                HostClaims::assign_hostnames(objects, gateways, &members, &mut self.holders);
            hosts.warn_about_conflicts(warnings);
            shared.iter().for_each(|members| self.build_shared_port(&hosts, members));
        }
        self.holders.finish_election(only_frontend);
    }

    /// Chooses the holder of the port `name`. Returns the requests of the frontends that share this
    /// port by host. The result is empty if the port cannot be shared.
    fn elect_port_holder<'a>(
        &mut self,
        name: &str,
        requests: &[PortRequest<'a>],
    ) -> Vec<PortRequest<'a>> {
        let candidates = requests.iter().filter(|request| {
            !request.is_closed || self.holders.already_has_port_or_host(request.key, name)
        });
        let holder =
            candidates.min_by_key(|request| self.holders.rank_for_port_or_host(request.key, name));
        if let Some(holder) = holder {
            self.holders.assign_port_or_host(holder.key, name, true);
        }
        let Some(holder) = holder.or(requests.first()) else { return Vec::new() };
        let shares = |member: &PortRequest<'_>| {
            is_shareable_port_80_or_443(holder.port)
                && (!member.is_internal || member.key == holder.key)
                && discriminant(&holder.port.protocol) == discriminant(&member.port.protocol)
        };
        for member in requests.iter().filter(|member| !member.is_closed) {
            let outcome = if member.key == holder.key || shares(member) {
                Ok(member.port.clone())
            } else if holder.key.kind == Kind::Gateway {
                Err(PortUnavailable::HeldByGateway(holder.key.clone()))
            } else {
                Err(PortUnavailable::HeldByIngresses)
            };
            self.outcomes.insert((member.key.clone(), name.to_owned()), outcome);
        }
        requests.iter().copied().filter(shares).collect()
    }

    /// Combines the ports of the frontends in `members` into one port, which selects the frontend
    /// by the request's host.
    fn build_shared_port(&mut self, hosts: &HostClaims<'_>, members: &[PortRequest<'_>]) {
        // A Gateway that is alone on a port keeps the whole port, so that it can, for example,
        // redirect on port 80 for other frontends on port 443. The Ingresses never get a Gateway's
        // hosts, even if they are alone on a port, because tenants can create Ingresses.
        let first = match members {
            [] => return,
            [only] if only.key.kind == Kind::Gateway => return,
            [first, ..] => first,
        };
        let parts = Vec::from_iter(members.iter().map(|member| &**member.port));
        let shares = hosts.plan_dispatch_by_host_pattern(members);
        let port = Arc::new(first.port.shared(&parts, &shares));
        for (index, member) in members.iter().enumerate().filter(|(_, member)| !member.is_closed) {
            let has_share = member.is_shared_address
                || shares.iter().any(|(_, share)| [share.near, share.deep].contains(&Some(index)));
            let outcome = match hosts.competing_holder(member.key).filter(|_| !has_share) {
                Some(rival) => Err(PortUnavailable::HostsHeld(rival.clone())),
                None => Ok(port.clone()),
            };
            self.outcomes.insert((member.key.clone(), port_name(&port)), outcome);
        }
    }
}

/// Returns the transport protocol of a port, which is `TCP` or `UDP`.
pub(crate) fn transport_protocol(port: &Port) -> &'static str {
    if matches!(port.protocol, Protocol::Udp(_)) { "UDP" } else { "TCP" }
}

/// Returns the name of a port, which consists of its transport protocol and number, such as
/// `tcp-80`.
pub(crate) fn port_name(port: &Port) -> String {
    format!("{}-{}", transport_protocol(port).to_lowercase(), port.number)
}

/// Whether Gateways are also served at the addresses of the Ingresses' Service.
pub(crate) fn is_ingress_address_shared(objects: &Objects) -> bool {
    objects.settings.flag("share-ingress-address") == Some(true)
}

fn is_shareable_port_80_or_443(port: &Port) -> bool {
    matches!(port.number, 80 | 443) && !port.listeners().is_empty()
}
