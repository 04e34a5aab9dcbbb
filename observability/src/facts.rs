//! Facts about pods that only their node knows: listening sockets and image ids.
//!
//! A fact that is missing was not checked. It never counts as good or as bad.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use crate::object::Object;

/// Greatest number of sockets in a message.
const MAX_LISTED_SOCKETS: usize = 8;

/// The pods to ask about: by node and UID, with the revision of each pod.
pub type Wanted = BTreeMap<String, BTreeMap<String, u64>>;

/// An agent's answer at `/podFacts`, by pod UID.
pub type NodeFacts = BTreeMap<String, PodFacts>;

/// The answers by node, or the reason why a node gave none.
#[derive(Debug, Default)]
pub struct Facts(pub BTreeMap<String, Result<NodeFacts, String>>);

/// The facts about one pod.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PodFacts {
    /// `None` if the node cannot see them.
    pub sockets: Option<Sockets>,
    /// The reason why it cannot.
    pub unseen: String,
    /// By container name. A container without an entry was not checked.
    pub images: BTreeMap<String, ImageFacts>,
    /// The time since the last start of a container.
    pub age_seconds: Option<i64>,
    /// The pod's revision at the time of the question.
    #[serde(skip)]
    pub revision: Option<u64>,
}

/// The image of one container.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ImageFacts {
    /// The id of the running container's image.
    pub running: Option<String>,
    /// The id that the name in the spec has on the node now; `None` if the node lacks it.
    pub tagged: Option<String>,
    /// If the node lacks it: the full names that it has of the same repository.
    pub other_tags: Vec<String>,
}

/// The listening sockets in a pod's network namespace.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Sockets {
    tcp: BTreeSet<SocketAddr>,
    udp: BTreeSet<SocketAddr>,
    /// The TCP ports whose IPv6 socket refuses IPv4.
    ipv6_only: BTreeSet<u16>,
    /// Whether the pod uses its node's network. The node's ports are never listed.
    of_node: bool,
}

/// The fate of a packet to one port of a pod's address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reach {
    /// A socket takes it.
    Open,
    /// The port's socket has this other address, such as the loopback.
    Only(SocketAddr),
    /// The port is open for TCP instead of UDP, or the reverse.
    OtherProtocol,
    /// No socket has the port.
    Closed,
}

/// The answer of `/skiff/socket`.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Listening {
    /// `None` if not checked.
    pub open: Option<bool>,
    /// The finding, or the reason why there is none.
    pub reason: String,
    /// A change that would help.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub advice: Option<String>,
}

impl Listening {
    /// Checks one address of a pod.
    pub fn new(sockets: Result<&Sockets, &str>, protocol: &str, address: SocketAddr) -> Self {
        let sockets = match sockets {
            Ok(sockets) => sockets,
            Err(reason) => return Self { reason: reason.into(), ..Self::default() },
        };
        let reach = sockets.reach(protocol, address.port().into(), &address.ip().to_string());
        Self {
            open: Some(reach == Reach::Open),
            reason: format!("the pod {}", sockets.describe(protocol, address.port().into(), reach)),
            advice: reach.remedy().map(str::to_owned),
        }
    }
}

impl Facts {
    /// Ties each answer to the revision of the pod that was asked about.
    pub fn answering(
        wanted: &Wanted,
        mut nodes: BTreeMap<String, Result<NodeFacts, String>>,
    ) -> Self {
        for (node, response) in &mut nodes {
            for (uid, facts) in response.iter_mut().flatten() {
                facts.revision = wanted.get(node).and_then(|pods| pods.get(uid)).copied();
            }
        }
        Self(nodes)
    }

    /// The facts about a pod, unless it has changed since.
    pub(crate) fn current_facts_of(&self, pod: &Object) -> Option<&PodFacts> {
        let facts = self.0.get(&pod.spec.node_name)?.as_ref().ok()?.get(&pod.metadata.uid)?;
        facts
            .revision
            .is_none_or(|revision| revision == pod.marks.modified.revision)
            .then_some(facts)
    }

    /// The sockets of a pod, or the reason why they were not checked.
    pub(crate) fn current_sockets_of(&self, pod: &Object) -> Result<&Sockets, &str> {
        let sockets = self.sockets_of(&pod.spec.node_name, &pod.metadata.uid)?;
        self.current_facts_of(pod).map(|_| sockets).ok_or("the pod has just changed")
    }

    /// The sockets that a node has reported for a pod UID, or the reason why it has not.
    pub fn sockets_of(&self, node: &str, uid: &str) -> Result<&Sockets, &str> {
        let response = self.0.get(node).ok_or("the pod's node was not queried")?;
        let pods = response.as_ref().map_err(String::as_str)?;
        let facts = pods.get(uid).ok_or("its node has not reported on it")?;
        facts.sockets.as_ref().ok_or(&facts.unseen)
    }
}

impl Reach {
    /// The remedy for a socket with the wrong address.
    pub fn remedy(self) -> Option<&'static str> {
        let Self::Only(socket) = self else { return None };
        Some(match socket.ip() {
            ip if ip.is_loopback() => {
                "Make the program listen on 0.0.0.0: only the pod itself reaches its loopback address."
            }
            IpAddr::V4(_) => "Make the program listen on [::], which includes IPv6.",
            IpAddr::V6(_) => "Make the program listen on 0.0.0.0 too: its socket takes only IPv6.",
        })
    }
}

impl ImageFacts {
    /// Whether the name stands for another image than the one that runs.
    pub fn is_rebuilt(&self) -> bool {
        self.running.is_some() && self.tagged.is_some() && self.running != self.tagged
    }
}

impl Sockets {
    /// Finds the socket for `port` of `pod_ip`. Any protocol but `UDP` counts as TCP.
    pub fn reach(&self, protocol: &str, port: i64, pod_ip: &str) -> Reach {
        let (same_protocol, other_protocol) = self.partition_by_protocol(protocol);
        let has_port = |socket: &&SocketAddr| i64::from(socket.port()) == port;
        let pod_ip = pod_ip.parse::<IpAddr>().ok();
        let accepts = |socket: &SocketAddr| match pod_ip {
            // `[::]` usually takes IPv4 too, but `0.0.0.0` takes no IPv6.
            Some(ip) if socket.ip().is_unspecified() => {
                let is_dual_stack = protocol == "UDP" || !self.ipv6_only.contains(&socket.port());
                socket.is_ipv6() == ip.is_ipv6() || (socket.is_ipv6() && is_dual_stack)
            }
            Some(ip) => socket.ip() == ip,
            None => !socket.ip().is_loopback(),
        };
        match same_protocol.iter().find(has_port) {
            Some(_) if same_protocol.iter().filter(has_port).any(accepts) => Reach::Open,
            Some(socket) => Reach::Only(*socket),
            None if other_protocol.iter().any(|socket| has_port(&socket)) => Reach::OtherProtocol,
            None => Reach::Closed,
        }
    }

    /// The ports that are open to other pods, in ascending order.
    pub fn ports(&self, protocol: &str) -> Vec<u16> {
        let open = self.listable_sockets(protocol).filter(|socket| !socket.ip().is_loopback());
        BTreeSet::from_iter(open.map(SocketAddr::port)).into_iter().collect()
    }

    /// Whether the pod certainly listens on nothing.
    pub fn is_empty(&self) -> bool {
        self.tcp.is_empty() && self.udp.is_empty()
    }

    /// Puts the result of [`Self::reach`] into words, such as "listens on 5000, not on 80".
    pub fn describe(&self, protocol: &str, port: i64, reach: Reach) -> String {
        let open = self.ports(protocol).into_iter().map(|port| port.to_string());
        let loopback = self.listable_sockets(protocol).filter(|socket| socket.ip().is_loopback());
        let mut listed_ports = Vec::from_iter(open.chain(loopback.map(SocketAddr::to_string)));
        if listed_ports.len() > MAX_LISTED_SOCKETS {
            listed_ports.splice(MAX_LISTED_SOCKETS.., ["…".into()]);
        }
        let (wanted_protocol, other_protocol) =
            if protocol == "UDP" { ("UDP", "TCP") } else { ("TCP", "UDP") };
        match reach {
            Reach::Open => format!("listens on {port}/{wanted_protocol}"),
            Reach::Only(socket) => format!("listens on {socket} only"),
            Reach::OtherProtocol => {
                format!("listens on {port}/{other_protocol}, not on {port}/{wanted_protocol}")
            }
            Reach::Closed if self.is_empty() => "listens on no port".into(),
            Reach::Closed if listed_ports.is_empty() => {
                format!("does not listen on {port}/{wanted_protocol}")
            }
            Reach::Closed => format!("listens on {}, not on {port}", listed_ports.join(", ")),
        }
    }

    fn listable_sockets(&self, protocol: &str) -> impl Iterator<Item = &SocketAddr> {
        self.partition_by_protocol(protocol).0.iter().filter(|_| !self.of_node)
    }

    /// The sockets of a protocol, and those of the other one.
    fn partition_by_protocol(
        &self,
        protocol: &str,
    ) -> (&BTreeSet<SocketAddr>, &BTreeSet<SocketAddr>) {
        if protocol == "UDP" { (&self.udp, &self.tcp) } else { (&self.tcp, &self.udp) }
    }
}
