//! Finds the rule that allows a connection, or the policies that deny it.

use std::net::IpAddr;

use crate::name::Name;
use crate::pod::Pod;
use crate::policy::{Direction, Peers, Policy, Protocol, Rule};
use crate::view::View;

/// A connection as one of its two pods sees it. Service addresses are already translated to the
/// addresses of endpoints.
#[derive(Debug, Clone, Copy)]
pub struct Connection<'a> {
    /// The pod whose policies apply.
    pub pod: &'a Pod,
    /// Whether the connection is incoming (ingress) or outgoing (egress) for `pod`.
    pub direction: Direction,
    /// The IP address at the other end of the connection.
    pub peer_address: IpAddr,
    /// The pod at the other end of the connection, or `None` if the other end is not a pod.
    pub peer: Option<&'a Pod>,
    /// The transport protocol of the connection.
    pub protocol: Protocol,
    /// The server's port.
    pub port: u16,
}

/// Whether the NetworkPolicies of one pod allow a connection, and why.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    /// Allowed, because no policy isolates the pod in this direction.
    NotIsolated,
    /// A rule allows the connection. The fields are the name of the policy, and the index of its
    /// first matching rule.
    Allowed(Name, usize),
    /// Denied: these policies isolate the pod, and none of their rules matches.
    Denied(Vec<Name>),
}

impl View {
    /// Decides whether the pod's policies allow a connection, in the same way as the nftables
    /// rules.
    pub fn decide(&self, connection: &Connection<'_>) -> Verdict {
        self.check_connection_against_policies(&self.policies_selecting(connection.pod), connection)
    }

    /// Decides whether the NetworkPolicies in `policies` allow a connection. The caller must pass
    /// the policies that select the connection's pod.
    pub(crate) fn check_connection_against_policies(
        &self,
        policies: &[(&Name, &Policy)],
        connection: &Connection<'_>,
    ) -> Verdict {
        let mut isolating = Vec::new();
        for &(name, policy) in policies {
            let Some(rules) = policy.rules(connection.direction) else { continue };
            match rules.iter().position(|rule| self.rule_allows_connection(rule, connection)) {
                Some(index) => return Verdict::Allowed(name.clone(), index),
                None => isolating.push(name.clone()),
            }
        }
        if isolating.is_empty() { Verdict::NotIsolated } else { Verdict::Denied(isolating) }
    }

    fn rule_allows_connection(&self, rule: &Rule, connection: &Connection<'_>) -> bool {
        let &Connection { pod, direction, peer_address, peer, protocol, port } = connection;
        let server = if direction == Direction::Ingress { Some(pod) } else { peer };
        let is_peer = |Peers { pods, blocks }: &Peers| {
            blocks.contains(peer_address)
                || pods
                    .as_ref()
                    .zip(peer)
                    .is_some_and(|(pods, peer)| self.is_group_member(pods, peer))
        };
        let has_name = |name: &str| {
            server.is_some_and(|pod| {
                pod.port_numbers_for_name(protocol, name).any(|number| number == port)
            })
        };
        rule.peers.as_ref().is_none_or(is_peer) && rule.opens(protocol, port, has_name)
    }
}
