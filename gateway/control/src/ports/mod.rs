//! Decides who may listen on each port of the nodes. This module does no I/O.
//!
//! Several *frontends* may want the same port. A frontend is either one Gateway, or all Ingresses
//! together. Each port is assigned to one frontend, which is called the port's *holder*.
//!
//! Ports 80 and 443 can be shared. There, the holder only decides which protocol the port speaks.
//! All frontends with the same protocol use the port together, and the module `hosts` assigns each
//! host name to one of them.
//!
//! A free port or host name goes to the oldest object that requests it. The holder then keeps it
//! until the holder no longer requests it. The module `holders` remembers these assignments.
//!
//! Before that, the module `accounts` keeps the host names of an account's namespace apart from the
//! host names of all other namespaces.
//!
//! If the setting `share-ingress-address` is on, the Service of the Ingresses also forwards traffic
//! to the shared ports.

mod accounts;
mod cluster_hosts;
mod holders;
mod hosts;
#[cfg(test)]
pub(crate) mod tests;

use std::collections::{BTreeMap, HashMap};
use std::mem::discriminant;
use std::sync::Arc;

use skiff_gateway_dataplane::table::{Port, Protocol, Share};

pub(crate) use self::accounts::Accounts;
pub(crate) use self::holders::{HOLDS, Kept, PortAndHostAssignments};
use self::hosts::HostClaims;
use crate::gateway_api::GatewayApi;
use crate::isolation::audience::Audience;
use crate::kind::{Kind, ObjectKey};
use crate::objects::WatchedObjects;
use crate::translation::{FrontendPortGroup, Warnings};

/// A LoadBalancer Service for the Ingresses can occupy a port of the nodes, so that a Gateway
/// cannot listen there itself. This text is reported as the reason, and it causes no warning.
///
/// Gateway pods write the reason into an annotation of their EndpointSlices. The leader recognizes
/// it there by comparing the text.
pub(crate) const BALANCED: &str = "the load balancer of the Ingresses serves it";

/// The reason why a Gateway, or the group of all Ingresses, does not listen on the nodes' ports if
/// only some clients may connect. Like [`BALANCED`], it is recognized in an EndpointSlice.
pub(crate) const RESTRICTED: &str =
    "only some clients may connect, so the node's port stays closed";

/// The reason why a Gateway, or the group of all Ingresses, cannot listen on a port of the node.
#[derive(Debug, Clone, thiserror::Error)]
pub(crate) enum PortUnavailable {
    #[error("this port of the node was not requested")]
    NotAsked,
    #[error("the frontend has addresses of its own, so it does not use the node's ports")]
    OwnAddresses,
    #[error("{}", BALANCED)]
    Balanced,
    #[error("{}", RESTRICTED)]
    Restricted,
    #[error("the port is reserved for the machine's own services")]
    Reserved,
    #[error("it is a hostPort of the pod {0}")]
    HostPort(String),
    #[error("{0} already uses this port")]
    HeldByGateway(ObjectKey),
    #[error("the Ingresses already use this port")]
    HeldByIngresses,
    #[error("{0} already serves the requested hosts on this port")]
    HostsHeld(ObjectKey),
    #[error("the LoadBalancer {0} has it")]
    HeldByBalancer(ObjectKey),
    #[error("another program listens on it")]
    HeldByProgram,
    /// Opening the socket has failed for another reason. The field is the system's message.
    #[error("{0}")]
    CannotListen(String),
}

/// Records which ports of the nodes are assigned to each Gateway and to the Ingresses. Every node
/// opens these ports, unless it needs a port for another purpose.
#[derive(Default)]
pub(crate) struct HostPortAssignments {
    pub(crate) holders: PortAndHostAssignments,
    /// The result of each request for a port of the nodes: either the port to open, or the reason
    /// for the refusal. The key consists of the requester (a Gateway or the Ingresses) and a port
    /// name such as `tcp-80`.
    outcomes: HashMap<(ObjectKey, String), Result<Arc<Port>, PortUnavailable>>,
}

/// A request by a Gateway, or by the Ingresses, to listen on one port of the nodes.
#[derive(Clone, Copy)]
struct PortRequest<'a> {
    key: &'a ObjectKey,
    port: &'a Arc<Port>,
    /// Whether none of the listeners on this port is valid. The port then serves nothing. It is
    /// still requested, so that traffic for these listeners does not reach another Gateway or the
    /// Ingresses.
    is_closed: bool,
    /// Whether only some clients may connect to the requester. Such a requester takes part only if
    /// `is_shared_address` is true, and its routes are not served at the nodes' port.
    is_restricted: bool,
    /// Whether the requester is the group of all Ingresses, and their Service also forwards traffic
    /// to the Gateways that share the port.
    is_shared_address: bool,
}

impl HostPortAssignments {
    /// Returns the outcome of a request to listen on `port` of the nodes. The outcome is either the
    /// port to open or the reason for the refusal. `frontend` identifies the requester, which is a
    /// Gateway or the group of all Ingresses.
    pub(crate) fn assigned_port(
        &self,
        frontend: &ObjectKey,
        port: &Port,
    ) -> Result<Arc<Port>, PortUnavailable> {
        let outcome = self.outcomes.get(&(frontend.clone(), port_name(port))).cloned();
        outcome.unwrap_or(Err(PortUnavailable::NotAsked))
    }

    /// With the setting `share-ingress-address`, the Service of the Ingresses also serves Gateways.
    /// This function then returns the nodes' port that has the same number as `port`. That port can
    /// combine the routes of the Ingresses and of Gateways. Returns `None` if the setting is off,
    /// or if the Ingresses did not get that port.
    pub(crate) fn shared_port_for_ingress_service(
        &self,
        objects: &WatchedObjects,
        port: &Port,
    ) -> Option<Arc<Port>> {
        self.assigned_port(&FrontendPortGroup::ingress_key(), port)
            .ok()
            .filter(|_| is_ingress_address_shared(objects))
    }

    /// Distributes the ports of the nodes among the Gateways and the Ingresses. On ports 80 and
    /// 443, it also decides who serves each host name. `frontends` lists the Gateways and the group
    /// of all Ingresses, and must be sorted from oldest to newest.
    pub(crate) fn assign_ports(
        &mut self,
        objects: &WatchedObjects,
        frontends: &[FrontendPortGroup],
        gateways: &GatewayApi,
        warnings: &mut Warnings,
    ) {
        self.outcomes.clear();
        let mut by_port: BTreeMap<String, Vec<PortRequest<'_>>> = BTreeMap::new();
        for (list, is_closed) in [(frontends, false), (&gateways.closed_frontends[..], true)] {
            for frontend in list {
                let key = &frontend.key;
                let is_shared_address =
                    is_ingress_address_shared(objects) && key.kind != Kind::Gateway;
                if !is_shared_address && !frontend.wants_host_ports(objects) {
                    continue;
                }
                let is_restricted = frontend.audience(objects) != Audience::Everyone;
                for port in &frontend.ports {
                    let member =
                        PortRequest { key, port, is_closed, is_restricted, is_shared_address };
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

    /// Decides who gets the port `name`: one of the requesting Gateways, or the Ingresses. On ports
    /// 80 and 443, several requesters can serve different host names. The function then returns
    /// their `requests`. The result is empty if the port cannot be shared.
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
            self.holders.assign_port_or_host(holder.key, name, Kept::InRecord);
        }
        let Some(holder) = holder.or(requests.first()) else { return Vec::new() };
        let shares = |member: &PortRequest<'_>| {
            is_shareable_port_80_or_443(holder.port)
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

    /// Builds one port that several Gateways and the Ingresses share. `members` contains their
    /// requests for this port. The host name of an incoming request decides which of them serves
    /// it.
    fn build_shared_port(&mut self, hosts: &HostClaims<'_>, members: &[PortRequest<'_>]) {
        // If one Gateway is the only user of a port, do not divide the port by host name. That
        // Gateway can then, for example, redirect all hosts from port 80 to port 443, even if
        // others serve them there.
        //
        // If the Ingresses are the only user, still divide the port. Tenants can create Ingresses,
        // so an Ingress must never receive requests for a Gateway's host.
        let first = match members {
            [] => return,
            [only] if only.key.kind == Kind::Gateway => return,
            [first, ..] => first,
        };
        let parts = Vec::from_iter(members.iter().map(|member| &**member.port));
        let shares = hosts.plan_dispatch_by_host_pattern(members);
        let port = Arc::new(first.port.shared(&parts, &shares));
        // If the Ingresses are only for some clients, the port that the Gateways open on the nodes
        // rejects the requests for the Ingresses' hosts.
        let public_port = if members.iter().any(|member| member.is_restricted) {
            let if_public =
                |index: Option<usize>| index.filter(|index| !members[*index].is_restricted);
            let public_shares = Vec::from_iter(shares.iter().map(|(pattern, share)| {
                (*pattern, Share { near: if_public(share.near), deep: if_public(share.deep) })
            }));
            Arc::new(first.port.shared(&parts, &public_shares))
        } else {
            port.clone()
        };
        for (index, member) in members.iter().enumerate().filter(|(_, member)| !member.is_closed) {
            let has_share = member.is_shared_address
                || shares.iter().any(|(_, share)| [share.near, share.deep].contains(&Some(index)));
            let outcome = match hosts.competing_holder(member.key).filter(|_| !has_share) {
                Some(rival) => Err(PortUnavailable::HostsHeld(rival.clone())),
                None if member.is_restricted => Ok(port.clone()),
                None => Ok(public_port.clone()),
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
pub(crate) fn is_ingress_address_shared(objects: &WatchedObjects) -> bool {
    objects.settings.flag("share-ingress-address") == Some(true)
}

fn is_shareable_port_80_or_443(port: &Port) -> bool {
    matches!(port.number, 80 | 443) && !port.listeners().is_empty()
}
