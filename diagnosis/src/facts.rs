//! Facts about pods that only their node knows: the listening sockets and the image IDs.
//!
//! If a fact is missing, it was not checked. A trace treats a missing fact neither as a success nor
//! as a failure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Deserializer, Serialize};

use crate::object::Object;

/// Maximum number of listening sockets to name in a message such as "listens on 5000, not on 80".
const MAX_LISTED_SOCKETS: usize = 8;
/// If a container is younger than this and the pod has no listening socket, a trace assumes that
/// the container is still starting.
const STARTUP_ALLOWANCE_SECONDS: i64 = 3;

/// The pods to ask the nodes about, for their listening sockets and image IDs. The outer key is a
/// node's name, the inner key is a pod's UID, and the value is the pod's revision.
pub type Wanted = BTreeMap<String, BTreeMap<String, u64>>;

/// The response of an agent's `/podFacts` endpoint: the listening sockets and image IDs of each
/// pod, keyed by the pod's UID.
pub type NodeFacts = BTreeMap<String, PodFacts>;

/// The listening sockets and image IDs that each node has reported for its pods, keyed by node
/// name. An `Err` explains why a node did not respond.
#[derive(Debug, Default, PartialEq)]
pub struct Facts(pub BTreeMap<String, Result<NodeFacts, String>>);

/// The sockets and images of one pod, as its node reports them.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PodFacts {
    /// The pod's listening sockets, or `None` if the node cannot inspect them.
    pub sockets: Option<Sockets>,
    /// The reason why the node cannot inspect the pod's sockets.
    pub unseen: String,
    /// The image of each container, keyed by container name. If a container has no entry, its image
    /// was not checked.
    pub images: BTreeMap<String, ImageFacts>,
    /// Whether one of the pod's running containers has started only moments ago. The node reports
    /// an age, but keeping the age would make each report differ from the previous one.
    #[serde(rename = "ageSeconds", deserialize_with = "is_within_startup_allowance")]
    pub has_just_started: bool,
    /// The revision that the pod had when its node was asked for the pod's sockets and images.
    #[serde(skip)]
    pub revision: Option<u64>,
}

fn is_within_startup_allowance<'de, D: Deserializer<'de>>(from: D) -> Result<bool, D::Error> {
    let age_seconds = Option::<i64>::deserialize(from)?;
    Ok(age_seconds.is_some_and(|age| age < STARTUP_ALLOWANCE_SECONDS))
}

/// A node's report on the image of one container. It has the running image, and the image that the
/// name in the pod's spec now refers to.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ImageFacts {
    /// The ID of the image that the running container was started from.
    pub running: Option<String>,
    /// The ID of the node's image that now has the image name from the pod's spec. It is `None` if
    /// the node has no image with that name.
    pub tagged: Option<String>,
    /// The full names of the node's other images from the same repository. This list is filled only
    /// if the node lacks the image in the pod's spec.
    pub other_tags: Vec<String>,
}

/// The listening sockets in a pod's network namespace.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Sockets {
    tcp: BTreeSet<SocketAddr>,
    udp: BTreeSet<SocketAddr>,
    /// The TCP ports whose IPv6 socket does not accept IPv4 connections.
    ipv6_only: BTreeSet<u16>,
    /// Whether the pod uses its node's network (`hostNetwork`). The sockets then belong to the
    /// whole node, so messages never list them.
    of_node: bool,
}

/// The reason why a pod's listening sockets are unknown.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SocketsUnknown<'a> {
    /// The pod's node was not asked.
    #[error("the pod's node was not queried")]
    NotQueried,
    /// The request to the pod's node has failed for this reason.
    #[error("{0}")]
    RequestFailed(&'a str),
    /// The node's response does not mention the pod.
    #[error("the pod's node has not reported on this pod")]
    NotReported,
    /// The node cannot inspect the pod's sockets, and has given this reason.
    #[error("{0}")]
    Hidden(&'a str),
    /// The pod has changed since its node was asked.
    #[error("the pod has just changed")]
    Outdated,
    /// The port in question uses SCTP.
    #[error("Skiff does not read SCTP sockets")]
    Sctp,
}

/// Says whether a pod can be reached at one port of its IP address. This requires a socket that
/// listens there.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reach {
    /// A socket listens on the port and receives the packets.
    Open,
    /// A socket listens on the port, but only on this other address, such as the loopback address.
    Only(SocketAddr),
    /// A socket listens on the requested port number, but with the wrong protocol: TCP where UDP
    /// was requested, or UDP where TCP was requested.
    OtherProtocol,
    /// No socket listens on the port.
    Closed,
}

/// The response of `/skiff/socket`, which says whether a pod listens on a given address and port.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Listening {
    /// Whether the pod listens on the address and port, or `None` if this could not be checked.
    pub open: Option<bool>,
    /// A description of where the pod listens, such as "the pod listens on 5000, not on 80". If the
    /// pod's sockets could not be checked, this text says why.
    pub reason: String,
    /// A suggested change that would make the port reachable.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub advice: Option<String>,
}

impl Listening {
    /// Checks whether one of a pod's `sockets` listens on `address`.
    pub fn new(
        sockets: Result<&Sockets, SocketsUnknown<'_>>,
        protocol: &str,
        address: SocketAddr,
    ) -> Self {
        let sockets = match sockets {
            Ok(sockets) => sockets,
            Err(reason) => return Self { reason: reason.to_string(), ..Self::default() },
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
    /// Combines the nodes' reports on the sockets and images of their pods. Each pod's report is
    /// marked with the pod's revision from `wanted`. That was the revision when the report was
    /// requested.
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

    /// Returns the sockets and images that the pod's node has reported for the pod. Returns `None`
    /// if there is no report, or if the pod has changed since the report was requested.
    pub(crate) fn current_facts_of(&self, pod: &Object) -> Option<&PodFacts> {
        let facts = self.0.get(&pod.spec.node_name)?.as_ref().ok()?.get(&pod.metadata.uid)?;
        facts
            .revision
            .is_none_or(|revision| revision == pod.marks.modified.revision)
            .then_some(facts)
    }

    /// Returns the listening sockets of a pod, or the reason why they are unknown or outdated.
    pub(crate) fn current_sockets_of(&self, pod: &Object) -> Result<&Sockets, SocketsUnknown<'_>> {
        let sockets = self.sockets_of(&pod.spec.node_name, &pod.metadata.uid)?;
        self.current_facts_of(pod).map(|_| sockets).ok_or(SocketsUnknown::Outdated)
    }

    /// Returns the sockets that `node` has reported for the pod with this UID, or the reason why
    /// the node has reported none.
    pub fn sockets_of(&self, node: &str, uid: &str) -> Result<&Sockets, SocketsUnknown<'_>> {
        let response = self.0.get(node).ok_or(SocketsUnknown::NotQueried)?;
        let pods = response.as_ref().map_err(|cause| SocketsUnknown::RequestFailed(cause))?;
        let facts = pods.get(uid).ok_or(SocketsUnknown::NotReported)?;
        facts.sockets.as_ref().ok_or(SocketsUnknown::Hidden(&facts.unseen))
    }
}

impl Reach {
    /// Returns advice if the socket listens on the right port but on the wrong address. Returns
    /// `None` in all other cases.
    pub fn remedy(self) -> Option<&'static str> {
        let Self::Only(socket) = self else { return None };
        Some(match socket.ip() {
            ip if ip.is_loopback() => {
                "Make the program listen on 0.0.0.0, because only the pod itself can reach its \
                 loopback address."
            }
            IpAddr::V4(_) => "Make the program listen on [::], which includes IPv6.",
            IpAddr::V6(_) => {
                "Make the program listen on 0.0.0.0 too, because its socket takes only IPv6 \
                 connections."
            }
        })
    }
}

impl ImageFacts {
    /// Returns whether the image name in the spec now refers to a different image than the
    /// container is running.
    pub(crate) fn is_rebuilt(&self) -> bool {
        self.running.is_some() && self.tagged.is_some() && self.running != self.tagged
    }
}

impl Sockets {
    /// Checks whether a socket receives the packets that are sent to `port` of `pod_ip`. Every
    /// protocol except `UDP` is treated as TCP.
    pub fn reach(&self, protocol: &str, port: i64, pod_ip: &str) -> Reach {
        let (same_protocol, other_protocol) = self.partition_by_protocol(protocol);
        let has_port = |socket: &&SocketAddr| i64::from(socket.port()) == port;
        let pod_ip = pod_ip.parse::<IpAddr>().ok();
        let accepts = |socket: &SocketAddr| match pod_ip {
            // A socket on `[::]` usually accepts IPv4 too, but a socket on `0.0.0.0` never accepts
            // IPv6.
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

    /// Returns the listening ports that other pods can reach, in ascending order.
    pub fn ports(&self, protocol: &str) -> Vec<u16> {
        let open =
            self.sockets_visible_to_users(protocol).filter(|socket| !socket.ip().is_loopback());
        BTreeSet::from_iter(open.map(SocketAddr::port)).into_iter().collect()
    }

    /// Returns whether the pod has no listening TCP or UDP socket at all.
    pub fn is_empty(&self) -> bool {
        self.tcp.is_empty() && self.udp.is_empty()
    }

    /// Describes the result of [`Self::reach`] in words, such as "listens on 5000, not on 80".
    pub fn describe(&self, protocol: &str, port: i64, reach: Reach) -> String {
        let open = self.ports(protocol).into_iter().map(|port| port.to_string());
        let loopback =
            self.sockets_visible_to_users(protocol).filter(|socket| socket.ip().is_loopback());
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

    /// Returns the pod's sockets of `protocol` that may be shown to users. Returns none for a
    /// `hostNetwork` pod, because those sockets belong to the node and are private.
    fn sockets_visible_to_users(&self, protocol: &str) -> impl Iterator<Item = &SocketAddr> {
        self.partition_by_protocol(protocol).0.iter().filter(|_| !self.of_node)
    }

    /// Returns first the sockets of `protocol` (TCP or UDP), and then the sockets of the other
    /// protocol.
    fn partition_by_protocol(
        &self,
        protocol: &str,
    ) -> (&BTreeSet<SocketAddr>, &BTreeSet<SocketAddr>) {
        if protocol == "UDP" { (&self.udp, &self.tcp) } else { (&self.tcp, &self.udp) }
    }
}
