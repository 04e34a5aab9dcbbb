//! The Unix socket between the agent ([`Hub`]) and the mesh's processes ([`Link`]).
//!
//! The agent sends pods with the descriptors of their namespaces and listeners; a process
//! reports which of them it serves. Both keep the descriptors, so either may restart: new
//! connections wait for the next process, and a process hands its pods to the next agent.

mod hub;
mod process;
mod wire;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

pub use hub::Hub;
pub use process::Link;

use crate::Sockets;

/// The place of the socket's directory in the mesh's container.
pub const DIRECTORY: &str = "/run/skiff-mesh";

/// The pods to serve, by UID.
pub type Pods = BTreeMap<String, Pod>;

/// A pod to serve.
#[derive(Debug, Clone, PartialEq)]
pub struct Pod {
    /// Its description.
    pub info: Arc<PodInfo>,
    /// Its namespace and listeners.
    pub sockets: Arc<Sockets>,
}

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
    /// The pods that it serves, by [`Sockets::id`].
    pub served: BTreeMap<u64, Guarded>,
    /// The reasons why it does not serve others.
    pub failures: BTreeMap<u64, String>,
}

/// The destinations of outbound connections that concern the mesh.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Scope {
    /// Captured ranges.
    #[serde(with = "wire::ranges")]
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
