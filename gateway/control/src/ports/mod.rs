//! Decides which frontends get the ports of the nodes. Pure.
//!
//! A port has one holder. On 80 and 443 the holder only sets the protocol: all frontends with
//! that protocol share the port, and each host has a holder (`hosts`). A holder keeps a port or
//! host for as long as it asks for it (`holders`); a free one goes to the oldest.
//!
//! With the setting `share-ingress-address`, the Ingresses' Service leads to the shared ports too.

mod holders;
mod hosts;
#[cfg(test)]
pub(crate) mod tests;

use std::collections::{BTreeMap, HashMap};
use std::mem::discriminant;
use std::sync::Arc;

use skiff_gateway::table::{Port, Protocol};

pub(crate) use self::holders::{HOLDS, PortAndHostHolders};
use self::hosts::HostClaims;
use crate::gateway_api::GatewayApi;
use crate::kind::{Key, Kind};
use crate::objects::Objects;
use crate::translation::{Frontend, Warnings};

/// The reason why a Gateway leaves a shared port of the nodes. It is no cause for a warning.
/// The leader reads it as text, from the annotations of other pods' EndpointSlices.
pub(crate) const BALANCED: &str = "the load balancer of the Ingresses serves it";

/// The reason why a frontend does not get a port of the node.
#[derive(Debug, Clone, thiserror::Error)]
pub(crate) enum PortUnavailable {
    #[error("it has not asked for it")]
    NotAsked,
    #[error("it has addresses of its own")]
    OwnAddresses,
    #[error("{}", BALANCED)]
    Balanced,
    #[error("it is reserved for the machine")]
    Reserved,
    #[error("it is a hostPort of the pod {0}")]
    HostPort(String),
    #[error("{0} has it")]
    HeldByGateway(Key),
    #[error("the Ingresses have it")]
    HeldByIngresses,
    #[error("{0} has its hosts")]
    HostsHeld(Key),
}

/// The ports that every node offers, unless the node needs them otherwise.
#[derive(Default)]
pub(crate) struct NodePortAssignments {
    pub(crate) holders: PortAndHostHolders,
    /// By frontend and port name: the node's port, or the reason why it leads elsewhere.
    outcomes: HashMap<(Key, String), Result<Arc<Port>, PortUnavailable>>,
}

/// A frontend that asks for a port.
#[derive(Clone, Copy)]
struct PortRequest<'a> {
    key: &'a Key,
    port: &'a Arc<Port>,
    /// Without a valid listener it serves nothing, but keeps others from getting its requests.
    is_closed: bool,
    /// Its Service has the type ClusterIP, so it is not published beside a port's holder.
    is_internal: bool,
    /// Its Service leads to the other members, too.
    is_shared_address: bool,
}

impl NodePortAssignments {
    /// The node's port for a port of a frontend, or the reason against it.
    pub(crate) fn assigned_port(
        &self,
        frontend: &Key,
        port: &Port,
    ) -> Result<Arc<Port>, PortUnavailable> {
        let outcome = self.outcomes.get(&(frontend.clone(), port_name(port))).cloned();
        outcome.unwrap_or(Err(PortUnavailable::NotAsked))
    }

    /// The shared port with this number, if the Ingresses' Service leads to it.
    pub(crate) fn port_at_shared_address(
        &self,
        objects: &Objects,
        port: &Port,
    ) -> Option<Arc<Port>> {
        self.assigned_port(&Frontend::ingress_key(), port)
            .ok()
            .filter(|_| is_ingress_address_shared(objects))
    }

    /// Elects the holders among `frontends`, which come oldest first.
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
                let is_hidden =
                    |port: &Port| has_shared_address && is_internal && is_shareable_by_host(port);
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
                HostClaims::elect_host_holders(objects, gateways, &members, &mut self.holders);
            hosts.warn_about_conflicts(warnings);
            shared.iter().for_each(|members| self.build_shared_port(&hosts, members));
        }
        self.holders.finish_election(only_frontend);
    }

    /// Elects the holder of a port. Returns the members that share it by host, if any.
    fn elect_port_holder<'a>(
        &mut self,
        name: &str,
        requests: &[PortRequest<'a>],
    ) -> Vec<PortRequest<'a>> {
        let candidates = requests.iter().filter(|request| {
            !request.is_closed || self.holders.is_current_holder(request.key, name)
        });
        let holder = candidates.min_by_key(|request| self.holders.rank_frontend(request.key, name));
        if let Some(holder) = holder {
            self.holders.grant_to_frontend(holder.key, name, true);
        }
        let Some(holder) = holder.or(requests.first()) else { return Vec::new() };
        let shares = |member: &PortRequest<'_>| {
            is_shareable_by_host(holder.port)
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

    /// Replaces the members' ports by a joint one.
    fn build_shared_port(&mut self, hosts: &HostClaims<'_>, members: &[PortRequest<'_>]) {
        // One Gateway may redirect on port 80 for others on 443. Tenants can write Ingresses,
        // so those do not get a Gateway's hosts even on a port that they have alone.
        let first = match members {
            [] => return,
            [only] if only.key.kind == Kind::Gateway => return,
            [first, ..] => first,
        };
        let parts = Vec::from_iter(members.iter().map(|member| &**member.port));
        let shares = hosts.receivers_by_pattern(members);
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

/// `TCP` or `UDP`.
pub(crate) fn transport_protocol(port: &Port) -> &'static str {
    if matches!(port.protocol, Protocol::Udp(_)) { "UDP" } else { "TCP" }
}

/// For example `tcp-80`.
pub(crate) fn port_name(port: &Port) -> String {
    format!("{}-{}", transport_protocol(port).to_lowercase(), port.number)
}

/// Whether Gateways are also served at the addresses of the Ingresses' Service.
pub(crate) fn is_ingress_address_shared(objects: &Objects) -> bool {
    objects.settings.flag("share-ingress-address") == Some(true)
}

fn is_shareable_by_host(port: &Port) -> bool {
    matches!(port.number, 80 | 443) && !port.listeners().is_empty()
}
