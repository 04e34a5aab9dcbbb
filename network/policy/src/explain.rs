//! Finds the rule that allows a connection, or the policies that deny it.

use std::net::IpAddr;

use crate::name::Name;
use crate::pod::Pod;
use crate::policy::{Direction, Peers, Policy, Protocol, Rule};
use crate::view::View;

/// A connection, seen from one of its pods, after the translation of Service addresses.
#[derive(Debug, Clone, Copy)]
pub struct Connection<'a> {
    /// The pod whose policies apply.
    pub pod: &'a Pod,
    /// The direction for that pod.
    pub direction: Direction,
    /// The address of the other end.
    pub peer_address: IpAddr,
    /// The other end, if it is a pod.
    pub peer: Option<&'a Pod>,
    /// The protocol.
    pub protocol: Protocol,
    /// The server's port.
    pub port: u16,
}

/// The decision of one pod's policies.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    /// Allowed, because no policy isolates the pod in this direction.
    NotIsolated,
    /// Allowed by this policy's rule with this index, the first one that matches.
    Allowed(Name, usize),
    /// Denied: these policies isolate the pod, and none of their rules matches.
    Denied(Vec<Name>),
}

impl View {
    /// Decides on a connection as the kernel's rules do.
    pub fn decide(&self, connection: &Connection<'_>) -> Verdict {
        self.decide_by(&self.policies_selecting(connection.pod), connection)
    }

    pub(crate) fn decide_by(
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
