//! The Unix socket between the agent ([`Hub`]) and the mesh's processes ([`Link`]).
//!
//! The agent sends pods with the descriptors of their namespaces and listeners; a process
//! reports which of them it serves. Both keep the descriptors, so either may restart: new
//! connections wait for the next process, and a process hands its pods to the next agent.

mod hub;
mod process;
mod wire;

use std::collections::BTreeMap;
use std::sync::Arc;

pub use hub::Hub;
pub use process::Link;

use crate::{PodInfo, Sockets};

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
