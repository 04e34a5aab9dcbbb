//! The data that the agent and the process exchange.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

/// The agent's description of a pod. It is ahead of the pod's status in the API.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct PodInfo {
    /// Its UID.
    pub uid: String,
    /// Its namespace in the API.
    pub namespace: String,
    /// Its name.
    pub name: String,
    /// Its ServiceAccount.
    pub account: String,
    /// Its labels.
    pub labels: BTreeMap<String, String>,
    /// Kind and name of its controller.
    pub owner: Option<(String, String)>,
    /// Its declared TCP ports. A name may be empty.
    pub ports: Vec<(String, u16)>,
    /// Its addresses, the primary first.
    pub addresses: Vec<IpAddr>,
    /// Whether it leaves the mesh, so that its guards no longer apply.
    pub is_leaving: bool,
}

/// The state of a process.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Report {
    /// The destinations to capture, beside the pod range.
    pub scope: Scope,
    /// The pods that it serves, by [`crate::Sockets::id`].
    pub served: BTreeMap<u64, Guarded>,
    /// The reasons why it does not serve others.
    pub failures: BTreeMap<u64, String>,
}

/// The destinations of outbound connections that concern the mesh.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Scope {
    /// Captured ranges.
    #[serde(with = "ranges")]
    pub ranges: Vec<IpNet>,
    /// Addresses that are never captured.
    pub exempt: BTreeSet<IpAddr>,
    /// Captured ports outside the ranges.
    pub captured: BTreeSet<SocketAddr>,
    /// Service ports that lead nowhere. A listener would make them look open.
    pub refused: BTreeSet<SocketAddr>,
}

/// The ports of a pod on which connections from before the mesh are reset.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Guarded {
    /// Whether a port is guarded.
    pub by_default: bool,
    /// The ports for which the opposite holds.
    pub except: BTreeSet<u16>,
}

impl Guarded {
    pub(crate) fn contains(&self, port: u16) -> bool {
        self.by_default != self.except.contains(&port)
    }
}

/// The connections that a listener gets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Role {
    /// Those that the pod opens.
    Outbound,
    /// Inbound ones whose time to live suggests a member. It proves nothing.
    Mesh,
    /// All other inbound ones.
    Plain,
}

/// Address ranges as text.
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
