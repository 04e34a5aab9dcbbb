//! The link: a Unix socket between the agent ([`Hub`]) and the node's mesh proxies ([`Link`]).
//!
//! The agent sends pods, together with the file descriptors of their network namespaces and
//! listeners. A proxy reports which of these pods it serves.
//!
//! Both sides keep the descriptors, so either side may restart. If the proxy restarts, new
//! connections wait in the listeners for the next proxy. If the agent restarts, the proxy hands its
//! pods back to the next agent.

mod hub;
mod process;
mod wire;

use std::collections::BTreeMap;
use std::sync::Arc;

pub use hub::Hub;
pub use process::Link;

use crate::{PodInfo, Sockets};

/// The directory that contains the agent's Unix socket, as seen from the mesh proxy's container.
pub const DIRECTORY: &str = "/run/skiff-mesh";

/// The pods that the mesh proxy should serve, by pod UID.
pub type Pods = BTreeMap<String, Pod>;

/// A pod that the mesh proxy should serve.
#[derive(Debug, Clone, PartialEq)]
pub struct Pod {
    /// The agent's description of the pod.
    pub info: Arc<PodInfo>,
    /// The pod's network namespace and listeners.
    pub sockets: Arc<Sockets>,
}
