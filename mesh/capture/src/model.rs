//! The data types that the agent and the mesh proxy send to each other.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

/// The agent's description of a pod. It can be newer than the pod's status in the API.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct PodInfo {
    /// The pod's UID.
    pub uid: String,
    /// The pod's Kubernetes namespace.
    pub namespace: String,
    /// The pod's name.
    pub name: String,
    /// The name of the pod's ServiceAccount.
    pub account: String,
    /// The pod's labels.
    pub labels: BTreeMap<String, String>,
    /// The kind and name of the controller that owns the pod, if there is one.
    pub owner: Option<(String, String)>,
    /// The name and number of each TCP port that the pod declares. A name may be empty.
    pub ports: Vec<(String, u16)>,
    /// The pod's IP addresses. The address of the primary IP family comes first.
    pub addresses: Vec<IpAddr>,
    /// Whether the pod is leaving the mesh. The access rules of a leaving pod no longer apply.
    pub is_leaving: bool,
}

/// A mesh proxy's report to the agent. It says which pods the proxy serves, and which of their
/// outbound connections should be redirected to the proxy.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Report {
    /// The destinations whose connections should be redirected to the mesh proxy. The agent adds
    /// the cluster's pod address ranges to them.
    pub scope: Scope,
    /// The pods that the proxy serves. The key is the pod's [`crate::Sockets::id`]. The value lists
    /// the pod's ports that access rules restrict.
    pub served: BTreeMap<u64, Guarded>,
    /// For the pods that the proxy cannot serve, the reason why. The key is [`crate::Sockets::id`].
    pub failures: BTreeMap<u64, String>,
}

/// Decides what happens when a pod in the mesh opens a connection. Depending on its destination,
/// the connection is redirected to the mesh proxy, left alone, or refused.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Scope {
    /// Connections to these address ranges are redirected to the mesh proxy.
    #[serde(with = "ranges")]
    pub ranges: Vec<IpNet>,
    /// Connections to these addresses are never redirected to the mesh proxy.
    pub exempt: BTreeSet<IpAddr>,
    /// Connections to these addresses and ports are redirected to the mesh proxy too, although they
    /// are outside `ranges`.
    pub captured: BTreeSet<SocketAddr>,
    /// The Service ports that have no backend. The rules refuse connections to these ports, because
    /// the proxy's listener would accept them and make the ports look open.
    pub refused: BTreeSet<SocketAddr>,
}

/// The ports of a pod that access rules restrict. On these ports, connections that were opened
/// before the pod joined the mesh are reset.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Guarded {
    /// Whether the mesh's access rules limit who may connect to the pod's ports. The value applies
    /// to every port that `except` does not list.
    pub by_default: bool,
    /// The exceptions to `by_default`. If access rules restrict all other ports, these ports are
    /// unrestricted, and the other way round.
    pub except: BTreeSet<u16>,
}

impl Guarded {
    pub(crate) fn contains(&self, port: u16) -> bool {
        self.by_default != self.except.contains(&port)
    }
}

/// The mesh proxy has several listening sockets in each pod. The role of a socket says which of the
/// pod's connections are redirected to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Role {
    /// A listening socket with this role receives the pod's outgoing connections.
    Outbound,
    /// A listening socket with this role receives incoming connections that seem to come from
    /// another pod in the mesh. Mesh proxies mark such connections with a special IP time to live
    /// (TTL). The TTL is only a hint, and proves no identity.
    Mesh,
    /// The listener receives all inbound connections that the `Mesh` listener does not receive.
    Plain,
}

/// Serializes and deserializes address ranges as strings in CIDR notation.
pub(crate) mod ranges {
    use ipnet::IpNet;
    use serde::{Deserialize, Deserializer, Serializer, de::Error};

    pub(crate) fn serialize<S: Serializer>(
        ranges: &[IpNet],
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(ranges.iter().map(IpNet::to_string))
    }

    pub(crate) fn deserialize<'a, D: Deserializer<'a>>(
        deserializer: D,
    ) -> Result<Vec<IpNet>, D::Error> {
        let texts = Vec::<String>::deserialize(deserializer)?;
        texts.iter().map(|text| text.parse().map_err(D::Error::custom)).collect()
    }
}
