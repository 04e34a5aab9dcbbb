//! NetworkPolicies, reduced to selectors, address ranges and ports.
//!
//! The API server has validated them. A part that still cannot be read allows nothing.

use std::ops::RangeInclusive;
use std::sync::Arc;

use ipnet::IpNet;
use serde_json::Value;

use crate::ranges::Ranges;
use crate::selector::Selector;
use crate::{items, port_number, text};

/// Direction of a connection, seen from the pod that a policy selects.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Direction {
    /// The pod is the server.
    Ingress,
    /// The pod is the client.
    Egress,
}

impl std::fmt::Display for Direction {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Ingress => "ingress",
            Self::Egress => "egress",
        })
    }
}

/// A transport protocol with ports.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Protocol {
    /// TCP, the default.
    Tcp,
    /// UDP.
    Udp,
    /// SCTP.
    Sctp,
}

impl Protocol {
    const ALL: [Self; 3] = [Self::Tcp, Self::Udp, Self::Sctp];

    /// The protocol with this name, in upper or lower case.
    pub fn parse(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|protocol| protocol.keyword().eq_ignore_ascii_case(name))
    }

    /// The protocol of a port in a policy, container, Service or EndpointSlice.
    pub fn of_port(port: &Value) -> Option<Self> {
        port["protocol"].as_str().map_or(Some(Self::Tcp), Self::parse)
    }

    pub(crate) fn keyword(self) -> &'static str {
        match self {
            Self::Tcp => "tcp",
            Self::Udp => "udp",
            Self::Sctp => "sctp",
        }
    }
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Policy {
    pub(crate) pods: Selector,
    ingress: Option<Box<[Rule]>>,
    egress: Option<Box<[Rule]>>,
}

/// Allows connections that match one of its peers and one of its ports.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Rule {
    /// `None` allows all peers.
    pub(crate) peers: Option<Peers>,
    /// `None` allows all ports and protocols.
    pub(crate) ports: Option<Box<[(Protocol, Port)]>>,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Peers {
    pub(crate) pods: Option<Group>,
    pub(crate) blocks: Ranges,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Port {
    Numbers(RangeInclusive<u16>),
    Named(Arc<str>),
}

/// Pods that a rule refers to. Equal groups share one nftables set.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum Group {
    /// Pods that match one of these pairs.
    Selected(Arc<[(Namespaces, Selector)]>),
    /// Pods that have a port of this name.
    WithPort(Protocol, Arc<str>),
}

#[derive(Debug, PartialEq, Eq, Hash)]
pub(crate) enum Namespaces {
    Named(Box<str>),
    Selected(Selector),
}

impl Policy {
    pub(crate) fn read(policy: &Value) -> Self {
        let (spec, namespace) = (&policy["spec"], text(&policy["metadata"]["namespace"]));
        let types = items(&spec["policyTypes"]);
        let has = |type_: &str| types.iter().any(|one| one == type_);
        let rules = |list: &str, peers: &str| {
            items(&spec[list]).iter().map(|rule| read_rule(rule, peers, namespace)).collect()
        };
        Self {
            pods: Selector::read(&spec["podSelector"]),
            // Only a policy without a spec has no types.
            ingress: (has("Ingress") || types.is_empty()).then(|| rules("ingress", "from")),
            egress: has("Egress").then(|| rules("egress", "to")),
        }
    }

    /// The rules for a direction; `None` if the policy does not isolate pods in it.
    pub(crate) fn rules(&self, direction: Direction) -> Option<&[Rule]> {
        match direction {
            Direction::Ingress => self.ingress.as_deref(),
            Direction::Egress => self.egress.as_deref(),
        }
    }
}

fn read_rule(rule: &Value, peers: &str, namespace: &str) -> Rule {
    let (peers, ports) = (items(&rule[peers]), items(&rule["ports"]));
    Rule {
        peers: (!peers.is_empty()).then(|| read_peers(peers, namespace)),
        ports: (!ports.is_empty()).then(|| ports.iter().filter_map(read_port).collect()),
    }
}

fn read_peers(peers: &[Value], namespace: &str) -> Peers {
    let selectors = peers.iter().filter_map(|peer| {
        let namespaces = match (&peer["namespaceSelector"], &peer["podSelector"]) {
            (Value::Null, Value::Null) => return None,
            (Value::Null, _) => Namespaces::Named(namespace.into()),
            (selector, _) => Namespaces::Selected(Selector::read(selector)),
        };
        Some((namespaces, Selector::read(&peer["podSelector"])))
    });
    let selectors: Arc<[_]> = selectors.collect();
    let net = |net: &Value| text(net).parse::<IpNet>().ok();
    let blocks = peers.iter().filter_map(|peer| {
        let except = items(&peer["ipBlock"]["except"]).iter().map(net).collect::<Option<_>>()?;
        Some((net(&peer["ipBlock"]["cidr"])?, except))
    });
    let pods = (!selectors.is_empty()).then_some(Group::Selected(selectors));
    Peers { pods, blocks: Ranges::new(blocks) }
}

fn read_port(entry: &Value) -> Option<(Protocol, Port)> {
    let port = match &entry["port"] {
        Value::Null => Port::Numbers(0..=u16::MAX),
        Value::String(name) => Port::Named(name.as_str().into()),
        number => {
            let first = port_number(number)?;
            Port::Numbers(first..=port_number(&entry["endPort"]).unwrap_or(first).max(first))
        }
    };
    Some((Protocol::of_port(entry)?, port))
}
