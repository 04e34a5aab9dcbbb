//! The node agent, which runs the pods that are bound to this node.
//!
//! The agent reads these pods and the objects that they refer to (ConfigMaps, Secrets, Services and
//! claims). It also reads the other Nodes, to set up routes and to find images. It writes the
//! status of pods, Events, its Node object and its Lease.
//!
//! The modules, in the best order for reading:
//!
//! - [`runtime`] puts Docker behind a trait.
//! - [`pod`] decides what a pod needs (`plan`, `status`) and acts on it (`apply`).
//! - [`images`] pulls images from a registry or from another node.
//! - [`volume`] prepares volumes, and [`env`](mod@env) prepares environment variables.
//! - [`probe`] runs probes.
//! - [`pause`] pauses pods while their volumes are copied.
//! - [`skiff_network_pods`] gives each pod an address.
//! - `mesh` adds pods to the service mesh. It is an `add_on`.
//! - [`cgroup`] limits the resources of a pod as a whole.
//! - [`devices`] assigns GPUs.
//! - [`node`] reports the state of the machine.
//! - [`eviction`] evicts pods when the node is short of resources.
//! - [`shutdown`] stops pods before the machine powers off.
//! - [`server`] serves logs and exec to the API server.
//! - `join` registers the machine as a node, and [`name`] stores the node's name.
//! - `agent` connects and starts all of these parts.
//! - [`hollow`] simulates nodes that only report a status, for labs with thousands of nodes.
//!
//! The agent has no database. All of its state is in the API, in Docker's labels, and in files
//! under the data directory.

// Arithmetic on times can overflow and panic. This lint makes the code use helper functions that
// cannot panic.
#![cfg_attr(not(test), warn(clippy::arithmetic_side_effects))]

mod account_pods;
mod add_on;
pub mod address;
mod agent;
mod boot;
pub mod cgroup;
pub mod cluster_settings;
pub mod config;
mod dbus;
mod devices;
mod env;
mod error;
mod events;
mod eviction;
pub mod hollow;
mod images;
pub mod instance;
mod join;
mod layout;
mod mesh;
mod metrics;
pub mod name;
mod namespace_lock;
pub mod node;
pub mod oom_score;
pub mod pause;
mod plugins;
pub mod pod;
mod probe;
mod publish;
mod revision;
pub mod runtime;
pub mod selinux;
pub mod server;
mod shutdown;
pub mod slow_motion;
mod teardown;
mod time;
mod tls;
mod tree_size;
mod usage;
pub mod volume;

#[cfg(test)]
mod tests;

pub use agent::{PodCidrChanged, run};
pub use config::Config;
pub use join::{
    JoinError, Joined, Renewal, RequestError, ServerError, TokenError, has_joined, join,
    token_client,
};
pub use namespace_lock::{NamespaceLock, NamespaceLockError};
pub use teardown::{NetworkUser, Removed, TeardownScope, need_own_docker, network_user, teardown};
